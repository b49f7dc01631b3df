//! The log entries that wait for a link, and the order in which their groups take turns.
//!
//! With one queue for all groups, a put to a bucket would wait for the megabytes that a bulk stream
//! has queued. So each group has its own queue, and its messages keep their order only there.
//!
//! A message of 1 MiB takes half a second on a link of 2 MB/s, so others must also get past a
//! message that is partly sent. The receiver reassembles one message per priority, but treats a
//! complete message alike whatever its priority was. That makes three *lanes*:
//!
//! | lane | carries |
//! |---|---|
//! | `Entries` | the messages of all groups, one group after the other |
//! | `Bulk`, while no snapshot needs it | a message that is much shorter than the one in `Entries` |
//! | `Control` | the whole queue of a *light* group, which fits into one frame |

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use ringmesh_storage::Gather;

use super::GroupId;
use super::frame::{Priority, Queue, message_bytes_max};

/// The unsent entries of one link. Each group in `queues` is in exactly one of `light`, `waiting`
/// and `lanes`.
#[derive(Default)]
pub(super) struct EntryQueues {
    /// No queue is empty.
    queues: BTreeMap<GroupId, Queue>,
    /// The groups that have only just begun to queue, and may turn out to be light.
    light: VecDeque<GroupId>,
    /// The other groups that wait for a lane, in the order of their turns.
    waiting: VecDeque<GroupId>,
    /// The groups whose first message has one of the `LANES`.
    lanes: [Option<GroupId>; 2],
    /// The two lanes fill frames in turn.
    is_second_next: bool,
    bytes: usize,
    /// Empty queues, so that a write to an idle link need not allocate one.
    spare: Vec<Queue>,
}

impl EntryQueues {
    /// The bytes that the queued messages would take in frames.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of groups with queued messages.
    pub(super) fn groups(&self) -> usize {
        self.queues.len()
    }

    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.queues.contains_key(&group)
    }

    pub(super) fn has_light(&self) -> bool {
        !self.light.is_empty()
    }

    /// Whether a group has or awaits a lane.
    pub(super) fn has_heavy(&self) -> bool {
        self.light.len() < self.queues.len()
    }

    /// Whether a snapshot chunk has to wait, because a message is in its lane.
    pub(super) const fn uses_bulk_lane(&self) -> bool {
        self.lanes[1].is_some()
    }

    pub(super) fn push(&mut self, group: GroupId, parts: impl Iterator<Item = Bytes>) {
        let queue = self.queues.entry(group).or_insert_with(|| {
            self.light.push_back(group);
            self.spare.pop().unwrap_or_default()
        });
        let before = queue.bytes();
        queue.push(parts);
        self.bytes += queue.bytes() - before;
    }

    /// Moves the queues of at most `light_bytes` into `frame`, until it has `frame_bytes`. No
    /// control message may be partly sent.
    ///
    /// Returns whether more may be added to the frame. The receiver does not copy a message out of
    /// the `Control` lane, so an entry of 100 bytes would keep a frame of bulk data in memory.
    pub(super) fn fill_light(
        &mut self,
        frame: &mut Gather,
        frame_bytes: usize,
        light_bytes: usize,
    ) -> bool {
        let lane = if self.lanes[0].is_some() { Priority::Control } else { Priority::Entries };
        let before = frame.len();
        while frame.len() < frame_bytes
            && let Some(group) = self.light.pop_front()
        {
            let queue = self.queues.get_mut(&group).expect("a group with a turn has a queue");
            if queue.bytes() > light_bytes {
                self.waiting.push_back(group);
                continue;
            }
            self.bytes -= queue.bytes();
            queue.fill(lane, frame, usize::MAX);
            self.remove(group);
        }
        lane == Priority::Entries || frame.len() == before
    }

    /// Moves the messages of the other groups into `frame`, until it has `frame_bytes`.
    pub(super) fn fill(&mut self, frame: &mut Gather, frame_bytes: usize, is_bulk_lane_free: bool) {
        loop {
            self.lanes[0] = self.lanes[0].or_else(|| self.waiting.pop_front());
            if is_bulk_lane_free && self.lanes[1].is_none() {
                self.lanes[1] = self.take_overtaker();
            }
            let is_second = self.is_second_next || self.lanes[0].is_none();
            let lane = usize::from(is_second && self.lanes[1].is_some());
            let Some(group) = self.lanes[lane] else { return };
            let queue = self.queues.get_mut(&group).expect("a group with a lane has a queue");
            let before = queue.bytes();
            let is_complete = queue.fill_one(LANES[lane], frame, frame_bytes);
            self.bytes -= before - queue.bytes();
            if !is_complete {
                self.is_second_next = lane == 0;
                return;
            }
            self.lanes[lane] = None;
            if queue.is_empty() {
                self.remove(group);
            } else {
                self.waiting.push_back(group);
            }
        }
    }

    /// Takes a waiting group whose message is at most half of what is left in the first lane. If
    /// two long messages took both lanes, a shorter one could pass neither.
    fn take_overtaker(&mut self) -> Option<GroupId> {
        let length = |group: &GroupId| self.queues[group].first_bytes();
        let bytes_max = (length(&self.lanes[0]?) / 2).min(message_bytes_max(LANES[1]));
        let mut candidates = self.waiting.iter().take(CANDIDATES_MAX);
        let at = candidates.position(|group| length(group) <= bytes_max)?;
        self.waiting.remove(at)
    }

    fn remove(&mut self, group: GroupId) {
        let queue = self.queues.remove(&group);
        if self.spare.len() < SPARE_MAX {
            self.spare.extend(queue);
        }
    }
}

