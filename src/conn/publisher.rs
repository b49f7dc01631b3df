//! Connections that bring messages: the common part of clients and other servers.

use ring::{Time, Token};

use crate::base::ids::{ShardId, ShardSet};

use super::CachedPublish;
use super::input::Input;

/// A connection as a source of operations and messages.
pub struct Publisher {
    /// Received bytes that wait.
    pub input: Input,
    /// Whether they wait for more than the rest of their operation.
    pub state: ReadState,
    /// The control line of the last message, and the recipients of that.
    pub last_publish: Option<Box<CachedPublish>>,
    /// The peer has sent its last byte, and not all of them are carried out.
    pub has_ended: bool,
    /// When bytes last came in.
    pub heard_at: Time,
    /// When a message or a change of interest last came in.
    pub active_at: Time,
    /// Messages that came in.
    pub in_msgs: u64,
    /// Bytes of their headers and payloads.
    pub in_bytes: u64,
    /// Other shards that its operations concerned since its last PING.
    pub touched_shards: ShardSet,
}

/// Whether a connection's bytes are carried out.
#[derive(Debug, Default)]
pub enum ReadState {
    /// They are, as they come.
    #[default]
    Ready,
    /// The connection has had its share of a turn: the rest waits for the next one.
    AwaitsTurn,
    /// They wait for this.
    Paused(Box<PauseReason>),
}

/// Why a connection's bytes wait unparsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PauseReason {
    /// All recipients of its last messages are slow.
    SlowRecipients {
        /// Those of this shard.
        slow: Vec<Token>,
        /// Other shards on which it has recipients.
        shards: ShardSet,
    },
    /// More waits for these routes than may, and its account has the most of it.
    FullRoutes(Vec<Token>),
    /// The mailboxes of these other shards are full.
    FullMailboxes(ShardSet),
    /// The server holds as many bytes as it may.
    FullMemory,
    /// The JetStream queue that it publishes to is above its high-water mark.
    JetStreamBacklog,
    /// Its password is being hashed, or its TLS handshake goes on.
    Login,
    /// Other shards have not yet seen what came before its PING.
    Barrier(ShardSet),
    /// Streams owe an answer to what it said last, by MQTT.
    Streams,
    /// The control plane has yet to judge the line that came last.
    ControlPlane,
}

impl Publisher {
    /// A connection that was just made.
    pub(crate) fn new(now: Time) -> Self {
        Self {
            input: Input::default(),
            state: ReadState::Ready,
            last_publish: None,
            has_ended: false,
            heard_at: now,
            active_at: now,
            in_msgs: 0,
            in_bytes: 0,
            touched_shards: ShardSet::NONE,
        }
    }

    /// Whether its bytes wait unparsed.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        !matches!(self.state, ReadState::Ready)
    }

    /// Lets its bytes wait.
    pub fn pause(&mut self, reason: PauseReason) {
        self.state = ReadState::Paused(Box::new(reason));
    }

    /// The reason for which its bytes wait, unless it is only a turn.
    #[must_use]
    pub fn pause_reason(&self) -> Option<&PauseReason> {
        match &self.state {
            ReadState::Paused(reason) => Some(reason),
            ReadState::Ready | ReadState::AwaitsTurn => None,
        }
    }

    /// A shard has done everything before its PING. Says whether that was the last one.
    pub fn end_barrier(&mut self, shard: ShardId) -> bool {
        let ReadState::Paused(reason) = &mut self.state else { return false };
        let PauseReason::Barrier(waiting) = &mut **reason else { return false };
        waiting.remove(shard);
        waiting.is_empty()
    }

    /// Counts messages, and the bytes of their headers and payloads.
    pub const fn count_in(&mut self, messages: u64, bytes: u64) {
        self.in_msgs += messages;
        self.in_bytes += bytes;
    }

    /// The control line of the last message counts no more: what it led to may have changed.
    pub fn forget_last_publish(&mut self) {
        if let Some(last) = &mut self.last_publish {
            last.forget();
        }
    }
}
