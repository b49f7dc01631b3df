//! Encodes OCSP requests, and verifies the responses (RFC 6960).
//!
//! A request asks a CA's *responder* whether one certificate is revoked. It identifies the
//! certificate by its serial number, and by hashes of its issuer's name and key. The response may
//! arrive over plain HTTP, so we trust only its signature. That must be by the issuing CA, or by a
//! *delegate*: a certificate that the CA has issued for signing responses.

use std::fmt;
use std::time::Duration;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use aws_lc_rs::signature::{RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY, UnparsedPublicKey};
use der::asn1::{AnyRef, BitStringRef, ObjectIdentifier, OctetString};
use der::{Decode, Encode as _, Sequence, Tag};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls_pki_types::alg_id;
use x509_ocsp::{
    CertId, CertStatus, OcspRequest, OcspResponse, OcspResponseStatus, Request, ResponseData,
    TbsRequest,
};
use x509_parser::parse_x509_certificate;

use super::{ChainLink, OcspPolicy};

/// `id-pkix-ocsp-basic`, the only type of response.
const BASIC_RESPONSE: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.48.1.1");
/// The `AlgorithmIdentifier` of SHA-1, by which every responder can identify a CA (RFC 5019).
const SHA1: &[u8] = b"\x30\x09\x06\x05\x2b\x0e\x03\x02\x1a\x05\x00";
/// The object identifier `sha1WithRSAEncryption`, in DER.
const RSA_WITH_SHA1: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x05";
/// The certificates in a response that are tried as its signer. Responders send their own
/// certificate and at most its chain.
const SIGNERS_MAX: usize = 4;

/// What a CA, or a responder that it has authorized, says about a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assertion {
    /// The status.
    pub status: Status,
    /// When the status was known to be correct, since the Unix epoch.
    pub this_update: Duration,
    /// When the assertion expires, since the Unix epoch.
    pub next_update: Option<Duration>,
}

impl Assertion {
    /// Whether the assertion may be relied on at `now`, the time since the Unix epoch.
    #[must_use]
    pub fn is_current(&self, now: Duration, policy: &OcspPolicy) -> bool {
        let default_end = self.this_update.saturating_add(policy.default_lifetime);
        let end = self.next_update.unwrap_or(default_end);
        self.this_update <= now.saturating_add(policy.clock_skew)
            && now <= end.saturating_add(policy.clock_skew)
    }
}

/// The status of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// It is not revoked.
    Good,
    /// It is revoked, or on hold.
    Revoked,
    /// The responder does not know it.
    Unknown,
}

impl Status {
    /// The name in logs, events and the cache file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Revoked => "revoked",
            Self::Unknown => "unknown",
        }
    }
}

/// Why a response says nothing about a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseError {
    /// It is not an OCSP response, or has a critical extension.
    Malformed,
    /// The responder reports the error with this number, such as 3 for "try later".
    Unsuccessful(u32),
    /// It is signed neither by the CA nor by a certificate that the CA has issued.
    BadSignature,
    /// The CA has issued the signer's certificate, but not for signing responses.
    NotDelegated,
    /// It is about other certificates.
    OtherCertificate,
}

impl ChainLink {
    /// The request for the status of the certificate, in DER. It has no nonce, so that responses
    /// can be cached. `None` if the serial number is longer than X.509 allows.
    #[must_use]
    pub fn request(&self) -> Option<Vec<u8>> {
        let request = Request { req_cert: self.id().ok()?, single_request_extensions: None };
        let tbs_request = TbsRequest { request_list: vec![request], ..TbsRequest::default() };
        OcspRequest { tbs_request, optional_signature: None }.to_der().ok()
    }

    /// Extracts the assertion about the certificate from a response in DER. The caller must check
    /// that it [is current](Assertion::is_current).
    ///
    /// # Errors
    /// If the response is not authentic, or has no status for this certificate.
    pub fn verify(&self, response: &[u8]) -> Result<Assertion, ResponseError> {
        let response = OcspResponse::from_der(response)?;
        if response.response_status != OcspResponseStatus::Successful {
            return Err(ResponseError::Unsuccessful(response.response_status as u32));
        }
        let basic = response.response_bytes.filter(|bytes| bytes.response_type == BASIC_RESPONSE);
        let basic = basic.ok_or(ResponseError::Malformed)?;
        let signed = Signed::from_der(basic.response.as_bytes())?;
        self.check_signer(&signed)?;
        let id = self.id()?;
        // A response may identify the CA by another hash algorithm than the request did. We then
        // compare only the serial number, and rely on the signature to identify the CA. nats-server
        // always does that.
        let is_ours = |other: &CertId| {
            other.serial_number == id.serial_number
                && (other.hash_algorithm.oid != id.hash_algorithm.oid
                    || other.issuer_key_hash == id.issuer_key_hash)
        };
        let data: ResponseData = signed.data.decode_as()?;
        let single = data.responses.iter().find(|single| is_ours(&single.cert_id));
        let single = single.ok_or(ResponseError::OtherCertificate)?;
        if single.single_extensions.iter().flatten().any(|extension| extension.critical) {
            return Err(ResponseError::Malformed);
        }
        Ok(Assertion {
            status: match single.cert_status {
                CertStatus::Good(_) => Status::Good,
                CertStatus::Revoked(_) => Status::Revoked,
                CertStatus::Unknown(_) => Status::Unknown,
            },
            this_update: single.this_update.0.to_unix_duration(),
            next_update: single.next_update.map(|time| time.0.to_unix_duration()),
        })
    }

