//! Carries Raft frames and envelopes: through mailboxes to other shards, and over reserved subjects
//! of the system account to other servers.
//!
//! Routes buffer without limit and may belong to other shards, so flow control is end to end, by
//! probes that the receiver echoes. The sender limits the unacknowledged bytes with a congestion
//! window. Calls and replies share that window with the frames, and are sent after them in each
//! turn of the event loop. The window's *credit* is the number of bytes that may be sent now.
//!
//! A `Node` is this shard's part of the replication layer, and a `NodeId` identifies a server.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, ShardId, SubscriptionId};
use ringmesh_base::jetstream::replication_prefix;
use ringmesh_replication::{Address, Destination, FRAME_HEADER_BYTES, Frame, Node, NodeId};
use ringmesh_ring::Time;

use super::envelope::{Caller, Envelope, Head, Outcome};
use super::scheduler::{FRAGMENT, Packet, Reassembly, Scheduler};
use super::window::Window;
use crate::bus::{self, MessageBus, Subscription};

/// The first byte of a packet says what follows: a frame, an envelope or a `FRAGMENT` of an
/// envelope.
const FRAME: u8 = 1;
const ENVELOPE: u8 = 2;

/// The calls and replies for a server are dropped when its window has been full for this long.
///
/// The server is probably gone. If it returns, it must not carry out requests whose callers have
/// long given up.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// What one shard sends to others.
pub(super) struct Transport {
    /// This shard. The node id is 0 until it is known.
    pub(super) address: Address,
    /// `$RM.` and the domain.
    prefix: String,
    /// The subject of this server's broadcasts.
    broadcast: String,
    subscriptions: Vec<SubscriptionId>,
    /// Envelopes for this shard.
    pub(super) received: VecDeque<Envelope>,
    /// Packets for other shards of this server.
    pub(super) local: Vec<(ShardId, Bytes)>,
    /// Envelopes without a payload for other servers, which do not wait for the window.
    remote: Vec<(Address, Envelope)>,
    /// The calls of other servers whose replies have not left yet, with their accounts' names.
    unanswered: BTreeMap<Caller, Box<str>>,
    /// The id of the last packet that was queued. It starts with the boot id and the shard.
    last_packet: u128,
    reassembly: Reassembly,
    frames: Vec<Frame>,
    flows: BTreeMap<NodeId, Flow>,
}

/// The traffic to one server.
#[derive(Default)]
struct Flow {
    window: Window,
    /// The shard that the last frame went to.
    shard: u32,
    scheduler: Scheduler,
    /// Since when packets have waited for a full window.
    stalled_since: Option<Time>,
}

impl Transport {
    pub(super) fn new(shard: u32, domain: &str, boot_id: u64) -> Self {
        let prefix = replication_prefix(domain);
        Self {
            address: Address { node: NodeId(0), shard },
            broadcast: format!("{prefix}.all.{boot_id:x}"),
            prefix,
            subscriptions: Vec::new(),
            received: VecDeque::new(),
            local: Vec::new(),
            remote: Vec::new(),
            unanswered: BTreeMap::new(),
            last_packet: (u128::from(boot_id) << 64) | (u128::from(shard) << 48),
            reassembly: Reassembly::default(),
            frames: Vec::new(),
            flows: BTreeMap::new(),
        }
    }

    /// Subscribes to the packets that other servers address to this shard. Shard 0 also takes the
    /// broadcasts to all servers.
    pub(super) fn listen(&mut self, bus: &mut dyn MessageBus) {
        self.subscriptions.drain(..).for_each(|id| bus.unsubscribe(id));
        let all = (self.address.shard == 0).then(|| format!("{}.all.*", self.prefix));
        for subject in all.into_iter().chain([self.subject_of(self.address)]) {
            self.subscriptions.extend(bus::subscribe(
                bus,
                AccountId::SYSTEM,
                &subject,
                None,
                Subscription::Replication,
            ));
        }
    }

    fn subject_of(&self, to: Address) -> String {
        subject_of(&self.prefix, to)
    }

    /// Whether a message on `subject` is this server's own broadcast.
    pub(super) fn is_echo(&self, subject: &[u8]) -> bool {
        subject == self.broadcast.as_bytes()
    }

    /// Whether a call came from this shard.
    pub(super) fn is_here(&self, caller: Caller) -> bool {
        caller.address == self.address
    }

    /// Sends a call, or an inquiry about a call, which must not overtake that call. For another
    /// server, it is queued with the other packets of `account`.
    pub(super) fn send_for(&mut self, account: &str, to: Address, head: Head, payload: Bytes) {
        if to.node == self.address.node {
            self.send(to, head, payload);
        } else {
            self.enqueue(account, to, &Envelope { head, payload }, None);
        }
    }

