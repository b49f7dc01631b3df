//! Connections that reach the limit on the number of records under one key.

use rustls::client::UnbufferedClientConnection;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{
    CipherSuite, CipherSuiteCommon, ClientConfig, RootCertStore, SupportedCipherSuite,
    Tls12CipherSuite, Tls13CipherSuite,
};

use super::tests::{Pair, TestCa};
use super::{ClientAuth, End, Tls, TlsAcceptor, TlsConnector, TlsError, TlsOptions, names};

const TLS12: CipherSuite = CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384;
const TLS13: CipherSuite = CipherSuite::TLS13_AES_256_GCM_SHA384;

#[test]
fn only_suites_that_can_change_their_keys_limit_their_records() {
    let ca = TestCa::new();
    let configured = vec!["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".to_owned()];
    for (cipher_suites, count) in [(Vec::new(), 9), (configured, 4)] {
        let options = TlsOptions { cipher_suites, ..ca.options(&["a.test"]) };
        let accepts = TlsAcceptor::new(&options).unwrap().config();
        let connects = TlsConnector::new(&options).unwrap().config();
        for provider in [accepts.crypto_provider(), connects.crypto_provider()] {
            assert_eq!(provider.cipher_suites.len(), count);
            for suite in &provider.cipher_suites {
                let (common, is_limited) = match suite {
                    SupportedCipherSuite::Tls12(suite) => (&suite.common, false),
                    SupportedCipherSuite::Tls13(tls13) => {
                        (&tls13.common, format!("{suite:?}").contains("GCM"))
                    }
                };
                let limit = if is_limited { 1 << 24 } else { u64::MAX };
                assert_eq!(common.confidentiality_limit, limit, "{suite:?}");
            }
        }
    }
}

/// rustls accepts only 32 key updates in a row, so this goes far beyond that number, with a peer
/// that is silent and with a peer that responds.
#[test]
fn tls_13_changes_its_keys_and_loses_nothing() {
    for does_respond in [false, true] {
        let mut pair = connect(TLS13, Some(8));
        let mut updates = 0;
        for number in 0..500_usize {
            // One, two or three records, so that the limit also falls inside a message.
            let message = vec![number.to_le_bytes()[0]; 1 + number % 3 * (16 << 10)];
            let (wire, arrived) = send(&mut pair.connector, &mut pair.acceptor, &message);
            assert!(arrived == message, "message {number}");
            updates += usize::from(wire > message.len() + 22 * (1 + number % 3));
            if does_respond {
                assert_eq!(send(&mut pair.acceptor, &mut pair.connector, b"+OK").1, b"+OK");
            }
        }
        assert!(updates > 100, "{updates}");
    }
}

#[test]
fn nothing_is_sealed_after_a_failure() {
    let mut pair = connect(TLS12, Some(8));
    let mut deliver = |message: &[u8]| send(&mut pair.connector, &mut pair.acceptor, message).1;
    assert_eq!(deliver(b"first"), b"first");
    assert_eq!(deliver(&vec![0; 8 * (16 << 10)]), b"");
    assert_eq!(deliver(b"third"), b"");
    let error = TlsError::Broken(rustls::Error::EncryptError);
    assert_eq!(pair.connector.seal_error(), Some(&error));
}

#[test]
#[ignore = "slow"]
fn nightly_tls_12_outlasts_the_limit_of_rustls() {
    let mut pair = connect(TLS12, None);
    let mut wire = Vec::new();
    for _ in 0..(1 << 24) + 1 {
        wire.clear();
        pair.acceptor.seal(b"x", &mut wire);
    }
    assert_eq!(pair.acceptor.seal_error(), None);
    assert!(!wire.is_empty());
}

/// Returns the bytes on the wire, and the plaintext that has arrived.
fn send(from: &mut Tls, to: &mut Tls, message: &[u8]) -> (usize, Vec<u8>) {
    let mut wire = Vec::new();
    let mut arrived = Vec::new();
    from.seal(message, &mut wire);
    to.open(&mut Vec::new(), &wire, &mut arrived).unwrap();
    (wire.len(), arrived)
}

/// Connects a client that offers one suite, and encrypts at most `records_max` records with a key.
fn connect(name: CipherSuite, records_max: Option<u64>) -> Pair {
    let ca = TestCa::new();
    let options = ca.options(&["a.test"]);
    let provider = CryptoProvider::clone(&names::provider(&[], &[]));
    let lowered = |common: &CipherSuiteCommon| CipherSuiteCommon {
        confidentiality_limit: records_max.unwrap_or(common.confidentiality_limit),
        ..*common
    };
    let suite = match *provider.cipher_suites.iter().find(|suite| suite.suite() == name).unwrap() {
        SupportedCipherSuite::Tls12(suite) => {
            let suite = Tls12CipherSuite { common: lowered(&suite.common), ..*suite };
            SupportedCipherSuite::Tls12(Box::leak(Box::new(suite)))
        }
        SupportedCipherSuite::Tls13(suite) => {
            let suite = Tls13CipherSuite { common: lowered(&suite.common), ..*suite };
            SupportedCipherSuite::Tls13(Box::leak(Box::new(suite)))
        }
    };
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(options.ca_file.as_ref().unwrap()).unwrap()).unwrap();
    let provider = CryptoProvider { cipher_suites: vec![suite], ..provider };
    let config = ClientConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&[suite.version()])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let client = UnbufferedClientConnection::new(config.into(), "a.test".try_into().unwrap());
    let mut connector = Tls::new(End::Client(Box::new(client.unwrap())), None);
    connector.open(&mut Vec::new(), &[], &mut Vec::new()).unwrap();
    let acceptor = Tls::accept(&TlsAcceptor::for_clients(&options, ClientAuth::Off).unwrap());
    let mut pair = Pair { acceptor: acceptor.unwrap(), connector };
    pair.exchange_all(usize::MAX).unwrap();
    assert!(!pair.connector.is_handshaking() && !pair.acceptor.is_handshaking());
    pair
}
