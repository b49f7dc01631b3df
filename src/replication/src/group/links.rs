//! Links to the shards of other servers: send queues and failure detection.
//!
//! All Raft groups between two shards share one *link*, which carries their messages in batches
//! called *frames*. A shard *watches* a link if one of its groups has a member at the other end.
//! Every frame counts as a heartbeat, and an idle link sends an empty frame every 100 ms. Detecting
//! a failed server therefore costs the same for 10,000 groups as for one, and idle groups need no
//! heartbeats of their own.
//!
//! A watched link is *down* after a silence of the failure timeout, by default 700 ms. The silence
//! is counted in ticks of 50 ms, and not read from the clock. If this shard is descheduled for 2 s,
//! that makes only one tick, so it does not blame its peers for its own pause. Its own heartbeats
//! do go by the clock, so a shard that rarely runs sends a heartbeat whenever it does.
//!
//! The transport sets a *credit* for each server: about how many bytes each link to that server may
//! send per turn. Sending does not use the credit up. The transport counts what was sent, and sets
//! the credit to 0 while it is backlogged. Control messages are sent even then, and so are a few
//! small entries, which would otherwise wait for the acknowledgement of another stream's bulk data.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use bytes::Bytes;
use ringmesh_ring::Time;
use ringmesh_storage::Gather;

use super::entry_queues::EntryQueues;
use super::frame::{FRAME_BYTES_MIN, Header, Priority, Queue, Reassembly};
use super::timeouts::{self, Timeouts};
use super::{Address, Config, DiskHealth, GroupId, Member, NodeId};

pub(super) struct Links {
    /// What this shard says about itself.
    local: Header,
    frame_bytes: usize,
    timeouts: Timeouts,
    nodes: BTreeMap<NodeId, Node>,
    links: BTreeMap<Address, PeerLink>,
    /// Links with a frame to send.
    pending: BTreeSet<Address>,
    /// Servers whose groups must wake up, because a link to the server has gone up or down, or has
    /// lost a frame.
    changed: BTreeSet<NodeId>,
    /// A link or a peer's disk may have stopped being congested, so the groups that were throttled
    /// should try to send again.
    is_relieved: bool,
    /// Some link is watched by either end, so `tick` must be called.
    needs_ticks: bool,
}

#[derive(Clone, Copy, Default)]
struct Node {
    /// The server's shard count, or 0 while it is unknown.
    shards: u32,
    /// The bytes per turn that each link to the server may send, if the transport has set a limit.
    /// During a backlog it keeps its last value.
    credit: Option<usize>,
    is_backlogged: bool,
    /// The bytes of entries that were sent during this backlog.
    overdraft: usize,
}

#[derive(Default)]
struct PeerLink {
    control: Queue,
    entries: EntryQueues,
    snapshots: Queue,
    reassembly: Reassembly,
    /// The last header received, and when.
    remote: Option<(Header, Time)>,
    /// The number of the last frame sent.
    sequence: u64,
    /// A local group has a member on the remote shard.
    is_watched: bool,
    is_down: bool,
    silent_ticks: u32,
    gaps: Gaps,
    sent_at: Time,
}

/// The longest gap between two frames of a link, in the current and the previous period of 5 s.
/// Long gaps show that a machine is overloaded, and lengthen the link's failure timeout.
#[derive(Default)]
struct Gaps {
    current_ticks: u32,
    previous_ticks: u32,
    age_ticks: u32,
}

/// What is known about the shard of a member.
#[derive(Clone, Copy, Default)]
pub(super) struct Peer {
    pub(super) is_down: bool,
    pub(super) is_shutting_down: bool,
    pub(super) health: DiskHealth,
    pub(super) boot_id: u64,
    pub(super) last_contact: Option<Time>,
}

impl Links {
    pub(super) fn new(config: &Config) -> Self {
        let local = Header {
            from: config.address,
            shards: config.shards,
            boot_id: config.boot_id,
            sequence: 0,
            health: DiskHealth::Ok,
            is_shutting_down: false,
            wants_heartbeats: false,
        };
        let node = Node { shards: config.shards, ..Node::default() };
        Self {
            local,
            frame_bytes: config.limits.frame_bytes.max(FRAME_BYTES_MIN),
            timeouts: Timeouts::new(config.limits.failure_timeout),
            nodes: BTreeMap::from([(config.address.node, node)]),
            links: BTreeMap::new(),
            pending: BTreeSet::new(),
            changed: BTreeSet::new(),
            is_relieved: false,
            needs_ticks: false,
        }
    }

