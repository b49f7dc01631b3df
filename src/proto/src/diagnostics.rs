//! Log messages for parse errors, in nats-server's wording.
//!
//! The parsers return minimal errors for speed. This module examines the input again for details.

use std::fmt;

use super::client::{self, ParseError};
use super::line::{Words, is_blank, parse_size};
use super::quote::Quoted;
use super::redact;

/// The length of the input excerpt.
const SNIPPET_LEN: usize = 32;

/// The state of nats-server's parser after the first letter of each verb. nats-server logs that
/// number, so we reproduce it.
///
/// Each further letter adds one: `PU` is state 30. If several verbs begin with the input, the first
/// of them in this table counts, so `P` alone is state 29.
const STATES: [(&[u8], usize); 10] = [
    (b"PUB", 29),
    (b"HPUB", 18),
    (b"SUB", 43),
    (b"UNSUB", 59),
    (b"PING", 33),
    (b"PONG", 36),
    (b"CONNECT", 10),
    (b"INFO", 71),
    (b"+OK", 1),
    (b"-ERR", 4),
];
/// nats-server's parser states when expecting the CR and the LF after a payload.
const STATES_AT_END: [usize; 2] = [41, 42];

/// Describes the invalid line at the start of `bytes`.
#[must_use]
pub fn of_line(error: ParseError, bytes: &[u8]) -> String {
    match error {
        ParseError::UnknownOperation => {
            let (state, at) = no_verb(bytes);
            parser_error(state, at, &bytes[at..])
        }
        ParseError::BadArguments => bad_arguments(bytes).unwrap_or_else(|| error.to_string()),
        ParseError::ControlLineTooLong { .. }
        | ParseError::InvalidSubject(_)
        | ParseError::HeadersNotSupported
        | ParseError::PayloadTooLarge { .. } => error.to_string(),
    }
}

/// Describes a missing CRLF after a payload that ends at offset `at`. `behind` is the input from
/// there on.
#[must_use]
pub fn of_end(at: usize, behind: &[u8]) -> String {
    // If the CR is there, the wrong byte is the next byte, where the LF should be.
    let good = usize::from(behind.starts_with(b"\r"));
    parser_error(STATES_AT_END[good], at + good, &behind[good..])
}

/// Describes invalid JSON without quoting values, which may be secret.
#[must_use]
pub(crate) fn of_json(error: &serde_json::Error, json: &str) -> String {
    let text = error.to_string();
    match error.classify() {
        serde_json::error::Category::Eof => "unexpected end of JSON input".to_owned(),
        serde_json::error::Category::Data => {
            let text = text.rsplit_once(" at line ").map_or(&*text, |(text, _)| text);
            match found(text) {
                Some(kind) => {
                    format!("json: cannot unmarshal {kind} into Go value of type server.ClientOpts")
                }
                None => text.to_owned(),
            }
        }
        serde_json::error::Category::Syntax | serde_json::error::Category::Io => {
            let line = json.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
            let wrong = line.as_bytes().get(error.column().saturating_sub(1)).copied();
            let quoted = Quoted(&[wrong.unwrap_or(b'\n')]).to_string();
            format!("invalid character '{}' {}", &quoted[1..quoted.len() - 1], context(&text))
        }
    }
}

/// Describes a CONNECT option whose value has the wrong type; `None` for other errors.
pub(super) fn of_option(error: &impl fmt::Display, key: &str) -> Option<String> {
    let found = found(&error.to_string())?;
    let wanted = match key {
        "verbose" | "pedantic" | "echo" | "headers" | "no_responders" | "tls_required"
        | "new_account" => "bool",
        "protocol" => "int",
        "import" | "export" => "server.SubjectPermission",
        _text => "string",
    };
    Some(format!(
        "json: cannot unmarshal {found} into Go struct field ClientOpts.{key} of type {wanted}"
    ))
}

/// Translates serde's name of a JSON type to Go's.
fn found(text: &str) -> Option<&'static str> {
    let kind = text.strip_prefix("invalid type: ")?;
    Some(match kind.split([' ', ',']).next()? {
        "boolean" => "bool",
        "string" => "string",
        "sequence" => "array",
        "map" => "object",
        _number => "number",
    })
}

/// Translates serde's syntax error to Go's context phrase.
fn context(text: &str) -> &'static str {
    const CONTEXTS: [(&str, &str); 9] = [
        ("expected value", "looking for beginning of value"),
        ("key must be a string", "looking for beginning of object key string"),
        ("trailing comma", "looking for beginning of object key string"),
        ("expected `:`", "after object key"),
        ("expected `,` or `}`", "after object key:value pair"),
        ("expected `,` or `]`", "after array element"),
        ("trailing characters", "after top-level value"),
        ("control character", "in string literal"),
        ("invalid escape", "in string escape code"),
    ];
    let context = CONTEXTS.iter().find(|(begin, _)| text.starts_with(begin));
    context.map_or("in literal", |(_, context)| context)
}

/// The parser state and offset of the first byte that matches no verb.
fn no_verb(bytes: &[u8]) -> (usize, usize) {
    let (mut best_state, mut longest) = (0, 0);
    for (verb, state) in STATES {
        let same =
            bytes.iter().zip(verb).take_while(|(byte, want)| byte.eq_ignore_ascii_case(want));
        let same = same.count();
        if same > longest {
            best_state = state + same - 1;
            longest = same;
        }
    }
    (best_state, longest)
}

fn parser_error(state: usize, at: usize, rest: &[u8]) -> String {
    // Like nats-server, omit the last byte of a short excerpt.
    let all = rest.len();
    let snippet = &rest[..if all < SNIPPET_LEN { all.saturating_sub(1) } else { SNIPPET_LEN }];
    let shown =
        if redact::may_hold_secret(snippet) { redact::REDACTED.as_bytes() } else { snippet };
    format!("Client parser ERROR, state={state}, i={at}: proto='{}...'", Quoted(shown))
}