    fn id(&self) -> der::Result<CertId> {
        let sha1 = |bytes| OctetString::new(digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes).as_ref());
        Ok(CertId {
            hash_algorithm: Decode::from_der(SHA1)?,
            issuer_name_hash: sha1(&self.issuer_name)?,
            issuer_key_hash: sha1(PublicKey::from_der(&self.issuer_key)?.key.raw_bytes())?,
            serial_number: AnyRef::new(Tag::Integer, &self.serial)?.decode_as()?,
        })
    }

    /// Checks that a response is signed by the CA, or by a delegate whose certificate it includes.
    ///
    /// A delegate's certificate must have the extended key usage `OCSPSigning`. The CA has also
    /// issued the certificates of all peers, so without that rule a revoked peer could sign its own
    /// response.
    fn check_signer(&self, response: &Signed<'_>) -> Result<(), ResponseError> {
        if response.is_signed_by(&self.issuer_key)? {
            return Ok(());
        }
        let mut error = ResponseError::BadSignature;
        for candidate in response.certificates.iter().flatten().take(SIGNERS_MAX) {
            let der = candidate.to_der()?;
            let (_, parsed) = parse_x509_certificate(&der).map_err(|_| ResponseError::Malformed)?;
            if response.is_signed_by(parsed.public_key().raw)?
                && Signed::from_der(&der)?.is_signed_by(&self.issuer_key)?
            {
                let usage = parsed.extended_key_usage().ok().flatten();
                if usage.is_some_and(|usage| usage.value.ocsp_signing) {
                    return Ok(());
                }
                error = ResponseError::NotDelegated;
            }
        }
        Err(error)
    }
}

/// Whether a certificate is signed with the key of a `SubjectPublicKeyInfo`.
pub(super) fn is_signed_by(certificate: &[u8], public_key: &[u8]) -> bool {
    Signed::from_der(certificate).and_then(|signed| signed.is_signed_by(public_key)) == Ok(true)
}

/// The outer layer of a basic response or of a certificate. The signed part stays encoded, because
/// decoding and encoding it again could change its bytes.
#[derive(Sequence)]
struct Signed<'a> {
    data: AnyRef<'a>,
    algorithm: AnyRef<'a>,
    signature: BitStringRef<'a>,
    #[asn1(context_specific = "0", optional = "true", tag_mode = "EXPLICIT")]
    certificates: Option<Vec<AnyRef<'a>>>,
}

/// A `SubjectPublicKeyInfo`.
#[derive(Sequence)]
struct PublicKey<'a> {
    algorithm: AnyRef<'a>,
    key: BitStringRef<'a>,
}

impl Signed<'_> {
    fn is_signed_by(&self, public_key: &[u8]) -> der::Result<bool> {
        let signer = PublicKey::from_der(public_key)?;
        let key = signer.key.raw_bytes();
        let data = self.data.to_der()?;
        let signature = self.signature.raw_bytes();
        // rustls has no SHA-1, but older responders sign with it, and Go accepts that.
        if self.algorithm.value().starts_with(RSA_WITH_SHA1) {
            let key = UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY, key);
            let is_rsa = signer.algorithm.value() == &*alg_id::RSA_ENCRYPTION;
            return Ok(is_rsa && key.verify(&data, signature).is_ok());
        }
        Ok(default_provider().signature_verification_algorithms.all.iter().any(|algorithm| {
            *algorithm.signature_alg_id() == *self.algorithm.value()
                && *algorithm.public_key_alg_id() == *signer.algorithm.value()
                && algorithm.verify_signature(key, &data, signature).is_ok()
        }))
    }
}

impl From<der::Error> for ResponseError {
    fn from(_: der::Error) -> Self {
        Self::Malformed
    }
}

impl fmt::Display for ResponseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed => f.write_str("malformed OCSP response"),
            Self::Unsuccessful(code) => write!(f, "the responder reports error {code}"),
            Self::BadSignature => f.write_str("bad OCSP signature"),
            Self::NotDelegated => f.write_str("the signer's certificate is not for OCSP signing"),
            Self::OtherCertificate => f.write_str("the response is about another certificate"),
        }
    }
}

impl std::error::Error for ResponseError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_assertion_is_current_within_its_period_and_the_clock_skew() {
        let at = Duration::from_secs;
        for (next_update, now, is_current) in [
            (Some(2000), 969, false),
            (Some(2000), 970, true),
            (Some(2000), 2030, true),
            (Some(2000), 2031, false),
            (None, 4630, true),
            (None, 4631, false),
        ] {
            let next_update = next_update.map(at);
            let assertion = Assertion { status: Status::Good, this_update: at(1000), next_update };
            let found = assertion.is_current(at(now), &OcspPolicy::default());
            assert_eq!(found, is_current, "{next_update:?} at {now}");
        }
    }
}
