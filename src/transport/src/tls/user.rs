//! Maps a client certificate to a user (`verify_and_map`).
//!
//! Candidates are tried in nats-server's order:
//!
//! 1. the e-mail addresses, DNS names and URIs of the certificate;
//! 2. its subject as a distinguished name, RDN by RDN, and then with the RDNs in any order;
//! 3. the exact text that Go writes for the subject, with and then without the domain components.
//!    That text omits other attributes, such as `emailAddress`.
//!
//! An RDN is one component of a distinguished name, such as `CN=alice` in `CN=alice,O=Acme`. In the
//! second step, nats-server knows only the attributes in `KNOWN`. Here a user name may list any
//! attribute, to tell apart certificates whose `KNOWN` attributes are the same.

use std::borrow::Cow;

use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate, X509Name};
use x509_parser::x509::AttributeTypeAndValue;

use super::host;

/// The supported DN attributes, by OID.
const KNOWN: &[(&str, &str)] = &[
    ("2.5.4.5", "SERIALNUMBER"),
    ("2.5.4.3", "CN"),
    ("2.5.4.11", "OU"),
    ("2.5.4.10", "O"),
    ("2.5.4.17", "POSTALCODE"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.6", "C"),
    ("0.9.2342.19200300.100.1.25", DOMAIN),
];
const DOMAIN: &str = "DC";
/// Further attributes that a configured user may list by name. Any other attribute must be listed
/// by its OID. `subject_text` omits both kinds.
const EXTENDED: &[(&str, &str)] = &[
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("1.2.840.113549.1.9.1", "EMAILADDRESS"),
    ("2.5.4.12", "TITLE"),
    ("2.5.4.4", "SN"),
    ("2.5.4.42", "GN"),
];

/// An attribute's OID and value.
type Attribute = (String, String);
/// A relative distinguished name, with its attributes sorted.
type Rdn = Vec<Attribute>;

/// The names by which the certificate of a route or gateway is accepted. One match suffices.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerNames {
    /// The user of `verify_and_map`, matched as by [`find`].
    pub user: Option<String>,
    /// The hosts of `verify_cert_and_check_known_urls`, matched against DNS names.
    pub hosts: Vec<String>,
}

impl ServerNames {
    /// Whether the DER `certificate` has one of the names.
    #[must_use]
    pub fn admit(&self, certificate: &[u8]) -> bool {
        if find(certificate, self.user.as_deref().into_iter()).is_some() {
            return true;
        }
        let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return false };
        let alternatives = certificate.subject_alternative_name().ok().flatten();
        alternatives.iter().flat_map(|extension| &extension.value.general_names).any(|name| {
            matches!(name, GeneralName::DNSName(name)
                if self.hosts.iter().any(|host| host::matches(name, host)))
        })
    }
}

/// The first of `users` that matches the DER `certificate`.
#[must_use]
pub fn find<'a>(
    certificate: &[u8],
    users: impl Iterator<Item = &'a str> + Clone,
) -> Option<&'a str> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let named = |name: &str| users.clone().find(|user| *user == name);
    let alternatives = certificate.subject_alternative_name().ok().flatten();
    let alternatives = alternatives.map_or(&[][..], |extension| &extension.value.general_names);
    let kinds: [fn(&GeneralName<'_>) -> Option<String>; 3] = [
        |name| matches!(name, GeneralName::RFC822Name(_)).then(|| text_of(name)),
        |name| matches!(name, GeneralName::DNSName(_)).then(|| text_of(name)),
        |name| matches!(name, GeneralName::URI(_)).then(|| text_of(name)),
    ];
    for kind in kinds {
        if let Some(user) = alternatives.iter().filter_map(kind).find_map(|name| named(&name)) {
            return Some(user);
        }
    }
    let subject = certificate.subject();
    find_by_rdns(subject, users.clone()).or_else(|| {
        let text = subject_text(subject);
        let domains: String = values(subject, DOMAIN).map(|part| format!(",DC={part}")).collect();
        let texts = [format!("{text}{domains}"), text];
        texts.iter().filter(|text| !text.is_empty()).find_map(|text| named(text))
    })
}

