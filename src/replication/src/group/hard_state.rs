//! What a durable replica persists besides its log: Raft's term and vote, and the facts that it
//! must not forget in a restart, such as who it is and whether it has fully joined its group.
//!
//! A snapshot is installed into the partition piece by piece, so a restart can find it half done.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::history::Position;
use super::membership::Membership;
use super::{Failure, Identity};
use crate::node::METADATA;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct HardState {
    pub(super) identity: Identity,
    pub(super) term: u64,
    pub(super) vote: u64,
    /// A lower bound of the commit index. It never exceeds the entries that were written before
    /// this state.
    pub(super) commit: u64,
    /// False until a replica that joins an existing group has a durable snapshot.
    pub(super) has_joined: bool,
    /// The lowest index that the replica accepts for a snapshot. A snapshot replaces the log, so it
    /// must include everything that the log has committed. It must also be at least as new as the
    /// data that an interrupted snapshot has left in the partition.
    pub(super) snapshot_index_min: u64,
    /// The index of a partly installed snapshot, and the hash of its sender's log up to that index.
    /// Our own log still has the old entries, so it cannot tell which log the snapshot's data is
    /// from.
    pub(super) snapshot_position: Option<Position>,
    /// The membership with which the group was founded or forced. It is in force until the
    /// partition has applied a later membership.
    pub(super) membership: Membership,
    /// The first and last stream sequence of each range of messages that this replica has lost to
    /// corruption, and that no other replica has either. No further repair is tried for them.
    pub(super) accepted_losses: Vec<(u64, u64)>,
    /// It is encoded after the other fields, and only if the replica has ever deferred a sync.
    #[serde(skip)]
    pub(super) syncs: Syncs,
}

/// What a replica may have forgotten; see `replica::deferral`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Syncs {
    /// The replica may have acknowledged entries that are not synced.
    pub(super) is_deferring: bool,
    /// The replica is unsure while its last entry has a lower term. It is reset to 0 if the leader
    /// of the preceding term has given the replica its log back.
    pub(super) sure_from_term: u64,
}

impl HardState {
    pub(super) fn new(identity: Identity, membership: Membership) -> Self {
        Self {
            identity,
            // The Raft library panics when it rejects a pre-vote in term 0.
            term: 1,
            vote: 0,
            commit: 0,
            // A replica that founds or forces a group knows the members. A replica that joins an
            // existing group starts with an empty membership, which is not valid.
            has_joined: membership.is_valid(),
            snapshot_index_min: 0,
            snapshot_position: None,
            membership,
            accepted_losses: Vec::new(),
            syncs: Syncs::default(),
        }
    }

    /// Makes a replica unsure if it was deferring its syncs when its process ended. Returns whether
    /// it was, in which case the caller must save the state before it sends any message.
    pub(super) fn distrust_deferred_log(&mut self) -> bool {
        let was_deferring = self.syncs.is_deferring;
        if was_deferring {
            self.syncs = Syncs { is_deferring: false, sure_from_term: self.term.saturating_add(1) };
        }
        was_deferring
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = postcard::serialize_with_flavor(self, vec![VERSION]);
        if self.syncs != Syncs::default() {
            bytes = bytes.and_then(|bytes| postcard::serialize_with_flavor(&self.syncs, bytes));
        }
        bytes.expect("a hard state serializes").into()
    }

    /// `None` if nothing has been persisted.
    pub(super) fn parse(bytes: &[u8]) -> Result<Option<Self>, Failure> {
        match bytes.split_first() {
            None => Ok(None),
            Some((&VERSION, bytes)) => {
                let invalid = |_| Failure::InvalidState;
                let (mut state, rest) =
                    postcard::take_from_bytes::<Self>(bytes).map_err(invalid)?;
                if !rest.is_empty() {
                    state.syncs = postcard::from_bytes(rest).map_err(invalid)?;
                }
                Ok(Some(state))
            }
            Some(_) => Err(Failure::InvalidState),
        }
    }
}

/// Whether a partition holds the only replica of a stream, as of its last checkpoint. This is for
/// [`Options::is_only_copy`](ringmesh_storage::Options::is_only_copy).
///
/// The metadata group is left out. Its founder is alone until a checkpoint has the other members,
/// and the cluster itself notices if no server has the metadata.
#[must_use]
pub fn is_only_copy(hard_state: &[u8], annotation: &[u8]) -> bool {
    let Ok(Some(hard)) = HardState::parse(hard_state) else { return false };
    let applied = Membership::parse(annotation)
        .filter(|applied| applied.index > hard.membership.index || !hard.membership.is_valid());
    hard.identity.group != METADATA
        && hard.has_joined
        && applied.as_ref().unwrap_or(&hard.membership).is_only_member(hard.identity.replica)
}

const VERSION: u8 = 1;
