//! What a [redirected](super::redirect) message has learnt from the shards of this server.
//!
//! A shard knows that another has a link with members, but not whether that link has failed, is
//! barred, or leads to a server that has passed the message on. So a message may leave a shard with
//! a usable link for one that only seems to have a better one. It remembers the best link that it
//! has passed over, and returns there if the other shards have none as good.

use ringmesh_base::ids::{ShardId, ShardSet};

/// The shards of this server that have passed a message on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tried {
    shards: ShardSet,
    exit: Option<Exit>,
}

/// The best link that one of those shards could have taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Exit {
    shard: ShardId,
    /// The drawbacks of that way; less is better.
    cost: u16,
}

impl Tried {
    /// No shard has passed the message on.
    pub const NONE: Self = Self { shards: ShardSet::NONE, exit: None };
    /// The size of the encoding in a mailbox.
    pub(crate) const BYTES: u32 = 16;

    pub(super) const fn contains(self, shard: ShardId) -> bool {
        self.shards.contains(shard)
    }

    /// Adds `shard`, whose best link has this `cost`; `None` if it has no link.
    pub(super) fn with(self, shard: ShardId, cost: Option<usize>) -> Self {
        let own = cost.and_then(|cost| Some(Exit { shard, cost: cost.try_into().ok()? }));
        // What the shard has offered before may have failed since.
        let other = self.exit.filter(|exit| exit.shard != shard);
        let exit = own.into_iter().chain(other).min_by_key(|exit| exit.cost);
        Self { shards: self.shards | ShardSet::of(shard), exit }
    }

    /// The shard with the best link, if that costs less than `cost` and the shard is not `here`.
    pub(super) fn exit_below(self, cost: usize, here: ShardId) -> Option<ShardId> {
        let exit = self.exit.filter(|exit| usize::from(exit.cost) < cost)?;
        (exit.shard != here).then_some(exit.shard)
    }

    pub(crate) fn encode(self) -> [u8; Self::BYTES as usize] {
        let shards: u64 = self.shards.iter().map(|shard| 1_u64 << shard.0).sum();
        let exit = self.exit.map_or([0; 4], |exit| [1, exit.shard.0, exit.cost, 0]);
        let mut bytes = [0; _];
        bytes[..8].copy_from_slice(&shards.to_le_bytes());
        bytes[8..].copy_from_slice(exit.map(u16::to_le_bytes).as_flattened());
        bytes
    }

    /// The inverse of [`encode`](Self::encode).
    #[cold]
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let is_set = |shard: &u16| bytes[usize::from(shard / 8)] & 1 << (shard % 8) != 0;
        let word = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
        let exit = (word(8) != 0).then(|| Exit { shard: ShardId(word(10)), cost: word(12) });
        Self { shards: (0..64).filter(is_set).map(ShardId).collect(), exit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_link_is_remembered_until_its_shard_loses_it() {
        let [first, second, last] = [0, 9, 63].map(ShardId);
        let tried = Tried::NONE.with(first, Some(7)).with(second, Some(300)).with(last, None);
        for tried in [Tried::NONE, tried, Tried::NONE.with(last, Some(300))] {
            assert_eq!(Tried::decode(&tried.encode()), tried);
        }
        assert_eq!([7, 8].map(|cost| tried.exit_below(cost, last)), [None, Some(first)]);
        assert_eq!(tried.exit_below(8, first), None);
        assert_eq!(tried.with(first, None).exit_below(usize::MAX, last), None);
    }
}
