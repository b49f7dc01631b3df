//! The trusted CAs, each for its validity period.
//!
//! webpki keeps only the name and the key of a trust anchor, and so would trust it for ever. Go
//! checks the dates of a trust anchor as it does for any other certificate in a path.

use std::ops::RangeInclusive;
use std::sync::Arc;

use rustls::{CertificateError, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, UnixTime};

const OUT_OF_DATE: &str = "the CA of the peer's certificate has expired or is not valid yet: add \
                           a current certificate of that CA to ca_file";

/// The certificates in `ca_file`, or the system's roots.
#[derive(Clone, Debug)]
pub(super) struct Roots {
    all: Arc<RootCertStore>,
    /// The validity period of each root in `all`, in Unix seconds.
    periods: Vec<RangeInclusive<i64>>,
}

impl Roots {
    pub(super) fn empty() -> Self {
        Self { all: RootCertStore::empty().into(), periods: Vec::new() }
    }

    /// Adds a certificate whatever its dates, because they are checked at each handshake.
    pub(super) fn add(&mut self, certificate: CertificateDer<'_>) -> Result<(), Error> {
        let (_, parsed) = x509_parser::parse_x509_certificate(&certificate)
            .map_err(|_| CertificateError::BadEncoding)?;
        let validity = parsed.validity();
        let period = validity.not_before.timestamp()..=validity.not_after.timestamp();
        Arc::make_mut(&mut self.all).add(certificate)?;
        self.periods.push(period);
        Ok(())
    }

    /// Every root, whatever its dates. Paths must be validated by [`verify`](Self::verify).
    pub(super) const fn all(&self) -> &Arc<RootCertStore> {
        &self.all
    }

    /// Runs a path validation against the roots that are valid at `now`.
    pub(super) fn verify(
        &self,
        now: UnixTime,
        validate: impl Fn(&Arc<RootCertStore>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        if self.periods.iter().all(|period| period.contains(&now)) {
            return validate(&self.all);
        }
        let dated = self.all.roots.iter().zip(&self.periods);
        let current = dated.filter(|(_, period)| period.contains(&now));
        let current: RootCertStore = current.map(|(root, _)| root.clone()).collect();
        validate(&current.into()).map_err(|error| {
            // If the path would be valid with the out-of-date roots, we say so. An error about an
            // unknown issuer would not make an operator suspect the dates.
            if validate(&self.all).is_ok() { Error::General(OUT_OF_DATE.to_owned()) } else { error }
        })
    }
}