    /// The shard that hosts a member. That depends on its server's shard count. While the count is
    /// unknown we use shard 0, whose first frame tells us the count.
    pub(super) fn address(&self, member: &Member) -> Address {
        // `shard_of` treats the unknown count, 0, as 1.
        let shards = self.nodes.get(&member.node).map_or(1, |node| node.shards);
        Address { node: member.node, shard: crate::catalog::shard_of(member.partition, shards) }
    }

    pub(super) fn peer(&self, member: &Member) -> Peer {
        let Some(link) = self.links.get(&self.address(member)) else { return Peer::default() };
        let peer = Peer { is_down: link.is_down, ..Peer::default() };
        let Some((Header { is_shutting_down, health, boot_id, .. }, at)) = link.remote else {
            return peer;
        };
        Peer { is_shutting_down, health, boot_id, last_contact: Some(at), ..peer }
    }

    pub(super) fn last_contact(&self, address: Address) -> Option<Time> {
        self.links.get(&address)?.remote.map(|(_, at)| at)
    }

    /// Whether a group must hold back its further entries for a member.
    ///
    /// A congested link holds back only the groups that have something queued, so that a bulk stream
    /// stops no other. But a group that `is_catching_up` reads megabytes from its WAL at once, and a
    /// thousand such groups must not all do so.
    pub(super) fn is_congested(&self, to: &Member, group: GroupId, is_catching_up: bool) -> bool {
        let Some(PeerLink { entries, .. }) = self.links.get(&self.address(to)) else {
            return false;
        };
        let is_backlogged = || self.nodes.get(&to.node).is_some_and(|node| node.is_backlogged);
        (is_catching_up && entries.bytes() > CROWDED_BYTES)
            || (entries.contains(group) && (entries.bytes() > CONGESTED_BYTES || is_backlogged()))
    }

    /// Sets this shard's disk health and whether it is shutting down, and tells all its peers at
    /// once.
    pub(super) fn set_condition(&mut self, health: DiskHealth, is_shutting_down: bool) {
        self.local.health = health;
        self.local.is_shutting_down = is_shutting_down;
        let active = self.links.iter().filter(|(_, link)| link.is_active());
        self.pending.extend(active.map(|(address, _)| *address));
    }

    pub(super) fn set_shards(&mut self, node: NodeId, shards: u32) {
        if mem::replace(&mut self.nodes.entry(node).or_default().shards, shards) != shards {
            self.changed.insert(node);
        }
    }

    pub(super) fn set_credit(&mut self, node: NodeId, bytes: usize) {
        let state = self.nodes.entry(node).or_default();
        let was_backlogged = mem::replace(&mut state.is_backlogged, bytes == 0);
        if bytes > 0 {
            (state.credit, state.overdraft) = (Some(bytes), 0);
        }
        // When a backlog ends, resume the links that have messages queued.
        if was_backlogged && bytes > 0 {
            self.is_relieved = true;
            let waiting = self.links.range(shards_of(node)).filter(|(_, link)| !link.is_empty());
            self.pending.extend(waiting.map(|(address, _)| *address));
        }
    }

    pub(super) fn on_disconnect(&mut self, node: NodeId) {
        for (_, link) in self.links.range_mut(shards_of(node)) {
            if link.is_watched && !link.is_down {
                link.go_down();
                self.changed.insert(node);
            }
        }
    }

    /// Queues a group's message to a member, and watches its shard from now on.
    pub(super) fn send_to(
        &mut self,
        to: &Member,
        group: GroupId,
        priority: Priority,
        parts: impl Iterator<Item = Bytes>,
    ) {
        let address = self.address(to);
        self.watch(address);
        let PeerLink { control, entries, snapshots, .. } = self.links.entry(address).or_default();
        match priority {
            Priority::Control if control.bytes() < QUEUE_BYTES_MAX => control.push(parts),
            Priority::Entries if entries.bytes() < QUEUE_BYTES_MAX => entries.push(group, parts),
            Priority::Bulk if snapshots.bytes() < QUEUE_BYTES_MAX => snapshots.push(parts),
            Priority::Control | Priority::Entries | Priority::Bulk => return,
        }
        self.pending.insert(address);
    }