    /// Queues an envelope until the window has room. For a reply, `answers` is the call that it
    /// ends.
    fn enqueue(
        &mut self,
        account: &str,
        to: Address,
        envelope: &Envelope,
        answers: Option<Caller>,
    ) {
        let mut bytes = vec![ENVELOPE];
        envelope.encode(&mut bytes);
        self.last_packet = self.last_packet.wrapping_add(1);
        let packet = Packet { id: self.last_packet, shard: to.shard, answers, bytes };
        let is_queued = self.flows.entry(to.node).or_default().scheduler.push(account, packet);
        // The account's queue is full, so the reply was dropped. Forget the call, so that the
        // caller's next inquiry reports it as lost.
        if !is_queued && let Some(caller) = answers {
            self.unanswered.remove(&caller);
        }
    }

    /// Sends an envelope without waiting for the window. An envelope for another server must
    /// therefore be small.
    pub(super) fn send(&mut self, to: Address, head: Head, payload: Bytes) {
        let envelope = Envelope { head, payload };
        if to == self.address {
            self.received.push_back(envelope);
        } else if to.node == self.address.node {
            let mut packet = vec![ENVELOPE];
            envelope.encode(&mut packet);
            self.post(to.shard, packet);
        } else {
            self.remote.push((to, envelope));
        }
    }

    /// Records a call for the named account, which must end with a [`reply`](Self::reply).
    pub(super) fn on_call(&mut self, caller: Caller, account: &str) {
        if caller.address.node != self.address.node {
            self.unanswered.insert(caller, account.into());
        }
    }

    /// Handles an *inquiry*: a caller asks whether its call is still in progress here. If so, we
    /// send nothing. Otherwise we tell the caller that the call or its reply was lost.
    pub(super) fn on_inquiry(&mut self, caller: Caller, attempt: u32) {
        if !self.unanswered.contains_key(&caller) {
            self.send(caller.address, Head::Lost(caller.id, attempt), Bytes::new());
        }
    }

    pub(super) fn reply(&mut self, to: Caller, outcome: Outcome, payload: Bytes) {
        let head = Head::Reply(to.id, outcome);
        if to.address.node == self.address.node {
            return self.send(to.address, head, payload);
        }
        // The call stays unanswered until the reply has left, or an inquiry would report it lost.
        let account = self.unanswered.get(&to).cloned().unwrap_or_default();
        self.enqueue(&account, to.address, &Envelope { head, payload }, Some(to));
    }

    fn post(&mut self, shard: u32, packet: Vec<u8>) {
        if let Ok(shard) = u16::try_from(shard) {
            self.local.push((ShardId(shard), packet.into()));
        }
    }

    /// The frame in a packet, if the packet is a frame.
    pub(super) fn frame_of(packet: &[u8]) -> Option<&[u8]> {
        packet.strip_prefix(&[FRAME])
    }

    /// Handles a packet from another shard or server. Malformed ones are dropped.
    pub(super) fn handle_packet(&mut self, now: Time, packet: &Bytes, node: &mut Node) {
        match packet.first() {
            Some(&FRAME) => node.handle_frame(now, packet.slice(1..)),
            Some(&ENVELOPE) => self.received.extend(Envelope::parse(&packet.slice(1..))),
            Some(&FRAGMENT) => {
                let whole = self.reassembly.add(now, &packet[1..]);
                if let Some(whole) = whole.filter(|whole| whole.first() == Some(&ENVELOPE)) {
                    self.received.extend(Envelope::parse(&whole.slice(1..)));
                }
            }
            Some(_) | None => {}
        }
    }

    pub(super) fn on_probe_ack(&mut self, now: Time, from: NodeId, bytes: u64, node: &mut Node) {
        let Some(Flow { window, .. }) = self.flows.get_mut(&from) else { return };
        window.on_ack(now, bytes);
        node.set_credit(from, window.credit());
    }

    /// Sends the node's frames, and then the envelopes. A reply that implies a commit thus arrives
    /// after the frame that announces the commit.
    pub(super) fn flush(&mut self, now: Time, node: &mut Node, bus: &mut dyn MessageBus) {
        let mut frames = std::mem::take(&mut self.frames);
        node.take_frames(&mut frames);
        // `send_frame` appends to `local` too. Set the envelopes for other shards aside, so that
        // they end up behind the frames.
        let envelopes = std::mem::take(&mut self.local);
        frames.drain(..).for_each(|frame| self.send_frame(frame, bus));
        self.local.extend(envelopes);
        self.frames = frames;
        self.send_queued(now, bus);
        self.reassembly.expire(now);
        self.probe(now, node);
        for (to, envelope) in std::mem::take(&mut self.remote) {
            let mut packet = vec![ENVELOPE];
            envelope.encode(&mut packet);
            publish(bus, &self.subject_of(to), &mut packet);
        }
    }

