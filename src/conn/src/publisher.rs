//! The inbound side of a connection, common to all kinds.
//!
//! A `Publisher` holds a connection's buffered input, and says whether that input may be executed
//! now. While a connection is *paused*, its input is only buffered, and after a while its shard
//! stops receiving from it. `PauseReason` lists everything that a connection can wait for.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{ShardId, ShardSet};
use ringmesh_ring::Time;
use ringmesh_routing::router::CachedPublish;

use super::input::Input;

/// The read state and inbound statistics of a connection.
pub struct Publisher {
    /// Buffered input.
    pub input: Input,
    /// Whether input is being processed.
    pub state: ReadState,
    /// The last publish control line and its cached recipients.
    pub last_publish: Option<Box<CachedPublish>>,
    /// The input has ended while some of it was still buffered.
    pub has_ended: bool,
    /// The socket has failed. The connection closes for this reason once its input is executed.
    pub failure: Option<CloseReason>,
    /// The time of the last read.
    pub last_read_at: Time,
    /// The time of the last message or interest change.
    pub active_at: Time,
    /// Until this time the connection counts as a source of bulk traffic, because it has recently
    /// sent 8 KiB or more at once.
    ///
    /// Input from any other connection makes the shard shorten its event loop iterations, so that
    /// small messages do not wait long behind bulk work.
    pub bulk_until: Time,
    /// Messages received.
    pub in_msgs: u64,
    /// Header and payload bytes received.
    pub in_bytes: u64,
    /// The other shards to which the connection has sent work, such as a message or a subscription,
    /// since its last PING. Its next PONG waits until they have processed that work.
    pub touched_shards: ShardSet,
    /// The connection is a route or gateway that has carried Raft traffic.
    pub has_replicated: bool,
}

/// Whether a connection's input is being processed.
#[derive(Debug, Default)]
pub enum ReadState {
    /// Input is processed as it arrives.
    #[default]
    Ready,
    /// The connection has used up its share of this event loop iteration, and continues in the
    /// next.
    AwaitsTurn,
    /// Input is buffered until the cause clears.
    Paused(Box<PauseReason>),
}

/// Why a connection is paused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PauseReason {
    /// The connection adds too much to a full queue: the queue of a link to another server, of
    /// JetStream, or of a slow client.
    Held,
    /// The queues that carry messages from this shard to these other shards are full.
    FullMailboxes(ShardSet),
    /// The connection has subscribed or unsubscribed faster than the other shards apply the
    /// changes.
    InterestBacklog,
    /// The connection's last message was expensive to match, so it waits until this time.
    Cooldown(Time),
    /// The connection has exceeded its publish rate limit.
    RateLimit {
        /// When the pause began.
        since: Time,
        /// When to check again whether the connection is back within its limit.
        until: Time,
    },
    /// Authentication or the TLS handshake is in progress.
    Login,
    /// The connection has sent a PING, and its PONG waits until these shards have processed what
    /// the connection sent before the PING.
    Barrier(ShardSet),
    /// An MQTT session is waiting for JetStream responses.
    JetStream,
    /// The control plane, the thread that manages cluster membership, has yet to decide on the
    /// connection's last handshake message.
    ControlPlane,
}

impl Publisher {
    /// The state of a new connection.
    pub fn new(now: Time) -> Self {
        Self {
            input: Input::default(),
            state: ReadState::Ready,
            last_publish: None,
            has_ended: false,
            failure: None,
            last_read_at: now,
            active_at: now,
            bulk_until: Time::ZERO,
            in_msgs: 0,
            in_bytes: 0,
            touched_shards: ShardSet::NONE,
            has_replicated: false,
        }
    }

    /// Whether input is buffered instead of processed.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        !matches!(self.state, ReadState::Ready)
    }

    /// Stops processing input.
    pub fn pause(&mut self, reason: PauseReason) {
        self.state = ReadState::Paused(Box::new(reason));
    }

    /// Why the connection is paused; `None` if it is ready, or only waits for the next event loop
    /// iteration.
    #[must_use]
    pub fn pause_reason(&self) -> Option<&PauseReason> {
        match &self.state {
            ReadState::Paused(reason) => Some(reason),
            ReadState::Ready | ReadState::AwaitsTurn => None,
        }
    }

    /// Records that `shard` has processed what the connection sent before its PING. Returns whether
    /// the PONG was waiting for no other shard.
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

    /// Invalidates the cached publish, so that the next message takes the full pipeline.
    pub fn invalidate_publish_cache(&mut self) {
        if let Some(last) = &mut self.last_publish {
            last.forget();
        }
    }
}