    /// Drops queued messages of transfers to a member's shard; see [`Queue::discard`].
    pub(super) fn discard_bulk(&mut self, to: &Member, is_obsolete: impl Fn(&[u8]) -> bool) {
        if let Some(link) = self.links.get_mut(&self.address(to)) {
            link.snapshots.discard(is_obsolete);
        }
    }

    pub(super) fn watch(&mut self, address: Address) {
        let link = self.links.entry(address).or_default();
        if !link.is_watched {
            link.is_watched = true;
            link.is_down = false;
            link.silent_ticks = 0;
            self.needs_ticks = true;
        }
    }

    /// Watches exactly the `needed` shards, and forgets links that are no longer used.
    pub(super) fn retain(&mut self, needed: &BTreeSet<Address>) {
        self.links.retain(|address, link| {
            link.is_watched &= needed.contains(address);
            link.is_watched || link.silent_ticks < UNUSED_TICKS || !link.is_empty()
        });
        for address in needed {
            self.watch(*address);
        }
    }

    /// Whether the sender's link is up, and its condition is the same as in its last frame.
    pub(super) fn is_unchanged(&self, header: Header) -> bool {
        let link = self.links.get(&header.from).filter(|link| !link.is_down);
        link.and_then(|link| link.remote)
            .is_some_and(|(last, _)| header == Header { sequence: header.sequence, ..last })
    }

    /// Appends the messages that a frame completes, and returns its header.
    pub(super) fn handle_frame(
        &mut self,
        now: Time,
        mut frame: Bytes,
        messages: &mut Vec<Bytes>,
    ) -> Option<Header> {
        let header = Header::parse(&mut frame)?;
        let from = header.from;
        if self.links.len() >= LINKS_MAX && !self.links.contains_key(&from) {
            return None;
        }
        self.set_shards(from.node, header.shards);
        let link = self.links.entry(from).or_default();
        let (previous, previous_at) = link.remote.replace((header, now)).unzip();
        let is_in_order = previous.is_some_and(|previous| {
            previous.boot_id == header.boot_id
                && previous.sequence.checked_add(1) == Some(header.sequence)
        });
        if !is_in_order {
            // A frame was lost or the sender restarted, so partial messages cannot be completed.
            link.reassembly = Reassembly::default();
        }
        // A gap between frames lengthens the timeout only if it shows a delay: no frame was lost,
        // and the sender was due to send heartbeats. A sender sets `wants_heartbeats` when it
        // watches the link, and then it sends heartbeats too. A gap beyond the longest timeout was
        // an outage, and does not count either.
        let gap_ticks = previous_at.map_or(0, |at| timeouts::ticks(now.since(at)));
        if is_in_order
            && previous.is_some_and(|previous| previous.wants_heartbeats)
            && gap_ticks <= self.timeouts.link_silence_ticks_max()
        {
            link.gaps.record(gap_ticks);
        }
        let health = previous.map_or(DiskHealth::Ok, |previous| previous.health);
        // A lower value is a healthier disk.
        self.is_relieved |= header.health < health;
        // A change between `Ok` and `Congested` is no reason to wake all of the server's groups.
        // `max` makes those two compare as equal.
        let has_new_health =
            health.max(DiskHealth::Congested) != header.health.max(DiskHealth::Congested);
        if mem::take(&mut link.is_down) || !is_in_order || has_new_health {
            self.changed.insert(from.node);
        }
        // Answer at once if a new or restarted sender watches this link. Our frame tells it our
        // shard count and the state of our disk.
        if header.wants_heartbeats
            && previous.is_none_or(|previous| previous.boot_id != header.boot_id)
        {
            self.pending.insert(from);
        }
        link.silent_ticks = 0;
        self.needs_ticks |= header.wants_heartbeats;
        link.reassembly.parse(frame, messages);
        Some(header)
    }

