//! Tells an operator which servers a group is waiting for, and how to end the wait.
//!
//! Only a group's replicas know whether it has a leader, so the shards that host them report its
//! wait. If all replicas are on absent servers, shard 0 of every server reports the wait from the
//! catalog. Neither needs a metadata leader.
//!
//! A wait counts against the group, and never against the server that reports it; see `health`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use ringmesh_ring::Time;

use super::Node;
use crate::catalog::{Assignment, Replica, Stage};
use crate::group::GroupId;

/// What a group is waiting for. It is displayed as the text that follows the stream's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// Why the group needs the servers.
    pub cause: WaitCause,
    /// The names of the servers, in ascending order. Only [`WaitCause::OnlyCopy`] can have none.
    pub servers: Vec<String>,
    /// There is no metadata leader, without which no server can be removed.
    needs_rescue: bool,
}

/// Why a group waits for a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitCause {
    /// The group does not serve, and has a replica on the server, which has been offline for 5 s.
    Absent,
    /// The group [is blocked](Assignment::is_blocked), and the server has lost its replica.
    Lost,
    /// The group serves, but its reconfiguration cannot end: a new replica is on the server, which
    /// has been offline for 5 s.
    Joining,
    /// The group has one complete copy in memory, and serves again when the replica on any of the
    /// servers has caught up.
    SecondCopy,
    /// The group should have this many replicas, but acknowledges writes on one. Its other replicas
    /// have no servers, or are new and on servers that have been offline for 5 s.
    OnlyCopy(usize),
}

impl Wait {
    pub(crate) fn new<'a>(cause: WaitCause, servers: impl Iterator<Item = &'a str>) -> Self {
        let servers = servers.collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect();
        Self { cause, servers, needs_rescue: false }
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (servers, them, they_are, name) = match &self.servers[..] {
            [name] => (format!("server '{name}'"), "it", "it is", name.as_str()),
            names => (format!("servers '{}'", names.join("', '")), "them", "they are", "NAME"),
        };
        let rescue = if self.needs_rescue {
            " (after $JS.API.META.RESCUE, if no server has a metadata leader)"
        } else {
            ""
        };
        let way_out = format!(
            "start or reconnect {them}, or if {they_are} gone for good, run `nats server \
             cluster peer-remove {name}`{rescue}"
        );
        match self.cause {
            WaitCause::Absent => write!(
                f,
                "waits for {servers}: {way_out}, which gives up, in every stream, the messages \
                 that no other server has"
            ),
            WaitCause::Lost => write!(
                f,
                "waits for {servers}, because a replica is lost, and the others may lack \
                 acknowledged messages: start {them} with the old store. To accept the loss \
                 instead, send {{\"peer\":\"{name}\"}} to $JS.API.STREAM.PEER.REMOVE.<stream>, or \
                 stop {them} and then run `nats server cluster peer-remove {name}`"
            ),
            WaitCause::OnlyCopy(replicas) if self.servers.is_empty() => write!(
                f,
                "has only one copy, although it should have {replicas}: add servers, or set its \
                 replicas to 1"
            ),
            WaitCause::OnlyCopy(replicas) => write!(
                f,
                "has only one copy, although it should have {replicas}, and waits for {servers}: \
                 {way_out}. To keep one copy, set its replicas to 1"
            ),
            WaitCause::Joining => {
                write!(f, "serves, but its new replicas wait for {servers}: {way_out}")
            }
            WaitCause::SecondCopy => write!(
                f,
                "waits for {servers}, and serves again as soon as a second replica has caught up: \
                 keep this server running. If no such replica is online, {way_out}"
            ),
        }
    }
}

impl Node {
    /// What a group is waiting for, if it waits and this shard is one of those that report it.
    pub fn wait(&self, group: GroupId) -> Option<Wait> {
        let shard = &self.shard;
        let hosted = self.hosted(group);
        let assignment = hosted.or_else(|| self.catalog().get(group))?;
        let is_absent = |replica: &Replica| shard.view.absent.contains(&replica.member.node);
        let mut intact = assignment.replicas.iter().filter(|replica| replica.loss.is_none());
        let is_leaving = (assignment.replica_on(shard.view.node))
            .is_some_and(|replica| replica.stage == Stage::Leaving);
        let cause = match shard.groups.leader(group) {
            None if hosted.is_none() && !intact.all(is_absent) => return None,
            None if assignment.is_blocked => WaitCause::Lost,
            // A leader sends nothing to a replica that it has dropped, so only the replicas that
            // stay can tell whether there is a leader.
            None if is_leaving && !assignment.target().all(is_absent) => return None,
            Some(leader) if leader.node != shard.view.node => return None,
            Some(_) if shard.groups.is_serving(group) => match self.has_only_copy(assignment) {
                true => WaitCause::OnlyCopy(assignment.spec.replicas),
                false => WaitCause::Joining,
            },
            Some(_) if shard.groups.awaits_second_voter(group) => WaitCause::SecondCopy,
            // A leader does not serve while it has corrupt messages that an absent replica may have
            // intact.
            Some(_) | None => WaitCause::Absent,
        };
        let awaited = assignment.replicas.iter().filter(|replica| match cause {
            WaitCause::Absent => replica.may_have_data() && is_absent(replica),
            WaitCause::Lost => replica.loss.is_some(),
            WaitCause::Joining | WaitCause::OnlyCopy(_) => {
                replica.stage == Stage::Joining && is_absent(replica)
            }
            WaitCause::SecondCopy => replica.stage == Stage::Joining,
        });
        let names = awaited.filter_map(|replica| self.server_name(replica.member.node));
        let wait = Wait { needs_rescue: shard.view.leader.is_none(), ..Wait::new(cause, names) };
        (!wait.servers.is_empty() || matches!(cause, WaitCause::OnlyCopy(_))).then_some(wait)
    }

