//! What a durable replica persists beside its log.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::history::Position;
use super::membership::Membership;
use super::{Failure, Identity};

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
    /// The lowest index that a snapshot may have. The log, which a snapshot replaces, holds nothing
    /// committed beyond this index, and a partly installed snapshot holds nothing newer.
    pub(super) snapshot_index_min: u64,
    /// The history that a partly installed snapshot belongs to, which the log does not show.
    pub(super) snapshot_position: Option<Position>,
    /// The founding or forced membership. It holds until the partition has a later one.
    pub(super) membership: Membership,
    /// Lost sequence ranges that no other replica has either.
    pub(super) accepted_losses: Vec<(u64, u64)>,
}

impl HardState {
    pub(super) fn new(identity: Identity, membership: Membership) -> Self {
        Self {
            identity,
            // The library panics when it rejects a pre-vote in term 0.
            term: 1,
            vote: 0,
            commit: 0,
            has_joined: membership.is_valid(),
            snapshot_index_min: 0,
            snapshot_position: None,
            membership,
            accepted_losses: Vec::new(),
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        postcard::to_extend(self, vec![VERSION]).expect("a hard state serializes").into()
    }

    /// `None` if nothing has been persisted.
    pub(super) fn parse(bytes: &[u8]) -> Result<Option<Self>, Failure> {
        match bytes.split_first() {
            None => Ok(None),
            Some((&VERSION, bytes)) => {
                postcard::from_bytes(bytes).map(Some).map_err(|_| Failure::InvalidState)
            }
            Some(_) => Err(Failure::InvalidState),
        }
    }
}

const VERSION: u8 = 1;
