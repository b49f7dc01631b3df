//! The records of the catalog: a `Server` for each member of the cluster, and an `Assignment` for
//! each Raft group.
//!
//! An assignment lists the group's replicas. The replicas that are not leaving are its *target*,
//! and the group's leader changes the Raft membership to match. For example, moving a replica from
//! C to D turns "A, B, C" into "A, B, C leaving, D joining". When the leader reports that this is
//! done, the assignment becomes "A, B, D", and C deletes its data.
//!
//! If a group loses its quorum for good, Raft cannot replace its replicas. The group then starts a
//! new epoch, either from one survivor or empty. Replicas that it leaves behind may hold the only
//! copy of acknowledged writes, so they are recorded as abandoned, and their data is kept.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::group::{GroupId, Member, NodeId, ReplicaId};
use crate::node::Create;

/// A named group and the servers that hold it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The id of the Raft group, which never changes.
    pub group: GroupId,
    /// The scope of `name`. JetStream uses the account.
    pub namespace: String,
    /// The name, which is unique in its namespace.
    pub name: String,
    /// Describes the group for this crate's user, JetStream. This crate does not interpret it.
    pub definition: Vec<u8>,
    /// Increases whenever the definition changes, from 1 and not always by 1.
    pub version: u64,
    /// What placement has to satisfy.
    pub spec: Spec,
    /// The cluster of the replicas that are not leaving.
    pub cluster: String,
    /// Every replica that may hold data. Outside a reconfiguration all are [`Stage::Member`].
    /// A lost replica comes before its replacement, which `controller::takeover` relies on.
    pub replicas: Vec<Replica>,
    /// Increases whenever the target membership changes, when a replica is given up or taken back,
    /// and when paused replicas are to resume.
    pub revision: u64,
    /// Increases whenever the group is forced onto a survivor or restarted empty.
    pub epoch: u64,
    /// The state before the reconfiguration that is in progress, if a user has requested it.
    /// Cancelling returns to this state.
    pub origin: Option<Origin>,
    /// The last recovery of a durable group that may have lost acknowledged writes.
    pub data_loss: Option<DataLoss>,
    /// Whether the group has lost so many replicas that only their return or an operator can make
    /// it continue.
    pub is_blocked: bool,
    /// Whether the epoch continues from a replica that had been abandoned.
    pub is_restored: bool,
    /// Whether the group has restarted empty, and no message has been reported since.
    pub(crate) is_blank: bool,
    /// Whether the group is *formed*, that is, known to have started in this epoch: a leader has
    /// made the Raft membership match the target, or the epoch continues from a restored replica.
    /// From then on, a replica without state needs a valid [`StartPermit`] to start empty.
    pub(crate) is_formed: bool,
    /// Whether an operator has agreed that the group continues without its lost replicas, even if
    /// they have the only copy of a write.
    pub(crate) may_force: bool,
    /// How the current epoch starts.
    pub(crate) seed: Seed,
    /// The replicas that the group has left behind, and whose data stays on disk, oldest first.
    pub abandoned: Vec<Abandoned>,
}

impl Assignment {
    /// An assignment without replicas.
    pub(crate) fn new(group: GroupId, request: Create) -> Self {
        let Create { namespace, name, definition, spec, .. } = request;
        Self {
            group,
            namespace,
            name,
            definition,
            version: 1,
            spec,
            cluster: String::new(),
            replicas: Vec::new(),
            revision: 0,
            epoch: 0,
            origin: None,
            data_loss: None,
            is_blocked: false,
            is_restored: false,
            is_blank: false,
            is_formed: false,
            may_force: false,
            seed: Seed::Founders(Vec::new()),
            abandoned: Vec::new(),
        }
    }

    /// The abandoned replicas that have another history than the group.
    pub fn conflicts(&self) -> impl Iterator<Item = &Abandoned> {
        self.abandoned.iter().filter(|record| record.standing == Standing::Conflicting)
    }

    /// Whether an operator has to choose between two histories of the group.
    pub fn has_conflict(&self) -> bool {
        self.conflicts().next().is_some()
    }

    pub(crate) fn change_standing(&mut self, from: Standing, to: Standing) {
        for record in self.abandoned.iter_mut().filter(|record| record.standing == from) {
            record.standing = to;
        }
    }

