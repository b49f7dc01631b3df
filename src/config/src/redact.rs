//! Hides the credentials in text that was meant to be a URL, before a message quotes it.

use std::net::IpAddr;

/// `text` without what may be a password or a token.
///
/// The text is usually one that failed to parse, so this cannot rely on its structure. In
/// `nats:/ann:pa/ss@host`, a parser finds no credentials at all. So everything between the scheme
/// and the last `@` is hidden.
pub(crate) fn redact(text: &str) -> String {
    let is_scheme = |head: &str| {
        let name = head.strip_suffix(':').unwrap_or(head).trim_start();
        name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let scheme_end = text.find('/').filter(|slash| is_scheme(&text[..*slash]));
    let rest = scheme_end.map_or(text, |slash| text[slash..].trim_start_matches('/'));
    let scheme = &text[..text.len() - rest.len()];
    if let Some(at) = rest.rfind('@') {
        // Without its colon, the text before a slash may be the beginning of a token.
        let scheme = if scheme.contains(':') { scheme } else { "" };
        return format!("{scheme}{HIDDEN}{}", &rest[at..]);
    }
    // If the `@` is missing, the password stands where the port should.
    match rest.split_once(':') {
        Some((host, port))
            if !scheme.is_empty()
                && !host.starts_with('[')
                && host.parse::<IpAddr>().is_err()
                && !port.trim_end_matches('/').bytes().all(|byte| byte.is_ascii_digit()) =>
        {
            format!("{scheme}{host}:{HIDDEN}")
        }
        _ => text.to_owned(),
    }
}

const HIDDEN: &str = "xxxxx";
