//! Accepts the end-entity certificates that Go, and so nats-server, accepts but webpki does not.
//!
//! These are X.509 version 1 certificates, which `openssl x509 -req` issues without an extension
//! file, and those with an [extension that webpki refuses](is_refused). We rewrite such a
//! certificate into a *stand-in* of version 3 without those extensions, and webpki applies all its
//! usual rules to the stand-in. The issuer's signature does not match the rewritten bytes, so we
//! hand webpki signature algorithms that verify the original bytes instead.
//!
//! Only an end-entity certificate gets a stand-in, and a stand-in has no basic constraints, so a
//! peer cannot present it as an intermediate CA. As in Go, a version 1 certificate is valid for no
//! host name, because it has no alternative names.

use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::{CertificateError, Error, OtherError, RootCertStore};
use rustls_pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm, UnixTime,
};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::extensions::{ParsedExtension, X509Extension};
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;

const INTEGER: u8 = 0x02;
const SEQUENCE: u8 = 0x30;
/// The field that version 1 omits: `[0] INTEGER 2`.
const VERSION_3: &[u8] = &[0xa0, 0x03, INTEGER, 0x01, 0x02];
/// The tag of the extensions: `[3]`.
const EXTENSIONS: u8 = 0xa3;

/// A certificate as webpki can validate it.
#[derive(Debug)]
pub(super) struct StandIn<'a> {
    /// The bytes of the original that the issuer has signed.
    original: &'a [u8],
    /// The stand-in's counterpart of `original`, over which webpki checks the signature.
    rewritten: Vec<u8>,
    der: CertificateDer<'static>,
}

impl<'a> StandIn<'a> {
    /// Returns `None` for a certificate that needs no stand-in, and for malformed input.
    pub(super) fn parse(certificate: &'a [u8]) -> Option<Self> {
        let (content, []) = split_sequence(certificate)? else { return None };
        let (fields, signature) = split_sequence(content)?;
        let rewritten = match fields.strip_prefix(VERSION_3) {
            Some(fields) => rewrite_version_3(fields)?,
            None => rewrite_version_1(fields)?,
        };
        Some(Self {
            original: &content[..content.len() - signature.len()],
            der: sequence(&[&rewritten, signature]).into(),
            rewritten,
        })
    }

