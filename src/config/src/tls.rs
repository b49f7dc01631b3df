//! The keys of a `tls {}` block.
//!
//! Checks that files are readable and that keys match their certificates. Certificate validity is
//! checked during the handshake.

use std::time::Duration;

use data_encoding::HEXLOWER;
use ringmesh_base::duration::{self, quote};
use ringmesh_base::files::decode_text;
use ringmesh_transport::tls;
use ringmesh_transport::tls::names::{self, AlgorithmSupport};
use ringmesh_transport::tls::ocsp::OcspPolicy;
pub use ringmesh_transport::tls::{ClientAuth, HandshakeFirst};
use smart_default::SmartDefault;

use super::authorization::timeout_seconds;
use super::syntax::parser::read_file;
use super::syntax::tree::{ConfigError, Node, Value, ValueKind};
use super::{ocsp, unsupported};

/// TLS options.
#[derive(Clone, Debug, PartialEq, Eq, SmartDefault)]
pub struct TlsOptions {
    /// `cert_file` and `key_file`, or `certs`: the chains to choose from, the first one preferred.
    pub certificates: Vec<CertificateFiles>,
    /// `ca_file`: the roots to trust, as PEM; `None` trusts the system's.
    pub ca_file: Option<String>,
    /// `verify`: whether peers present a certificate. Routes and gateways always need one.
    #[default(ClientAuth::Off)]
    pub verify: ClientAuth,
    /// `insecure`: do not check the certificate of the server that is dialled.
    pub insecure: bool,
    /// `timeout`: how long the handshake may take.
    #[default(TLS_TIMEOUT_DEFAULT)]
    pub timeout: Duration,
    /// `min_version`.
    pub min_version: TlsVersion,
    /// `pinned_certs`: SHA-256 of the public keys (`SubjectPublicKeyInfo` in DER) that are
    /// accepted, sorted; empty accepts all.
    pub pinned_certs: Vec<[u8; 32]>,
    /// `verify_and_map`: map the client certificate to a user.
    pub verify_and_map: bool,
    /// `verify_cert_and_check_known_urls`: accept servers whose certificate names the host of a
    /// configured URL.
    pub checks_known_urls: bool,
    /// `handshake_first`: perform the handshake before sending INFO.
    #[default(HandshakeFirst::No)]
    pub handshake_first: HandshakeFirst,
    /// `connection_rate_limit`: handshakes per second; 0 is unlimited.
    pub connection_rate_limit: u32,
    /// The supported entries of `cipher_suites`; empty offers all.
    pub cipher_suites: Vec<String>,
    /// The supported entries of `curve_preferences`; empty offers all.
    pub curve_preferences: Vec<String>,
    /// `ocsp_peer`: check the peer's certificates for revocation; `None` if off.
    pub ocsp_peer: Option<OcspPolicy>,
}

/// The error for a listener's block without a certificate, to which no client could connect.
pub(super) const NO_CERTIFICATE: &str = "missing 'cert_file' and 'key_file' in TLS configuration";

/// The fallback delay of `handshake_first: auto`.
const FALLBACK_DEFAULT: Duration = Duration::from_millis(50);

/// The connections that a block is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    /// Inbound client and leaf node connections.
    Clients,
    /// Routes and gateways.
    Routes,
    /// Leaf node remotes.
    Hubs,
    /// Other outbound connections, which always start with the handshake.
    Outbound,
}

impl TlsOptions {
    /// Whether the certificate of a route or gateway replaces its password.
    #[must_use]
    pub const fn maps_servers(&self) -> bool {
        self.verify_and_map || self.checks_known_urls
    }

    /// Whether a listener admits only peers with a certificate. No pin matches a peer without one.
    #[must_use]
    pub const fn requires_certificate(&self) -> bool {
        match self.verify {
            ClientAuth::Off => false,
            ClientAuth::Optional => !self.pinned_certs.is_empty(),
            ClientAuth::Required => true,
        }
    }

