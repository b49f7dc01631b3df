//! Client certificates as credentials.
//!
//! A listener can use a certificate in two ways. With `verify`, the certificate is only an extra
//! condition, and the client still logs in with its other credentials. With `verify_and_map`, a
//! name in the certificate selects the user. TLS has already verified the certificate by the time
//! it gets here.
//!
//! This module extends the `Authenticator`, which checks the logins of one listener. Its `Rule` is
//! the configured kind of credentials, and only a list of users has names to map a certificate to.

use ringmesh_transport::tls;

use super::{Anonymous, Authenticator, Credentials, Entry, Rule};

/// The role of client certificates at one listener.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CertificatePolicy {
    /// A certificate is required in addition to any other credential. A listener's own TLS
    /// handshake normally enforces that, but cannot if the protocol arrives through the WebSocket
    /// listener.
    pub is_required: bool,
    /// `verify_and_map`: the certificate selects the user, and the name in CONNECT is ignored.
    pub maps_users: bool,
}

/// A violation of a [`CertificatePolicy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// The peer presented no certificate that the listener trusts. An auth callout cannot override
    /// that.
    #[error("Listener requires a trusted client certificate")]
    Missing,
    /// The certificate matches no user that is allowed on this connection type. An auth callout
    /// may still admit the peer.
    #[error("User in cert, not found")]
    UnknownUser,
}

impl Authenticator {
    /// Sets the certificate policy. As in nats-server, certificates are mapped to users only if the
    /// user list has a user that is not an nkey.
    #[must_use]
    pub fn with_certificates(self, mut certificates: CertificatePolicy) -> Self {
        certificates.maps_users &=
            matches!(&self.rule, Rule::Users(users) if !users.values().all(Entry::has_nkey));
        Self { certificates, ..self }
    }

    /// Whether the certificate selects the user. An nkey takes precedence, even if it is only the
    /// `no_auth_user`.
    #[must_use]
    pub fn maps_certificate(&self, credentials: &Credentials<'_>) -> bool {
        let is_default_nkey = || {
            credentials.is_empty()
                && matches!(&self.anonymous, Some(Anonymous::User(name))
                    if self.rule.user(name).is_some_and(Entry::has_nkey))
        };
        self.certificates.maps_users && self.key_of(credentials).is_none() && !is_default_nkey()
    }

    /// Applies the certificate policy. Returns the user that the certificate maps to, or `None`
    /// if other credentials select the user.
    ///
    /// # Errors
    /// The policy is violated.
    pub fn certificate_user(
        &self,
        credentials: &Credentials<'_>,
    ) -> Result<Option<&str>, CertificateError> {
        let certificate = credentials.certificate.ok_or(CertificateError::Missing);
        match &self.rule {
            Rule::Users(users) if self.maps_certificate(credentials) => {
                let eligible = users.iter().filter(|(_, entry)| {
                    !entry.has_nkey() && entry.connections.allow(credentials.connection)
                });
                let user = tls::user::find(certificate?.der(), eligible.map(|(name, _)| &**name));
                user.map(Some).ok_or(CertificateError::UnknownUser)
            }
            _ if self.certificates.is_required => certificate.map(|_| None),
            _ => Ok(None),
        }
    }
}