const LANES: [Priority; 2] = [Priority::Entries, Priority::Bulk];
/// The waiting groups that are considered for the second lane in each step.
const CANDIDATES_MAX: usize = 16;
const SPARE_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::super::frame::Reassembly;
    use super::*;

    const FRAME_BYTES: usize = 4000;
    const LIGHT_BYTES: usize = 8000;

    #[derive(Default)]
    struct Link {
        queues: EntryQueues,
        reassembly: Reassembly,
        received: Vec<Bytes>,
    }

    impl Link {
        fn push(&mut self, group: u8, length: usize) {
            let message = Bytes::from(vec![group; length]);
            self.queues.push(GroupId(group.into()), [message].into_iter());
        }

        /// Returns the groups whose messages have arrived.
        fn send(&mut self, frames: usize) -> Vec<u8> {
            let before = self.received.len();
            for _ in 0..frames {
                let mut frame = Gather::default();
                if self.queues.fill_light(&mut frame, FRAME_BYTES, LIGHT_BYTES) {
                    self.queues.fill(&mut frame, FRAME_BYTES, true);
                }
                self.reassembly.parse(frame.to_vec().into(), &mut self.received);
            }
            self.received[before..].iter().map(|message| message[0]).collect()
        }
    }

    #[test]
    fn shorter_messages_pass_a_long_one_that_is_partly_sent() {
        let mut link = Link::default();
        for group in [1, 1, 2] {
            link.push(group, 1_000_000);
        }
        assert!(link.send(10).is_empty());
        link.push(3, 50_000);
        assert!(link.send(10).is_empty());
        link.push(4, 6_000);
        assert_eq!(link.send(1), [4]);
        assert_eq!(link.send(20), [3]);
        assert_eq!(link.send(1000), [1, 2, 1], "groups take turns");
        assert_eq!((link.queues.bytes(), link.queues.groups()), (0, 0));
    }

    #[test]
    fn each_group_receives_its_messages_whole_and_in_order() {
        for seed in 0..20 {
            let (mut random, mut link) = (fastrand::Rng::with_seed(seed), Link::default());
            let mut sent = Vec::new();
            for _ in 0..100 {
                let (group, bits) = (random.u8(..5), random.u32(1..18));
                let length = random.usize(1..1 << bits);
                link.push(group, length);
                sent.push(Bytes::from(vec![group; length]));
                link.send(random.usize(..5));
            }
            link.send(5000);
            sent.sort_by_key(|message| message[0]);
            link.received.sort_by_key(|message| message[0]);
            assert!(link.received == sent && link.queues.bytes() == 0, "seed {seed}");
        }
    }
}