    /// Updates which replicas may be created empty. `unheard` are the replicas from which the
    /// group's leader has had no acknowledgement.
    ///
    /// While the group is not formed, those replicas get [`StartPermit::AnyBoot`]. A replica loses
    /// that permit once the leader has heard from it.
    pub(crate) fn update_permits(&mut self, unheard: &[ReplicaId]) {
        for at in 0..self.replicas.len() {
            self.replicas[at].permit = self.next_permit(&self.replicas[at], unheard);
        }
    }

    /// Whether [`update_permits`](Self::update_permits) would change anything.
    pub(crate) fn has_stale_permits(&self, unheard: &[ReplicaId]) -> bool {
        self.replicas.iter().any(|replica| replica.permit != self.next_permit(replica, unheard))
    }

    fn next_permit(&self, replica: &Replica, unheard: &[ReplicaId]) -> StartPermit {
        match (replica.permit, unheard.contains(&replica.member.replica)) {
            // The leader has committed an entry of its term without this replica, so a quorum of
            // the others has every committed entry, whatever the replica has done before.
            (_, true) if !self.is_formed => StartPermit::AnyBoot,
            (StartPermit::AnyBoot, false) => StartPermit::Spent,
            (permit, _) => permit,
        }
    }

    /// Whether the group has one replica, and had no more before a reconfiguration in progress.
    pub(crate) const fn is_unreplicated(&self) -> bool {
        self.spec.replicas == 1 && self.origin.is_none()
    }

    /// Whether the group restarts empty if no replica has any data. An unreplicated group may,
    /// because the restart is undone if its old replica returns. A volatile group may, because its
    /// data cannot return. Any other group needs an operator's consent.
    pub(crate) const fn may_restart_empty(&self) -> bool {
        self.is_unreplicated() || !self.spec.durable || self.may_force
    }

    pub(crate) fn has_losses(&self) -> bool {
        self.replicas.iter().any(|replica| replica.loss.is_some())
    }

    /// The replicas that the group has given up although they may still be running.
    pub(crate) fn removed_replicas(&self) -> impl Iterator<Item = ReplicaId> {
        let removed = self.replicas.iter().filter(|replica| replica.loss == Some(Loss::Removed));
        removed.map(|replica| replica.member.replica)
    }

    /// The lost replicas that an election does not wait for: an operator has given them up, and
    /// their data is already recorded as abandoned.
    pub(crate) fn given_up_voters(&self) -> impl Iterator<Item = ReplicaId> {
        let given_up = self.replicas.iter().filter(|replica| {
            self.may_force && !replica.may_have_data() && self.has_abandoned(replica)
        });
        given_up.map(|replica| replica.member.replica)
    }

    /// Whether a replica of this epoch is abandoned, although it has not left the group yet.
    pub(crate) fn has_abandoned(&self, replica: &Replica) -> bool {
        self.abandoned.iter().any(|record| record.member == replica.member)
    }

    /// Whether the membership differs from the target.
    pub fn is_reconfiguring(&self) -> bool {
        self.replicas.iter().any(|replica| replica.stage != Stage::Member)
    }

    /// The replicas that remain after the reconfiguration in progress.
    pub fn target(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|replica| replica.stage != Stage::Leaving)
    }

    /// The replica that runs on `node`. A server runs at most one per group.
    pub fn replica_on(&self, node: NodeId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.member.node == node && replica.loss.is_none())
    }

    pub(crate) fn replica(&self, id: ReplicaId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.member.replica == id)
    }

    /// Every partition that must not be deleted.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Member> {
        let abandoned = self.abandoned.iter().map(|record| &record.member);
        self.replicas.iter().map(|replica| &replica.member).chain(abandoned)
    }
}

/// A durable replica that its group has left behind. Its data is kept, but not served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Abandoned {
    /// The replica's last identity, and its location.
    pub member: Member,
    /// The name that the replica's server had.
    pub server: String,
    /// Why the replica is kept.
    pub standing: Standing,
    /// The last epoch that the replica belonged to.
    pub(crate) epoch: u64,
    /// The assignment's [`data_loss`](Assignment::data_loss) in that epoch.
    pub(crate) data_loss: Option<DataLoss>,
}

