//! Percent decoding of URLs that, like Go, rejects a malformed escape such as `%zz`.

use percent_encoding::percent_decode_str;

/// A `%` that is not followed by two hexadecimal digits, with up to two bytes after it.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidEscape(pub String);

/// Percent-decodes `text`, replacing invalid UTF-8.
///
/// # Errors
/// If an escape is malformed. Go's `net/url` rejects such text, whereas the `percent-encoding`
/// crate would pass it through unchanged.
pub fn decode(text: &str) -> Result<String, InvalidEscape> {
    for (at, _) in text.match_indices('%') {
        let escape = &text.as_bytes()[at..text.len().min(at + 3)];
        if escape.len() < 3 || !escape[1..].iter().all(u8::is_ascii_hexdigit) {
            return Err(InvalidEscape(String::from_utf8_lossy(escape).into_owned()));
        }
    }
    Ok(percent_decode_str(text).decode_utf8_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_once_and_replaces_invalid_utf8() {
        assert_eq!(decode("a+%2b%2541%C3%A9%ff").unwrap(), "a++%41é\u{fffd}");
    }

    #[test]
    fn reports_the_first_malformed_escape() {
        let cases = [("%", "%"), ("%41%4", "%4"), ("%+4%", "%+4"), ("%4é", "%4\u{fffd}")];
        for (text, escape) in cases {
            assert_eq!(decode(text), Err(InvalidEscape(escape.into())), "{text}");
        }
    }
}
