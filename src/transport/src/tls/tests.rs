//! Handshake tests with generated certificates.

use std::path::PathBuf;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair,
    KeyUsagePurpose,
};
use rustls::CertificateError;
use rustls::client::UnbufferedClientConnection;
use tempfile::TempDir;

use super::verify::pin;
use super::{End, Tls, TlsAcceptor, TlsConnector, TlsError, TlsFileError, TlsOptions, TlsVersion};

/// A test CA and the files of the certificates it has issued.
pub(crate) struct TestCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: TempDir,
}

impl TestCa {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        // All test CAs share a name and differ only in their keys.
        params.distinguished_name.push(DnType::CommonName, "authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let ca = Self { issuer, dir };
        ca.write("ca.pem", &ca.issuer.pem());
        ca
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    /// A certificate for these names.
    fn sign(&self, names: &[&str]) -> (Certificate, KeyPair) {
        let names = names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(names).unwrap();
        (params.signed_by(&key, &self.issuer).unwrap(), key)
    }

    /// Options with a certificate for these names.
    pub(crate) fn options(&self, names: &[&str]) -> TlsOptions {
        let (certificate, key) = self.sign(names);
        let stem = names.join("_");
        let cert_file = self.write(&format!("{stem}.pem"), &certificate.pem());
        let key_file = self.write(&format!("{stem}.key"), &key.serialize_pem());
        TlsOptions::new(cert_file, key_file, Some(self.dir.path().join("ca.pem")))
    }
}

/// A connected client and server.
pub(super) struct Pair {
    pub(super) acceptor: Tls,
    pub(super) connector: Tls,
}

impl Pair {
    pub(super) fn new(accepts: &TlsOptions, connects: &TlsOptions, name: &str) -> Self {
        let acceptor = Tls::accept(&TlsAcceptor::new(accepts).unwrap()).unwrap();
        let connector = Tls::connect(&TlsConnector::new(connects).unwrap(), name).unwrap();
        Self { acceptor, connector }
    }

