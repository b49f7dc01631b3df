//! Passes committed assignments from shard 0 to the shards that they concern.
//!
//! Only shard 0 has a replica of the catalog, but every shard runs replicas of streams. When an
//! assignment changes, the *feed* queues it for each local shard that has a member in its old or
//! its new version. A shard thus also learns when its replica has been removed. The queues are sent
//! in batches of 128 per turn of the event loop, so that loading 10,000 assignments does not stall
//! shard 0.
//!
//! Each batch also says whether the shard now has all its assignments, and whether the catalog is
//! *current*: newer than anything that an earlier run of this server has acted on. Until then, the
//! shard cannot conclude anything from a missing assignment.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::shard::Shard;
use crate::catalog::{Assignment, Change, Header, Record, Server, shard_of};
use crate::group::{Address, GroupId, NodeId};
use crate::protocol::{FeedState, Kind, Local, Update};

/// The committed part of the catalog that this server acts upon.
#[derive(Debug)]
pub(super) struct Feed {
    pub(super) header: Rc<Header>,
    pub(super) servers: BTreeMap<NodeId, Rc<Server>>,
    shards: Vec<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The latest unsent version of each assignment; `None` if it was deleted.
    changes: BTreeMap<GroupId, Option<Rc<Assignment>>>,
    sent: Flags,
}

/// The flags of the last [`FeedState`] that a shard was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Flags {
    /// The shard has been sent every assignment that concerns it.
    is_complete: bool,
    is_current: bool,
    /// The catalog will not change further unless another server takes part, so a standalone server
    /// can finish its start.
    is_recovered: bool,
}

/// What shard 0 knows about the catalog as a whole.
#[derive(Clone, Copy, Debug)]
pub(super) struct Readiness {
    /// The stored catalog has been read. No assignment is sent before that.
    pub(super) is_loaded: bool,
    pub(super) is_current: bool,
    pub(super) is_recovered: bool,
}

impl Feed {
    pub(super) fn new(shards: u32) -> Self {
        let shards = (0..shards).map(|_| Queue::default()).collect();
        Self { header: Rc::default(), servers: BTreeMap::new(), shards }
    }

    /// Takes in a committed change of one catalog record.
    pub(super) fn push(&mut self, shard: &Shard, change: Change) {
        match (change.old, change.new) {
            (_, Record::Header(header)) => self.header = header,
            (_, Record::Server(node, Some(server))) => drop(self.servers.insert(node, server)),
            (_, Record::Server(node, None)) => drop(self.servers.remove(&node)),
            (Record::Assignment(_, old), Record::Assignment(group, new)) => {
                let members = old.iter().chain(&new).flat_map(|assignment| assignment.members());
                for member in members.filter(|member| member.node == shard.view.node) {
                    // A `partition` is the id of a replica's storage, and decides its shard.
                    let index = shard_of(member.partition, shard.options.shards);
                    self.shards[index as usize].changes.insert(group, new.clone());
                }
            }
            (Record::Header(_) | Record::Server(..), Record::Assignment(..)) => {
                unreachable!("a change keeps its key")
            }
        }
    }

    /// Sends one batch to every shard for which something has changed. Returns whether more batches
    /// are left.
    pub(super) fn flush(&mut self, shard: &mut Shard, readiness: Readiness) -> bool {
        let Readiness { is_loaded, is_current, is_recovered } = readiness;
        for (index, queue) in (0..).zip(&mut self.shards) {
            let count = if is_loaded { CHANGES_PER_TURN } else { 0 };
            let batch = std::iter::from_fn(|| queue.changes.pop_first()).take(count);
            let changes: Vec<_> = batch
                .map(|(group, assignment)| (group, assignment.map(Rc::unwrap_or_clone)))
                .collect();
            let is_complete = is_loaded && queue.changes.is_empty();
            // Report `is_recovered` only with the shard's last batch. If the catalog is not loaded
            // and yet `is_recovered` is set, the catalog cannot advance, for example on a failed
            // disk. No batch will come then, and the server's start must not wait for one.
            let is_recovered = is_recovered && (is_complete || !is_loaded);
            let is_current = is_current && is_complete;
            let flags = Flags { is_complete, is_current, is_recovered };
            if std::mem::replace(&mut queue.sent, flags) == flags && changes.is_empty() {
                continue;
            }
            let ids = self.header.ids.clone();
            let state = FeedState { ids, is_complete, is_current, is_recovered };
            let to = Address { node: shard.view.node, shard: index };
            shard.send(to, Kind::Local, &Local::Update(Update { changes, state }));
        }
        is_loaded && self.shards.iter().any(|queue| !queue.changes.is_empty())
    }
}

const CHANGES_PER_TURN: usize = 128;
