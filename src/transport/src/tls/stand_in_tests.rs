//! Handshakes with certificates that need a stand-in, outdated roots and unsupported keys.

use std::time::Duration;

use data_encoding::BASE64;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    PublicKeyData, SignatureAlgorithm, SigningKey as _, date_time_ymd,
};
use rustls::CertificateError;
use rustls_pki_types::CertificateDer;
use tempfile::TempDir;
use x509_parser::asn1_rs::{Any, FromDer as _};

use super::stand_in::{StandIn, parsable, sequence, split_sequence};
use super::tests::Pair;
use super::verify::pin;
use super::{TlsAcceptor, TlsConnector, TlsError, TlsOptions};

/// A certificate and its key.
struct Party {
    params: CertificateParams,
    key: KeyPair,
    der: CertificateDer<'static>,
}

impl Party {
    /// A version 3 certificate, which is self-signed if there is no issuer.
    fn new(name: &str, issuer: Option<&Self>, adjust: impl Fn(&mut CertificateParams)) -> Self {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        adjust(&mut params);
        let key = KeyPair::generate().unwrap();
        let signer = issuer.map_or((&params, &key), |issuer| (&issuer.params, &issuer.key));
        let certificate = params.signed_by(&key, &Issuer::from_params(signer.0, signer.1));
        Self { der: certificate.unwrap().into(), params, key }
    }

    fn version1(name: &str, issuer: &Self) -> Self {
        Self::new(name, Some(issuer), |_| ()).downgrade(issuer)
    }

    /// Drops the version and the extensions, and signs the rest again.
    fn downgrade(self, issuer: &Self) -> Self {
        let skip = |der, count| (0..count).fold(der, |der, _| Any::from_der(der).unwrap().0);
        let (fields, signature) = split_sequence(split_sequence(&self.der).unwrap().0).unwrap();
        let fields = skip(fields, 1);
        let signed = sequence(&[&fields[..fields.len() - skip(fields, 6).len()]]);
        let algorithm = &signature[..signature.len() - skip(signature, 1).len()];
        let bits = issuer.key.sign(&signed).unwrap();
        let header = [0x03, u8::try_from(bits.len() + 1).unwrap(), 0];
        Self { der: sequence(&[&signed, algorithm, &header, &bits]).into(), ..self }
    }

    fn options(&self, dir: &TempDir, ca: &Self) -> TlsOptions {
        let path = |party: &Self, suffix: &str| {
            dir.path().join(format!("{}.{suffix}", pin(&party.der).unwrap()))
        };
        for party in [self, ca] {
            let text = BASE64.encode(&party.der);
            let pem = format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
            std::fs::write(path(party, "pem"), pem).unwrap();
        }
        std::fs::write(path(self, "key"), self.key.serialize_pem()).unwrap();
        TlsOptions::new(path(self, "pem"), path(self, "key"), Some(path(ca, "pem")))
    }
}

