//! The handshakes of resumable sessions, an extension of the route, leaf node and gateway
//! protocols.
//!
//! The server that dials asks for a session in its CONNECT. nats-server ignores the field. A
//! Ringmesh server that agrees says so at the end of the protocol's own handshake:
//!
//! ```text
//!  dials                                              accepts
//!     ├── CONNECT {"ringmesh_session":"new", ..} ───────▶│
//!     ◀── +OK SESSION <window> <ticket> ─────────────────┤
//!     ├── +OK SESSION <window> ─────────────────────────▶│
//! ```
//!
//! Each `+OK SESSION` is the last plain line of its direction; frames follow it. After a *fault*,
//! the failure of the connection, the same side dials again, and authenticates as it did before. It
//! then presents its claim:
//!
//! ```text
//!     ◀── INFO ──────────────────────────────────────────┤
//!     ├── CONNECT {"ringmesh_session":"<claim>", ..} ───▶│
//!     ◀── +OK RESUMED <offset> ──────────────────────────┤
//!     ╞══ frames ═══════════════════════════════════════▶│
//!     ◀══ frames ════════════════════════════════════════╡
//! ```
//!
//! Neither side sends anything before it has the previous step. No input is therefore in transit
//! while a server passes the new connection to the shard that has the session.

use std::io::Write as _;
use std::time::Duration;

use serde::Deserialize;
use subtle::ConstantTimeEq as _;

use super::route_info::parse;

/// What the accepting server issues for a session: where it keeps it, and the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The shard that has the session.
    pub shard: u16,
    /// The session's slot on that shard.
    pub slot: u32,
    /// Proves that the holder took part in the session's handshake.
    pub secret: Secret,
}

/// 128 random bits. They are compared in constant time, and `Debug` omits them.
#[derive(Clone, Copy, Eq, derive_more::Debug)]
#[debug("Secret(..)")]
pub struct Secret(pub [u8; 16]);

/// The request to continue a session on a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The session.
    pub ticket: Ticket,
    /// Numbers the attempts, so that a delayed attempt cannot displace a later attempt.
    pub attempt: u64,
}

/// The value of `ringmesh_session` in a CONNECT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// The connection should become a resumable session.
    New,
    /// The connection continues a session.
    Resume(Claim),
}

/// A line of the extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionLine {
    /// `+OK SESSION`: the sender's further output is framed.
    Start {
        /// The sender's `failover_after`. It is sent in whole milliseconds.
        window: Duration,
        /// `None` in the line of the server that has dialled.
        ticket: Option<Ticket>,
    },
    /// `+OK RESUMED`: the claim was accepted.
    Resumed {
        /// The bytes of the session that the sender has received.
        offset: u64,
    },
}

/// The fields of a CONNECT that sessions need. All three protocols have them.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Introduction {
    /// The server id of a route or gateway, and the name of a leaf node.
    pub name: String,
    ringmesh_session: String,
}

impl Introduction {
    /// Reads the JSON of a CONNECT. All fields are empty if it is invalid.
    #[must_use]
    pub fn parse(json: &[u8]) -> Self {
        parse(json).unwrap_or_default()
    }

    /// What a CONNECT asks for.
    #[must_use]
    pub fn request(&self) -> Option<Request> {
        Request::parse(&self.ringmesh_session)
    }
}

/// The `server_id` in the JSON of an INFO, of any of the three protocols.
#[must_use]
pub fn server_id(json: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Info {
        server_id: String,
    }
    parse::<Info>(json).ok().map(|info| info.server_id)
}

impl Request {
    /// Reads the value of `ringmesh_session`; `None` if this server does not understand it.
    #[must_use]
    pub fn parse(value: &str) -> Option<Self> {
        if value == "new" {
            return Some(Self::New);
        }
        let (ticket, attempt) = value.rsplit_once('.')?;
        Some(Self::Resume(Claim { ticket: Ticket::parse(ticket)?, attempt: attempt.parse().ok()? }))
    }

