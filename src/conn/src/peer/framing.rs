//! Message framing of the server-to-server protocols.

use std::sync::Arc;

use base::ids::{AccountId, ConnSlot};
use proto::encode::CRLF;
use proto::route::{self, RouteError, RouteOp, Routed, Step};
use ring::Block;
use routing::router::{Message, Origin};

use crate::{Context, Disconnect, Policy, SessionTable};

/// A variant of the server-to-server wire protocol.
#[derive(Clone, Copy, Debug)]
pub enum Dialect {
    /// A route. One that is dedicated to an account omits the account from control lines.
    Route { names_accounts: bool },
    /// A leaf node connection, which is bound to one account.
    Leaf,
    /// A gateway.
    Gateway,
}

impl Dialect {
    /// The dialect of a connection, or `None` if its peer is not a server.
    pub fn of(sessions: &SessionTable, slot: ConnSlot) -> Option<Self> {
        if let Some(route) = sessions.route(slot) {
            return Some(Self::Route { names_accounts: route.names_accounts() });
        }
        let kind = sessions.get(slot)?.kind;
        if kind.is_gateway() { Some(Self::Gateway) } else { kind.is_leaf().then_some(Self::Leaf) }
    }

    /// Parses the control line at the start of `bytes`.
    #[inline]
    pub fn parse(self, bytes: &[u8]) -> Step<'_> {
        match self {
            Self::Route { names_accounts } => route::next(bytes, names_accounts),
            Self::Leaf => route::next_of_leaf(bytes),
            Self::Gateway => route::next(bytes, true),
        }
    }

    /// Whether protocol tracing logs this dialect.
    const fn is_traced(self) -> bool {
        !matches!(self, Self::Route { .. })
    }
}

/// A complete message from another server.
pub struct Frame<'a> {
    /// The parsed control line.
    pub routed: &'a Routed<'a>,
    /// The headers, the payload and the trailing CRLF.
    body: &'a [u8],
    /// The shared buffer that holds `body`, if it was assembled from several reads.
    block: Option<&'a Arc<Block>>,
}

impl<'a> Frame<'a> {
    /// The message for the publish pipeline, or `None` if its subject or reply is invalid.
    #[inline]
    pub fn message(
        &self,
        account: AccountId,
        origin: Origin<'a>,
        policy: Policy,
    ) -> Option<Message<'a>> {
        let (subject, reply) = self.routed.subjects()?;
        Some(Message {
            account,
            subject,
            reply,
            header_len: self.routed.header_len.filter(|len| *len > 0),
            body: self.body,
            block: self.block,
            origin,
            principal: policy.principal,
            traced: None,
        })
    }
}

/// Frames the message at the start of `bytes` and passes it to `publish`. `routed` is its control
/// line, of `line_len` bytes.
///
/// Returns the bytes consumed. An incomplete message consumes none, unless it is large enough for
/// a buffer of its own; that one is completed by [`read_assembled`].
#[inline]
pub fn read_message<C: Context>(
    ctx: &mut C,
    slot: ConnSlot,
    dialect: Dialect,
    routed: &Routed<'_>,
    line_len: usize,
    bytes: &[u8],
    publish: impl FnOnce(&mut C, &Frame<'_>) -> Result<(), Disconnect>,
) -> Result<usize, Disconnect> {
    let (line, rest) = bytes.split_at(line_len);
    let size = routed.size as usize;
    let len = size + CRLF.len();
    let Some(body) = rest.get(..len) else { return ctx.await_payload(slot, line, rest, len) };
    if dialect.is_traced() {
        ctx.trace_line(slot, line);
    }
    ctx.check_payload_end(slot, line_len + size, &rest[size..])?;
    publish(ctx, &Frame { routed, body, block: None })?;
    Ok(line_len + len)
}

/// Frames a message whose body was assembled from several reads and passes it to `publish`.
pub fn read_assembled<C: Context>(
    ctx: &mut C,
    slot: ConnSlot,
    dialect: Dialect,
    line: &[u8],
    body: &Arc<Block>,
    publish: impl FnOnce(&mut C, &Frame<'_>) -> Result<(), Disconnect>,
) -> Result<(), Disconnect> {
    if dialect.is_traced() {
        ctx.trace_line(slot, line);
    }
    let Step::Op { op: RouteOp::Message(routed), .. } = dialect.parse(line) else { return Ok(()) };
    let size = routed.size as usize;
    ctx.check_payload_end(slot, line.len() + size, &body[size..])?;
    publish(ctx, &Frame { routed: &routed, body, block: Some(body) })
}

impl From<RouteError> for Disconnect {
    fn from(error: RouteError) -> Self {
        Self { reason: error.close_reason(), error: error.error() }
    }
}