fn as_ca(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

#[test]
fn a_version_1_certificate_needs_a_valid_path() {
    let dir = tempfile::tempdir().unwrap();
    let root = Party::new("root", None, as_ca);
    let acceptor =
        TlsAcceptor::new(&Party::version1("server", &root).options(&dir, &root)).unwrap();
    let now = Duration::from_secs(1_800_000_000);
    let accepts = |chain: &[&Party]| {
        let chain: Vec<_> = chain.iter().map(|party| party.der.clone()).collect();
        acceptor.accepts(&chain, now)
    };
    let accepts_below = |issuer: &Party| accepts(&[&Party::version1("ann", issuer), issuer]);
    let ann = Party::version1("ann", &root);
    assert!(accepts(&[&ann]));
    assert!(!accepts_below(&Party::new("root", None, as_ca)), "a namesake of the CA");
    assert!(!accepts_below(&ann), "version 1 as an intermediate");
    assert!(!accepts(&[&Party::new("bob", Some(&ann), |_| ()), &ann]));
    assert!(!accepts_below(&Party::new("no ca", Some(&root), |_| ())));

    let expire = |params: &mut CertificateParams| params.not_after = date_time_ymd(2020, 1, 1);
    let delay = |params: &mut CertificateParams| params.not_before = date_time_ymd(2040, 1, 1);
    assert!(!accepts(&[&Party::new("ann", Some(&root), expire).downgrade(&root)]));
    assert!(!accepts(&[&Party::new("ann", Some(&root), delay).downgrade(&root)]));

    let intermediate = |adjust: &dyn Fn(&mut CertificateParams)| {
        Party::new("intermediate", Some(&root), |params| {
            as_ca(params);
            adjust(params);
        })
    };
    let only =
        |usage| intermediate(&|params| params.extended_key_usages = vec![Clone::clone(usage)]);
    assert!(accepts_below(&only(&ExtendedKeyUsagePurpose::ClientAuth)));
    assert!(!accepts_below(&only(&ExtendedKeyUsagePurpose::ServerAuth)));
    assert!(!accepts_below(&intermediate(&expire)));
    let last = intermediate(&|params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)));
    let excess = Party::new("excess", Some(&last), as_ca);
    assert!(!accepts(&[&Party::version1("ann", &excess), &excess, &last]));
    let chain = [Party::version1("ann", &last).der, last.der];
    assert_eq!(acceptor.verified_path(&chain, now).unwrap(), [&*chain[0], &chain[1], &root.der]);
    assert_eq!(acceptor.verified_path(&chain[..1], now), None, "the intermediate is missing");

    assert!(!acceptor.accepts(&[parsable(&ann.der)], now), "a peer cannot present a stand-in");
    for at in 0..ann.der.len() {
        let mut changed = ann.der.to_vec();
        changed[at] ^= 1;
        assert!(!acceptor.accepts(&[changed.into()], now), "byte {at}");
        assert!(StandIn::parse(&ann.der[..at]).is_none());
    }
}

#[test]
fn both_ends_of_a_handshake_can_have_version_1_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let root = Party::new("root", None, as_ca);
    let [server, client] = ["a.test", "ann"].map(|name| Party::version1(name, &root));
    let pinning = |own: &Party, peer: &Party| TlsOptions {
        pinned_certs: vec![pin(&peer.der).unwrap()],
        ..own.options(&dir, &root)
    };
    let accepts = pinning(&server, &client);
    let connects = pinning(&client, &server);
    let refusal = Pair::new(&accepts, &connects, "a.test").exchange_all(usize::MAX).unwrap_err();
    assert!(
        matches!(
            refusal,
            TlsError::BadCertificate(CertificateError::NotValidForNameContext { .. })
        ),
        "the common name is no host name: {refusal}"
    );
    let connects = TlsOptions { insecure: true, ..connects };
    let mut pair = Pair::new(&accepts, &connects, "a.test");
    pair.exchange_all(usize::MAX).unwrap();
    assert_eq!(pair.acceptor.client_certificate().unwrap().der(), &*client.der);

    let mismatched = TlsOptions { key_file: accepts.key_file, ..connects };
    assert!(TlsConnector::new(&mismatched).is_err());
}