/// The first user with the RDNs of `subject` in the same order, or else in any order.
fn find_by_rdns<'a>(
    subject: &X509Name<'_>,
    users: impl Iterator<Item = &'a str>,
) -> Option<&'a str> {
    let subject = rdns_of(subject)?;
    let mut sorted = subject.clone();
    sorted.sort();
    let mut reordered = None;
    for (user, mut rdns) in users.filter_map(|user| Some((user, parse(user)?))) {
        if rdns == subject {
            return Some(user);
        }
        rdns.sort();
        if rdns == sorted {
            reordered.get_or_insert(user);
        }
    }
    reordered
}

fn text_of(name: &GeneralName<'_>) -> String {
    match name {
        GeneralName::RFC822Name(text) | GeneralName::DNSName(text) | GeneralName::URI(text) => {
            (*text).to_owned()
        }
        _ => String::new(),
    }
}

/// The text of an attribute, in the string types that Go reads.
fn value_of<'a>(attribute: &AttributeTypeAndValue<'a>) -> Option<Cow<'a, str>> {
    let value = attribute.attr_value();
    match value.tag() {
        // In practice this type holds Latin-1.
        Tag::T61String => Some(value.data.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let (units, []) = value.data.as_chunks() else { return None };
            let units = units.iter().copied().map(u16::from_be_bytes);
            char::decode_utf16(units).collect::<Result<_, _>>().ok()
        }
        _ => attribute.as_str().ok().map(Cow::Borrowed),
    }
}

/// The OID of an upper-case attribute name. An unknown name is taken to be an OID.
fn oid(name: &str) -> &str {
    KNOWN.iter().chain(EXTENDED).find(|(_, known)| *known == name).map_or(name, |(id, _)| id)
}

/// A subject's RDNs, the most specific first; `None` if a value is not a string.
fn rdns_of(subject: &X509Name<'_>) -> Option<Vec<Rdn>> {
    let attribute = |attribute: &AttributeTypeAndValue<'_>| {
        Some((attribute.attr_type().to_id_string(), value_of(attribute)?.into_owned()))
    };
    let mut rdns = Vec::new();
    for rdn in subject.iter_rdn() {
        let mut rdn: Rdn = rdn.iter().map(attribute).collect::<Option<_>>()?;
        rdn.sort();
        rdns.push(rdn);
    }
    rdns.reverse();
    (!rdns.is_empty()).then_some(rdns)
}

/// The values in `subject` of the `KNOWN` attribute called `name`, such as `OU`.
fn values<'a>(subject: &'a X509Name<'_>, name: &str) -> impl Iterator<Item = Cow<'a, str>> {
    let id = KNOWN.iter().find(|(_, known)| *known == name).map_or("", |(id, _)| id);
    subject
        .iter_attributes()
        .filter(move |attribute| attribute.attr_type().to_id_string() == id)
        .filter_map(value_of)
}

/// A subject as Go writes it: known attributes only, always in the same order.
pub(super) fn subject_text(subject: &X509Name<'_>) -> String {
    let names = KNOWN.iter().map(|(_, name)| *name).filter(|name| *name != DOMAIN);
    let rdn = |name: &str| {
        let mut values: Vec<_> = values(subject, name).collect();
        if matches!(name, "CN" | "SERIALNUMBER") {
            // Go has one field for each of these, which the last value overwrites.
            values = values.pop().into_iter().filter(|value| !value.is_empty()).collect();
        }
        let values = values.iter().map(|value| format!("{name}={}", escaped(value)));
        values.collect::<Vec<_>>().join("+")
    };
    names.map(rdn).filter(|rdn| !rdn.is_empty()).collect::<Vec<_>>().join(",")
}

fn escaped(value: &str) -> String {
    let last = value.chars().count().saturating_sub(1);
    let mut text = String::new();
    for (at, c) in value.chars().enumerate() {
        let at_edge = (c == ' ' && (at == 0 || at == last)) || (c == '#' && at == 0);
        if at_edge || matches!(c, ',' | '+' | '"' | '\\' | '<' | '>' | ';') {
            text.push('\\');
        }
        text.push(c);
    }
    text
}