    pub(super) fn tick(&mut self, now: Time) {
        self.needs_ticks = false;
        for (address, link) in &mut self.links {
            link.silent_ticks = link.silent_ticks.saturating_add(1);
            if !link.is_active() {
                continue;
            }
            self.needs_ticks = true;
            if now.since(link.sent_at) >= HEARTBEAT_AFTER {
                self.pending.insert(*address);
            }
            link.gaps.tick();
            let silence_ticks = self.timeouts.link_silence_ticks(link.gaps.longest_ticks());
            if link.is_watched && !link.is_down && link.silent_ticks > silence_ticks {
                link.go_down();
                self.changed.insert(address.node);
            }
        }
    }

    pub(super) const fn needs_ticks(&self) -> bool {
        self.needs_ticks
    }

    pub(super) fn take_changed(&mut self) -> BTreeSet<NodeId> {
        mem::take(&mut self.changed)
    }

    pub(super) fn take_relieved(&mut self) -> bool {
        mem::take(&mut self.is_relieved)
    }

    pub(super) fn has_work(&self) -> bool {
        self.is_relieved || !self.pending.is_empty()
    }

    pub(super) fn take_frames(&mut self, now: Time, frames: &mut Vec<(Address, Gather)>) {
        for address in mem::take(&mut self.pending) {
            let Some(link) = self.links.get_mut(&address) else { continue };
            let node = self.nodes.entry(address.node).or_default();
            link.sent_at = now;
            let (groups, bytes) = (link.entries.groups(), link.entries.bytes());
            let (frame_bytes, mut credit) = node.frame_bytes_and_credit(self.frame_bytes);
            for _ in 0..FRAMES_PER_TURN {
                let frame = link.take_frame(self.local, node, frame_bytes, self.frame_bytes);
                credit = credit.saturating_sub(frame.len());
                frames.push((address, frame));
                if credit < frame_bytes / 2 || !link.can_send(node) {
                    break;
                }
            }
            if link.can_send(node) {
                self.pending.insert(address);
            }
            let is_below = |limit| bytes > limit && link.entries.bytes() <= limit;
            let was_congested = node.is_backlogged || bytes > CONGESTED_BYTES;
            self.is_relieved |= (was_congested && link.entries.groups() < groups)
                || is_below(CONGESTED_BYTES)
                || is_below(CROWDED_BYTES);
        }
    }
}

impl Node {
    /// The size of a frame, and the bytes that a link may send in one turn.
    fn frame_bytes_and_credit(&self, frame_bytes_max: usize) -> (usize, usize) {
        match self.credit {
            // A slow link has little credit and so gets small frames, which it needs, because a
            // frame counts as a heartbeat only when it has arrived in full.
            Some(credit) if !self.is_backlogged => {
                let bytes = (credit / FRAMES_PER_TURN).max(credit.min(EFFICIENT_FRAME_BYTES));
                (bytes.clamp(FRAME_BYTES_MIN, frame_bytes_max), credit)
            }
            // Control messages are sent in spite of a backlog, and in full-sized frames. With the
            // smallest frames, the votes of thousands of groups would take many turns to send.
            Some(_) | None => (frame_bytes_max, usize::MAX),
        }
    }

    /// The longest queue of a light group: about what the link carries in 20 ms. The light groups
    /// together may send as much during one backlog.
    fn light_bytes(&self) -> usize {
        self.credit.map_or(LIGHT_BYTES_MAX, |credit| credit.saturating_mul(2).min(LIGHT_BYTES_MAX))
    }
}

impl PeerLink {
    /// Whether either end watches the other, so that we must send heartbeats.
    fn is_active(&self) -> bool {
        let is_wanted = self.remote.is_some_and(|(header, _)| header.wants_heartbeats);
        self.is_watched || (is_wanted && self.silent_ticks < UNUSED_TICKS)
    }

    fn is_empty(&self) -> bool {
        self.control.is_empty() && self.entries.groups() == 0 && self.snapshots.is_empty()
    }

    /// Whether there is something that the credit of the link's server lets it send.
    fn can_send(&self, node: &Node) -> bool {
        if !node.is_backlogged {
            return !self.is_empty();
        }
        !self.control.is_empty()
            || (self.entries.has_light() && node.overdraft < node.light_bytes())
    }