    /// Whether a certificate is required, and need not name a user. A listener with such a block
    /// has a login even if no user is listed.
    #[must_use]
    pub const fn is_whole_login(&self) -> bool {
        self.requires_certificate() && !self.verify_and_map
    }

    /// Whether the block asks for nothing that needs a handshake with this server.
    pub(super) fn suits_proxy(&self) -> bool {
        !self.verify.is_required()
            && self.pinned_certs.is_empty()
            && self.handshake_first != HandshakeFirst::Yes
    }
}

/// How long a peer has to log in at a listener that sets no `authorization.timeout`: 2 s, or 1 s
/// more than the listener allows for a TLS handshake. nats-server has the same default.
pub(crate) fn default_auth_timeout(tls: Option<&TlsOptions>) -> Duration {
    tls.map_or(Duration::from_secs(2), |tls| tls.timeout.saturating_add(Duration::from_secs(1)))
}

/// Rejects `verify_and_map` in a block that configures no user. A peer's certificate must name that
/// user, so no server could connect.
pub(super) fn check_mapped_user(
    block: &str,
    tls: Option<&TlsOptions>,
    has_user: bool,
) -> Result<(), String> {
    if !has_user && tls.is_some_and(|tls| tls.verify_and_map && !tls.checks_known_urls) {
        return Err(format!(
            "{block} tls has verify_and_map: name the certificate in authorization {{ user }}"
        ));
    }
    Ok(())
}

/// How long a TLS handshake may take, unless `timeout` is set.
pub const TLS_TIMEOUT_DEFAULT: Duration = Duration::from_secs(2);

/// A certificate chain and its key, both as PEM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateFiles {
    /// Path of the chain.
    pub cert_file: String,
    /// Path of the key.
    pub key_file: String,
}

/// A TLS protocol version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsVersion {
    /// 1.2
    #[default]
    Tls12,
    /// 1.3
    Tls13,
}

/// Parses a block and checks its files, stopping at the first error. Ignored algorithms are added
/// to `warnings`.
pub(super) fn read(
    node: &Node,
    side: Side,
    warnings: &mut Vec<ConfigError>,
) -> Result<TlsOptions, ConfigError> {
    if !matches!(node.value, Value::Map(_)) {
        return Err(node.not_a(ValueKind::Block));
    }
    let mut options = TlsOptions::default();
    let mut single = CertificateFiles::default();
    let mut names = Algorithms::default();
    for (key, value) in node.entries() {
        match key.to_lowercase().as_str() {
            "cert_file" => single.cert_file = filename("cert_file", value)?,
            "key_file" => single.key_file = filename("key_file", value)?,
            "ca_file" => options.ca_file = Some(filename("ca_file", value)?),
            "certs" | "certificates" => options.certificates = certificates(value)?,
            "verify" => options.verify = client_auth(value)?,
            "insecure" => options.insecure = boolean("insecure", value)?,
            "timeout" => options.timeout = timeout(value)?,
            "min_version" => options.min_version = version(value)?,
            "pinned_certs" => options.pinned_certs = pinned(value)?,
            "cipher_suites" => names.read_suites(value, warnings)?,
            "curve_preferences" => names.read_curves(value, warnings)?,
            "allow_insecure_cipher_suites" => {
                names.insecure_allowed = boolean("allow_insecure_cipher_suites", value)?;
                other(key, "allow_insecure_cipher_suites", value, warnings)?;
            }
            "handshake_first" | "first" | "immediate"
                if matches!(side, Side::Clients | Side::Hubs) =>
            {
                options.handshake_first = handshake_first(key, value)?;
            }
            "ocsp_peer" if matches!(side, Side::Clients | Side::Hubs) => {
                options.ocsp_peer = ocsp::peer(value)?;
            }
            "verify_and_map" if matches!(side, Side::Clients | Side::Routes) => {
                options.verify_and_map = boolean("verify_and_map", value)?;
            }
            name @ "verify_cert_and_check_known_urls" if side == Side::Routes => {
                options.checks_known_urls = boolean(name, value)?;
            }
            "connection_rate_limit" if side == Side::Clients => {
                let Value::Integer(rate) = value.value else {
                    let text = "error parsing tls config, 'connection_rate_limit' wrong type";
                    return Err(value.error(text));
                };
                options.connection_rate_limit = u32::try_from(rate.max(0)).unwrap_or(u32::MAX);
            }
            "verify_cert_and_check_known_urls" if side == Side::Clients => {
                let text = "verify_cert_and_check_known_urls not supported in this context";
                return Err(value.error(text));
            }
            name => other(key, name, value, warnings)?,
        }
    }
    require_mapped_certificate(&mut options).map_err(|text| node.error(text))?;
    check_ocsp_peer(&options, side).map_err(|text| node.error(text))?;
    names.finish(&mut options).map_err(|text| node.error(text))?;
    options.ca_file = options.ca_file.filter(|path| !path.is_empty());
    let listed = !options.certificates.is_empty();
    combine(&mut options, single).map_err(|text| node.error(text))?;
    check_files(&options, listed).map_err(|text| node.error(text))?;
    Ok(options)
}

