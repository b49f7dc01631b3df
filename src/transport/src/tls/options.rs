//! TLS options, and the acceptors and connectors built from them.
//!
//! Files are read once here, and connections share the result. Routes always use mutual TLS;
//! clients need a certificate only if the configuration requires one.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier as _;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, InconsistentKeys, ServerConfig, SupportedProtocolVersion};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::identity::{Identities, Identity};
use super::names;
use super::ocsp::{Checker, OcspPolicy, PeerCheck, Role};
use super::pem::{Bundle, certificates, private_key};
use super::roots::Roots;
use super::stand_in::parsable;
use super::verify::{Anchors, ClientPaths, ClientVerifier, Pins, ServerVerifier, check_key};

/// A `tls {}` block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsOptions {
    /// The certificate chain in PEM. May be empty for outbound connections.
    pub cert_file: PathBuf,
    /// The certificate's private key, as PEM.
    pub key_file: PathBuf,
    /// Additional certificate and key pairs, selected by SNI.
    pub others: Vec<(PathBuf, PathBuf)>,
    /// The CA bundle for verifying peers; the system roots if `None`.
    pub ca_file: Option<PathBuf>,
    /// Skips server certificate verification on outbound connections.
    pub insecure: bool,
    /// The minimum protocol version.
    pub min_version: TlsVersion,
    /// If not empty, the allowed peer keys: hex SHA-256 digests of the subject public key info.
    pub pinned_certs: Vec<String>,
    /// The handshake timeout.
    pub timeout: Duration,
    /// The enabled TLS 1.2 cipher suites, by IANA name; all if empty.
    pub cipher_suites: Vec<String>,
    /// The enabled curves in order of preference; all if empty.
    pub curves: Vec<String>,
    /// Whether and how verified certificates are checked for revocation.
    pub ocsp_peer: Option<OcspPolicy>,
}

pub(super) const HANDSHAKE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(2);

static ONLY_V1_3: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// A supported TLS version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[default]
    V1_2,
    /// TLS 1.3.
    V1_3,
}

/// The `handshake_first` option: whether the TLS handshake precedes INFO.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HandshakeFirst {
    /// The server first sends INFO in plaintext.
    #[default]
    No,
    /// The handshake comes first; INFO is encrypted.
    Yes,
    /// The handshake comes first if the client starts it within this time.
    Within(Duration),
}

/// The `verify` option: whether a listener asks its clients for certificates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientAuth {
    /// The listener asks for no certificate.
    #[default]
    Off,
    /// A client may present no certificate, but an untrusted certificate fails the handshake.
    Optional,
    /// Every client needs a trusted certificate.
    Required,
}

impl ClientAuth {
    /// Whether a client without a certificate is refused.
    #[must_use]
    pub const fn is_required(self) -> bool {
        matches!(self, Self::Required)
    }
}

impl From<bool> for ClientAuth {
    fn from(verify: bool) -> Self {
        if verify { Self::Required } else { Self::Off }
    }
}

/// The TLS configuration for inbound connections.
#[derive(Clone)]
pub struct TlsAcceptor {
    config: Arc<ServerConfig>,
    identities: Arc<Identities>,
    /// `None` if clients are asked for no certificate.
    verifier: Option<Arc<ClientVerifier>>,
    pub(super) checker: Option<Arc<Checker>>,
}

/// The TLS configuration for outbound connections.
#[derive(Clone)]
pub struct TlsConnector {
    config: Arc<ClientConfig>,
    identities: Arc<Identities>,
    pub(super) checker: Option<Arc<Checker>>,
}

