//! The error with which a handler closes its connection.

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_proto::client::ParseError;

/// The reason for closing a connection, and the `-ERR` to send first, if any.
#[derive(Clone, Copy, Debug)]
pub struct Disconnect {
    /// The reason that monitoring reports.
    pub reason: CloseReason,
    /// The `-ERR` to send first.
    pub error: Option<ErrorText>,
}

impl From<CloseReason> for Disconnect {
    fn from(reason: CloseReason) -> Self {
        Self { reason, error: reason.error() }
    }
}

impl From<ParseError> for Disconnect {
    fn from(error: ParseError) -> Self {
        Self { reason: error.close_reason(), error: error.error() }
    }
}