fn client_auth(node: &Node) -> Result<ClientAuth, ConfigError> {
    match &node.value {
        Value::Bool(verify) => Ok((*verify).into()),
        Value::Text(text) if text.eq_ignore_ascii_case("optional") => Ok(ClientAuth::Optional),
        _ => {
            let text = "error parsing tls config, expected 'verify' to be a boolean or 'optional'";
            Err(node.error(text))
        }
    }
}

/// Turns `verify` on for `verify_and_map`. A certificate that identifies the peer is not optional.
fn require_mapped_certificate(options: &mut TlsOptions) -> Result<(), &'static str> {
    if options.verify == ClientAuth::Optional && options.maps_servers() {
        return Err("error parsing tls config, cannot combine 'verify: optional' with an option \
                    that identifies peers by their certificates: remove either");
    }
    if options.verify_and_map {
        options.verify = ClientAuth::Required;
    }
    Ok(())
}

/// Rejects `ocsp_peer` where no certificate is verified, and so none could be checked.
fn check_ocsp_peer(options: &TlsOptions, side: Side) -> Result<(), &'static str> {
    if options.ocsp_peer.is_none() {
        Ok(())
    } else if side == Side::Clients && !options.verify.is_required() {
        Err("OCSP peer verification for client connections requires TLS verify (mTLS) to be \
             enabled")
    } else if side == Side::Hubs && options.insecure {
        Err("ocsp_peer needs a verified certificate, and would refuse every hub: remove insecure")
    } else {
        Ok(())
    }
}

fn handshake_first(key: &str, node: &Node) -> Result<HandshakeFirst, ConfigError> {
    let text = match &node.value {
        Value::Bool(true) => return Ok(HandshakeFirst::Yes),
        Value::Bool(false) => return Ok(HandshakeFirst::No),
        Value::Text(text) => text,
        _ => {
            let key = quote(key);
            return Err(node.wrong_kind(&format!("field {key} should be a boolean or a string")));
        }
    };
    match text.to_lowercase().as_str() {
        "true" | "on" => Ok(HandshakeFirst::Yes),
        "false" | "off" => Ok(HandshakeFirst::No),
        "auto" | "auto_fallback" => Ok(HandshakeFirst::Within(FALLBACK_DEFAULT)),
        other => {
            let nanos = duration::parse(other).ok().and_then(|nanos| u64::try_from(nanos).ok());
            let invalid =
                || node.error(format!("field {}'s value {} is invalid", quote(key), quote(text)));
            nanos.map(Duration::from_nanos).map(HandshakeFirst::Within).ok_or_else(invalid)
        }
    }
}

