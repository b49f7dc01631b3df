//! The names of cipher suites and curves in configuration files, which are nats-server's names, and
//! their rustls equivalents. The lists let the configuration say why it refuses a name: it is
//! unknown, insecure, or just not supported here.

use std::sync::{Arc, LazyLock};

use rustls::crypto::{CryptoProvider, SupportedKxGroup, aws_lc_rs};
use rustls::{CipherSuiteCommon, SupportedCipherSuite, Tls12CipherSuite};

/// Whether a named algorithm is supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlgorithmSupport {
    /// Supported.
    Supported,
    /// Supported by nats-server, but not by Ringmesh.
    Unsupported,
    /// Not supported, and insecure.
    Insecure,
    /// Not a known name.
    Unknown,
}

/// The supported suites. The TLS 1.3 suites are always enabled.
const SUITES: &[&str] = &[
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
];

const UNSUPPORTED_SUITES: &[&str] = &[
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
];

const INSECURE_SUITES: &[&str] = &[
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

const UNSUPPORTED_CURVES: &[&str] = &["SecP384r1MLKEM1024", "CurveP521"];

/// Classifies an entry of `cipher_suites`.
#[must_use]
pub fn suite(name: &str) -> AlgorithmSupport {
    match name {
        _ if SUITES.contains(&name) => AlgorithmSupport::Supported,
        _ if UNSUPPORTED_SUITES.contains(&name) => AlgorithmSupport::Unsupported,
        _ if INSECURE_SUITES.contains(&name) => AlgorithmSupport::Insecure,
        _ => AlgorithmSupport::Unknown,
    }
}

/// Classifies an entry of `curve_preferences`.
#[must_use]
pub fn curve(name: &str) -> AlgorithmSupport {
    match name {
        _ if group(name).is_some() => AlgorithmSupport::Supported,
        _ if UNSUPPORTED_CURVES.contains(&name) => AlgorithmSupport::Unsupported,
        _ => AlgorithmSupport::Unknown,
    }
}

fn group(name: &str) -> Option<&'static dyn SupportedKxGroup> {
    match name {
        "X25519MLKEM768" => Some(aws_lc_rs::kx_group::X25519MLKEM768),
        "SecP256r1MLKEM768" => Some(aws_lc_rs::kx_group::SECP256R1MLKEM768),
        "X25519" => Some(aws_lc_rs::kx_group::X25519),
        "CurveP256" => Some(aws_lc_rs::kx_group::SECP256R1),
        "CurveP384" => Some(aws_lc_rs::kx_group::SECP384R1),
        _ => None,
    }
}

/// Converts a rustls suite name to its IANA name.
pub(super) fn iana_name(name: &str) -> &'static str {
    let bare = name.replacen("TLS13_", "TLS_", 1);
    SUITES.iter().find(|known| **known == bare).copied().unwrap_or_default()
}

/// A crypto provider restricted to these TLS 1.2 suites and curves. An empty list allows all.
#[must_use]
pub fn provider(suites: &[String], curves: &[String]) -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    // AWS-LC seeds its generator at the first use, which can take tens of milliseconds. Here that
    // delays the start or a reload, and later it would delay a handshake or a whole shard.
    provider.secure_random.fill(&mut [0]).expect("the system has random numbers");
    provider.cipher_suites.retain(|suite| suite.tls13().is_some());
    provider.cipher_suites.extend(TLS12_SUITES.iter().map(SupportedCipherSuite::Tls12));
    if !suites.is_empty() {
        provider.cipher_suites.retain(|suite| {
            let name = iana_name(suite.suite().as_str().unwrap_or_default());
            suite.tls13().is_some() || suites.iter().any(|wanted| wanted == name)
        });
    }
    let groups: Vec<_> = curves.iter().filter_map(|name| group(name)).collect();
    if !groups.is_empty() {
        provider.kx_groups = groups;
    }
    Arc::new(provider)
}

/// The TLS 1.2 suites of rustls, without their limit on the number of records.
///
/// rustls encrypts at most 2^24 records with an AES-GCM key, whatever their size. TLS 1.3 then
/// changes its keys, but TLS 1.2 cannot, so a subscriber that gets 1,000 messages a second would be
/// disconnected every five hours. The limit is a safety margin for records of 16 KiB, and no nonce
/// repeats beyond it. Go's TLS, and therefore nats-server, has no limit either.
static TLS12_SUITES: LazyLock<Vec<Tls12CipherSuite>> = LazyLock::new(|| {
    let unlimited = |suite: &SupportedCipherSuite| {
        let SupportedCipherSuite::Tls12(suite) = *suite else { return None };
        let common = CipherSuiteCommon { confidentiality_limit: u64::MAX, ..suite.common };
        Some(Tls12CipherSuite { common, ..*suite })
    };
    aws_lc_rs::DEFAULT_CIPHER_SUITES.iter().filter_map(unlimited).collect()
});