/// An error loading a `tls {}` block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TlsFileError {
    /// A file that cannot be read, or holds no PEM.
    Unreadable {
        /// The file.
        file: PathBuf,
        /// The I/O or PEM error.
        reason: String,
    },
    /// A file without a certificate.
    NoCertificate {
        /// The file.
        file: PathBuf,
    },
    /// An invalid CA certificate.
    BadCa {
        /// The CA file, or `None` for the system roots.
        file: Option<PathBuf>,
        /// The cause.
        reason: String,
    },
    /// An invalid or mismatched certificate and key.
    BadPair {
        /// The certificate's file.
        cert_file: PathBuf,
        /// The key's file.
        key_file: PathBuf,
        /// The cause.
        reason: String,
    },
    /// A pin that is not 64 hexadecimal digits.
    BadPin {
        /// The pin.
        pin: String,
    },
}

impl TlsOptions {
    /// Default options with these files.
    #[must_use]
    pub fn new(cert_file: PathBuf, key_file: PathBuf, ca_file: Option<PathBuf>) -> Self {
        Self {
            cert_file,
            key_file,
            others: Vec::new(),
            ca_file,
            insecure: false,
            min_version: TlsVersion::default(),
            pinned_certs: Vec::new(),
            timeout: HANDSHAKE_TIMEOUT_DEFAULT,
            cipher_suites: Vec::new(),
            curves: Vec::new(),
            ocsp_peer: None,
        }
    }

    /// When the leaf certificate expires, in Unix seconds.
    #[must_use]
    pub fn not_after(&self) -> Option<i64> {
        let chain = certificates(&self.cert_file).ok()?;
        let (_, own) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
        Some(own.validity().not_after.timestamp())
    }

    /// Loads the certificate chain and its key, and checks that they match.
    fn load_identity(&self, provider: &CryptoProvider) -> Result<Identity, TlsFileError> {
        let key = private_key(&self.key_file)?;
        let chain = certificates(&self.cert_file)?;
        check_key(&chain[0]).map_err(|error| self.bad_pair(&error))?;
        // rustls cannot parse some certificates that nats-server accepts, such as X.509 version 1.
        // So compare the key with a rewritten copy, but send the original chain to peers.
        let leaf = parsable(&chain[0]).into_owned();
        let checked = CertifiedKey::from_der(vec![leaf], key, provider);
        let key = CertifiedKey::new(chain, checked.map_err(|error| self.bad_pair(&error))?.key);
        Ok(Identity::new(key, self.cert_file.clone(), self.ca_file.clone()))
    }

    /// Loads the trusted CAs in two forms: as roots at which a certification path may end, and as
    /// anchors.
    fn roots(&self) -> Result<(Roots, Anchors), TlsFileError> {
        let mut roots = Roots::empty();
        let mut anchors = Anchors::default();
        let bad = |reason: String| TlsFileError::BadCa { file: self.ca_file.clone(), reason };
        if let Some(file) = &self.ca_file {
            for certificate in Bundle::read(file)?.certificates {
                anchors.add(&certificate);
                roots.add(certificate).map_err(|error| bad(error.to_string()))?;
            }
        } else {
            for certificate in rustls_native_certs::load_native_certs().certs {
                anchors.add_system_root(&certificate);
                // Skip system roots that cannot be parsed.
                #[expect(clippy::let_underscore_must_use, reason = "the other roots still serve")]
                let _ = roots.add(certificate);
            }
        }
        if roots.all().is_empty() {
            return Err(bad("no CA certificate found".to_owned()));
        }
        Ok((roots, anchors))
    }

    /// Builds the OCSP revocation checker for peers in this `role`; `None` without `ocsp_peer`.
    fn checker(&self, role: Role, roots: &Roots, anchors: &Anchors) -> Option<Arc<Checker>> {
        Some(Arc::new(Checker {
            policy: self.ocsp_peer?,
            role,
            roots: roots.clone(),
            anchors: anchors.clone(),
            algorithms: names::provider(&[], &[]).signature_verification_algorithms,
        }))
    }

