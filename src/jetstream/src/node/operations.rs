//! Which server handles each kind of JetStream API request.
//!
//! Requests about one stream's messages and consumers go to that stream's leader. Requests that
//! list, create or move streams go to the metadata leader.

use ringmesh_base::api::{self, JsOp};
use ringmesh_routing::router::Delivered;

use crate::api::messages::is_erasure;

/// Who handles a request. This has nothing to do with the routes between servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// The stream's leader.
    Stream,
    /// The stream's leader, in a cluster only.
    StepDown,
    /// The metadata leader.
    Catalog,
    /// The metadata leader, in a cluster only.
    Membership,
    /// The server that has received the request.
    Server,
}

pub(super) const fn route_of(op: JsOp) -> Route {
    match op {
        JsOp::ConsumerNext
        | JsOp::DirectGet
        | JsOp::StreamInfo
        | JsOp::StreamPurge
        | JsOp::MessageGet
        | JsOp::MessageDelete
        | JsOp::StreamSnapshot
        | JsOp::ConsumerCreate
        | JsOp::DurableCreate
        | JsOp::ConsumerNames
        | JsOp::ConsumerList
        | JsOp::ConsumerInfo
        | JsOp::ConsumerDelete
        | JsOp::ConsumerPause
        | JsOp::ConsumerUnpin
        | JsOp::ConsumerRedrive
        | JsOp::ConsumerReset => Route::Stream,
        JsOp::StreamStepDown | JsOp::ConsumerStepDown => Route::StepDown,
        JsOp::AccountInfo
        | JsOp::StreamCreate
        | JsOp::StreamUpdate
        | JsOp::StreamNames
        | JsOp::StreamList
        | JsOp::StreamDelete
        | JsOp::StreamRestore
        | JsOp::MetaFinalize
        | JsOp::AccountPurge => Route::Catalog,
        JsOp::StreamPeerRemove
        | JsOp::StreamPeerEvacuate
        | JsOp::StreamCancelMove
        | JsOp::ConsumerPeerRemove
        | JsOp::ConsumerPeerEvacuate
        | JsOp::MetaStepDown
        | JsOp::ServerRemove
        | JsOp::ServerEvacuate
        | JsOp::AccountStreamMove
        | JsOp::AccountStreamCancelMove => Route::Membership,
        JsOp::MetaRescue => Route::Server,
    }
}

/// Whether a request may be repeated after the leader that was handling it was lost.
pub(super) const fn is_idempotent(op: JsOp) -> bool {
    matches!(
        op,
        JsOp::AccountInfo
            | JsOp::StreamCreate
            | JsOp::StreamNames
            | JsOp::StreamList
            | JsOp::StreamInfo
            | JsOp::MessageGet
            | JsOp::ConsumerNames
            | JsOp::ConsumerList
            | JsOp::ConsumerInfo
            | JsOp::MetaFinalize
    )
}

/// The parts of an API request.
#[derive(Clone, Copy)]
pub(super) struct Parsed<'a> {
    pub(super) op: JsOp,
    /// The names in the subject, such as a stream and its consumer; empty where it has none.
    pub(super) names: [&'a str; 2],
    pub(super) body: &'a [u8],
}

impl<'a> Parsed<'a> {
    pub(super) fn new(message: &'a Delivered) -> Option<Self> {
        let call = api::resolve(message.account, &message.subject)?;
        let body = &message.body[message.header_len as usize..message.body.len() - 2];
        Some(Self { op: call.jetstream()?, names: call.names.map(Option::unwrap_or_default), body })
    }

    /// Whether the request deletes a message and asks for the message to be overwritten on disk.
    /// The response waits for the overwrite.
    pub(super) fn is_erasure(self) -> bool {
        self.op == JsOp::MessageDelete && is_erasure(self.body)
    }
}