/// Configured cipher suites and curves.
#[derive(Default)]
struct Algorithms {
    suites: Vec<String>,
    curves: Vec<String>,
    insecure: Vec<String>,
    insecure_allowed: bool,
    /// The configuration key, such as `cipher_suites`, of the first list that names no supported
    /// algorithm. Such a list is an error, because an empty result would offer all algorithms.
    none_left: Option<&'static str>,
}

impl Algorithms {
    fn read_suites(
        &mut self,
        node: &Node,
        warnings: &mut Vec<ConfigError>,
    ) -> Result<(), ConfigError> {
        for entry in named("cipher_suites", node)? {
            let Value::Text(name) = &entry.value else {
                return Err(entry.not_a(ValueKind::String));
            };
            match names::suite(name) {
                AlgorithmSupport::Supported => self.suites.push(name.clone()),
                AlgorithmSupport::Unsupported => warnings.push(unsupported_algorithm(entry, name)),
                AlgorithmSupport::Insecure => {
                    self.insecure.push(name.clone());
                    warnings.push(unsupported_algorithm(entry, name));
                }
                AlgorithmSupport::Unknown => {
                    return Err(entry.error(format!("unrecognized cipher {name}")));
                }
            }
        }
        self.none_left =
            self.none_left.or_else(|| self.suites.is_empty().then_some("cipher_suites"));
        Ok(())
    }

    fn read_curves(
        &mut self,
        node: &Node,
        warnings: &mut Vec<ConfigError>,
    ) -> Result<(), ConfigError> {
        for entry in named("curve_preferences", node)? {
            let Value::Text(name) = &entry.value else {
                return Err(entry.not_a(ValueKind::String));
            };
            match names::curve(name) {
                AlgorithmSupport::Supported => self.curves.push(name.clone()),
                AlgorithmSupport::Unsupported | AlgorithmSupport::Insecure => {
                    warnings.push(unsupported_algorithm(entry, name))
                }
                AlgorithmSupport::Unknown => {
                    return Err(entry.error(format!("unrecognized curve preference {name}")));
                }
            }
        }
        self.none_left =
            self.none_left.or_else(|| self.curves.is_empty().then_some("curve_preferences"));
        Ok(())
    }

    fn finish(self, options: &mut TlsOptions) -> Result<(), String> {
        if !self.insecure.is_empty() && !self.insecure_allowed {
            return Err(format!(
                "insecure cipher suites configured without 'allow_insecure_cipher_suites' option \
                 set: {}",
                self.insecure.join(", ")
            ));
        }
        if let Some(key) = self.none_left {
            return Err(format!(
                "error parsing tls config, '{key}' lists no supported algorithm: remove it, \
                 only secure ones are offered"
            ));
        }
        options.cipher_suites = self.suites;
        options.curve_preferences = self.curves;
        Ok(())
    }
}

fn unsupported_algorithm(node: &Node, name: &str) -> ConfigError {
    node.warning(&format!("{name} is not supported and is ignored"))
}

/// The entries of the list of algorithms under `key`, which must not be empty.
fn named<'a>(key: &str, node: &'a Node) -> Result<&'a [Node], ConfigError> {
    match &node.value {
        Value::Array(entries) if entries.is_empty() => {
            Err(node.error(format!("error parsing tls config, '{key}' cannot be empty")))
        }
        Value::Array(entries) => Ok(entries),
        _ => Err(node.not_a(ValueKind::List)),
    }
}

/// The flags about TLS.
pub(super) struct TlsFlags<'a> {
    pub(super) cert_file: Option<&'a str>,
    pub(super) key_file: Option<&'a str>,
    pub(super) ca_file: Option<&'a str>,
    pub(super) verify: Option<ClientAuth>,
}

