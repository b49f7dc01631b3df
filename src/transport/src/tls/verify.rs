//! Verifies the certificates of peers: of clients and servers that connect to us, and of servers
//! that we dial.
//!
//! A certificate passes these steps:
//!
//! 1. It must lead to a trusted CA. Normally webpki validates that path. A certificate that is
//!    itself listed in `ca_file`, called an *anchor* here, is trusted directly.
//! 2. A server's certificate must be valid for the host name that we dialled.
//! 3. If `pinned_certs` is set, the SHA-256 of its public key must be among those *pins*.
//!
//! `insecure` skips the first two steps. Much of the rest of this file turns obscure failures, such
//! as an RSA key that is too short, into errors that name the remedy.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use ringmesh_base::report::CertificateReport;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use sha2::{Digest as _, Sha256};
use webpki::KeyUsage;
use x509_parser::prelude::{ASN1Time, FromDer as _, X509Certificate};
use x509_parser::public_key::PublicKey;

use super::roots::Roots;
use super::stand_in::{StandIn, parsable};
use super::{TlsFileError, host, user};

/// The length of a hex SHA-256 digest.
const PIN_LEN: usize = 64;
/// Bounds the work that the certificates of one peer cause outside path validation. Real chains
/// have up to three intermediate CAs.
const INTERMEDIATES_MAX: usize = 8;
/// The shortest RSA modulus that the crypto provider accepts.
const RSA_BYTES_MIN: usize = 2048 / 8;
/// The error for short RSA keys, which are the only keys that Go accepts and our crypto provider
/// does not.
const SHORT_RSA_UNSUPPORTED: &str =
    "RSA keys below 2048 bits are not supported: issue the certificate with a longer key";

/// Pinned public key digests. An empty set allows any key.
#[derive(Clone, Debug, Default)]
pub(super) struct Pins(BTreeSet<String>);

impl Pins {
    pub(super) fn parse(pins: &[String]) -> Result<Self, TlsFileError> {
        let parse = |pin: &String| {
            let digits = pin.len() == PIN_LEN && pin.bytes().all(|byte| byte.is_ascii_hexdigit());
            if digits {
                Ok(pin.to_ascii_lowercase())
            } else {
                Err(TlsFileError::BadPin { pin: pin.clone() })
            }
        };
        Ok(Self(pins.iter().map(parse).collect::<Result<_, _>>()?))
    }

    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        if self.0.is_empty() || self.0.contains(&pin(certificate)?) {
            Ok(())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }
}

/// A report on a certificate for monitoring.
pub(super) fn describe(certificate: &CertificateDer<'_>) -> CertificateReport {
    let parsed = X509Certificate::from_der(certificate);
    CertificateReport {
        subject: parsed
            .map_or_else(|_| String::new(), |(_, parsed)| user::subject_text(parsed.subject())),
        spki_sha256: pin(certificate).unwrap_or_default(),
        cert_sha256: digest(certificate),
    }
}

/// Whether a certificate's public key is one of these.
#[must_use]
pub fn is_pinned(certificate: &CertificateDer<'_>, pins: &[String]) -> bool {
    pin(certificate).is_ok_and(|own| pins.iter().any(|pin| pin.eq_ignore_ascii_case(&own)))
}

/// The pin of a certificate's public key.
pub(super) fn pin(certificate: &CertificateDer<'_>) -> Result<String, Error> {
    Ok(digest(&ParsedCertificate::try_from(&parsable(certificate))?.subject_public_key_info()))
}

fn digest(bytes: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(bytes))
}

/// The certificates in `ca_file`.
///
/// Many deployments use one self-signed CA certificate (`openssl req -x509`) as the leaf. Path
/// validation rejects that, so a certificate listed here is trusted directly.
#[derive(Clone, Debug, Default)]
pub(super) struct Anchors(BTreeSet<Box<[u8]>>);

impl Anchors {
    pub(super) fn add(&mut self, certificate: &CertificateDer<'_>) {
        self.0.insert(certificate.as_ref().into());
    }

    /// Adds one of the system's roots, but only if it has host names and so could be a server's
    /// certificate too. Adding all roots would only make each failed validation parse all of them.
    pub(super) fn add_system_root(&mut self, certificate: &CertificateDer<'_>) {
        let has_names = X509Certificate::from_der(certificate)
            .is_ok_and(|(_, parsed)| matches!(parsed.subject_alternative_name(), Ok(Some(_))));
        if has_names {
            self.add(certificate);
        }
    }

