//! The messages that shards and servers exchange to serve the API.
//!
//! An envelope is a JSON head, a newline and an opaque payload. Later versions may add fields. A
//! head that cannot be parsed is dropped, and its call times out.
//!
//! Most envelopes are calls and their replies. A call goes to the leader of a stream, to a given
//! shard, or to the metadata leader. A stream is named by the id of its Raft group, and is *hidden*
//! while it is being restored.

use bytes::Bytes;
use ringmesh_auth::account::Accounts;
use ringmesh_auth::permissions::Principal;
use ringmesh_base::api::{self, JsOp};
use ringmesh_base::ids::AccountId;
use ringmesh_replication::{Address, GroupId, Node, NodeId};
use ringmesh_routing::router::{ClientDetails, Delivered, Requester};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::surveys::PoolName;
use crate::bus::Subscription;

/// One message.
#[derive(Debug)]
pub(super) struct Envelope {
    pub(super) head: Head,
    pub(super) payload: Bytes,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Head {
    Call(Caller, Method),
    /// The reply to the call with this id.
    Reply(u64, Outcome),
    /// The call with this id has taken effect in its stream's order, so the caller may send later
    /// requests. The reply will be small, but may take long.
    Accepted(u64),
    /// Asks whether the call's attempt with this number is still in progress. An inquiry travels on
    /// the same path as the call, and cannot overtake it.
    Inquiry(Caller, u32),
    /// Answers an inquiry, with the call's id and the attempt's number: the attempt is not in
    /// progress, so the call or its reply was lost.
    Lost(u64, u32),
    /// For flow control: the shard at this address has sent this many bytes of Raft frames, calls
    /// and replies so far, and asks the receiver to echo the count.
    Probe(Address, u64),
    /// The echo of a probe's count, from this server.
    ProbeAck(NodeId, u64),
}

/// Where the reply to a call goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Caller {
    pub(super) address: Address,
    pub(super) id: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Method {
    /// A client's request to the metadata leader. The payload has its headers and body.
    Catalog(Forwarded),
    /// Notifies the metadata leader that a restore has ended.
    EndRestore { group: GroupId, is_complete: bool },
    /// Replaces the consumers in a stream's definition with the payload, if the definition still
    /// has this version.
    SaveConsumers { group: GroupId, version: u64 },
    /// A client's request to the leader of a stream, to be answered once that leader has at least
    /// `version` of the stream's definition.
    ///
    /// `from_catalog` is what the request needs of the catalog, which only first shards have: the
    /// alternates of a stream, or the servers that match a step-down.
    Stream { group: GroupId, version: u64, from_catalog: Value, request: Forwarded },
    /// Requests a stream's info from its leader. The reply is empty for a hidden stream.
    Describe(GroupId),
    /// Checks the configuration in the payload against a stream's consumers. The reply is an error
    /// or empty.
    CheckUpdate(GroupId),
    /// Requests a shard's usage for the named account.
    Usage(String),
    /// Replies once a shard has removed a stream, and all servers have dropped its interest.
    AwaitRemoval(GroupId),
    /// Asks the shard that passes a response on to the client to reply once that response is queued
    /// for the client. It is sent right behind the response that creates a push consumer of this
    /// stream.
    AwaitRelay(GroupId),
    /// Asks a server's first shard how many bytes the whole cluster stores towards one storage
    /// limit of an account.
    Survey(PoolName),
    /// Requests the sizes of a shard's replicas of these streams, and its claim.
    Holdings(PoolName, Vec<GroupId>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outcome {
    /// The payload is the result. For a client's request, it starts with this many bytes of
    /// headers.
    Done(u32),
    /// The metadata leader has done its part, and the caller must now call the stream's leader,
    /// which responds once it has this version of the definition. The payload has the addresses of
    /// the stream's replicas, encoded with `postcard`.
    Proceed(GroupId, u64),
    /// Nothing was done, because the receiver does not lead. It names the leader if it knows one.
    Retry(Option<NodeId>),
    /// There is no leader, or it was lost with the call in progress.
    Unavailable,
}

/// A client's request without its body. It names the account, because account ids differ between
/// servers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Forwarded {
    pub(super) account: String,
    subject: String,
    header_len: u32,
    principal: u8,
    requester: Option<(u64, Box<str>)>,
    details: Box<ClientDetails>,
    /// The cluster of the client's server, where new streams go by default.
    pub(super) cluster: String,
    /// Set if the stream responds to the client directly, as it does to pull requests.
    pub(super) reply: Option<Box<[u8]>>,
}

impl Envelope {
    /// Appends the encoded envelope.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        serde_json::to_writer(&mut *out, &self.head).expect("a head has only string keys");
        out.push(b'\n');
        out.extend_from_slice(&self.payload);
    }

    pub(super) fn parse(bytes: &Bytes) -> Option<Self> {
        let end = memchr::memchr(b'\n', bytes)?;
        Some(Self {
            head: serde_json::from_slice(&bytes[..end]).ok()?,
            payload: bytes.slice(end + 1..),
        })
    }
}

impl Method {
    /// The name of the account that a call works for. It is empty for the server's own calls, and
    /// if this shard does not know the stream.
    pub(super) fn account<'a>(&'a self, node: &'a Node) -> &'a str {
        match self {
            Self::Catalog(request) | Self::Stream { request, .. } => &request.account,
            Self::Usage(account) => account,
            // Surveys count as the server's own calls. Otherwise an account could make its surveys
            // time out behind its other calls.
            Self::Survey(_) | Self::Holdings(..) => "",
            Self::EndRestore { group, .. }
            | Self::SaveConsumers { group, .. }
            | Self::Describe(group)
            | Self::CheckUpdate(group)
            | Self::AwaitRelay(group)
            | Self::AwaitRemoval(group) => {
                let assignment = node.hosted(*group).or_else(|| node.catalog().get(*group));
                assignment.map_or("", |assignment| assignment.namespace.as_str())
            }
        }
    }
}

impl Forwarded {
    pub(super) fn new(message: &Delivered, accounts: &Accounts, cluster: &str) -> Self {
        Self {
            account: accounts.name(message.account).into(),
            subject: String::from_utf8_lossy(&message.subject).into(),
            header_len: message.header_len,
            principal: message.principal as u8,
            requester: message
                .requester
                .as_ref()
                .map(|requester| (requester.cid, requester.user.clone())),
            details: Box::new(
                message
                    .requester
                    .as_ref()
                    .map(|requester| requester.details.clone())
                    .unwrap_or_default(),
            ),
            cluster: cluster.into(),
            reply: None,
        }
    }

    pub(super) fn op(&self) -> Option<JsOp> {
        api::resolve(AccountId::GLOBAL, self.subject.as_bytes())?.jetstream()
    }

    /// Rebuilds the request. `None` if its account is unknown here, or if it is malformed.
    pub(super) fn into_message(
        self,
        body: &[u8],
        accounts: &Accounts,
        subscription: Subscription,
    ) -> Option<Delivered> {
        let account: AccountId = accounts.find(self.account.as_bytes())?;
        let content = body.strip_suffix(b"\r\n")?;
        let details = *self.details;
        let requester =
            |(cid, user)| Box::new(Requester { cid, user, details, ..Requester::default() });
        (self.header_len as usize <= content.len()).then_some(Delivered {
            subscription: subscription.id(),
            account,
            subject: self.subject.into_bytes().into(),
            reply: self.reply,
            header_len: self.header_len,
            body: body.into(),
            requester: self.requester.map(requester),
            principal: *Principal::ALL.get(usize::from(self.principal))?,
            traced: None,
        })
    }
}