impl TlsFlags<'_> {
    /// Whether any flag is set.
    pub(super) fn is_any(&self) -> bool {
        let names = [self.cert_file, self.key_file, self.ca_file];
        self.verify.is_some() || names.iter().any(Option::is_some)
    }

    /// Merges the flags into the file's block. Other keys are kept, so that a certificate flag does
    /// not silently drop `min_version` or `pinned_certs`.
    ///
    /// # Errors
    /// A certificate, key or CA file is missing or invalid.
    pub(super) fn over(&self, file: Option<TlsOptions>) -> Result<TlsOptions, String> {
        let given = |text: Option<&str>| text.filter(|text| !text.is_empty()).map(str::to_owned);
        let mut options = file.unwrap_or_default();
        let pair = [self.cert_file, self.key_file];
        if options.certificates.is_empty() || pair.iter().any(Option::is_some) {
            let [cert_file, key_file] = pair.map(given);
            let cert_file = cert_file.ok_or("TLS Server certificate must be present and valid")?;
            let key_file = key_file.ok_or("TLS Server private key must be present and valid")?;
            options.certificates = vec![CertificateFiles { cert_file, key_file }];
        }
        options.ca_file = given(self.ca_file).or(options.ca_file);
        options.verify = self.verify.unwrap_or(options.verify);
        require_mapped_certificate(&mut options)?;
        check_ocsp_peer(&options, Side::Clients)?;
        check_files(&options, false)?;
        Ok(options)
    }
}

/// Reports an unsupported or unknown key.
fn other(
    key: &str,
    name: &str,
    node: &Node,
    warnings: &mut Vec<ConfigError>,
) -> Result<(), ConfigError> {
    match unsupported::classify(unsupported::TLS, key, name, node) {
        unsupported::KeyStatus::Disabled => Ok(()),
        unsupported::KeyStatus::Ignored(warning) => {
            warnings.push(warning);
            Ok(())
        }
        unsupported::KeyStatus::Refused(error) => Err(error),
        // The key defines a variable that the configuration refers to.
        unsupported::KeyStatus::Unknown if node.used => Ok(()),
        unsupported::KeyStatus::Unknown => {
            Err(node.error(format!("error parsing tls config, unknown field {}", quote(key))))
        }
    }
}

fn filename(name: &str, node: &Node) -> Result<String, ConfigError> {
    let Value::Text(path) = &node.value else {
        let text = format!("error parsing tls config, expected '{name}' to be filename");
        return Err(node.error(text));
    };
    Ok(path.clone())
}

fn boolean(name: &str, node: &Node) -> Result<bool, ConfigError> {
    let Value::Bool(boolean) = node.value else {
        let text = format!("error parsing tls config, expected '{name}' to be a boolean");
        return Err(node.error(text));
    };
    Ok(boolean)
}

fn timeout(node: &Node) -> Result<Duration, ConfigError> {
    let context = "error parsing tls config, 'timeout'";
    let seconds = timeout_seconds(node, context)?;
    if seconds == 0.0 {
        return Ok(TLS_TIMEOUT_DEFAULT);
    }
    Ok(Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX))
}

fn version(node: &Node) -> Result<TlsVersion, ConfigError> {
    let error = |text: String| node.error(format!("error parsing tls config: {text}"));
    let Value::Text(text) = &node.value else {
        return Err(error(format!("'min_version' wrong type: {}", node.value)));
    };
    match text.as_str() {
        "1.2" => Ok(TlsVersion::Tls12),
        "1.3" => Ok(TlsVersion::Tls13),
        "1.0" | "1.1" => Err(error(format!("unsupported TLS version: TLS {text}"))),
        _ => Err(error(format!("unknown version: {text}"))),
    }
}