    pub(super) fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        self.0.contains(certificate.as_ref())
    }

    /// The certificates with this subject.
    fn named<'a>(&'a self, subject: &'a [u8]) -> impl Iterator<Item = CertificateDer<'a>> {
        let all = self.0.iter().map(|der| CertificateDer::from(&**der));
        all.filter(move |candidate| names(candidate).is_some_and(|(own, _)| own == subject))
    }

    /// Rewords the failure of a path validation where its cause is not obvious. If a presented
    /// certificate, or an anchor that issued it, has a short RSA key, that is reported instead.
    fn explain(
        &self,
        error: Error,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Error {
        let check_keys = |certificate: &CertificateDer<'_>| {
            let issuer = names(certificate).map(|(_, issuer)| issuer).unwrap_or_default();
            check_key(certificate)?;
            self.named(&issuer).try_for_each(|ca| check_key(&ca))
        };
        let mut chain = std::iter::once(leaf).chain(intermediates.iter().take(INTERMEDIATES_MAX));
        chain.try_for_each(check_keys).err().unwrap_or_else(|| map_unknown_issuer(error))
    }

    /// Whether the certificate is itself a trust anchor. If so, checks its validity period and
    /// extended key usage.
    fn trusts(
        &self,
        certificate: &CertificateDer<'_>,
        now: UnixTime,
        is_client: bool,
    ) -> Result<bool, Error> {
        if !self.contains(certificate) {
            return Ok(false);
        }
        let bad = || Error::from(CertificateError::BadEncoding);
        let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| bad())?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let now = ASN1Time::from_timestamp(now).map_err(|_| bad())?;
        if now < parsed.validity().not_before {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > parsed.validity().not_after {
            return Err(CertificateError::Expired.into());
        }
        let uses = parsed.extended_key_usage().map_err(|_| bad())?;
        let is_permitted = uses.is_none_or(|uses| {
            let own = if is_client { uses.value.client_auth } else { uses.value.server_auth };
            uses.value.any || own
        });
        if is_permitted { Ok(true) } else { Err(CertificateError::InvalidPurpose.into()) }
    }
}

/// Reports a bad signature as an unknown issuer. That is the usual cause: an untrusted CA has the
/// same name as a trusted CA.
fn map_unknown_issuer(error: Error) -> Error {
    match error {
        Error::InvalidCertificate(CertificateError::BadSignature) => {
            CertificateError::UnknownIssuer.into()
        }
        other => other,
    }
}

/// Fails, with the remedy, if the crypto provider cannot use a certificate's key.
pub(super) fn check_key(certificate: &[u8]) -> Result<(), Error> {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return Ok(()) };
    if let Ok(PublicKey::RSA(rsa)) = parsed.public_key().parsed()
        && rsa.modulus.iter().skip_while(|byte| **byte == 0).count() < RSA_BYTES_MIN
    {
        return Err(Error::General(SHORT_RSA_UNSUPPORTED.to_owned()));
    }
    Ok(())
}

/// Validates the certification paths of clients.
#[derive(Debug)]
pub(super) struct ClientPaths {
    /// rustls's own verifier, which we use to name the CAs to clients and to verify handshake
    /// signatures. It ignores the dates of roots, and so must not validate paths.
    regular: Arc<dyn ClientCertVerifier>,
    roots: Roots,
    provider: Arc<CryptoProvider>,
}

impl ClientPaths {
    pub(super) fn new(
        roots: Roots,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, VerifierBuilderError> {
        Ok(Self { regular: client_verifier(roots.all(), &provider)?, roots, provider })
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        // webpki refuses some certificates that nats-server accepts, such as X.509 version 1. For
        // those we validate a stand-in.
        let stand_in = StandIn::parse(leaf);
        self.roots.verify(now, |roots| {
            if let Some(leaf) = &stand_in {
                let algorithms = &self.provider.signature_verification_algorithms;
                return leaf.verify(intermediates, roots, algorithms, KeyUsage::client_auth(), now);
            }
            // Only an empty set of roots is an error here.
            let verifier = client_verifier(roots, &self.provider)
                .map_err(|_| CertificateError::UnknownIssuer)?;
            verifier.verify_client_cert(leaf, intermediates, now).map(drop)
        })
    }
}

fn client_verifier(
    roots: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
    WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider)).build()
}

/// Verifies client certificates against the CAs and any pins.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) paths: ClientPaths,
    pub(super) anchors: Anchors,
    pub(super) pins: Pins,
    /// Whether a client without a certificate is refused.
    pub(super) is_required: bool,
}