    /// Validates a certification path from this certificate to one of `roots`.
    pub(super) fn verify(
        &self,
        intermediates: &[CertificateDer<'_>],
        roots: &RootCertStore,
        algorithms: &WebPkiSupportedAlgorithms,
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<(), Error> {
        self.visit_paths(intermediates, roots, algorithms, usage, now, &|_| Ok(()))
    }

    fn visit_paths(
        &self,
        intermediates: &[CertificateDer<'_>],
        roots: &RootCertStore,
        algorithms: &WebPkiSupportedAlgorithms,
        usage: KeyUsage,
        now: UnixTime,
        visit: &PathVisitor<'_>,
    ) -> Result<(), Error> {
        let adapt = |algorithm: &_| OverOriginal { algorithm: *algorithm, certificate: self };
        let adapted: Vec<_> = algorithms.all.iter().map(adapt).collect();
        let adapted: Vec<&dyn SignatureVerificationAlgorithm> =
            adapted.iter().map(|algorithm| algorithm as _).collect();
        let leaf = EndEntityCert::try_from(&self.der).map_err(convert_error)?;
        leaf.verify_for_usage(&adapted, &roots.roots, intermediates, now, usage, None, Some(visit))
            .map(drop)
            .map_err(convert_error)
    }
}

/// Accepts or rejects a valid certification path.
type PathVisitor<'a> = dyn Fn(&VerifiedPath<'_>) -> Result<(), webpki::Error> + 'a;

/// Passes the valid certification paths of a certificate to `visit`, until `visit` accepts a path.
/// It uses a stand-in if the certificate needs one.
pub(super) fn visit_paths(
    (leaf, intermediates): (&CertificateDer<'_>, &[CertificateDer<'_>]),
    roots: &RootCertStore,
    algorithms: &WebPkiSupportedAlgorithms,
    usage: KeyUsage,
    now: UnixTime,
    visit: &PathVisitor<'_>,
) -> Result<(), Error> {
    if let Some(stand_in) = StandIn::parse(leaf) {
        return stand_in.visit_paths(intermediates, roots, algorithms, usage, now, visit);
    }
    let leaf = EndEntityCert::try_from(leaf).map_err(convert_error)?;
    leaf.verify_for_usage(
        algorithms.all,
        &roots.roots,
        intermediates,
        now,
        usage,
        None,
        Some(visit),
    )
    .map(drop)
    .map_err(convert_error)
}

/// Splits off the serial number, signature algorithm, issuer, validity, subject and public key.
fn split_fields(mut der: &[u8]) -> Option<([&[u8]; 6], &[u8])> {
    let mut fields: [&[u8]; 6] = [&[]; 6];
    for field in &mut fields {
        let (rest, _) = Any::from_der(der).ok()?;
        *field = &der[..der.len() - rest.len()];
        der = rest;
    }
    Some((fields, der))
}

/// Adds the version field to the fields of a version 1 certificate. Those begin with the serial
/// number and end with the public key; returns `None` for anything else.
fn rewrite_version_1(fields: &[u8]) -> Option<Vec<u8>> {
    let (_, rest) = split_fields(fields)?;
    (fields.first() == Some(&INTEGER) && rest.is_empty()).then(|| sequence(&[VERSION_3, fields]))
}

/// Drops the refused extensions from the fields after the version; `None` if there are none.
fn rewrite_version_3(der: &[u8]) -> Option<Vec<u8>> {
    let (fields, rest) = split_fields(der)?;
    let [_, _, issuer, _, subject, _] = fields;
    // A self-signed certificate is trusted only if it is itself a trust anchor.
    if issuer == subject || rest.first() != Some(&EXTENSIONS) {
        return None;
    }
    let ([], tagged) = Any::from_der(rest).ok()? else { return None };
    let (mut extensions, []) = split_sequence(tagged.data)? else { return None };
    let mut kept = Vec::new();
    let mut has_refused = false;
    while !extensions.is_empty() {
        let (rest, extension) = X509Extension::from_der(extensions).ok()?;
        if is_refused(&extension) {
            has_refused = true;
        } else if extension.oid != OID_X509_EXT_BASIC_CONSTRAINTS {
            kept.push(&extensions[..extensions.len() - rest.len()]);
        }
        extensions = rest;
    }
    has_refused
        .then(|| sequence(&[VERSION_3, &fields.concat(), &encode(EXTENSIONS, &sequence(&kept))]))
}

/// Whether webpki would refuse an end-entity certificate because of this extension, although the
/// extension restricts nothing.
fn is_refused(extension: &X509Extension<'_>) -> bool {
    match extension.parsed_extension() {
        // `openssl req -x509 -CA` marks a certificate as a CA by default.
        ParsedExtension::BasicConstraints(constraints) => constraints.ca,
        ParsedExtension::ExtendedKeyUsage(usage) => usage.any,
        ParsedExtension::CertificatePolicies(_) => extension.critical,
        _ => false,
    }
}

/// The certificate in a form from which rustls can read the key. It must not be sent, since
/// the signature of a stand-in is invalid.
pub(super) fn parsable<'a>(certificate: &'a CertificateDer<'_>) -> CertificateDer<'a> {
    StandIn::parse(certificate).map_or_else(|| (**certificate).into(), |parsed| parsed.der)
}

/// An algorithm that verifies the signature of a stand-in over the original certificate.
#[derive(Debug)]
struct OverOriginal<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    certificate: &'a StandIn<'a>,
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let StandIn { original, rewritten, .. } = self.certificate;
        // Any other message belongs to an intermediate certificate.
        let message = if message == rewritten { original } else { message };
        self.algorithm.verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

fn convert_error(error: webpki::Error) -> Error {
    Error::InvalidCertificate(match error {
        webpki::Error::CertExpired { .. } => CertificateError::Expired,
        webpki::Error::CertNotValidYet { .. } => CertificateError::NotValidYet,
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}

/// The content of the DER sequence at the start of `der`, and the bytes after that sequence.
pub(super) fn split_sequence(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, value) = Any::from_der(der).ok()?;
    (der.first() == Some(&SEQUENCE)).then_some((value.data, rest))
}

/// Encodes a DER sequence of encoded values.
pub(super) fn sequence(values: &[&[u8]]) -> Vec<u8> {
    encode(SEQUENCE, &values.concat())
}

fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    /// Marks a length that is preceded by its number of bytes.
    const LONG_FORM: u8 = 0x80;
    let mut der = vec![tag];
    if let Ok(len @ ..LONG_FORM) = u8::try_from(content.len()) {
        der.push(len);
    } else {
        let len = content.len().to_be_bytes();
        let digits: Vec<_> = len.into_iter().skip_while(|digit| *digit == 0).collect();
        der.push(LONG_FORM | u8::try_from(digits.len()).expect("a length has few bytes"));
        der.extend(digits);
    }
    der.extend_from_slice(content);
    der
}