/// Why an abandoned replica is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// The replica belonged to a group that had restarted empty, and no message was reported for
    /// it. It is deleted once its server confirms that it is empty.
    Blank,
    /// The group has all committed entries of the replica. It is deleted once the group is rebuilt.
    Copied,
    /// The group has continued without the replica, and no operator has agreed to that. If the
    /// replica returns before the group has a new message, the group continues from it.
    Awaited,
    /// Both the replica and the group have messages that the other lacks.
    Conflicting,
    /// An operator has let the group continue without the replica, or the replica has diverged from
    /// a quorum.
    GivenUp,
}

/// The resources and constraints of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    /// The number of replicas, at least 1.
    pub replicas: usize,
    /// Whether the replicas are on disk rather than in memory. An update cannot change this.
    pub durable: bool,
    /// The bytes that each replica reserves on its server; 0 for none.
    pub reserved_bytes: u64,
    /// The required cluster.
    pub cluster: Option<String>,
    /// Required server tags, compared without case. A leading `!` excludes a tag.
    pub tags: Vec<String>,
}

/// One replica of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The replica's identity and location.
    pub member: Member,
    /// The replica's part in the reconfiguration in progress.
    pub stage: Stage,
    /// Why the replica will never run again; `None` while it is intact.
    pub loss: Option<Loss>,
    /// When the replica's server may create it.
    pub(crate) permit: StartPermit,
}

impl Replica {
    pub(crate) fn may_have_data(&self) -> bool {
        self.loss.is_none_or(|loss| loss == Loss::Damaged)
    }
}

/// Says when a server may create a replica empty, if it finds no partition for the replica.
///
/// A missing partition can mean that the replica is new, or that it has run before and lost its
/// data. In the second case it has forgotten its votes, and could vote twice in one term. So
/// without a valid permit, the server reports the replica as lost.
///
/// The permit is encoded as one integer. Three values are reserved, and all others are boot ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
pub(crate) enum StartPermit {
    /// Not yet. The server has been offline since the placement, so the replica cannot have run. It
    /// gets a permit when the server returns.
    Deferred,
    /// While the server runs under this boot id. A durable replica may also be created after a
    /// restart, until its group is formed.
    Boot(u64),
    /// Under any boot id. The leader of a new durable group has had no acknowledgement from the
    /// replica, so the group does not rely on it. Its server may have failed before it could store
    /// anything.
    AnyBoot,
    /// No longer. The replica had `AnyBoot`, and has acknowledged an entry since.
    Spent,
}

impl StartPermit {
    const DEFERRED: u64 = 0;
    const ANY_BOOT: u64 = u64::MAX;
    const SPENT: u64 = u64::MAX - 1;
}

impl From<u64> for StartPermit {
    fn from(code: u64) -> Self {
        match code {
            Self::DEFERRED => Self::Deferred,
            Self::ANY_BOOT => Self::AnyBoot,
            Self::SPENT => Self::Spent,
            boot => Self::Boot(boot),
        }
    }
}

impl From<StartPermit> for u64 {
    fn from(permit: StartPermit) -> Self {
        match permit {
            StartPermit::Deferred => StartPermit::DEFERRED,
            StartPermit::Boot(boot) => boot,
            StartPermit::AnyBoot => StartPermit::ANY_BOOT,
            StartPermit::Spent => StartPermit::SPENT,
        }
    }
}

/// The part of a replica in a reconfiguration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The replica is a voter and stays one.
    Member,
    /// The replica is being added.
    Joining,
    /// The replica is being removed, and keeps its data until that has committed.
    Leaving,
}

/// Why a replica will never run again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Loss {
    /// The data is absent: the server is back with another store, or the replica was in memory and
    /// the server restarted. The replica counts again if its store returns within the epoch.
    Wiped,
    /// The replica has data, but may have forgotten votes or entries.
    Damaged,
    /// An operator removed the replica or its server, which was offline then or has departed since.
    /// The replica may only be cut off, so the other replicas ignore it.
    Removed,
}

