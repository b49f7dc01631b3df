//! The subjects that the server subscribes to for its system API, and the `Topic` of each, which
//! selects the handler.
//!
//! The requests come from the API table in `base`. A request to one server, such as
//! `$SYS.REQ.SERVER.<id>.VARZ`, usually also has a form for all servers,
//! `$SYS.REQ.SERVER.PING.VARZ`. The server also subscribes to the events of other servers, and to
//! its own inbox. A few requests are for tenants, and are subscribed to in their accounts.

use ringmesh_base::api::{self, Operation, SysOp};
use ringmesh_base::system::{ClientCommand, Scope};
use ringmesh_monitor::Body;
use ringmesh_proto::route::node_hash;

/// Selects the handler for a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topic {
    /// The identity of the server.
    Identity,
    /// Server statistics.
    Statistics,
    /// A monitoring endpoint.
    Body(Body),
    /// An endpoint whose response is always empty: `IPQUEUESZ`.
    Nothing,
    /// An unsupported endpoint, with its description.
    Unsupported(&'static str),
    /// Configuration reload.
    Reload,
    /// A command for one client.
    Client(ClientCommand),
    /// A request about the account in the subject.
    Account(AccountTopic),
    /// Statistics of several accounts.
    AccountStats,
    /// An account resolver request.
    Claims(ClaimsTopic),
    /// How many subscriptions on this server match a subject.
    Subscribers,
    /// How many subscriptions in the whole cluster match a subject.
    AllSubscribers,
    /// A peer's heartbeat.
    PeerAlive,
    /// A peer's shutdown or lame duck event.
    PeerShutdown,
    /// A server's count of an account's connections.
    PeerCount,
    /// A leaf node has connected to a server of the supercluster.
    PeerLeaf,
    /// A response to one of this server's requests.
    Inbox,
    /// A client's own user information.
    UserInfo,
    /// CONNZ for the requester's account.
    OwnConnections,
    /// STATZ for the requester's account.
    OwnStats,
}

/// A per-account endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AccountTopic {
    Subscriptions,
    Connections,
    Leafs,
    JetStream,
    Info,
    Stats,
    Count,
}

/// An account resolver endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClaimsTopic {
    Lookup,
    Update,
    List,
    Pack,
    Delete,
}

/// The token index of the account in a request subject.
pub(super) const ACCOUNT_TOKEN: usize = 3;
/// The token index of the account in an event subject.
pub(super) const EVENT_ACCOUNT_TOKEN: usize = 2;
/// The token index of the server id in an event subject.
pub(super) const SERVER_TOKEN: usize = 2;
/// The token index of the request id in an inbox subject.
pub(super) const INBOX_TOKEN: usize = 3;

