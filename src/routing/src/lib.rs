//! The path of a message from its subject to its recipients' queues.
//!
//! Each shard has its own [`Router`](router::Router), [`LinkTable`](outbound::LinkTable) and
//! [`Mailboxes`](mailbox::Mailboxes), and all read one [`InterestIndex`](sublist::InterestIndex),
//! so matching and fan-out wait for no lock.
//!
//! For example, a client of shard 0 publishes to `orders.new`. The router of shard 0 matches the
//! subject, and finds a subscriber of its own and the interest of shard 1. The router appends a
//! `MSG` to the subscriber's link, and the message is posted once to the mailbox of shard 1, whose
//! router repeats the match for its own subscribers.
//!
//! The crate encodes deliveries with `proto`, compresses and encrypts them with `transport`, and
//! checks them against the permissions of `auth`. It does no socket I/O and parses no input: the
//! handlers in `conn` add and remove subscriptions, and the event loop in `shard` publishes
//! messages and submits the queued bytes to the ring.
//!
//! # Terms
//!
//! - A *link* is one connection's socket and outbound queue.
//! - *Interest* is the subjects and queue groups for which a shard or a server has subscribers. The
//!   *weight* of the interest in a queue group is the number of subscribers that it stands for.
//! - A *plain* subscription is a subscription outside any queue group.
//! - An *internal* subscription belongs to the server itself, for example to JetStream.
//! - A *hub* is a server to which this server connects as a leaf node.
//!
//! Other terms are defined with their mechanisms: fence groups in `router::fence`, origin clusters
//! in `router::origin`, shadows in `router::shadows`, redirection in `router::redirect`, mailboxes
//! and barriers in `mailbox`, lagging in `outbound::lag`, shedding in `outbound::shedding`, and
//! resumable sessions in `resume`.
//!
//! # Modules
//!
//! In the order in which a message meets them:
//!
//! | module | responsibility |
//! |---|---|
//! | [`sublist`] | finds the subscriptions of one account that match a subject |
//! | [`router`] | picks queue group members, applies the forwarding rules, and encodes |
//! | [`balance`] | steers requests away from the stuck members of a queue group |
//! | [`outbound`] | queues each connection's bytes, and detects slow recipients |
//! | [`resume`] | keeps what was sent to another server, to send it again after a reconnect |
//! | [`mailbox`] | carries messages and interest to the other shards |
//!
//! Start reading at [`Router::publish`](router::Router::publish). [`router::repeat`] is the fast
//! path for messages that repeat a control line.
//!
//! # Invariants
//!
//! - The fast path delivers the same bytes to the same recipients as `publish`.
//! - A message from a route is not forwarded to other routes, and a message from another shard is
//!   not forwarded to further shards. The exception is a queue group message whose member has left:
//!   it is sent on to another member.
//! - Everything that one shard sends to another shares one queue, and a subscriber enters the index
//!   at once. So a message never overtakes earlier interest.
//! - Hash tables and the choice of queue group members are seeded, so simulations are reproducible.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod balance;
pub mod mailbox;
pub mod outbound;
pub mod resume;
pub mod router;
pub mod sublist;