    /// Loads all certificate and key pairs.
    fn certified(&self, provider: &CryptoProvider) -> Result<Identities, TlsFileError> {
        let first = (self.cert_file.clone(), self.key_file.clone());
        let load = |(cert_file, key_file): &(PathBuf, PathBuf)| {
            Self::new(cert_file.clone(), key_file.clone(), self.ca_file.clone())
                .load_identity(provider)
        };
        let all = std::iter::once(&first).chain(&self.others);
        Ok(Identities(all.map(load).collect::<Result<_, _>>()?))
    }

    fn versions(&self) -> &'static [&'static SupportedProtocolVersion] {
        match self.min_version {
            TlsVersion::V1_2 => rustls::ALL_VERSIONS,
            TlsVersion::V1_3 => ONLY_V1_3,
        }
    }

    fn bad_pair(&self, error: &rustls::Error) -> TlsFileError {
        let reason = match error {
            rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                String::from("tls: private key does not match public key")
            }
            rustls::Error::General(reason) => reason.clone(),
            other => other.to_string(),
        };
        let cert_file = self.cert_file.clone();
        let key_file = self.key_file.clone();
        TlsFileError::BadPair { cert_file, key_file, reason }
    }

    fn bad_ca(&self, error: &dyn fmt::Display) -> TlsFileError {
        TlsFileError::BadCa { file: self.ca_file.clone(), reason: error.to_string() }
    }
}

/// Checks that files hold a certificate and its key.
///
/// # Errors
/// If the files are unreadable or do not match.
pub fn check_pair(cert_file: &Path, key_file: &Path) -> Result<(), String> {
    let options = TlsOptions::new(cert_file.into(), key_file.into(), None);
    match options.certified(&names::provider(&[], &[])) {
        Ok(_) => Ok(()),
        Err(TlsFileError::BadPair { reason, .. }) => Err(reason),
        Err(error) => Err(error.to_string()),
    }
}

impl TlsAcceptor {
    /// Loads an acceptor that requires client certificates.
    ///
    /// # Errors
    /// If a file is unreadable or invalid.
    pub fn new(options: &TlsOptions) -> Result<Self, TlsFileError> {
        Self::for_clients(options, ClientAuth::Required)
    }

    /// Loads an acceptor that treats client certificates as `verify` says.
    ///
    /// # Errors
    /// If a file is unreadable or invalid.
    pub fn for_clients(options: &TlsOptions, verify: ClientAuth) -> Result<Self, TlsFileError> {
        let provider = names::provider(&options.cipher_suites, &options.curves);
        let identities = Arc::new(options.certified(&provider)?);
        let pins = Pins::parse(&options.pinned_certs)?;
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(options.versions())
            .map_err(|error| options.bad_pair(&error))?;
        let mut checker = None;
        let verifier = if verify == ClientAuth::Off {
            None
        } else {
            let (roots, anchors) = options.roots()?;
            checker = options.checker(Role::Client, &roots, &anchors);
            let paths =
                ClientPaths::new(roots, provider).map_err(|error| options.bad_ca(&error))?;
            Some(Arc::new(ClientVerifier {
                paths,
                anchors,
                pins,
                is_required: verify.is_required(),
            }))
        };
        let builder = match verifier.clone() {
            Some(verifier) => builder.with_client_cert_verifier(verifier),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::<Identities>::clone(&identities));
        // Disable session resumption, so that reloaded CAs and pins apply to every new connection.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self { config: config.into(), identities, verifier, checker })
    }

    /// The certificates that the listener presents.
    #[must_use]
    pub fn identities(&self) -> &[Identity] {
        &self.identities.0
    }

