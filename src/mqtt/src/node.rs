//! The state that the sessions of one shard share.

use std::rc::Rc;

use base::ids::{AccountId, ShardId};
use proto::route::node_hash;

use crate::Action;
use crate::response::{RESPONSES, TAKEOVERS};

/// A shard as JetStream's client: its name in reply subjects, and what it has set up per account.
#[derive(Debug)]
pub struct Node {
    server_name: Box<str>,
    /// The hash that identifies this server and shard in reply subjects. It is empty until the
    /// first session listens for responses.
    name: String,
    origin: Rc<str>,
    /// Accounts in which this shard has subscribed to responses.
    listening: Vec<AccountId>,
    /// Accounts whose streams are known to exist.
    pub(crate) ready: Vec<AccountId>,
    /// The default replica count of new streams.
    pub(crate) replicas: u8,
}

impl Node {
    /// A shard without sessions. New streams get up to `replicas` replicas, unless the options set
    /// a count.
    #[must_use]
    pub fn new(replicas: u8, server_name: &str) -> Self {
        Self {
            server_name: server_name.into(),
            name: String::new(),
            origin: node_hash(server_name).into(),
            listening: Vec::new(),
            ready: Vec::new(),
            replicas,
        }
    }

    /// The hash of the server's name, which all shards store as the origin of what they persist.
    #[must_use]
    pub const fn origin(&self) -> &Rc<str> {
        &self.origin
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Subscribes to responses, once per account.
    pub(crate) fn listen(&mut self, shard: ShardId, account: AccountId, actions: &mut Vec<Action>) {
        if self.listening.contains(&account) {
            return;
        }
        self.listening.push(account);
        self.name = match shard.0 {
            0 => node_hash(&self.server_name),
            shard => node_hash(&format!("{}/{shard}", self.server_name)),
        };
        let own = format!("$MQTT.JSA.{}.AN.*", self.name);
        actions.push(Action::Listen { id: RESPONSES, subject: own });
        actions.push(Action::Listen { id: TAKEOVERS, subject: "$MQTT.JSA.*.SP.*.*".into() });
    }
}
