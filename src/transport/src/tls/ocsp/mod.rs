//! Revocation checks of a peer's certificates by OCSP (RFC 6960), without I/O.
//!
//! With an [`OcspPolicy`], a completed handshake yields a [`PeerCheck`], and the connection passes
//! no data in either direction until [`Tls::clear_peer`](super::Tls::clear_peer). In between, the
//! caller sends the [request](ChainLink::request) for each [`ChainLink`] to one of its responders,
//! and [verifies](ChainLink::verify) the response.

mod message;

use std::cell::RefCell;
use std::time::Duration;

use data_encoding::BASE64;
use ringmesh_base::system::CertificateSummary;
use rustls::CertificateError;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls_pki_types::{CertificateDer, UnixTime};
use sha2::{Digest as _, Sha256};
use webpki::{KeyUsage, VerifiedPath};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::oid_registry::OID_PKIX_ACCESS_DESCRIPTOR_OCSP;
use x509_parser::parse_x509_certificate;

pub use message::{Assertion, ResponseError, Status};

use super::roots::Roots;
use super::stand_in::{self, sequence};
use super::user::subject_text;
use super::verify::Anchors;

/// The most certification paths of one peer that are considered. There are several if a CA is
/// cross-signed.
const PATHS_MAX: usize = 4;
/// The responders of one certificate that are tried. Real certificates name one or two.
const RESPONDERS_MAX: usize = 4;

/// The options of `ocsp_peer`, with nats-server's defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OcspPolicy {
    /// `ca_timeout`: the time for the request to one responder.
    pub timeout: Duration,
    /// `allowed_clockskew`: how far a responder's clock may differ from this server's.
    pub clock_skew: Duration,
    /// `cache_ttl_when_next_update_unset`: the lifetime of a response that states none.
    pub default_lifetime: Duration,
    /// `warn_only`: log failures, and admit the peer.
    pub warns_only: bool,
    /// `unknown_is_good`: admit a certificate that its responder does not know.
    pub admits_unknown: bool,
    /// `allow_when_ca_unreachable`: admit a certificate if no responder can be reached, unless it
    /// is known to have been revoked.
    pub admits_unreachable: bool,
}

impl Default for OcspPolicy {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(2),
            clock_skew: Duration::from_secs(30),
            default_lifetime: Duration::from_secs(3600),
            warns_only: false,
            admits_unknown: false,
            admits_unreachable: false,
        }
    }
}

/// What must be found out before a peer is trusted.
#[derive(Debug)]
pub struct PeerCheck {
    /// The options at the time of the handshake.
    pub policy: OcspPolicy,
    /// The peer's role in the handshake.
    pub role: Role,
    /// The peer's own certificate.
    pub peer: CertificateSummary,
    /// For each valid certification path, the certificates in it that name a responder, starting at
    /// the peer's end. The peer is cleared if all certificates of any one path are cleared. With no
    /// path, it is never cleared.
    pub paths: Vec<Vec<ChainLink>>,
}

/// A role in a TLS handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The side that dials.
    Client,
    /// The side that accepts.
    Server,
}

/// One link of a certificate chain: a certificate, and the CA that has issued it.
#[derive(Debug)]
pub struct ChainLink {
    /// The certificate.
    pub certificate: CertificateSummary,
    /// The `http` and `https` URLs of its responders. In a [`PeerCheck`] there is at least one.
    pub responders: Vec<String>,
    /// The content of the serial number.
    serial: Vec<u8>,
    /// The CA's name, in DER.
    issuer_name: Vec<u8>,
    /// The CA's `SubjectPublicKeyInfo`, in DER.
    issuer_key: Vec<u8>,
}