/// What a cancelled reconfiguration returns to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The earlier specification.
    pub spec: Spec,
    /// The earlier cluster.
    pub cluster: String,
    /// The earlier servers.
    pub nodes: Vec<NodeId>,
}

/// A recovery that may have lost acknowledged writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataLoss {
    /// The group continued from a replica that may lack writes: a survivor of a lost majority, a
    /// damaged only replica, one of two histories, or a leader that was elected without the
    /// replicas that an operator has given up.
    Forced,
    /// All replicas were lost, and the group restarted empty.
    Emptied,
    /// A replica had writes that the group's history lacks, as after a disk was rolled back. It was
    /// rebuilt, and its data is abandoned.
    Diverged,
}

/// How an epoch of a group starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Seed {
    /// The group starts empty, with these voters. The first voter campaigns.
    Founders(Vec<Member>),
    /// The group continues from the data of this replica, which is the only voter.
    Survivor(ReplicaId),
}

/// What a server declares about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// `server_name`. A server with a new node id and the name of an offline member replaces that
    /// member.
    pub name: String,
    /// The cluster name; empty for a standalone server.
    pub cluster: String,
    /// `server_tags`.
    pub tags: Vec<String>,
    /// The bytes that durable replicas may reserve.
    pub store_bytes_max: u64,
    /// The bytes that volatile replicas may reserve.
    pub memory_bytes_max: u64,
    /// The most replicated groups that the server takes part in; 0 for no limit.
    pub ha_assets_max: usize,
    /// A tag prefix in which the replicas of a group must differ. Placement uses the value that the
    /// metadata leader has configured.
    pub unique_tag: String,
    /// The highest [format level](crate::Node::format_level) that the server supports.
    pub format_level: u32,
}

/// A registered server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// The node id, which is random and persisted in the server's store.
    pub id: NodeId,
    /// The profile from the server's latest registration.
    pub profile: Profile,
    /// The server's number of shards.
    pub shards: u32,
    /// Whether the server is a member, and whether it takes replicas.
    pub state: ServerState,
    /// Whether the server's replicas are given up: it was replaced, or was offline when it was
    /// removed.
    pub(crate) is_gone: bool,
    /// Whether the metadata leader has checked all assignments since the server registered, so that
    /// the server has the replicas that were waiting for it.
    pub(crate) is_provisioned: bool,
    /// The server's last known boot id.
    pub(crate) boot: u64,
    /// The server's replica of the metadata group.
    pub(crate) metadata: Member,
    /// Whether the server follows the catalog and takes replicas, but never votes in the metadata
    /// group.
    #[serde(skip_serializing_if = "std::ops::Not::not", deserialize_with = "super::appended_flag")]
    pub is_observer: bool,
}

impl Server {
    /// Whether the server was removed while it was online, so that its replicas are to move.
    pub(crate) fn is_leaving(&self) -> bool {
        self.state == ServerState::Removed && !self.is_gone
    }
}

/// Whether a server takes replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerState {
    /// The server is a member and takes replicas.
    Active,
    /// The server takes no new replicas, until each replica that it has is assigned to another
    /// server.
    Evacuating,
    /// An operator removed the server. It may register again after a restart.
    Removed,
    /// Another server has taken over this server's name.
    Replaced,
    /// The server was evacuated. Until it restarts it is placement's last choice, because it is
    /// probably being retired.
    Evacuated,
}

impl ServerState {
    /// Whether the server counts as a member of the cluster.
    pub fn is_member(self) -> bool {
        match self {
            Self::Active | Self::Evacuating | Self::Evacuated => true,
            Self::Removed | Self::Replaced => false,
        }
    }

    pub(crate) fn takes_replicas(self) -> bool {
        matches!(self, Self::Active | Self::Evacuated)
    }
}

/// The replicas assigned to one server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The number of replicas.
    pub replicas: usize,
    /// The number of intact replicas that belong to groups with more than one replica.
    pub ha_assets: usize,
    /// The number of groups that the server was chosen to lead first.
    pub leaders: usize,
    /// The bytes reserved on disk.
    pub store_bytes: u64,
    /// The bytes reserved in memory.
    pub memory_bytes: u64,
}

impl fmt::Display for Assignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{} > {}'", self.namespace, self.name)
    }
}