    /// Exchanges data in fragments until both sides are idle. Returns the plaintext each received.
    pub(super) fn exchange_all(&mut self, fragment: usize) -> Result<(Vec<u8>, Vec<u8>), TlsError> {
        let mut accepted = Vec::new();
        let mut connected = Vec::new();
        // An end that has failed may still have an alert for the other one.
        let mut failed = None;
        for _ in 0..10 {
            let mut wire = Vec::new();
            self.connector.take_output(&mut wire);
            for bytes in wire.chunks(fragment) {
                if let Err(error) = self.acceptor.open(&mut Vec::new(), bytes, &mut accepted) {
                    failed.get_or_insert(error);
                    break;
                }
            }
            wire.clear();
            self.acceptor.take_output(&mut wire);
            for bytes in wire.chunks(fragment) {
                if let Err(error) = self.connector.open(&mut Vec::new(), bytes, &mut connected) {
                    failed.get_or_insert(error);
                    break;
                }
            }
        }
        failed.map_or(Ok((accepted, connected)), Err)
    }
}

#[test]
#[ignore = "slow"]
fn handshake_completes_with_any_fragmentation() {
    let ca = TestCa::new();
    let accepts = ca.options(&["a.test"]);
    let connects = ca.options(&["b.test"]);
    for min_version in [TlsVersion::V1_2, TlsVersion::V1_3] {
        for fragment in [1, 7, 1000, usize::MAX] {
            let options = |options: &TlsOptions| TlsOptions { min_version, ..options.clone() };
            let mut pair = Pair::new(&options(&accepts), &options(&connects), "a.test");
            // Data sealed during the handshake is sent after it.
            let mut wire = Vec::new();
            pair.connector.seal(b"CONNECT {}\r\n", &mut wire);
            let mut plaintext = Vec::new();
            pair.acceptor.open(&mut Vec::new(), &wire, &mut plaintext).unwrap();
            assert!(pair.connector.is_handshaking());
            let (accepted, _) = pair.exchange_all(fragment).unwrap();
            assert_eq!(accepted, b"CONNECT {}\r\n", "in chunks of {fragment}");
            assert!(!pair.connector.is_handshaking() && !pair.acceptor.is_handshaking());

            let bulk = vec![b'x'; 300_000];
            let mut wire = Vec::new();
            let mut arrived = Vec::new();
            pair.acceptor.seal(&bulk, &mut wire);
            assert!(wire.len() > bulk.len());
            wire.chunks(fragment).for_each(|bytes| {
                pair.connector.open(&mut Vec::new(), bytes, &mut arrived).unwrap()
            });
            assert!(arrived == bulk, "in chunks of {fragment}");
        }
    }
}

#[test]
fn a_peer_without_a_certificate_is_refused() {
    let ca = TestCa::new();
    let acceptor = TlsAcceptor::new(&ca.options(&["a.test"])).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(ca.issuer.der().clone()).unwrap();
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let config = rustls::ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = "a.test".try_into().unwrap();
    let connection = UnbufferedClientConnection::new(config.into(), name).unwrap();
    let mut connector = Tls::new(End::Client(Box::new(connection)), None);
    connector.open(&mut Vec::new(), &[], &mut Vec::new()).unwrap();
    let mut pair = Pair { acceptor: Tls::accept(&acceptor).unwrap(), connector };
    assert_eq!(pair.exchange_all(usize::MAX), Err(TlsError::NoCertificate));
}

#[test]
fn unknown_ca_is_rejected_by_both_sides() {
    let one = TestCa::new();
    let other = TestCa::new();
    let unknown = Err(TlsError::BadCertificate(CertificateError::UnknownIssuer));
    let ours = one.options(&["a.test"]);
    let theirs = other.options(&["a.test"]);
    // The server does not trust the client's CA.
    let trusting = TlsOptions { ca_file: ours.ca_file.clone(), ..theirs.clone() };
    assert_eq!(Pair::new(&ours, &trusting, "a.test").exchange_all(usize::MAX), unknown);
    // The client does not trust the server's CA.
    let trusting = TlsOptions { ca_file: theirs.ca_file.clone(), ..ours.clone() };
    assert_eq!(Pair::new(&trusting, &theirs, "a.test").exchange_all(usize::MAX), unknown);
}

#[test]
fn server_name_is_verified() {
    let ca = TestCa::new();
    let options = ca.options(&["a.test", "127.0.0.1"]);
    for name in ["a.test", "127.0.0.1"] {
        assert!(Pair::new(&options, &options, name).exchange_all(usize::MAX).is_ok(), "{name}");
    }
    for name in ["b.test", "127.0.0.2", "[::1]"] {
        let error = Pair::new(&options, &options, name).exchange_all(usize::MAX).unwrap_err();
        assert!(
            matches!(
                error,
                TlsError::BadCertificate(CertificateError::NotValidForNameContext { .. })
            ),
            "{name}: {error}"
        );
    }
    let insecure = TlsOptions { insecure: true, ..options.clone() };
    assert!(Pair::new(&options, &insecure, "b.test").exchange_all(usize::MAX).is_ok());
    let connector = TlsConnector::new(&options).unwrap();
    assert!(matches!(Tls::connect(&connector, "a b"), Err(TlsError::BadServerName { .. })));
}

#[test]
fn only_pinned_keys_are_accepted() {
    let ca = TestCa::new();
    let accepts = ca.options(&["a.test"]);
    let connects = ca.options(&["b.test"]);
    let pin_of = |options: &TlsOptions| {
        use rustls_pki_types::pem::PemObject as _;
        pin(&rustls_pki_types::CertificateDer::from_pem_file(&options.cert_file).unwrap()).unwrap()
    };
    let pinned = |options: &TlsOptions, pin: String, insecure: bool| TlsOptions {
        pinned_certs: vec![pin.to_uppercase()],
        insecure,
        ..options.clone()
    };
    let ours = pin_of(&accepts);
    let theirs = pin_of(&connects);
    let check = |accepts: &TlsOptions, connects: &TlsOptions, expected: Option<TlsError>| {
        assert_eq!(Pair::new(accepts, connects, "a.test").exchange_all(usize::MAX).err(), expected);
    };
    check(&pinned(&accepts, theirs.clone(), false), &connects, None);
    check(&pinned(&accepts, ours.clone(), false), &connects, Some(TlsError::NotPinned));
    check(&accepts, &pinned(&connects, ours, false), None);
    check(&accepts, &pinned(&connects, theirs, true), Some(TlsError::NotPinned));
}

#[test]
fn plaintext_input_is_rejected() {
    let ca = TestCa::new();
    let options = ca.options(&["a.test"]);
    let mut acceptor = Tls::accept(&TlsAcceptor::new(&options).unwrap()).unwrap();
    let mut plaintext = Vec::new();
    let mut wire = Vec::new();
    let connect = b"CONNECT {\"echo\":true,\"verbose\":false}\r\nPING\r\n";
    assert_eq!(acceptor.open(&mut Vec::new(), connect, &mut plaintext), Err(TlsError::NotTls));
    acceptor.take_output(&mut wire);
    assert!(plaintext.is_empty());
    assert!(wire.len() < 16, "an alert and nothing else: {wire:?}");
}

#[test]
fn handshake_buffer_is_bounded() {
    let ca = TestCa::new();
    let options = ca.options(&["a.test"]);
    let mut connector = Tls::connect(&TlsConnector::new(&options).unwrap(), "a.test").unwrap();
    connector.seal(&vec![0; 1 << 20], &mut Vec::new());
    assert_eq!(connector.seal_error(), Some(&TlsError::HandshakeBufferFull));
}

#[test]
fn an_error_names_the_file() {
    let ca = TestCa::new();
    let options = ca.options(&["a.test"]);
    let other = ca.options(&["b.test"]);
    let empty = ca.write("empty.pem", "");
    let check = |options: TlsOptions, file: &PathBuf| {
        let acceptor = TlsAcceptor::new(&options).err().unwrap();
        let connector = TlsConnector::new(&options).err().unwrap();
        for error in [acceptor, connector] {
            assert!(error.to_string().contains(&file.display().to_string()), "{error}");
        }
    };
    let missing = PathBuf::from("/does/not/exist.pem");
    check(TlsOptions { cert_file: missing.clone(), ..options.clone() }, &missing);
    check(TlsOptions { key_file: missing.clone(), ..options.clone() }, &missing);
    check(TlsOptions { ca_file: Some(missing.clone()), ..options.clone() }, &missing);
    check(TlsOptions { cert_file: empty.clone(), ..options.clone() }, &empty);
    check(TlsOptions { key_file: empty.clone(), ..options.clone() }, &empty);
    check(TlsOptions { ca_file: Some(empty.clone()), ..options.clone() }, &empty);
    check(TlsOptions { key_file: other.key_file.clone(), ..options.clone() }, &other.key_file);
    let pin = "12ab".to_owned();
    let bad = TlsOptions { pinned_certs: vec![pin.clone()], ..options };
    assert_eq!(TlsAcceptor::new(&bad).err(), Some(TlsFileError::BadPin { pin }));
}

#[test]
fn old_versions_are_not_offered() {
    assert_eq!("1.2".parse(), Ok(TlsVersion::V1_2));
    assert_eq!("1.3".parse(), Ok(TlsVersion::V1_3));
    assert!("1.1".parse::<TlsVersion>().is_err());
}

#[test]
fn self_signed_ca_certificate_is_accepted_as_a_leaf() {
    let dir = tempfile::tempdir().unwrap();
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    // As `openssl req -x509` makes it.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let cert_file = write("own.pem", &params.self_signed(&key).unwrap().pem());
    let key_file = write("own.key", &key.serialize_pem());
    let options = TlsOptions::new(cert_file.clone(), key_file.clone(), Some(cert_file));
    assert!(Pair::new(&options, &options, "localhost").exchange_all(usize::MAX).is_ok());
    let wrong = Pair::new(&options, &options, "else.test").exchange_all(usize::MAX);
    assert!(matches!(wrong, Err(TlsError::BadCertificate(_))), "{wrong:?}");

    // An expired one is refused, and so is another certificate with the same key.
    params.not_after = rcgen::date_time_ymd(2001, 1, 1);
    params.not_before = rcgen::date_time_ymd(2000, 1, 1);
    let old = write("old.pem", &params.self_signed(&key).unwrap().pem());
    let expired = TlsOptions::new(old.clone(), key_file, Some(old));
    let expected = Err(TlsError::BadCertificate(CertificateError::Expired));
    assert_eq!(Pair::new(&expired, &expired, "localhost").exchange_all(usize::MAX), expected);
    let refused = Pair::new(&options, &expired, "localhost").exchange_all(usize::MAX);
    assert!(matches!(refused, Err(TlsError::BadCertificate(_))), "{refused:?}");
}

/// A handshake record with this payload.
fn record(bytes: &[u8]) -> Vec<u8> {
    let len = u16::try_from(bytes.len()).unwrap().to_be_bytes();
    [&[0x16, 3, 1], &len[..], bytes].concat()
}

#[test]
#[ignore = "slow"]
fn corrupt_handshakes_fail_cleanly() {
    let ca = TestCa::new();
    let options = ca.options(&["a.test"]);
    let acceptor = TlsAcceptor::for_clients(&options, super::ClientAuth::Off).unwrap();
    let connector = TlsConnector::new(&options).unwrap();
    let mut hello = Vec::new();
    Tls::connect(&connector, "a.test").unwrap().take_output(&mut hello);
    let message = &hello[5..];
    let mut random = fastrand::Rng::with_seed(1);
    let mut refused = 0;
    for _ in 0..3000 {
        // Split the message into records, and corrupt, duplicate, drop or pad some of them.
        let mut wire = Vec::new();
        let mut rest = message;
        while !rest.is_empty() {
            let (now, later) = rest.split_at(random.usize(1..=rest.len().min(300)));
            let mut fragment = record(now);
            if random.u8(..8) == 0 {
                let at = random.usize(..fragment.len());
                fragment[at] ^= 1 << random.u8(..8);
            }
            let times = if random.u8(..16) == 0 { random.usize(..3) } else { 1 };
            (0..times).for_each(|_| wire.extend_from_slice(&fragment));
            rest = later;
        }
        let noise = random.usize(..40);
        wire.extend(std::iter::repeat_with(|| random.u8(..)).take(noise));
        let mut tls = Tls::accept(&acceptor).unwrap();
        let mut plaintext = Vec::new();
        let fragment = random.usize(1..=wire.len());
        let opened = wire
            .chunks(fragment)
            .try_for_each(|chunk| tls.open(&mut Vec::new(), chunk, &mut plaintext));
        refused += usize::from(opened.is_err());
        // Every method must remain safe to call after an error.
        let mut output = Vec::new();
        tls.seal(b"INFO {}", &mut output);
        let _ = tls.open(&mut Vec::new(), &wire, &mut plaintext);
        tls.close(&mut output);
        assert!(plaintext.is_empty());
    }
    assert!(refused > 1000, "{refused}");
}
