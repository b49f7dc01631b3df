//! The validation of a NATS client's CONNECT. A client needs no state beyond the common session.

use ringmesh_base::close::CloseReason;
use ringmesh_proto::connect::{Connect, ConnectError};

/// A CONNECT that could be parsed.
#[derive(Debug)]
pub struct CheckedConnect {
    /// The client's options and credentials.
    pub connect: Connect,
    /// Whether both ends support message headers.
    pub headers: bool,
    /// Whether the options are acceptable.
    pub verdict: Verdict,
}

/// Whether the options of a CONNECT are acceptable, regardless of its credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The credentials decide.
    Valid,
    /// The connection closes before its credentials are checked.
    Reject(CloseReason),
    /// The connection closes for this reason if its credentials are valid. If they are invalid, it
    /// closes with an authentication error instead.
    RejectAfterLogin(CloseReason),
}

/// Parses and validates the argument of CONNECT. Fields that `json` omits keep their values from
/// `previous`. `has_headers` is whether this server supports message headers.
///
/// # Errors
/// If `json` is malformed, or a known field has the wrong type.
pub fn check_connect(
    previous: Connect,
    json: &[u8],
    has_headers: bool,
) -> Result<CheckedConnect, ConnectError> {
    let mut connect = previous;
    connect.update(json)?;
    let headers = connect.headers && has_headers;
    // `account_used` is set by the obsolete fields `account` and `new_account`.
    let verdict = if connect.account_used {
        Verdict::Reject(CloseReason::AuthenticationFailure)
    } else if !(0..=1).contains(&connect.protocol) {
        Verdict::RejectAfterLogin(CloseReason::BadClientProtocolVersion)
    } else if connect.no_responders && !headers {
        Verdict::RejectAfterLogin(CloseReason::NoRespondersRequiresHeaders)
    } else {
        Verdict::Valid
    };
    Ok(CheckedConnect { connect, headers, verdict })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_decide_the_verdict() {
        let version = Verdict::RejectAfterLogin(CloseReason::BadClientProtocolVersion);
        let needs_headers = Verdict::RejectAfterLogin(CloseReason::NoRespondersRequiresHeaders);
        let obsolete = Verdict::Reject(CloseReason::AuthenticationFailure);
        for (json, has_headers, expected) in [
            ("{}", true, (false, Verdict::Valid)),
            (r#"{"protocol":1,"headers":true,"no_responders":true}"#, true, (true, Verdict::Valid)),
            (r#"{"headers":true}"#, false, (false, Verdict::Valid)),
            (r#"{"protocol":-1}"#, true, (false, version)),
            (r#"{"protocol":2,"no_responders":true}"#, true, (false, version)),
            (r#"{"no_responders":true}"#, true, (false, needs_headers)),
            (r#"{"headers":true,"no_responders":true}"#, false, (false, needs_headers)),
            (r#"{"account":"A","protocol":2}"#, true, (false, obsolete)),
        ] {
            let checked = check_connect(Connect::default(), json.as_bytes(), has_headers).unwrap();
            assert_eq!((checked.headers, checked.verdict), expected, "{json}");
        }
    }

    #[test]
    fn a_repeated_connect_is_checked_with_the_fields_that_it_omits() {
        let first = br#"{"user":"ann","headers":true,"no_responders":true}"#;
        let first = check_connect(Connect::default(), first, true).unwrap();
        let second = check_connect(first.connect, br#"{"headers":false}"#, true).unwrap();
        assert_eq!(second.connect.user.as_deref(), Some("ann"));
        let expected = Verdict::RejectAfterLogin(CloseReason::NoRespondersRequiresHeaders);
        assert_eq!(second.verdict, expected);
    }

    #[test]
    fn malformed_json_is_an_error() {
        for json in ["{", "[]", r#"{"verbose":"yes"}"#] {
            assert!(check_connect(Connect::default(), json.as_bytes(), true).is_err(), "{json}");
        }
    }
}