/// Parses an RFC 4514 distinguished name.
fn parse(text: &str) -> Option<Vec<Rdn>> {
    let mut rdns = Vec::new();
    let mut parts = split(text, ',');
    // nats-server ignores a trailing comma.
    parts.pop_if(|last| last.trim_start_matches(' ').is_empty());
    for rdn in parts {
        let mut attributes = Vec::new();
        for attribute in split(rdn, '+') {
            let (name, value) = attribute.split_once('=')?;
            let name = name.trim().to_uppercase();
            attributes.push((oid(&name).to_owned(), unescaped(value)?));
        }
        attributes.sort();
        rdns.push(attributes);
    }
    Some(rdns)
}

/// Splits at unescaped separators.
fn split(text: &str, separator: char) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut from = 0;
    let mut is_escaped = false;
    for (at, c) in text.char_indices() {
        if c == separator && !is_escaped {
            parts.push(&text[from..at]);
            from = at + c.len_utf8();
        }
        is_escaped = c == '\\' && !is_escaped;
    }
    parts.push(&text[from..]);
    parts
}

/// Unescapes a value and trims unescaped spaces. Returns `None` for an invalid escape, and for a
/// value in the hexadecimal `#` form, which is not supported.
fn unescaped(text: &str) -> Option<String> {
    let mut rest = text.trim_start_matches(' ').bytes().peekable();
    if rest.peek() == Some(&b'#') {
        return None;
    }
    let mut bytes = Vec::new();
    // The length of `bytes` without its trailing unescaped spaces.
    let mut kept = 0;
    while let Some(byte) = rest.next() {
        if byte != b'\\' {
            bytes.push(byte);
            kept = if byte == b' ' { kept } else { bytes.len() };
            continue;
        }
        let next = rest.next()?;
        if next.is_ascii_hexdigit() {
            let digits = [next, rest.next()?];
            bytes.push(u8::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()?);
        } else if b" \"#+,;<=>\\".contains(&next) {
            bytes.push(next);
        } else {
            return None;
        }
        kept = bytes.len();
    }
    bytes.truncate(kept);
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, DnValue, KeyPair, SanType};

    use super::*;
    use crate::tls::stand_in::{sequence, split_sequence};

    /// Asserts which user a certificate maps to. `subject` is ordered least specific first.
    fn check(
        subject: &[(DnType, &str)],
        names: &[SanType],
        users: &[&str],
        expected: Option<&str>,
    ) {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        for (kind, value) in subject {
            params.distinguished_name.push(kind.clone(), DnValue::Utf8String((*value).to_owned()));
        }
        params.subject_alt_names = names.to_vec();
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        assert_eq!(find(certificate.der(), users.iter().copied()), expected, "{users:?}");
    }

    #[test]
    fn subject_alternative_names_take_precedence() {
        let subject = [(DnType::CommonName, "cn1")];
        let names = [
            SanType::URI("spiffe://x/u".try_into().unwrap()),
            SanType::DnsName("app.x".try_into().unwrap()),
            SanType::Rfc822Name("a@x".try_into().unwrap()),
        ];
        let users = ["CN=cn1", "spiffe://x/u", "app.x", "a@x"];
        for at in (0..users.len()).rev() {
            check(&subject, &names, &users[..=at], Some(users[at]));
        }
        check(&subject, &names, &["cn1"], None);
    }

    #[test]
    fn a_subject_is_compared_attribute_by_attribute() {
        let subject = [
            (DnType::CountryName, "DE"),
            (DnType::OrganizationName, "Org, Inc"),
            (DnType::OrganizationalUnitName, "u1"),
            (DnType::CommonName, "Bob"),
        ];
        for user in [
            r"CN=Bob,OU=u1,O=Org\, Inc,C=DE",
            r"c=DE, o=Org\, Inc, ou=u1, cn=Bob",
            r"CN=\42ob , OU=u1,O=Org\2c Inc,C=DE",
        ] {
            check(&subject, &[], &[user], Some(user));
        }
        for user in [r"CN=bob,OU=u1,O=Org\, Inc,C=DE", "Bob", "CN=Bob", "CN=#0c03,C=DE", "CN=Bob,"]
        {
            check(&subject, &[], &[user], None);
        }
    }

    #[test]
    fn repeated_attributes_and_legacy_strings_match_as_in_nats_server() {
        const CN: &[u8] = &[0x55, 4, 3];
        const OU: &[u8] = &[0x55, 4, 11];
        const DC: &[u8] = &[0x09, 0x92, 0x26, 0x89, 0x93, 0xf2, 0x2c, 0x64, 1, 25];
        let value =
            |tag, bytes: &[u8]| [&[tag, u8::try_from(bytes.len()).unwrap()], bytes].concat();
        let rdn =
            |id, tag, text: &[u8]| value(0x31, &sequence(&[&value(6, id), &value(tag, text)]));
        let utf8 = |id, text: &str| rdn(id, 0x0c, text.as_bytes());
        let accepts = |rdns: &[Vec<u8>], user: &str| {
            // A certificate with this subject. Its signature does not matter here.
            let key = KeyPair::generate().unwrap();
            let certificate = CertificateParams::default().self_signed(&key).unwrap();
            let (content, _) = split_sequence(certificate.der()).unwrap();
            let (fields, signature) = split_sequence(content).unwrap();
            let (_, parsed) = X509Certificate::from_der(certificate.der()).unwrap();
            let old = parsed.subject().as_raw();
            let at = fields.windows(old.len()).rposition(|window| window == old).unwrap();
            let subject = sequence(&[&rdns.concat()]);
            let signed = sequence(&[&fields[..at], &subject, &fields[at + old.len()..]]);
            find(&sequence(&[&signed, signature]), [user].into_iter()).is_some()
        };
        let units = [utf8(OU, "b"), utf8(OU, "a"), utf8(CN, "x")];
        for user in ["CN=x,OU=a,OU=b", "OU=b, OU=a, CN=x,", "CN=x,OU=b+OU=a"] {
            assert!(accepts(&units, user), "{user}");
        }
        for user in ["CN=x,OU=a+OU=b", "CN=x,OU=a", "CN=x,OU=a,OU=a"] {
            assert!(!accepts(&units, user), "{user}");
        }
        let directory =
            [utf8(DC, "a"), utf8(DC, "b"), utf8(DC, "c"), utf8(CN, "Users"), utf8(CN, "x")];
        for user in ["CN=x", "CN=x,DC=a,DC=b,DC=c", "CN=x,CN=Users,DC=b,DC=a,DC=c"] {
            assert!(accepts(&directory, user), "{user}");
        }
        for user in ["CN=Users", "CN=x,DC=c,DC=b,DC=a", "CN=Users+CN=x", ""] {
            assert!(!accepts(&directory, user), "{user}");
        }
        assert!(accepts(&[rdn(CN, 0x14, b"J\xfc")], "CN=Jü"));
        assert!(accepts(&[rdn(CN, 0x1e, b"\0J\0\xfc")], "cn=Jü"));
    }

    #[test]
    fn a_multi_valued_rdn_differs_from_separate_rdns() {
        let subject = [(DnType::OrganizationName, "shop"), (DnType::CommonName, "ann")];
        check(&subject, &[], &["CN=ann+O=shop"], None);
    }

    #[test]
    fn a_user_name_that_lists_every_attribute_takes_precedence() {
        for (name, id) in [
            ("emailAddress", vec![1, 2, 840, 113_549, 1, 9, 1]),
            ("UID", vec![0, 9, 2342, 19_200_300, 100, 1, 1]),
            ("DC", vec![0, 9, 2342, 19_200_300, 100, 1, 25]),
            ("title", vec![2, 5, 4, 12]),
            ("2.5.4.65", vec![2, 5, 4, 65]),
        ] {
            let subject = [(DnType::CommonName, "Max"), (DnType::CustomDnType(id), "x")];
            check(&subject, &[], &[&format!("CN=Max,{name}=y")], None);
            check(&subject, &[], &["CN=Max"], Some("CN=Max"));
            // The short form is compared as text.
            check(&subject, &[], &["cn=Max"], None);
            let complete = format!("CN=Max,{name}=x");
            check(&subject, &[], &["CN=Max", &complete], Some(&complete));
        }
    }
}