fn certificates(node: &Node) -> Result<Vec<CertificateFiles>, ConfigError> {
    let context = "error parsing certificates config:";
    let Value::Array(entries) = &node.value else {
        return Err(node.wrong_kind(&format!("{context} expected a list")));
    };
    let mut chains = Vec::with_capacity(entries.len());
    for entry in entries {
        let mut files = CertificateFiles::default();
        let mut last = entry;
        for (key, value) in entry.entries() {
            last = value;
            let Value::Text(path) = &value.value else {
                return Err(value.wrong_kind(&format!("{context} expected a string")));
            };
            match key.as_str() {
                "cert_file" => files.cert_file.clone_from(path),
                "key_file" => files.key_file.clone_from(path),
                _ => {
                    let key = quote(key);
                    let text = format!("error parsing tls certs config, unknown field {key}");
                    return Err(value.error(text));
                }
            }
        }
        if files.cert_file.is_empty() || files.key_file.is_empty() {
            return Err(last
                .error(format!("{context} both 'cert_file' and 'cert_key' options are required")));
        }
        chains.push(files);
    }
    Ok(chains)
}

fn pinned(node: &Node) -> Result<Vec<[u8; 32]>, ConfigError> {
    let Value::Array(entries) = &node.value else {
        return Err(node.error(
            "error parsing tls config, expected 'pinned_certs' to be a list of hex-encoded sha256 \
             of DER encoded SubjectPublicKeyInfo",
        ));
    };
    let mut hashes = Vec::with_capacity(entries.len());
    for entry in entries {
        let Value::Text(text) = &entry.value else { return Err(entry.not_a(ValueKind::String)) };
        let text = text.to_lowercase();
        let hash = HEXLOWER.decode(text.as_bytes()).ok().and_then(|hash| hash.try_into().ok());
        hashes.push(hash.ok_or_else(|| {
            entry.error(format!(
                "error parsing tls config, 'pinned_certs' key {text} does not look like \
                 hex-encoded sha256 of DER encoded SubjectPublicKeyInfo"
            ))
        })?);
    }
    hashes.sort_unstable();
    hashes.dedup();
    Ok(hashes)
}

/// Accepts either a complete `cert_file` and `key_file` pair or `certs`.
fn combine(options: &mut TlsOptions, single: CertificateFiles) -> Result<(), &'static str> {
    let cert = !single.cert_file.is_empty();
    let key = !single.key_file.is_empty();
    if !options.certificates.is_empty() {
        return if cert {
            Err("error parsing tls config, cannot combine 'cert_file' option with 'certs' option")
        } else {
            Ok(())
        };
    }
    match (cert, key) {
        (false, false) => {}
        (true, false) => return Err("missing 'key_file' in TLS configuration"),
        (false, true) => return Err("missing 'cert_file' in TLS configuration"),
        (true, true) => options.certificates.push(single),
    }
    Ok(())
}

/// Checks that the files are readable PEM and that each key matches its certificate. If the pairs
/// are `listed` in `certs`, errors give their number.
fn check_files(options: &TlsOptions, listed: bool) -> Result<(), String> {
    let all = options.certificates.len();
    for (at, files) in options.certificates.iter().enumerate() {
        let context = if listed {
            format!("error parsing X509 certificate/key pair {}/{all}", at + 1)
        } else {
            String::from("error parsing X509 certificate/key pair")
        };
        for (path, what) in [(&files.cert_file, "certificate"), (&files.key_file, "key")] {
            let bytes = read_file(path).map_err(|error| format!("{context}: {error}"))?;
            if !is_pem(&bytes) {
                return Err(format!("{context}: tls: failed to find any PEM data in {what} input"));
            }
        }
        tls::check_pair(files.cert_file.as_ref(), files.key_file.as_ref())
            .map_err(|error| format!("{context}: {error}"))?;
    }
    if let Some(path) = &options.ca_file
        && !is_pem(&read_file(path)?)
    {
        return Err("failed to parse root ca certificate".into());
    }
    Ok(())
}

fn is_pem(bytes: &[u8]) -> bool {
    decode_text(bytes).contains("-----BEGIN ")
}