#[test]
fn a_leaf_may_be_marked_as_a_ca_or_for_any_usage() {
    let dir = tempfile::tempdir().unwrap();
    let root = Party::new("root", None, as_ca);
    let for_any = |params: &mut CertificateParams| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
    };
    let server = Party::new("a.test", Some(&root), as_ca).options(&dir, &root);
    let client = Party::new("ann", Some(&root), for_any).options(&dir, &root);
    Pair::new(&server, &client, "a.test").exchange_all(usize::MAX).unwrap();
    assert!(Pair::new(&server, &client, "b.test").exchange_all(usize::MAX).is_err());

    let acceptor = TlsAcceptor::new(&server).unwrap();
    let now = Duration::from_secs(1_800_000_000);
    let ann = Party::new("ann", Some(&root), as_ca);
    assert!(acceptor.accepts(std::slice::from_ref(&ann.der), now));
    assert!(!acceptor.accepts(&[parsable(&ann.der)], now), "a peer cannot present a stand-in");
    let namesake = Party::new("root", None, as_ca);
    assert!(!acceptor.accepts(&[Party::new("ann", Some(&namesake), as_ca).der], now));
    let only_server = Party::new("ann", Some(&root), |params| {
        as_ca(params);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    assert!(!acceptor.accepts(&[only_server.der], now), "other extensions still apply");
    for at in 0..ann.der.len() {
        let mut changed = ann.der.to_vec();
        changed[at] ^= 1;
        assert!(!acceptor.accepts(&[changed.into()], now), "byte {at}");
    }
}

#[test]
fn a_short_rsa_key_is_named_in_the_error() {
    struct RsaKey(Vec<u8>);

    impl PublicKeyData for RsaKey {
        fn der_bytes(&self) -> &[u8] {
            &self.0
        }

        fn algorithm(&self) -> &'static SignatureAlgorithm {
            &rcgen::PKCS_RSA_SHA256
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let root = Party::new("root", None, as_ca);
    // The header of the modulus ends with the zero that keeps it positive.
    let with_modulus = |header: &[u8], len: usize| {
        let key = RsaKey(sequence(&[header, &vec![0xff; len], &[0x02, 0x03, 0x01, 0x00, 0x01]]));
        let party = Party::new("a.test", Some(&root), |_| ());
        let signed = party.params.signed_by(&key, &Issuer::from_params(&root.params, &root.key));
        Party { der: signed.unwrap().into(), ..party }
    };
    let short = with_modulus(&[0x02, 0x81, 0x81, 0], 128);
    let error = TlsAcceptor::new(&short.options(&dir, &root)).err().unwrap();
    assert!(error.to_string().contains("RSA keys below 2048 bits are not supported"), "{error}");

    let acceptor = TlsAcceptor::new(&root.options(&dir, &root)).unwrap();
    let now = Duration::from_secs(1_800_000_000);
    assert!(!acceptor.accepts(&[short.der], now));
    assert!(acceptor.accepts(&[with_modulus(&[0x02, 0x82, 0x01, 0x01, 0], 256).der], now));
}

#[test]
fn a_root_is_trusted_only_within_its_validity_period() {
    let dir = tempfile::tempdir().unwrap();
    let root = Party::new("root", None, |params| {
        as_ca(params);
        params.not_before = date_time_ymd(2000, 1, 1);
        params.not_after = date_time_ymd(2010, 1, 1);
    });
    let leaf = Party::new("a.test", Some(&root), |_| ());
    let options = leaf.options(&dir, &root);
    let acceptor = TlsAcceptor::new(&options).unwrap();
    for chain in [[leaf.der.clone()], [Party::version1("ann", &root).der]] {
        let accepts_in = |year| {
            let seconds = date_time_ymd(year, 1, 1).unix_timestamp();
            acceptor.accepts(&chain, Duration::from_secs(seconds.try_into().unwrap()))
        };
        assert_eq!([1999, 2005, 2011].map(accepts_in), [false, true, false]);
    }
    let insecure = TlsOptions { insecure: true, ..options.clone() };
    for connects in [&options, &insecure] {
        let error = Pair::new(&options, connects, "a.test").exchange_all(usize::MAX).unwrap_err();
        assert!(error.to_string().contains("CA of the peer's certificate has expired"), "{error}");
    }

    // A renewed certificate of the CA has the same name and key, and may follow the expired one.
    let mut params = root.params.clone();
    params.not_after = date_time_ymd(4000, 1, 1);
    let renewed = params.self_signed(&root.key).unwrap();
    let ca_file = options.ca_file.as_ref().unwrap();
    std::fs::write(ca_file, std::fs::read_to_string(ca_file).unwrap() + &renewed.pem()).unwrap();
    Pair::new(&options, &options, "a.test").exchange_all(usize::MAX).unwrap();
    let now = Duration::from_secs(1_800_000_000);
    let path = TlsAcceptor::new(&options).unwrap().verified_path(&[leaf.der], now).unwrap();
    assert_eq!(path[1], **renewed.der());
}