    /// Sends calls and replies to the servers whose windows are open. They get their own credit in
    /// each turn, so that continuous replication cannot starve them.
    fn send_queued(&mut self, now: Time, bus: &mut dyn MessageBus) {
        let Self { prefix, flows, unanswered, .. } = self;
        for (node, flow) in flows.iter_mut().filter(|(_, flow)| !flow.scheduler.is_empty()) {
            let Flow { window, scheduler, stalled_since, .. } = flow;
            let credit = window.credit();
            if credit > 0 {
                *stalled_since = None;
                scheduler.send(credit, |shard, mut packet, answers| {
                    window.on_sent(packet.len() as u64);
                    let to = Address { node: *node, shard };
                    publish(bus, &subject_of(prefix, to), &mut packet);
                    if let Some(caller) = answers {
                        unanswered.remove(&caller);
                    }
                });
            } else if now >= *stalled_since.get_or_insert(now) + STALL_TIMEOUT {
                *stalled_since = None;
                for caller in scheduler.drain().into_iter().filter_map(|packet| packet.answers) {
                    unanswered.remove(&caller);
                }
            }
        }
    }

    fn send_frame(&mut self, frame: Frame, bus: &mut dyn MessageBus) {
        let Frame { to, header, body: mut packet } = frame;
        let body_bytes = packet.len() as u64;
        let mut head = [FRAME; 1 + FRAME_HEADER_BYTES];
        head[1..].copy_from_slice(&header);
        packet.prepend(&head);
        let subject = match to {
            Destination::Local(shard) => return self.post(shard, packet.to_vec()),
            Destination::Broadcast => self.broadcast.clone(),
            Destination::Remote(to) => {
                let flow = self.flows.entry(to.node).or_default();
                flow.window.on_sent(body_bytes);
                flow.shard = to.shard;
                self.subject_of(to)
            }
        };
        packet.extend_from_slice(b"\r\n");
        bus::publish_gathered(bus, destination(&subject), &packet);
    }

    /// Sends the probes that are due, and tells the `Node` how much it may send to each server.
    ///
    /// If a server leaves its probe unanswered and the `Node` no longer knows that server, its flow
    /// is removed. It would otherwise be probed for ever.
    fn probe(&mut self, now: Time, node: &mut Node) {
        self.flows.retain(|id, Flow { window, shard, scheduler, .. }| {
            let is_retry = window.is_retry_due(now);
            if is_retry && scheduler.is_empty() && node.server_name(*id).is_none() {
                node.set_credit(*id, Window::default().credit());
                return false;
            }
            if let Some(bytes) = window.poll_probe(now) {
                let envelope =
                    Envelope { head: Head::Probe(self.address, bytes), payload: Bytes::new() };
                // A repeated probe goes to shard 0, which always exists. The server may have
                // restarted with fewer shards, and so without the shard that we probed first.
                let shard = if is_retry { 0 } else { *shard };
                self.remote.push((Address { node: *id, shard }, envelope));
            }
            node.set_credit(*id, window.credit());
            true
        });
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.flows.values().filter_map(|flow| flow.window.next_deadline()).min()
    }

    pub(super) fn is_idle(&self) -> bool {
        let must_wait = |flow: &Flow| flow.scheduler.is_empty() || flow.window.credit() == 0;
        self.received.is_empty()
            && self.local.is_empty()
            && self.remote.is_empty()
            && self.flows.values().all(must_wait)
    }
}

#[cfg(test)]
impl Transport {
    pub(super) fn take_remote(&mut self) -> Vec<Head> {
        let packets = self.flows.values_mut().flat_map(|flow| flow.scheduler.drain());
        let queued =
            packets.filter_map(|packet| Envelope::parse(&Bytes::from(packet.bytes).slice(1..)));
        let direct = self.remote.drain(..).map(|(_, envelope)| envelope);
        queued.chain(direct).map(|envelope| envelope.head).collect()
    }
}

fn subject_of(prefix: &str, to: Address) -> String {
    format!("{prefix}.{:x}.{}", to.node.0, to.shard)
}

fn publish(bus: &mut dyn MessageBus, subject: &str, packet: &mut Vec<u8>) {
    packet.extend_from_slice(b"\r\n");
    bus::publish(bus, destination(subject), None, 0, packet);
}

const fn destination(subject: &str) -> bus::Destination<'_> {
    bus::Destination::new(Principal::Server, AccountId::SYSTEM, subject.as_bytes())
}