fn bad_arguments(bytes: &[u8]) -> Option<String> {
    let (verb, args) = client::verb_and_args(bytes)?;
    Some(match verb {
        b"PUB" => bad_publish(args),
        b"HPUB" => bad_publish_with_headers(args),
        b"SUB" => format!("processSub Parse Error: {}", Quoted(args)),
        b"UNSUB" => format!("processUnsub Parse Error: {}", Quoted(args)),
        b"INFO" => {
            let text = String::from_utf8_lossy(args);
            let read = serde_json::from_str::<serde::de::IgnoredAny>(&text);
            of_json(&read.err()?, &text)
        }
        _other => return None,
    })
}

fn bad_publish(args: &[u8]) -> String {
    let words = Words::<3>::split(args, is_blank);
    let wrong = match words.as_ref().map(Words::as_slice) {
        Some([_, _] | [_, _, _]) => "Bad or Missing Size",
        Some(_) | None => "Parse Error",
    };
    format!("processPub {wrong}: {}", Quoted(args))
}

fn bad_publish_with_headers(args: &[u8]) -> String {
    let words = Words::<4>::split(args, is_blank);
    let wrong = match words.as_ref().map(Words::as_slice) {
        Some([_, header_len, size] | [_, _, header_len, size]) => {
            match (parse_size(header_len), parse_size(size)) {
                (None, _) => "Bad or Missing Header Size",
                (_, None) => "Bad or Missing Total Size",
                (Some(_), Some(_)) => "Header Size larger then TotalSize",
            }
        }
        Some(_) | None => "Parse Error",
    };
    format!("processHeaderPub {wrong}: {}", Quoted(args))
}

#[cfg(test)]
mod tests {
    use super::super::client::{Step, next};
    use super::super::connect::Connect;
    use super::*;

    /// The expected texts were recorded from nats-server.
    #[track_caller]
    fn check(bytes: &str, expected: &str) {
        let Step::Failed(error) = next(bytes.as_bytes(), 4096) else { panic!("{bytes} is fine") };
        assert_eq!(of_line(error, bytes.as_bytes()), expected);
    }

    #[test]
    fn line_errors_match_nats_server() {
        check("PUB a\r\n", r#"processPub Parse Error: "a""#);
        check("PUB a x\r\n", r#"processPub Bad or Missing Size: "a x""#);
        check("HPUB a\r\n", r#"processHeaderPub Parse Error: "a""#);
        check("HPUB a x 3\r\n", r#"processHeaderPub Bad or Missing Header Size: "a x 3""#);
        check("HPUB a 1 x\r\n", r#"processHeaderPub Bad or Missing Total Size: "a 1 x""#);
        check("HPUB a 5 3\r\n", r#"processHeaderPub Header Size larger then TotalSize: "a 5 3""#);
        check("SUB a b c d\r\n", r#"processSub Parse Error: "a b c d""#);
        check("UNSUB a b c\r\n", r#"processUnsub Parse Error: "a b c""#);
        check("INFO x\r\n", "invalid character 'x' looking for beginning of value");
        check("INFO {\"a\"}\r\n", "invalid character '}' after object key");
    }

    #[test]
    fn unknown_operation_reports_state_and_offset() {
        check("FOO\r\n", r#"Client parser ERROR, state=0, i=0: proto='"FOO\r"...'"#);
        check("PIXX\r\n", r#"Client parser ERROR, state=34, i=2: proto='"XX\r"...'"#);
        check("SUB\r\n", r#"Client parser ERROR, state=45, i=3: proto='"\r"...'"#);
        check("UNSUB\r\n", r#"Client parser ERROR, state=63, i=5: proto='"\r"...'"#);
        let long = "BARBARBARBARBARBARBARBARBARBARBA";
        let shown = format!("Client parser ERROR, state=0, i=0: proto='\"{long}\"...'");
        check(&format!("{long}RBAR"), &shown);
        let secret = r#"Client parser ERROR, state=15, i=6: proto='"[REDACTED]"...'"#;
        check("CONNEC {\"pass\":\"s3cret\"}\r\n", secret);
        let end = r#"Client parser ERROR, state=41, i=11: proto='"xx\r"...'"#;
        assert_eq!(of_end(11, b"xx\r\n"), end);
        let end = r#"Client parser ERROR, state=42, i=12: proto='"x\r"...'"#;
        assert_eq!(of_end(11, b"\rx\r\n"), end);
    }

    #[test]
    fn connect_errors_match_nats_server_and_omit_values() {
        let check = |json: &str, expected: &str| {
            let error = Connect::parse(json.as_bytes()).unwrap_err();
            assert_eq!(error.to_string(), expected, "{json}");
        };
        let wrong = "json: cannot unmarshal";
        let field = "into Go struct field ClientOpts";
        check(r#"{"verbose":1}"#, &format!("{wrong} number {field}.verbose of type bool"));
        check(r#"{"pass":12345}"#, &format!("{wrong} number {field}.pass of type string"));
        check(r#"{"protocol":"x"}"#, &format!("{wrong} string {field}.protocol of type int"));
        check("[]", &format!("{wrong} array into Go value of type server.ClientOpts"));
        check("{x", "invalid character 'x' looking for beginning of object key string");
        check("xx", "invalid character 'x' looking for beginning of value");
        check(r#"{"user":"u""#, "unexpected end of JSON input");
        check("", "unexpected end of JSON input");
        check("{} x", "invalid character 'x' after top-level value");
    }
}
