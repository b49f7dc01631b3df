//! Parses what other servers send: routes, gateways and leaf nodes.
//!
//! The three protocols have nearly the same control lines, and a `Dialect` selects the parser for
//! one connection. Once the body of a message has arrived too, the line and the body form a
//! `Frame`, which converts to the `Message` that all kinds of connection publish.

use std::sync::Arc;

use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_proto::route::{self, RouteError, Routed, Step};
use ringmesh_ring::Block;
use ringmesh_routing::router::{Message, Origin};

use crate::{Disconnect, Policy, SessionTable};

/// A variant of the server-to-server wire protocol.
#[derive(Clone, Copy, Debug)]
pub enum Dialect {
    /// A route. A route that is dedicated to one account omits the account from control lines.
    Route {
        /// Whether control lines include the account.
        names_accounts: bool,
        /// Whether the peer's `LS-` names the origin cluster of the leaf nodes that have
        /// unsubscribed. nats-server up to 2.10.22 omits that name, so its `LS-` is parsed as
        /// `RS-`.
        keeps_origins: bool,
    },
    /// A leaf node connection, which is bound to one account.
    Leaf,
    /// A gateway.
    Gateway,
}

impl Dialect {
    /// The dialect of a connection, or `None` if its peer is not a server.
    pub fn of(sessions: &SessionTable, slot: ConnSlot) -> Option<Self> {
        if let Some(route) = sessions.route(slot) {
            return Some(route.dialect());
        }
        let kind = sessions.get(slot)?.kind;
        if kind.is_gateway() { Some(Self::Gateway) } else { kind.is_leaf().then_some(Self::Leaf) }
    }

    /// Parses the control line at the start of `bytes`.
    #[inline]
    pub fn parse(self, bytes: &[u8]) -> Step<'_> {
        match self {
            Self::Route { names_accounts, keeps_origins: true } => {
                route::next(bytes, names_accounts)
            }
            Self::Route { names_accounts, keeps_origins: false } => {
                route::next_of_merged_route(bytes, names_accounts)
            }
            Self::Leaf => route::next_of_leaf(bytes),
            Self::Gateway => route::next(bytes, true),
        }
    }
}

/// A complete message from another server.
pub struct Frame<'a> {
    /// The parsed control line.
    pub routed: &'a Routed<'a>,
    /// The headers, the payload and the trailing CRLF.
    pub body: &'a [u8],
    /// The shared buffer that holds `body`, if it was assembled from several reads.
    pub block: Option<&'a Arc<Block>>,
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

impl From<RouteError> for Disconnect {
    fn from(error: RouteError) -> Self {
        Self { reason: error.close_reason(), error: error.error() }
    }
}