impl ChainLink {
    /// The link to the candidate that has signed the certificate, if any.
    pub(super) fn with_issuer_among(der: &[u8], candidates: &[CertificateDer<'_>]) -> Option<Self> {
        let issuer_key = candidates.iter().find_map(|candidate| {
            let (_, candidate) = parse_x509_certificate(candidate).ok()?;
            let key = candidate.public_key().raw;
            message::is_signed_by(der, key).then(|| key.to_vec())
        })?;
        Self::new(der, issuer_key).ok()
    }

    fn new(der: &[u8], issuer_key: Vec<u8>) -> Result<Self, CertificateError> {
        let (_, parsed) = parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
        let mut responders = Vec::new();
        for extension in parsed.extensions() {
            let ParsedExtension::AuthorityInfoAccess(access) = extension.parsed_extension() else {
                continue;
            };
            for description in &access.accessdescs {
                if description.access_method == OID_PKIX_ACCESS_DESCRIPTOR_OCSP
                    && let GeneralName::URI(url) = description.access_location
                    && is_http(url)
                    && responders.len() < RESPONDERS_MAX
                {
                    responders.push(url.to_owned());
                }
            }
        }
        Ok(Self {
            certificate: summarize(der),
            responders,
            serial: parsed.raw_serial().to_vec(),
            issuer_name: parsed.issuer().as_raw().to_vec(),
            issuer_key,
        })
    }
}

fn is_http(url: &str) -> bool {
    let scheme = url.split_once("://").map_or("", |(scheme, _)| scheme);
    scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https")
}

fn summarize(der: &[u8]) -> CertificateSummary {
    let names = parse_x509_certificate(der)
        .map(|(_, parsed)| (subject_text(parsed.subject()), subject_text(parsed.issuer())));
    let (subject, issuer) = names.unwrap_or_default();
    let fingerprint = BASE64.encode(&Sha256::digest(der));
    CertificateSummary { subject, issuer, fingerprint, der: der.to_vec() }
}

/// Derives the checks for the peers of one `tls` block.
pub(super) struct Checker {
    pub(super) policy: OcspPolicy,
    /// The role of the peers.
    pub(super) role: Role,
    pub(super) roots: Roots,
    /// The certificates in `ca_file`, which a peer may present as its own certificate.
    pub(super) anchors: Anchors,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Checker {
    /// The check for a chain that a handshake has accepted; `None` if there is nobody to ask.
    ///
    /// The peer chooses which certificates it presents and in what order, so we must find the valid
    /// paths ourselves. If we took the chain as it is, a peer could present a CA of its own as its
    /// issuer, and sign its own response.
    pub(super) fn check_of(&self, chain: &[CertificateDer<'_>]) -> Option<PeerCheck> {
        let (peer, paths) = match chain.split_first() {
            // The peer's certificate is itself in `ca_file`, so we trust it without asking a CA.
            Some((own, _)) if self.anchors.contains(own) => return None,
            Some((own, rest)) => (summarize(own), self.paths(own, rest)),
            None => Default::default(),
        };
        // One cleared path is enough, so a path on which no certificate names a responder admits
        // the peer. Having no path at all is different: that yields a check that cannot pass.
        let has_nothing_to_check = paths.iter().any(Vec::is_empty);
        (!has_nothing_to_check).then_some(PeerCheck {
            policy: self.policy,
            role: self.role,
            peer,
            paths,
        })
    }

    /// Validates the chain again, because rustls does not report the path that it has found.
    fn paths(&self, own: &CertificateDer<'_>, rest: &[CertificateDer<'_>]) -> Vec<Vec<ChainLink>> {
        let now = UnixTime::now();
        let usage = match self.role {
            Role::Client => KeyUsage::client_auth(),
            Role::Server => KeyUsage::server_auth(),
        };
        let found = RefCell::new(Vec::new());
        // webpki keeps looking for another path as long as this closure rejects the paths that it
        // finds.
        let visit = |path: &VerifiedPath<'_>| {
            let mut found = found.borrow_mut();
            found.extend(links(own, path).ok());
            if found.len() < PATHS_MAX { Err(webpki::Error::UnknownIssuer) } else { Ok(()) }
        };
        let verified = self.roots.verify(now, |roots| {
            let chain = (own, rest);
            let ended = stand_in::visit_paths(chain, roots, &self.algorithms, usage, now, &visit);
            // `visit` rejects valid paths, so an error counts only if no path was found.
            if found.borrow().is_empty() { ended } else { Ok(()) }
        });
        verified.map(|()| found.into_inner()).unwrap_or_default()
    }
}

/// The links of a path that name a responder. `own` is the certificate as the peer has presented
/// it. We cannot take it from `path`: if webpki would refuse the certificate, for example for being
/// X.509 version 1, `stand_in` has given webpki a rewritten copy instead.
fn links(own: &[u8], path: &VerifiedPath<'_>) -> Result<Vec<ChainLink>, CertificateError> {
    let mut links = Vec::new();
    let mut certificate = own.to_vec();
    for issuer in path.intermediate_certificates() {
        links.push(ChainLink::new(&certificate, issuer.subject_public_key_info().to_vec())?);
        certificate = issuer.der().to_vec();
    }
    let root_key = sequence(&[&path.anchor().subject_public_key_info]);
    links.push(ChainLink::new(&certificate, root_key)?);
    links.retain(|link| !link.responders.is_empty());
    Ok(links)
}
