//! The stages of the pipeline that apply to a connection.
//!
//! Most connections need few of the publish pipeline's stages: their account has no mappings or
//! imports, and their user has no permissions. `Stages` collects those facts as flags, so that 100
//! messages from one socket read look up the connection's session and the account once instead of
//! 100 times.

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::{HeaderSupport, Sender, Session};
use ringmesh_proto::headers;
use ringmesh_ring::Token;

use crate::owners::{Connections, Context};

/// The stages that a connection's session and account require for every message that it publishes.
///
/// Only CONNECT, a login or a reload changes these facts. The value is computed anew for each
/// unbroken run of publishes in the input, during which none of those can happen. It is never
/// stored, so it cannot be out of date.
#[expect(clippy::struct_excessive_bools, reason = "the stages are independent")]
pub(crate) struct Stages {
    pub(crate) sender: Sender,
    pub(super) token: Token,
    /// The account traces the messages whose `traceparent` header is sampled.
    samples_traces: bool,
    /// The account has subject mappings.
    pub(super) maps: bool,
    /// The account imports services.
    pub(super) imports: bool,
    /// The user has permissions.
    pub(super) is_restricted: bool,
    pub(super) is_pedantic: bool,
    pub(super) is_verbose: bool,
    /// A request without a responder gets status 503.
    pub(super) wants_no_responders: bool,
}

impl Stages {
    #[inline]
    pub(crate) fn of(cx: &Context, conns: &Connections, sender: Sender) -> Self {
        let account = cx.options.accounts.get(sender.account);
        let session = conns.sessions.get(sender.slot);
        Self {
            sender,
            token: conns.links.token(sender.slot),
            samples_traces: account.msg_trace.is_some(),
            maps: !account.mappings.is_empty(),
            imports: !account.services.is_empty(),
            is_restricted: session.is_some_and(|session| session.permissions.is_some()),
            is_pedantic: session.is_some_and(|session| session.options.pedantic),
            is_verbose: session.is_some_and(|session| session.options.verbose),
            wants_no_responders: session.is_some_and(wants_no_responders),
        }
    }

    /// Whether the client may need a reply to each message (`+OK`, or a pedantic error), so that no
    /// message may take the fast path.
    pub(super) const fn responds(&self) -> bool {
        self.is_verbose || self.is_pedantic
    }

    /// Whether a header block may have a header that needs authorization or starts a trace.
    #[inline]
    pub(super) fn has_directives(&self, block: &[u8]) -> bool {
        if self.samples_traces {
            headers::has_directives(block)
        } else {
            headers::has_nats_directives(block)
        }
    }
}

impl Connections {
    /// Whether a client has opted in to status 503 for requests without a responder.
    pub(crate) fn wants_no_responders(&self, slot: ConnSlot) -> bool {
        self.sessions.get(slot).is_some_and(wants_no_responders)
    }
}

fn wants_no_responders(session: &Session) -> bool {
    session.options.headers == HeaderSupport::NoResponders
}