    /// Marks the link as down, and drops its queued log entries and snapshot chunks. Control
    /// messages stay queued.
    ///
    /// A dropped message may be half sent. The next message of that priority begins with a fragment
    /// that is flagged `FIRST`, which makes the receiver discard the half that it has.
    fn go_down(&mut self) {
        self.is_down = true;
        self.entries = EntryQueues::default();
        self.snapshots = Queue::default();
    }

    fn take_frame(
        &mut self,
        local: Header,
        node: &mut Node,
        frame_bytes: usize,
        frame_bytes_max: usize,
    ) -> Gather {
        self.sequence += 1;
        let header = Header { sequence: self.sequence, wants_heartbeats: self.is_watched, ..local };
        let mut frame = Gather::from(header.encode());
        self.control.fill(Priority::Control, &mut frame, frame_bytes);
        if !self.control.is_empty() {
            return frame;
        }
        // A light group's queue is never split, so the last one may exceed `frame_bytes`.
        let light_bytes = node.light_bytes().min(frame_bytes_max / 4);
        let light_end = frame_bytes.min(frame_bytes_max - light_bytes);
        if node.is_backlogged {
            let before = frame.len();
            let room = node.light_bytes().saturating_sub(node.overdraft);
            self.entries.fill_light(&mut frame, light_end.min(before + room), light_bytes);
            node.overdraft += frame.len() - before;
            return frame;
        }
        // Light groups go first, but only in every other frame if that would hold others back.
        let has_others = self.entries.has_heavy() || !self.snapshots.is_empty();
        let serves_light = !(has_others && self.sequence.is_multiple_of(2));
        if serves_light && !self.entries.fill_light(&mut frame, light_end, light_bytes) {
            return frame;
        }
        // Every eighth frame serves snapshot chunks before log entries, so that a busy stream
        // cannot starve a snapshot.
        if self.sequence.is_multiple_of(8) {
            self.fill_snapshots(&mut frame, frame_bytes);
        }
        self.entries.fill(&mut frame, frame_bytes, self.snapshots.is_empty());
        self.fill_snapshots(&mut frame, frame_bytes);
        frame
    }

    fn fill_snapshots(&mut self, frame: &mut Gather, frame_bytes: usize) {
        if !self.entries.uses_bulk_lane() {
            self.snapshots.fill(Priority::Bulk, frame, frame_bytes);
        }
    }
}

impl Gaps {
    fn record(&mut self, gap_ticks: u32) {
        self.current_ticks = self.current_ticks.max(gap_ticks);
    }

    fn tick(&mut self) {
        self.age_ticks += 1;
        if self.age_ticks == GAP_PERIOD_TICKS {
            *self = Self { previous_ticks: self.current_ticks, ..Self::default() };
        }
    }

    fn longest_ticks(&self) -> u32 {
        self.current_ticks.max(self.previous_ticks)
    }
}

const fn shards_of(node: NodeId) -> std::ops::RangeInclusive<Address> {
    Address { node, shard: 0 }..=Address { node, shard: u32::MAX }
}

/// An otherwise idle link sends a heartbeat at every second tick, so every 100 ms.
const HEARTBEAT_AFTER: Duration = Duration::from_millis(75);
/// A gap between frames is remembered for 5 to 10 s.
const GAP_PERIOD_TICKS: u32 = 100;
/// A link that no local group needs counts as unused after 10 s of silence.
const UNUSED_TICKS: u32 = 200;
/// The most frames per link and turn. This limits how long a turn spends copying, and how much we
/// send before our caller can report that the transport is backlogged.
const FRAMES_PER_TURN: usize = 4;
/// In a smaller frame, the headers would take more than a percent of the link.
const EFFICIENT_FRAME_BYTES: usize = 8 << 10;
const LIGHT_BYTES_MAX: usize = 64 << 10;
/// The queued entries above which a link holds back the groups that have some, and all groups that
/// are catching up.
const CONGESTED_BYTES: usize = 4 << 20;
const CROWDED_BYTES: usize = 32 << 20;
/// A queue that holds this much drops further messages.
/// Raft sends them again, as after any loss.
const QUEUE_BYTES_MAX: usize = 256 << 20;
/// One link per remote shard: enough for a thousand servers with 64 shards each.
const LINKS_MAX: usize = 1 << 16;
