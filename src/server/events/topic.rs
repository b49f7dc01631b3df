//! What is subscribed to, and what a message under it means.

use crate::base::api::{self, Operation, SysOp};
use crate::proto::route::node_hash;
use crate::server::monitor::Body;
use crate::shard::{ClientCommand, Scope};

/// The matter that a message is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topic {
    /// The identity of the server.
    Identity,
    /// How it is.
    Statistics,
    /// A body that the monitor has.
    Body(Body),
    /// Something that this server has none of.
    Nothing,
    /// Something that this server does not do, by name.
    Unsupported(&'static str),
    /// Its configuration must be read again.
    Reload,
    /// Something must be done with a client.
    Client(ClientCommand),
    /// Something of one account, which the subject names.
    Account(AccountTopic),
    /// The activity of several accounts' clients.
    AccountStats,
    /// The JWTs of accounts, which the server keeps in a directory.
    Claims(ClaimsTopic),
    /// How many subscriptions of this server a subject matches.
    Subscribers,
    /// How many subscriptions of the whole cluster a subject matches.
    AllSubscribers,
    /// Another server tells how it is.
    PeerAlive,
    /// Another server stops.
    PeerLeaves,
    /// An answer to what this server has asked.
    Inbox,
    /// A client asks who it is.
    UserInfo,
    /// A client asks for the connections of its account.
    OwnConnections,
    /// A client asks for the numbers of its account.
    OwnStats,
}

/// Something of one account.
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

/// What is wanted of the accounts' JWTs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClaimsTopic {
    Lookup,
    Update,
    List,
    Pack,
    Delete,
}

/// Where the name of an account stands in the subject of a request about it.
pub(super) const ACCOUNT_TOKEN: usize = 3;
/// Where the id of a server stands in what it tells.
pub(super) const SERVER_TOKEN: usize = 2;
/// Where the name of a question stands in the subject of its answers.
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
            SysOp::Ipqueuesz | SysOp::Raftz => Self::Nothing,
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
    for (topic, endpoint) in endpoints().filter(|(_, it)| it.scope == api::Scope::System) {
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
        (Topic::PeerLeaves, "$SYS.SERVER.*.SHUTDOWN".to_owned()),
        (Topic::PeerLeaves, "$SYS.SERVER.*.LAMEDUCK".to_owned()),
        (Topic::Inbox, format!("{}*", inbox(name))),
    ]);
    topics
}

/// Tenant endpoints serve local clients only, because every server has them.
pub(super) const SCOPE_OF_ACCOUNTS: Scope = Scope::Shard;

/// Where answers to a server's own questions come, up to the question's name.
pub(super) fn inbox(server_name: &str) -> String {
    format!("$SYS._INBOX.{}.", node_hash(server_name))
}

/// One token of a subject.
pub(super) fn token(subject: &[u8], place: usize) -> Option<&str> {
    std::str::from_utf8(subject.split(|byte| *byte == b'.').nth(place)?).ok()
}
