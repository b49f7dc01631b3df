//! The messages that nodes exchange besides those of their Raft groups.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::catalog::{self, Assignment, FORMAT, Ids, Loss, Phase, Profile};
use crate::group::{Address, GroupId, Member, NodeId, ReplicaId};
use crate::node::FRAME_HEADER_BYTES;

/// The start of every frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Envelope {
    pub(crate) kind: Kind,
    /// The sender's cluster id, or 0. Only heartbeats cross between clusters.
    pub(crate) cluster: u64,
    /// The sender's boot id. It identifies the frames of this very process.
    pub(crate) boot: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Raft = 0,
    Heartbeat = 1,
    Control = 2,
    Local = 3,
}

impl Envelope {
    pub(crate) fn encode(self) -> [u8; FRAME_HEADER_BYTES] {
        let mut header = [0; FRAME_HEADER_BYTES];
        header[..2].copy_from_slice(&[FORMAT, self.kind as u8]);
        header[2..10].copy_from_slice(&self.cluster.to_le_bytes());
        header[10..].copy_from_slice(&self.boot.to_le_bytes());
        header
    }

    /// Splits a frame into its envelope and its body.
    pub(crate) fn parse(frame: &Bytes) -> Option<(Self, Bytes)> {
        let [FORMAT, kind, rest @ ..] = frame.first_chunk::<FRAME_HEADER_BYTES>()? else {
            return None;
        };
        let kinds = [Kind::Raft, Kind::Heartbeat, Kind::Control, Kind::Local];
        let envelope = Self {
            kind: *kinds.get(usize::from(*kind))?,
            cluster: u64::from_le_bytes(*rest.first_chunk()?),
            boot: u64::from_le_bytes(*rest.last_chunk()?),
        };
        Some((envelope, frame.slice(FRAME_HEADER_BYTES..)))
    }
}

/// What every server broadcasts about itself. It doubles as the request to be registered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    pub(crate) node: NodeId,
    pub(crate) boot: u64,
    pub(crate) profile: Profile,
    pub(crate) shards: u32,
    /// The highest format that the sender supports.
    pub(crate) format: u32,
    pub(crate) membership: Option<ClusterMembership>,
    /// The phase of the sender's cluster. `None` until its metadata replica has that state.
    pub(crate) phase: Option<Phase>,
    /// The last clusters that the sender knows to have been dissolved.
    pub(crate) dissolved: Vec<u64>,
    /// The number of members in the sender's catalog.
    pub(crate) servers: usize,
    /// The servers that the sender's catalog has a record of, if its epoch is unattended. Appended
    /// by [`Self::encode`].
    #[serde(skip)]
    pub(crate) known: Vec<NodeId>,
    pub(crate) is_current: bool,
    /// The sender knows of a server or a cluster whose heartbeats it does not receive.
    pub(crate) misses_peers: bool,
    pub(crate) is_writable: bool,
    pub(crate) progress: Progress,
    /// The sender never votes in the metadata group. Appended by [`Self::encode`].
    #[serde(skip)]
    pub(crate) is_observer: bool,
}

impl Heartbeat {
    /// The body of a heartbeat frame. The fields that were added within the format follow the
    /// report, where older servers ignore them, and are omitted if they have their defaults.
    pub(crate) fn encode(&self, report: Option<&[u8]>) -> Bytes {
        if self.is_observer || !self.known.is_empty() {
            encode(&(self, report, self.is_observer, &self.known))
        } else {
            encode(&(self, report))
        }
    }

    /// Returns the heartbeat and its report, or `None` if any part is malformed.
    pub(crate) fn parse(body: &[u8]) -> Option<(Self, Option<Vec<u8>>)> {
        let ((mut heartbeat, report), appendix): ((Self, _), _) = catalog::decode_prefix(body)?;
        if !appendix.is_empty() {
            (heartbeat.is_observer, heartbeat.known) = postcard::from_bytes(appendix).ok()?;
        }
        Some((heartbeat, report))
    }
}

/// The part of a heartbeat that changes all the time, and triggers nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) applied: u64,
    /// The term and the index of the last entry that the sender's metadata replica has, or had
    /// before damage.
    pub(crate) last: (u64, u64),
    pub(crate) store_bytes: u64,
    pub(crate) memory_bytes: u64,
}

/// A server's membership in a cluster and its metadata group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterMembership {
    pub(crate) cluster: u64,
    /// The epoch of the metadata group, which every rescue raises.
    pub(crate) epoch: u64,
    pub(crate) metadata: Member,
}