    /// The value of `ringmesh_session`. A claim contains the secret, so it must not be logged.
    #[must_use]
    pub fn encode(self) -> String {
        match self {
            Self::New => "new".to_owned(),
            Self::Resume(Claim { ticket, attempt }) => format!("{}.{attempt}", ticket.encode()),
        }
    }
}

impl Ticket {
    fn encode(self) -> String {
        format!("{}.{}.{:032x}", self.shard, self.slot, u128::from_be_bytes(self.secret.0))
    }

    fn parse(text: &str) -> Option<Self> {
        let (shard, rest) = text.split_once('.')?;
        let (slot, secret) = rest.split_once('.')?;
        let secret = Secret(u128::from_str_radix(secret, 16).ok()?.to_be_bytes());
        Some(Self { shard: shard.parse().ok()?, slot: slot.parse().ok()?, secret })
    }
}

impl SessionLine {
    /// Appends the line. A window beyond 49 days is shortened to that.
    pub fn encode(self, out: &mut Vec<u8>) {
        let millis = |window: Duration| u32::try_from(window.as_millis()).unwrap_or(u32::MAX);
        let written = match self {
            Self::Start { window, ticket: None } => write!(out, "+OK SESSION {}", millis(window)),
            Self::Start { window, ticket: Some(ticket) } => {
                write!(out, "+OK SESSION {} {}", millis(window), ticket.encode())
            }
            Self::Resumed { offset } => write!(out, "+OK RESUMED {offset}"),
        };
        written.expect("writing to memory does not fail");
        out.extend_from_slice(b"\r\n");
    }

    /// Parses the arguments of `+OK`; `None` if they are no line of this extension.
    pub(super) fn parse(args: &[u8]) -> Option<Self> {
        let mut words = str::from_utf8(args).ok()?.split_ascii_whitespace();
        match (words.next()?, words.next()?) {
            ("SESSION", millis) => {
                let window = Duration::from_millis(millis.parse::<u32>().ok()?.into());
                Some(Self::Start { window, ticket: words.next().and_then(Ticket::parse) })
            }
            ("RESUMED", offset) => Some(Self::Resumed { offset: offset.parse().ok()? }),
            _ => None,
        }
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::{RouteOp, Step, next, next_of_leaf};

    const TICKET: Ticket = Ticket { shard: 3, slot: 70_000, secret: Secret([0x0a; 16]) };

    #[test]
    fn lines_are_parsed_as_they_were_encoded() {
        let window = Duration::from_secs(30);
        for line in [
            SessionLine::Start { window, ticket: Some(TICKET) },
            SessionLine::Start { window, ticket: None },
            SessionLine::Resumed { offset: u64::MAX },
        ] {
            let mut bytes = Vec::new();
            line.encode(&mut bytes);
            let expected = Step::Op { op: RouteOp::Session(line), line_len: bytes.len() };
            assert_eq!([next(&bytes, true), next_of_leaf(&bytes)], [expected; 2]);
        }
        for other in ["", "SESSION", "SESSION -1", "SESSION 99999999999", "RESUMED x"] {
            assert_eq!(SessionLine::parse(other.as_bytes()), None, "{other}");
        }
    }

    #[test]
    fn requests_are_parsed_as_they_were_encoded() {
        let request_of = |value: &str| {
            Introduction::parse(format!("{{\"ringmesh_session\":{value:?}}}").as_bytes()).request()
        };
        for request in [Request::New, Request::Resume(Claim { ticket: TICKET, attempt: 7 })] {
            assert_eq!(request_of(&request.encode()), Some(request));
            assert!(!format!("{request:?}").contains("10, 10"));
        }
        for other in ["", "old", "1.2.3", "70000.1.00.1", "1.1.xyz.1", "1.1.00.-1"] {
            assert_eq!(request_of(other), None, "{other}");
        }
    }
}