    /// Whether the local leader of a replicated group is its only voter, and no online server is
    /// getting another copy.
    fn has_only_copy(&self, assignment: &Assignment) -> bool {
        let view = &self.shard.view;
        let is_own_or_absent = |replica: &Replica| {
            replica.member.node == view.node || view.absent.contains(&replica.member.node)
        };
        assignment.spec.replicas > 1
            && assignment.target().all(is_own_or_absent)
            && self.status(assignment.group).is_some_and(|status| {
                status.voters.halves().all(|voters| voters == [status.identity.replica])
            })
    }

    /// How many [waits](Self::wait) this shard had about a second ago.
    pub const fn wait_count(&self) -> usize {
        self.wait_log.count
    }

    /// False if no group can have a lasting wait.
    fn may_have_waits(&self) -> bool {
        !self.shard.view.absent.is_empty() || !self.replicas.depleted().is_empty()
    }

    /// All [waits](Self::wait) that this shard reports.
    pub fn waits(&self) -> impl Iterator<Item = (&Rc<Assignment>, Wait)> {
        self.known_groups_after(GroupId(0))
            .filter(|assignment| {
                assignment.is_blocked
                    || self.replicas.depleted().contains(&assignment.group)
                    || !self.shard.view.absent.is_empty()
                    || self.shard.groups.awaits_second_voter(assignment.group)
            })
            .filter_map(|assignment| Some((assignment, self.wait(assignment.group)?)))
    }

    /// The whole catalog on shard 0, and the hosted groups on the other shards.
    fn known_groups_after(&self, cursor: GroupId) -> impl Iterator<Item = &Rc<Assignment>> {
        let first = cursor.0.checked_add(1).filter(|_| self.metadata.is_none());
        let hosted = first.into_iter().flat_map(|first| self.hosted_groups_from(GroupId(first)));
        self.catalog().after(cursor).chain(hosted)
    }
}

/// Logs each wait once, and counts the waits. While there can be any, it passes over the groups
/// every second.
#[derive(Debug, Default)]
pub(super) struct WaitLog {
    /// When the next batch of groups is due; `None` while no group can wait.
    due: Option<Time>,
    /// The last group that the running pass has examined.
    cursor: GroupId,
    /// The waits of the running pass, each with the number of consecutive passes that found it.
    current: BTreeMap<GroupId, (Wait, u8)>,
    previous: BTreeMap<GroupId, (Wait, u8)>,
    /// The number of waits that the last complete pass has found.
    count: usize,
}

impl WaitLog {
    pub(super) const fn next_deadline(&self) -> Option<Time> {
        self.due
    }

    /// Whether `poll` has anything to do.
    pub(super) fn is_due(&self, node: &Node) -> bool {
        self.due.map_or_else(|| node.may_have_waits(), |due| due <= node.shard.now)
    }

    /// Examines one batch of groups.
    pub(super) fn poll(&mut self, node: &Node) {
        if !node.may_have_waits() {
            *self = Self::default();
            return;
        }
        let mut groups = node.known_groups_after(self.cursor);
        for assignment in groups.by_ref().take(GROUPS_PER_TURN) {
            let group = assignment.group;
            self.cursor = group;
            let Some(wait) = node.wait(group) else { continue };
            let earlier = self.previous.remove(&group).filter(|(earlier, _)| *earlier == wait);
            let passes = earlier.map_or(1, |(_, passes)| passes.saturating_add(1));
            if passes == PASSES_BEFORE_LOG {
                tracing::warn!("JetStream stream {assignment} {wait}");
            }
            self.current.insert(group, (wait, passes));
        }
        if groups.next().is_some() {
            self.due = Some(node.shard.now + BATCH_INTERVAL);
        } else {
            self.due = Some(node.shard.now + PASS_INTERVAL);
            self.cursor = GroupId(0);
            self.previous = std::mem::take(&mut self.current);
            self.count = self.previous.len();
        }
    }
}

/// A wait is logged once it has lasted for 3 s. A shorter wait may end by itself: with an election,
/// or because the controller gives up a departed server. An operator who then followed the advice
/// and removed that server again could give up the only copy of another stream.
const PASSES_BEFORE_LOG: u8 = 4;
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// With [`BATCH_INTERVAL`], this spreads the work and the log lines for 10,000 groups over 1.6 s.
const GROUPS_PER_TURN: usize = 64;
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