impl ClusterMembership {
    /// Whether the epoch began with an automatic recovery from the loss of a majority, which no
    /// operator has agreed to.
    pub(crate) const fn is_unattended(self) -> bool {
        self.epoch & UNATTENDED_BIT != 0
    }

    /// Begins an epoch whose number is `epoch`, except for the bit that records `is_unattended`.
    pub(crate) const fn begin_epoch(&mut self, epoch: u64, is_unattended: bool) {
        self.epoch = if is_unattended { epoch | UNATTENDED_BIT } else { epoch & !UNATTENDED_BIT };
    }
}

/// A message between the controller and a shard. All are repeated until they have had an effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Control {
    /// A shard's reports to the controller.
    Reports(Vec<(GroupId, Report)>),
    /// A request from the controller at this address for a [`Report::Position`] of each replica.
    Probes(Address, Vec<(GroupId, ReplicaId)>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Report {
    /// The membership equals the target of this revision.
    Reached { epoch: u64, revision: u64 },
    /// The replica cannot run.
    Lost(ReplicaId, Loss),
    /// The state of a replica; `None` if it has no usable state.
    Position(ReplicaId, Option<Position>),
}

/// How much of its group's history a replica has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The term and the index of the replica's last entry.
    pub(crate) last: (u64, u64),
    /// Like `last`, but including the entries that the replica has dropped because they follow
    /// damage.
    pub(crate) last_seen: (u64, u64),
    pub(crate) applied: u64,
    /// Both halves of the replica's configuration. Empty if it is not running.
    pub(crate) voters: [Vec<ReplicaId>; 2],
}

/// A message from shard 0 to a shard of the same server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Local {
    View(View),
    Update(Update),
    /// A server has come online, with this many shards.
    Connected(NodeId, u32),
    Disconnected(NodeId),
}

/// What every shard knows of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct View {
    pub(crate) node: NodeId,
    /// The cluster id, or 0.
    pub(crate) cluster: u64,
    pub(crate) leader: Option<NodeId>,
    pub(crate) is_observer: bool,
    /// The id and name of every registered server.
    pub(crate) servers: Vec<(NodeId, String)>,
}

/// Committed changes of the assignments that concern one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Update {
    /// `None` for a deleted assignment.
    pub(crate) changes: Vec<(GroupId, Option<Assignment>)>,
    pub(crate) state: FeedState,
}

/// How far a shard can rely on the assignments that it has received.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FeedState {
    pub(crate) ids: Ids,
    /// The shard has every assignment that mentions it, as of `ids`.
    pub(crate) is_complete: bool,
    /// The catalog lists this boot, so it is later than anything that earlier boots acted upon.
    pub(crate) is_current: bool,
    /// Nothing more is to be expected without a peer.
    pub(crate) is_recovered: bool,
}

pub(crate) fn encode<T: Serialize>(message: &T) -> Bytes {
    catalog::encode(message).into()
}

/// Marks an epoch that began with an automatic recovery.
const UNATTENDED_BIT: u64 = 1;
/// The maximum number of reports or probes in one frame.
pub(crate) const BATCH_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bootstrap::Identity;

    #[test]
    fn the_appendix_of_a_heartbeat_may_be_absent_but_not_malformed() {
        let plain = Heartbeat::default();
        let full = Heartbeat { is_observer: true, known: vec![NodeId(7)], ..plain.clone() };
        let short = plain.encode(None);
        let long = full.encode(None);
        assert_eq!(long, [&short[..], &[1, 1, 7]].concat());
        assert_eq!(Heartbeat::parse(&short), Some((plain, None)));
        assert_eq!(Heartbeat::parse(&[&long[..], b"later"].concat()), Some((full, None)));
        for appendix in [&[1][..], &[1, 1], &[2, 0]] {
            assert_eq!(Heartbeat::parse(&[&short[..], appendix].concat()), None, "{appendix:?}");
        }
    }

    #[test]
    fn an_appended_flag_may_be_absent_but_not_malformed() {
        let record = encode(&Identity::default());
        for (flag, expected) in [(&[][..], Some(false)), (&[1], Some(true)), (&[2], None)] {
            let identity = catalog::decode::<Identity>(&[&record[..], flag].concat());
            assert_eq!(identity.map(|identity| identity.is_observer), expected, "{flag:?}");
        }
    }
}
