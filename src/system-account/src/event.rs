//! The inputs and outputs of `Events`, the state machine behind the `$SYS` subjects.
//!
//! The caller feeds it each `Event`, and carries out the `Action`s that it returns. The state
//! machine has none of the server's data itself. When it needs some, it returns `Action::Query`
//! with an id, and the caller later answers with `Event::QueryResult` and the same id.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringmesh_auth::account::Accounts;
use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, ConnId};
use ringmesh_base::memory::Bound;
use ringmesh_base::report::{AccountReport, MessageTrace};
use ringmesh_base::stats::Counters;
use ringmesh_base::system::{ClientCommand, ClientEvent, OcspEvent, ResolverLink, Scope};
use ringmesh_monitor::{Body, Refused, Traffic};
use ringmesh_ring::WallTime;
use ringmesh_routing::router::Delivered;
use serde::Serialize;
use serde_json::Value;

/// Server metadata included in system events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerMetadata {
    /// The server's id.
    pub id: String,
    /// The server's name.
    pub name: String,
    /// The server's host.
    pub host: String,
    /// The compatible nats-server version.
    pub version: String,
    /// The cluster's name; empty if there is none.
    pub cluster: String,
    /// The JetStream domain; empty if there is none.
    pub domain: String,
    /// Whether JetStream is enabled.
    pub jetstream: bool,
    /// Whether gateways are configured.
    pub has_gateways: bool,
    /// `server_tags`.
    pub tags: Vec<String>,
    /// `server_metadata`.
    pub metadata: BTreeMap<String, String>,
    /// When the server started.
    pub start: WallTime,
}

/// An input event.
#[derive(Debug)]
pub enum Event {
    /// Messages for internal subscriptions.
    Deliveries(Vec<Delivered>),
    /// The account table changed.
    Accounts(Arc<Accounts>),
    /// The server metadata changed.
    ServerMetadata(Box<ServerMetadata>),
    /// The connection counts of these accounts changed.
    Changed(BTreeSet<AccountId>),
    /// Client connects and disconnects.
    Clients(Vec<ClientEvent>),
    /// The OCSP revocation check of a certificate has failed.
    Ocsp(Box<OcspEvent>),
    /// Message traces to publish.
    Traces(Vec<MessageTrace>),
    /// Another server is connected now.
    Joined,
    /// The last connection to a server is gone.
    Left {
        /// The server's id.
        id: String,
    },
    /// A connection leads to another full resolver, or has done so.
    ResolverLink(ConnId, ResolverLink),
    /// A query completed.
    QueryResult {
        /// The query id.
        query_id: u64,
        /// The result.
        response: QueryResult,
    },
    /// The server entered lame duck mode.
    LameDuck,
    /// The server stops now.
    Shutdown,
}

/// An output action. Actions must be executed in order.
#[derive(Debug)]
pub enum Action {
    /// Add an internal subscription.
    Subscribe {
        /// The subscription id that deliveries carry.
        id: u32,
        /// The account.
        account: AccountId,
        /// The subject.
        subject: String,
        /// The queue group to join.
        queue: Option<&'static str>,
        /// Whether the subscription is cluster-wide or local to each shard.
        scope: Scope,
    },
    /// Remove the subscriptions of an account that have the scope [`Scope::Shard`].
    Unsubscribe(AccountId),
    /// Publish a message.
    Publish {
        /// The principal on whose authority the message is published.
        principal: Principal,
        /// The account.
        account: AccountId,
        /// The subject.
        subject: Vec<u8>,
        /// The reply subject.
        reply: Option<Vec<u8>>,
        /// How many bytes of the body are headers.
        header_len: u32,
        /// Headers and payload.
        body: Vec<u8>,
    },
    /// Ask one resolver behind a connection for all its account JWTs.
    RequestPack {
        /// The connection.
        link: ConnId,
        /// The reply subject.
        reply: Vec<u8>,
        /// The digest of this server's JWTs.
        digest: Vec<u8>,
    },
    /// Close as many of this server's clients as the account has above its connection limit.
    /// Another server has reported connections that put the account over that limit.
    CloseExcess(AccountId),
    /// Look up the account with this name, unless the server has its JWT. A leaf node of the
    /// account has connected in the supercluster.
    LoadAccount(String),
    /// Count and log that a request about this account was refused.
    Overflow(Bound, AccountId),
    /// Another server announced shutdown or lame duck mode.
    PeerShutdown {
        /// The other server's id.
        id: String,
    },
    /// Run a query, which must produce exactly one [`Event::QueryResult`].
    Query {
        /// The query id.
        query_id: u64,
        /// The query.
        query: Query,
    },
}

