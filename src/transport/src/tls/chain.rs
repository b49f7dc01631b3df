//! Checks the server's own certificate chain for faults that would make peers reject it.
//!
//! rustls serves whatever chain it is given, even an expired or malformed chain. The server would
//! then seem to be fine, while its peers fail their handshakes.

use std::fmt;
use std::path::Path;

use rustls_pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::time::ASN1Time;

use super::options::TlsFileError;
use super::pem::certificates;

/// The content of a `cert_file`: a leaf certificate, and then its issuers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain(Vec<CertificateDer<'static>>);

/// Why peers would reject a chain. Certificates are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainError {
    /// The certificate with this number is not X.509.
    Malformed(usize),
    /// The certificate with this number expired at this time.
    Expired(usize, ASN1Time),
    /// The certificate with this number is not valid before this time.
    NotYetValid(usize, ASN1Time),
}

impl Chain {
    /// Reads a PEM file.
    ///
    /// # Errors
    /// If it is unreadable or has no certificate.
    pub fn read(file: &Path) -> Result<Self, TlsFileError> {
        certificates(file).map(Self)
    }

    /// Checks the chain at `now`, in Unix seconds.
    ///
    /// # Errors
    /// If a certificate is malformed, or the leaf or its issuer is outside its validity period. The
    /// dates of certificates further up are not checked, because peers can find another path to a
    /// root.
    pub fn check(&self, now: i64) -> Result<(), ChainError> {
        let mut chain = Vec::new();
        for (number, der) in (1..).zip(&self.0) {
            let Ok(([], certificate)) = x509_parser::parse_x509_certificate(der) else {
                return Err(ChainError::Malformed(number));
            };
            chain.push((number, certificate));
        }
        let Some(((_, leaf), rest)) = chain.split_first() else { return Ok(()) };
        check_validity(1, leaf, now)?;
        let issuers =
            rest.iter().filter(|(_, issuer)| issuer.subject().as_raw() == leaf.issuer().as_raw());
        let results = issuers.map(|(number, issuer)| check_validity(*number, issuer, now));
        // The file may hold several certificates of the issuer, and it is enough that one is valid.
        results.reduce(Result::or).unwrap_or(Ok(()))
    }
}

fn check_validity(
    number: usize,
    certificate: &X509Certificate<'_>,
    now: i64,
) -> Result<(), ChainError> {
    let validity = certificate.validity();
    if now > validity.not_after.timestamp() {
        Err(ChainError::Expired(number, validity.not_after))
    } else if now < validity.not_before.timestamp() {
        Err(ChainError::NotYetValid(number, validity.not_before))
    } else {
        Ok(())
    }
}

impl fmt::Display for ChainError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(number) => write!(f, "certificate {number} is malformed"),
            Self::Expired(number, at) => write!(f, "certificate {number} expired on {at}"),
            Self::NotYetValid(number, at) => {
                write!(f, "certificate {number} is not valid before {at}")
            }
        }
    }
}

impl std::error::Error for ChainError {}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, CertifiedIssuer, DnType, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn the_leaf_needs_a_valid_issuer_but_other_certificates_may_have_expired() {
        let ca = |name: &str, until| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.not_after = date_time_ymd(until, 1, 1);
            CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
        };
        let valid = ca("issuer", 2100);
        let expired = ca("issuer", 2000);
        let other = ca("other", 2000);
        let leaf = CertificateParams::default().signed_by(&KeyPair::generate().unwrap(), &valid);
        let leaf = leaf.unwrap();
        let check = |rest: [&CertificateDer<'static>; 2]| {
            let chain = [leaf.der()].into_iter().chain(rest).cloned();
            Chain(chain.collect()).check(date_time_ymd(2020, 1, 1).unix_timestamp())
        };
        assert_eq!(check([valid.der(), other.der()]), Ok(()));
        assert_eq!(check([expired.der(), valid.der()]), Ok(()));
        assert!(matches!(check([other.der(), expired.der()]), Err(ChainError::Expired(3, _))));
    }
}
