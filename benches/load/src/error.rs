//! Errors and their exit codes.

use std::fmt;
use std::io;

/// An error that ends a run. The exit code distinguishes server failures from setup errors.
#[derive(Debug)]
pub(crate) enum Fault {
    /// Messages did not arrive before the timeout.
    Lost { received: u64, wanted: u64 },
    /// Messages were duplicated or reordered.
    Disordered { messages: u64 },
    /// A connection ended during a run.
    Disconnected { role: String, why: String },
    /// The server sent -ERR during a run.
    Refused { role: String, why: String },
    /// A signal ended the run.
    Interrupted,
    /// `compare` found the second run worse.
    Worse(String),
    /// The bytes are not the NATS client protocol.
    Protocol(String),
    /// A response is an error or has the wrong content, or the server's counts differ from ours.
    Unexpected(String),
    /// The connection or authentication failed.
    Connect { to: String, why: String },
    /// Invalid arguments.
    Usage(String),
    /// A local OS error.
    Os { what: String, why: io::Error },
}

impl Fault {
    /// 1 if the server lost messages or closed connections; 2 if the run could not start.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Lost { .. }
            | Self::Disordered { .. }
            | Self::Disconnected { .. }
            | Self::Refused { .. }
            | Self::Worse(_)
            | Self::Protocol(_)
            | Self::Unexpected(_) => 1,
            // What shells report for a program that Ctrl-C has ended.
            Self::Interrupted => 130,
            Self::Connect { .. } | Self::Usage(_) | Self::Os { .. } => 2,
        }
    }

    /// For `map_err`: adds context to an OS error.
    pub(crate) fn os(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |why| Self::Os { what, why }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost { received, wanted } => {
                write!(f, "lost: {received} of {wanted} messages came in time")
            }
            Self::Disordered { messages } => {
                write!(f, "{messages} messages came twice or out of order")
            }
            Self::Interrupted => f.write_str("interrupted"),
            Self::Worse(what) => write!(f, "the second run is worse: {what}"),
            Self::Disconnected { role, why } | Self::Refused { role, why } => {
                write!(f, "{role} was cut or refused by the server: {why}")
            }
            Self::Protocol(what) => write!(f, "not the NATS protocol: {what}"),
            Self::Connect { to, why } => write!(f, "cannot connect to {to}: {why}"),
            Self::Unexpected(what) | Self::Usage(what) => f.write_str(what),
            Self::Os { what, why } => write!(f, "{what}: {why}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(fault: &Fault, code: u8) {
        assert_eq!(fault.exit_code(), code, "{fault}");
    }

    #[test]
    fn exit_code_distinguishes_server_failures_from_setup_errors() {
        check(&Fault::Lost { received: 1, wanted: 2 }, 1);
        check(&Fault::Disordered { messages: 1 }, 1);
        check(&Fault::Disconnected { role: "a publisher".into(), why: "slow".into() }, 1);
        check(&Fault::Protocol("HTTP".into()), 1);
        check(&Fault::Connect { to: "x".into(), why: "refused".into() }, 2);
        check(&Fault::Usage("size".into()), 2);
    }
}