impl From<SysOp> for Topic {
    fn from(op: SysOp) -> Self {
        match op {
            SysOp::UserInfo => Self::UserInfo,
            SysOp::OwnConnz => Self::OwnConnections,
            SysOp::OwnStatz => Self::OwnStats,
            SysOp::Statsz => Self::Statistics,
            SysOp::Reload => Self::Reload,
            SysOp::Kick => Self::Client(ClientCommand::Kick),
            SysOp::LameDuck => Self::Client(ClientCommand::Warn),
            SysOp::AllAccountStatz => Self::AccountStats,
            SysOp::Subscribers => Self::Subscribers,
            SysOp::AllSubscribers => Self::AllSubscribers,
            SysOp::Idz => Self::Identity,
            SysOp::Varz => Self::Body(Body::Varz),
            SysOp::Subsz => Self::Body(Body::Subsz),
            SysOp::Connz => Self::Body(Body::Connz),
            SysOp::Routez => Self::Body(Body::Routez),
            SysOp::Gatewayz => Self::Body(Body::Gatewayz),
            SysOp::Leafz => Self::Body(Body::Leafz),
            SysOp::Jsz => Self::Body(Body::Jsz),
            SysOp::Healthz => Self::Body(Body::Healthz),
            SysOp::Accountz => Self::Body(Body::Accountz),
            SysOp::Raftz => Self::Body(Body::Raftz),
            SysOp::Latencyz => Self::Body(Body::Latencyz),
            SysOp::Servicez => Self::Body(Body::Servicez),
            SysOp::Slowz => Self::Body(Body::Slowz),
            SysOp::Ipqueuesz => Self::Nothing,
            SysOp::Profilez => Self::Unsupported("profiling"),
            SysOp::Expvarz => Self::Unsupported("a list of Go's variables"),
            SysOp::AccountSubsz => Self::Account(AccountTopic::Subscriptions),
            SysOp::AccountConnz => Self::Account(AccountTopic::Connections),
            SysOp::AccountLeafz => Self::Account(AccountTopic::Leafs),
            SysOp::AccountJsz => Self::Account(AccountTopic::JetStream),
            SysOp::AccountInfo => Self::Account(AccountTopic::Info),
            SysOp::AccountStatz => Self::Account(AccountTopic::Stats),
            SysOp::AccountConns => Self::Account(AccountTopic::Count),
            SysOp::ClaimsLookup => Self::Claims(ClaimsTopic::Lookup),
            SysOp::ClaimsUpdate => Self::Claims(ClaimsTopic::Update),
            SysOp::ClaimsList => Self::Claims(ClaimsTopic::List),
            SysOp::ClaimsPack => Self::Claims(ClaimsTopic::Pack),
            SysOp::ClaimsDelete => Self::Claims(ClaimsTopic::Delete),
        }
    }
}

/// The system API rows of the API table.
fn endpoints() -> impl Iterator<Item = (Topic, &'static api::Endpoint)> {
    api::ENDPOINTS.iter().filter_map(|endpoint| match endpoint.operation {
        Operation::System(op) => Some((op.into(), endpoint)),
        Operation::JetStream(_) => None,
    })
}

/// The endpoints that tenants may call.
pub(super) fn of_tenants() -> impl Iterator<Item = (Topic, &'static api::Endpoint)> {
    endpoints().filter(|(_, endpoint)| endpoint.scope != api::Scope::System)
}

/// Returns the subscriptions of a server in the system account.
pub(super) fn of_the_system_account(id: &str, name: &str) -> Vec<(Topic, String)> {
    let mut topics = Vec::new();
    for (topic, endpoint) in
        endpoints().filter(|(_, endpoint)| endpoint.scope == api::Scope::System)
    {
        let Some(call) = endpoint.pattern.strip_prefix("$SYS.REQ.SERVER.*.") else {
            topics.push((topic, endpoint.pattern.to_owned()));
            continue;
        };
        topics.push((topic, format!("$SYS.REQ.SERVER.{id}.{call}")));
        // Only queries can be broadcast; commands name one server.
        if !matches!(topic, Topic::Reload | Topic::Client(_)) {
            topics.push((topic, format!("$SYS.REQ.SERVER.PING.{call}")));
        }
    }
    topics.extend([
        (Topic::PeerAlive, "$SYS.SERVER.*.STATSZ".to_owned()),
        (Topic::PeerShutdown, "$SYS.SERVER.*.SHUTDOWN".to_owned()),
        (Topic::PeerShutdown, "$SYS.SERVER.*.LAMEDUCK".to_owned()),
        (Topic::PeerCount, "$SYS.SERVER.ACCOUNT.*.CONNS".to_owned()),
        (Topic::Inbox, format!("{}*", inbox(name))),
    ]);
    topics
}

/// The subscriptions for tenants' requests are not advertised to other shards or servers. Each
/// shard has its own subscriptions, so a request is answered only where its client is connected.
pub(super) const SCOPE_OF_ACCOUNTS: Scope = Scope::Shard;

/// The server's inbox prefix.
pub(super) fn inbox(server_name: &str) -> String {
    format!("$SYS._INBOX.{}.", node_hash(server_name))
}

/// One token of a subject.
pub(super) fn token(subject: &[u8], index: usize) -> Option<&str> {
    std::str::from_utf8(subject.split(|byte| *byte == b'.').nth(index)?).ok()
}