impl ClientVerifier {
    /// The certification path of `leaf`, up to its CA in `ca_file`. The caller must have verified
    /// the chain at `now`.
    ///
    /// A client may present more certificates than its path needs, and rustls does not report which
    /// it has used. So we leave out each certificate in turn, and drop it if the path still
    /// verifies.
    pub(super) fn path(
        &self,
        leaf: &CertificateDer<'_>,
        presented: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Vec<Vec<u8>> {
        let mut path = vec![leaf.to_vec()];
        let mut needed: Vec<_> = presented.iter().take(INTERMEDIATES_MAX).cloned().collect();
        // The whole chain verifies, but its path may lead through a certificate beyond the limit.
        if needed.len() < presented.len() && self.paths.verify(leaf, &needed, now).is_err() {
            return path;
        }
        for index in (0..needed.len()).rev() {
            let removed = needed.remove(index);
            if self.paths.verify(leaf, &needed, now).is_err() {
                needed.insert(index, removed);
            }
        }
        // Put the remaining certificates in order, from the leaf upwards: each is followed by its
        // issuer.
        let issuer_of = |der: &[u8]| names(der).map(|(_, issuer)| issuer).unwrap_or_default();
        let mut unordered = needed.clone();
        let mut issuer = issuer_of(leaf);
        while let Some(index) = unordered
            .iter()
            .position(|candidate| names(candidate).is_some_and(|(own, _)| own == issuer))
        {
            let next = unordered.remove(index);
            issuer = issuer_of(&next);
            path.push(next.to_vec());
        }
        // Several CAs may have the issuer's name, so find the CA under which the path verifies.
        let is_root = |ca: &CertificateDer<'_>| {
            let mut roots = Roots::empty();
            roots.add(ca.clone()).is_ok()
                && ClientPaths::new(roots, Arc::clone(&self.paths.provider))
                    .is_ok_and(|paths| paths.verify(leaf, &needed, now).is_ok())
        };
        let root = self.anchors.named(&issuer).find(|ca| **ca != **leaf && is_root(ca));
        path.extend(root.map(|ca| ca.to_vec()));
        path
    }
}

/// The subject and the issuer of a certificate, in DER.
fn names(certificate: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Some((parsed.subject().as_raw().to_vec(), parsed.issuer().as_raw().to_vec()))
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.paths.regular.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        // With a short key, the handshake's signature would fail later anyway, but with an error
        // that names no remedy.
        check_key(end_entity)?;
        if !self.anchors.trusts(end_entity, now, true)? {
            let verified = self.paths.verify(end_entity, intermediates, now);
            verified.map_err(|error| self.anchors.explain(error, end_entity, intermediates))?;
        }
        self.pins.check(end_entity)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.paths.regular.verify_tls12_signature(message, &parsable(certificate), signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.paths.regular.verify_tls13_signature(message, &parsable(certificate), signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.paths.regular.supported_verify_schemes()
    }
}

/// Verifies server certificates on outbound connections.
pub(super) struct ServerVerifier {
    /// The trusted CAs; `None` with `insecure`.
    trust: Option<ServerTrust>,
    /// Handshake signatures are always verified; otherwise a pin would prove nothing.
    algorithms: WebPkiSupportedAlgorithms,
    pins: Pins,
}

struct ServerTrust {
    roots: Roots,
    anchors: Anchors,
}

impl ServerVerifier {
    pub(super) fn new(
        roots: Roots,
        anchors: Anchors,
        provider: &CryptoProvider,
        pins: Pins,
    ) -> Self {
        Self { trust: Some(ServerTrust { roots, anchors }), ..Self::insecure(provider, pins) }
    }

    pub(super) fn insecure(provider: &CryptoProvider, pins: Pins) -> Self {
        let algorithms = provider.signature_verification_algorithms;
        Self { trust: None, algorithms, pins }
    }
}

impl fmt::Debug for ServerVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerVerifier")
            .field("insecure", &self.trust.is_none())
            .field("pins", &self.pins)
            .finish_non_exhaustive()
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // With a short key, the handshake's signature would fail later anyway, but with an error
        // that names no remedy.
        check_key(end_entity)?;
        if let Some(ServerTrust { roots, anchors }) = &self.trust {
            let verify_path = |roots: &Arc<RootCertStore>| {
                let algorithms = &self.algorithms;
                if let Some(leaf) = StandIn::parse(end_entity) {
                    let usage = KeyUsage::server_auth();
                    return leaf.verify(intermediates, roots, algorithms, usage, now);
                }
                let leaf = ParsedCertificate::try_from(end_entity)?;
                let all = algorithms.all;
                verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, now, all)
            };
            if !anchors.trusts(end_entity, now, false)? {
                let verified = roots.verify(now, verify_path);
                verified.map_err(|error| anchors.explain(error, end_entity, intermediates))?;
            }
            host::verify(end_entity, server_name)?;
        }
        self.pins.check(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, &parsable(certificate), signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, &parsable(certificate), signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