/// A query or command for the control plane.
#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    /// Server statistics.
    Statistics,
    /// Per-account statistics.
    Accounts,
    /// A monitoring endpoint's response.
    Body {
        /// The endpoint.
        body: Body,
        /// The request options.
        options: Value,
    },
    /// Reload the configuration.
    Reload,
    /// An account resolver request.
    Claims(ClaimsRequest),
    /// A command for one client.
    Client {
        /// The connection id.
        cid: u64,
        /// The command.
        command: ClientCommand,
    },
}

/// The result of a query.
#[derive(Debug)]
pub enum QueryResult {
    /// The result of [`Query::Statistics`].
    Statistics(Box<Statistics>),
    /// The result of [`Query::Accounts`], each account once.
    Accounts(Vec<AccountReport>),
    /// The result of [`Query::Body`].
    Body(Result<Value, Refused>),
    /// The result of [`Query::Reload`] and [`Query::Client`].
    Done(Result<(), String>),
    /// The result of [`Query::Claims`].
    Claims(ClaimsResponse),
    /// The query timed out or cannot be served.
    Nothing,
}

/// An account resolver request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimsRequest {
    /// Look up an account's JWT.
    Lookup {
        /// The account's public key.
        account: String,
    },
    /// Store an account's JWT.
    Update {
        /// The account that the request's subject names, if any. The JWT must be for that account.
        account: Option<String>,
        /// The JWT.
        jwt: String,
    },
    /// List the stored accounts.
    List,
    /// Return all JWTs, unless the requester has the same JWTs already, as shown by its digest.
    Pack {
        /// The requester's digest; may be empty.
        digest: Vec<u8>,
    },
    /// Delete accounts.
    Delete {
        /// The operator's JWT that names them.
        jwt: String,
    },
    /// Return the digest of all JWTs.
    Digest,
    /// Store the JWTs that are newer than the local JWTs of the same accounts.
    Merge {
        /// Entries of the form `<public key>|<JWT>`.
        accounts: Vec<String>,
    },
}

/// The response to a [`ClaimsRequest`].
#[derive(Debug)]
pub enum ClaimsResponse {
    /// Raw payloads, one per message.
    Payloads(Vec<Vec<u8>>),
    /// The public keys of accounts.
    Accounts(Vec<String>),
    /// The result of an update.
    Updated {
        /// The account's public key, as far as it is known.
        account: String,
        /// The outcome, or the reason why the JWT was refused.
        result: Result<&'static str, String>,
    },
    /// The number of deleted accounts, or the error.
    Deleted(Result<usize, String>),
}

/// Server statistics.
#[derive(Clone, Debug, Default)]
pub struct Statistics {
    /// Resident memory in bytes.
    pub memory_bytes: u64,
    /// The cores that the process may use.
    pub cores: u64,
    /// CPU usage, in percent of one core.
    pub cpu_percent: f64,
    /// The number of shards.
    pub shards: u16,
    /// The number of open client connections.
    pub connections: u64,
    /// Accounts that have clients.
    pub active_accounts: usize,
    /// Clients' subscriptions.
    pub subscriptions: u64,
    /// Counters summed over all shards.
    pub counters: Counters,
    /// Connections to other servers.
    pub routes: Vec<RouteTraffic>,
    /// The traffic with other clusters.
    pub gateways: Vec<GatewayTraffic>,
    /// JetStream's limits and usage, in nats-server's format; null if it is disabled.
    pub jetstream: Value,
}

/// The traffic with another cluster.
#[derive(Clone, Debug, Default, Serialize)]
pub struct GatewayTraffic {
    /// The id of the outbound connection.
    pub gwid: u64,
    /// The cluster's name.
    pub name: String,
    /// What this server has sent.
    pub sent: Traffic,
    /// What it has received.
    pub received: Traffic,
    /// The number of inbound connections.
    pub inbound_connections: usize,
}

/// The traffic on a connection to another server.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RouteTraffic {
    /// The route id.
    pub rid: u64,
    /// The other server's name.
    pub name: String,
    /// What this server has sent.
    pub sent: Traffic,
    /// What it has received.
    pub received: Traffic,
    /// Pending bytes.
    pub pending: u64,
}
