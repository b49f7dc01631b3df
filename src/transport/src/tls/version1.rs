//! X.509 version 1 certificates, which `openssl x509 -req` issues without an extension file.
//!
//! webpki parses only version 3. A version 1 certificate means the same as a version 3 certificate
//! without extensions, so webpki is given such a *stand-in*, and applies all its usual rules to it.
//! Only the issuer's signature is checked against the original bytes.
//!
//! Only an end-entity certificate gets a stand-in. As in Go, a version 1 certificate is never an
//! intermediate CA, and is valid for no host name, because it has no alternative names.

use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::{CertificateError, Error, OtherError, RootCertStore};
use rustls_pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm, UnixTime,
};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::asn1_rs::{Any, FromDer as _};

const INTEGER: u8 = 0x02;
const SEQUENCE: u8 = 0x30;
/// The field that version 1 omits: `[0] INTEGER 2`.
const VERSION_3: &[u8] = &[0xa0, 0x03, INTEGER, 0x01, 0x02];
/// The serial number, signature algorithm, issuer, validity, subject and public key.
const FIELDS: usize = 6;

/// A version 1 certificate.
#[derive(Debug)]
pub(super) struct Version1<'a> {
    /// The bytes that the issuer has signed.
    signed: &'a [u8],
    /// The same part of the stand-in.
    stand_in_signed: Vec<u8>,
    stand_in: CertificateDer<'static>,
}

impl<'a> Version1<'a> {
    /// Returns `None` for any other version, and for malformed input.
    pub(super) fn parse(certificate: &'a [u8]) -> Option<Self> {
        let (content, []) = split_sequence(certificate)? else { return None };
        let (fields, signature) = split_sequence(content)?;
        let mut rest = fields;
        for _ in 0..FIELDS {
            rest = Any::from_der(rest).ok()?.0;
        }
        if fields.first() != Some(&INTEGER) || !rest.is_empty() {
            return None;
        }
        let stand_in_signed = sequence(&[VERSION_3, fields]);
        Some(Self {
            signed: &content[..content.len() - signature.len()],
            stand_in: sequence(&[&stand_in_signed, signature]).into(),
            stand_in_signed,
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
        let adapt = |algorithm: &_| OverOriginal { algorithm: *algorithm, certificate: self };
        let adapted: Vec<_> = algorithms.all.iter().map(adapt).collect();
        let adapted: Vec<&dyn SignatureVerificationAlgorithm> =
            adapted.iter().map(|algorithm| algorithm as _).collect();
        let leaf = EndEntityCert::try_from(&self.stand_in).map_err(convert_error)?;
        leaf.verify_for_usage(&adapted, &roots.roots, intermediates, now, usage, None, None)
            .map(drop)
            .map_err(convert_error)
    }
}

/// The certificate in a form from which rustls can read the key and the names. It must not be sent,
/// since the signature of a stand-in is invalid.
pub(super) fn parsable<'a>(certificate: &'a CertificateDer<'_>) -> CertificateDer<'a> {
    Version1::parse(certificate).map_or_else(|| (**certificate).into(), |parsed| parsed.stand_in)
}

/// An algorithm that verifies the signature of a stand-in over the original certificate.
#[derive(Debug)]
struct OverOriginal<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    certificate: &'a Version1<'a>,
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let Version1 { signed, stand_in_signed, .. } = self.certificate;
        // Any other message belongs to an intermediate certificate.
        let message = if message == stand_in_signed { signed } else { message };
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
    /// Marks a length that is preceded by its number of bytes.
    const LONG_FORM: u8 = 0x80;
    let content = values.concat();
    let mut der = vec![SEQUENCE];
    if let Ok(len @ ..LONG_FORM) = u8::try_from(content.len()) {
        der.push(len);
    } else {
        let len = content.len().to_be_bytes();
        let digits: Vec<_> = len.into_iter().skip_while(|digit| *digit == 0).collect();
        der.push(LONG_FORM | u8::try_from(digits.len()).expect("a length has few bytes"));
        der.extend(digits);
    }
    der.extend(content);
    der
}
