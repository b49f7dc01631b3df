//! Whether a certificate is valid for a host, by the rules of Go and so of nats-server.
//!
//! webpki has the rules of the public web. It refuses names that private CAs issue, such as
//! `*.nats-headless`, whose wildcard is followed by only one label. Every comparison of a host with
//! a certificate therefore goes through this module.

use std::net::IpAddr;

use rustls::CertificateError;
use rustls_pki_types::ServerName;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

/// Checks that one of the alternative names of a certificate matches `host`. An address matches
/// only an address, and the common name is ignored.
pub(super) fn verify(certificate: &[u8], host: &ServerName<'_>) -> Result<(), CertificateError> {
    let (_, certificate) =
        X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let extension =
        certificate.subject_alternative_name().map_err(|_| CertificateError::BadEncoding)?;
    let names = extension.map_or(&[][..], |extension| &extension.value.general_names);
    let is_match = |name: &GeneralName<'_>| match (name, host) {
        (GeneralName::DNSName(name), ServerName::DnsName(host)) => matches(name, host.as_ref()),
        (GeneralName::IPAddress(octets), ServerName::IpAddress(host)) => {
            address(octets) == Some(IpAddr::from(*host).to_canonical())
        }
        _ => false,
    };
    if names.iter().any(is_match) {
        return Ok(());
    }
    let describe = |name: &GeneralName<'_>| match name {
        // The peer has chosen this text and it will be logged, so we escape it.
        GeneralName::DNSName(name) => Some(name.escape_debug().to_string()),
        GeneralName::IPAddress(octets) => address(octets).map(|address| address.to_string()),
        _ => None,
    };
    let presented = names.iter().filter_map(describe).collect();
    Err(CertificateError::NotValidForNameContext { expected: host.to_owned(), presented })
}

/// Whether a DNS name of a certificate matches a host name, ignoring case.
///
/// A first label of `*` stands for exactly one label, and the host may end with a dot. Both rules
/// apply only to well-formed names; any others must be equal.
pub(super) fn matches(name: &str, host: &str) -> bool {
    let relative = host.strip_suffix('.').unwrap_or(host);
    let parent = name.strip_prefix("*.");
    if !is_well_formed(relative) || !is_well_formed(parent.unwrap_or(name)) {
        return !relative.is_empty() && name.eq_ignore_ascii_case(host);
    }
    match (parent, relative.split_once('.')) {
        (Some(parent), Some((_, rest))) => parent.eq_ignore_ascii_case(rest),
        (Some(_), None) => false,
        (None, _) => name.eq_ignore_ascii_case(relative),
    }
}

/// Whether each label consists of letters, digits, `_` and `-`, and does not begin with `-`.
fn is_well_formed(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    name.split('.')
        .all(|label| !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed))
}

/// The address in an alternative name. An IPv4 address may be mapped into IPv6.
fn address(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    let address = v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from));
    address.ok().map(|address| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_the_whole_first_label() {
        for (name, host, expected) in [
            ("*.nats", "a.nats", true),
            ("*.NATS.svc", "a_1.nats.SVC.", true),
            ("*.nats", "nats", false),
            ("*.nats", ".nats", false),
            ("*.nats", "a.b.nats", false),
            ("*.nats", "a b.nats", false),
            ("*", "nats", false),
            ("*.", "nats.", false),
            ("*.*", "a.b", false),
            ("a*.nats", "ab.nats", false),
            ("a.*.nats", "a.b.nats", false),
            ("nats", "Nats.", true),
            ("nats.", "nats", false),
            ("nats.", "nats.", true),
            ("nats\0.other", "nats", false),
            ("", "", false),
            (".", ".", false),
        ] {
            assert_eq!(matches(name, host), expected, "{name:?} for {host:?}");
        }
    }
}