    /// Whether a handshake with this certificate chain would succeed at `now`, the time since the
    /// Unix epoch. This checks only the chain: an actual handshake must have proved that the client
    /// has the key.
    #[must_use]
    pub fn accepts(&self, chain: &[CertificateDer<'_>], now: Duration) -> bool {
        let now = UnixTime::since_unix_epoch(now);
        let Some(verifier) = &self.verifier else { return true };
        let Some((own, rest)) = chain.split_first() else { return !verifier.is_required };
        verifier.verify_client_cert(own, rest, now).is_ok()
    }

    /// The certification path within a client's chain, in DER, from the client's certificate to its
    /// CA. The path is empty if no certificate has been verified, and `None` unless the
    /// listener [`accepts`](Self::accepts) the chain at `now`. This verifies many signatures, and
    /// must not run on a shard.
    #[must_use]
    pub fn verified_path(
        &self,
        chain: &[CertificateDer<'_>],
        now: Duration,
    ) -> Option<Vec<Vec<u8>>> {
        let Some(verifier) = &self.verifier else { return Some(Vec::new()) };
        let Some((own, rest)) = chain.split_first() else {
            return (!verifier.is_required).then(Vec::new);
        };
        self.accepts(chain, now).then(|| verifier.path(own, rest, UnixTime::since_unix_epoch(now)))
    }

    /// The revocation check that a chain needs, if any, for callers that do not use
    /// [`Tls`](super::Tls). Their handshake must have accepted the chain.
    #[must_use]
    pub fn peer_check(&self, chain: &[CertificateDer<'_>]) -> Option<PeerCheck> {
        self.checker.as_ref()?.check_of(chain)
    }

    /// The rustls configuration, for callers that do not use [`Tls`](super::Tls).
    #[must_use]
    pub fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.config)
    }
}

impl TlsConnector {
    /// Loads a connector.
    ///
    /// # Errors
    /// If a file is unreadable or invalid.
    pub fn new(options: &TlsOptions) -> Result<Self, TlsFileError> {
        let provider = names::provider(&options.cipher_suites, &options.curves);
        let pins = Pins::parse(&options.pinned_certs)?;
        let mut checker = None;
        let verifier = if options.insecure {
            ServerVerifier::insecure(&provider, pins)
        } else {
            let (roots, anchors) = options.roots()?;
            checker = options.checker(Role::Server, &roots, &anchors);
            ServerVerifier::new(roots, anchors, &provider, pins)
        };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(options.versions())
            .map_err(|error| options.bad_pair(&error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut identities = Identities::default();
        if !options.cert_file.as_os_str().is_empty() {
            identities.0.push(options.load_identity(&provider)?);
        }
        let identities = Arc::new(identities);
        let mut config = builder.with_client_cert_resolver(Arc::<Identities>::clone(&identities));
        config.resumption = Resumption::disabled();
        Ok(Self { config: config.into(), identities, checker })
    }

    /// The certificate that this side presents, if it has one.
    #[must_use]
    pub fn identities(&self) -> &[Identity] {
        &self.identities.0
    }

    /// The rustls configuration.
    #[must_use]
    pub fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.config)
    }
}

impl FromStr for TlsVersion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "1.2" => Ok(Self::V1_2),
            "1.3" => Ok(Self::V1_3),
            unknown => Err(format!("unsupported minimum TLS version {unknown:?}: 1.2 and 1.3 are")),
        }
    }
}

impl fmt::Display for TlsFileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable { file, reason } => write!(f, "tls: {}: {reason}", file.display()),
            Self::NoCertificate { file } => {
                write!(f, "tls: {}: no certificate in it", file.display())
            }
            Self::BadCa { file: Some(file), reason } => {
                write!(f, "tls: {}: {reason}", file.display())
            }
            Self::BadCa { file: None, reason } => {
                write!(f, "tls: system root certificates: {reason}")
            }
            Self::BadPair { cert_file, key_file, reason } => {
                write!(f, "tls: {} with {}: {reason}", cert_file.display(), key_file.display())
            }
            Self::BadPin { pin } => write!(
                f,
                "tls: pinned certificate {pin:?} is not the SHA-256 of a key in 64 hexadecimal digits"
            ),
        }
    }
}

impl std::error::Error for TlsFileError {}
