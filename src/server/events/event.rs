//! The events that go into the system account's side of the server, and the actions that come out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ring::Time;
use serde_json::Value;

use crate::auth::account::Accounts;
use crate::auth::permissions::Principal;
use crate::base::ids::AccountId;
use crate::base::report::{AccountReport, MessageTrace};
use crate::base::stats::Counters;
use crate::routing::router::Delivered;
use crate::server::monitor::{Body, Refused};
use crate::shard::{ClientCommand, ClientEvent, Scope};

/// The facts about the server that its messages name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// The server's id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Where it listens.
    pub host: String,
    /// The version that it stands for.
    pub version: String,
    /// Its cluster; empty where there is none.
    pub cluster: String,
    /// Whether it stores streams.
    pub jetstream: bool,
    /// `server_tags`.
    pub tags: Vec<String>,
    /// `server_metadata`.
    pub metadata: BTreeMap<String, String>,
    /// When it started.
    pub start: Time,
}

/// Something that happened.
#[derive(Debug)]
pub enum Event {
    /// Messages that were subscribed to.
    Deliveries(Vec<Delivered>),
    /// The accounts that there are now.
    Accounts(Arc<Accounts>),
    /// Something about the server itself changed.
    Facts(Box<Facts>),
    /// These accounts have more clients now, or fewer.
    Changed(BTreeSet<AccountId>),
    /// Clients came and went.
    Clients(Vec<ClientEvent>),
    /// Ways of messages that subscribers want to hear of.
    Traces(Vec<MessageTrace>),
    /// Another server is connected now.
    Joined,
    /// The last connection to a server is gone.
    Left {
        /// The server's id.
        id: String,
    },
    /// The answer to a question.
    Answer {
        /// Which one.
        question: u64,
        /// The answer.
        answer: Answer,
    },
    /// The server is about to stop.
    LameDuck,
    /// The server stops now.
    Shutdown,
}

/// Something to be done, in this order.
#[derive(Debug)]
pub enum Action {
    /// Subscribe.
    Subscribe {
        /// The number that deliveries must carry.
        id: u32,
        /// The account.
        account: AccountId,
        /// The subject.
        subject: String,
        /// The queue group to join.
        queue: Option<&'static str>,
        /// The clients whose messages are wanted; those of each shard's clients on that shard.
        scope: Scope,
    },
    /// Publish.
    Publish {
        /// On whose authority.
        principal: Principal,
        /// The account.
        account: AccountId,
        /// The subject.
        subject: Vec<u8>,
        /// Where answers go.
        reply: Option<Vec<u8>>,
        /// How many bytes of the body are headers.
        header_len: u32,
        /// Headers and payload.
        body: Vec<u8>,
    },
    /// Another server said that it stops.
    PeerLeaves {
        /// Its id.
        id: String,
    },
    /// Find something out, or have it done; exactly one [answer](Event::Answer) must come.
    Ask {
        /// Names the question.
        question: u64,
        /// What is asked.
        what: Question,
    },
}

/// What is asked.
#[derive(Clone, Debug, PartialEq)]
pub enum Question {
    /// How the server is.
    Statistics,
    /// The activity of each account's clients.
    Accounts,
    /// A body that the monitor has.
    Body {
        /// Which of its bodies.
        body: Body,
        /// The options, as its requests name them.
        options: Value,
    },
    /// Read the configuration again.
    Reload,
    /// Tell or change the JWTs of accounts.
    Claims(ClaimsRequest),
    /// Do something with a client.
    Client {
        /// Its number.
        cid: u64,
        /// What.
        command: ClientCommand,
    },
}

/// An answer.
#[derive(Debug)]
pub enum Answer {
    /// To [`Question::Statistics`].
    Statistics(Box<Statistics>),
    /// To [`Question::Accounts`], each account once.
    Accounts(Vec<AccountReport>),
    /// To [`Question::Body`].
    Body(Result<Value, Refused>),
    /// To [`Question::Reload`] and [`Question::Client`]: why it was not done, if it was not.
    Done(Result<(), String>),
    /// To [`Question::Claims`].
    Claims(ClaimsAnswer),
    /// There is none.
    Nothing,
}

/// A request about the JWTs of accounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimsRequest {
    /// Tell an account's JWT.
    Lookup {
        /// Its public key.
        account: String,
    },
    /// Keep an account's JWT.
    Update {
        /// The public key that the JWT must be of, where the request says so.
        account: Option<String>,
        /// The JWT.
        jwt: String,
    },
    /// Tell which accounts have one.
    List,
    /// Tell all, unless those that ask have the same.
    Pack {
        /// The hash of theirs; empty if they have none.
        digest: Vec<u8>,
    },
    /// Forget accounts.
    Delete {
        /// The operator's JWT that names them.
        jwt: String,
    },
    /// Tell the hash of all.
    Digest,
    /// Keep those that are newer than what is there.
    Merge {
        /// An account's public key, a bar, and its JWT.
        accounts: Vec<String>,
    },
}

/// The answer to a [`ClaimsRequest`].
#[derive(Debug)]
pub enum ClaimsAnswer {
    /// Messages as they are.
    Texts(Vec<Vec<u8>>),
    /// The public keys of accounts.
    Accounts(Vec<String>),
    /// An account's JWT was kept, or not.
    Updated {
        /// The account's public key, as far as it is known.
        account: String,
        /// The outcome, or the reason why the JWT was refused.
        result: Result<&'static str, String>,
    },
    /// So many accounts were forgotten, or none for this reason.
    Deleted(Result<usize, String>),
}

/// How the server is.
#[derive(Clone, Debug, Default)]
pub struct Statistics {
    /// Bytes of memory in core.
    pub memory_bytes: u64,
    /// Cores that it may use.
    pub cores: u64,
    /// Percent of a core that it uses.
    pub cpu_percent: f64,
    /// Threads that carry messages.
    pub shards: u16,
    /// Clients.
    pub connections: u64,
    /// Accounts that have clients.
    pub active_accounts: usize,
    /// Clients' subscriptions.
    pub subscriptions: u64,
    /// What was counted.
    pub counters: Counters,
    /// Connections to other servers.
    pub routes: Vec<TrafficOfRoute>,
    /// The traffic with other clusters.
    pub gateways: Vec<TrafficOfGateway>,
}

/// The traffic with another cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficOfGateway {
    /// The number of the connection that goes there.
    pub gwid: u64,
    /// The cluster's name.
    pub name: String,
    /// Messages sent.
    pub out_msgs: u64,
    /// Bytes sent.
    pub out_bytes: u64,
    /// Messages received.
    pub in_msgs: u64,
    /// Bytes received.
    pub in_bytes: u64,
    /// Connections that come from there.
    pub inbound: usize,
}

/// The traffic on a connection to another server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficOfRoute {
    /// The connection's number.
    pub rid: u64,
    /// The other server's name.
    pub name: String,
    /// Messages sent.
    pub out_msgs: u64,
    /// Bytes sent.
    pub out_bytes: u64,
    /// Messages received.
    pub in_msgs: u64,
    /// Bytes received.
    pub in_bytes: u64,
    /// Bytes that wait.
    pub pending_bytes: u64,
}
