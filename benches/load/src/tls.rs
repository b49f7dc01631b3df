//! The TLS client configuration, shared by all connections.
//!
//! Session resumption is disabled, as in most NATS clients, so every connection costs the server a
//! full handshake.

use crate::args::TlsArgs;
use crate::error::Fault;
use rustls::client::Resumption;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use std::path::Path;
use std::sync::Arc;

/// Loaded TLS settings. The URL and the server's INFO determine whether they are used.
#[derive(Clone, Debug)]
pub(crate) struct Tls {
    config: Arc<ClientConfig>,
    /// Whether the handshake precedes INFO.
    pub(crate) first: bool,
    /// Whether an option makes TLS mandatory.
    pub(crate) required: bool,
}

impl Tls {
    /// Loads all files eagerly, so that errors are reported at startup.
    ///
    /// # Errors
    /// [`Fault::Usage`] if a file is unreadable or invalid.
    pub(crate) fn new(args: &TlsArgs) -> Result<Self, Fault> {
        let TlsArgs { tls_ca, tls_cert, tls_key, tls_first } = args;
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let builder = ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .expect("the provider speaks the versions that are the default")
            .with_root_certificates(roots(tls_ca.as_deref())?);
        let mut config = match (tls_cert, tls_key) {
            (Some(cert), Some(key)) => {
                let key = PrivateKeyDer::from_pem_file(key).map_err(invalid_file(key))?;
                builder
                    .with_client_auth_cert(certificates(cert)?, key)
                    .map_err(invalid_file(cert))?
            }
            // The command line requires both or neither.
            (None, _) | (_, None) => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        let required = *tls_first || tls_ca.is_some() || tls_cert.is_some();
        Ok(Self { config: config.into(), first: *tls_first, required })
    }

    /// Starts a session that verifies the server as `host`.
    ///
    /// # Errors
    /// If `host` is not a valid server name.
    pub(crate) fn connect(&self, host: &str) -> Result<ClientConnection, String> {
        let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
        ClientConnection::new(Arc::clone(&self.config), name).map_err(|error| error.to_string())
    }
}

/// The CA certificates in `file`, or else the parsable system roots.
fn roots(file: Option<&Path>) -> Result<RootCertStore, Fault> {
    let mut roots = RootCertStore::empty();
    match file {
        None => {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        Some(file) => {
            for certificate in certificates(file)? {
                roots.add(certificate).map_err(invalid_file(file))?;
            }
        }
    }
    Ok(roots)
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Fault> {
    let read = CertificateDer::pem_file_iter(file).and_then(Iterator::collect);
    let certificates: Vec<_> = read.map_err(invalid_file(file))?;
    if certificates.is_empty() {
        Err(invalid_file(file)("no certificate in it"))
    } else {
        Ok(certificates)
    }
}

/// For `map_err`: names the file.
fn invalid_file<E: ToString>(file: &Path) -> impl FnOnce(E) -> Fault {
    move |why| Fault::Usage(format!("{}: {}", file.display(), why.to_string()))
}
