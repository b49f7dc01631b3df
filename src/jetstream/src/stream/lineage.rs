//! Tells a mirror or source which messages of a restored stream it has copied before.
//!
//! A stream's *identity* is a hash of its creation time, and a source starts over when that
//! changes. A restore must change it: if the backup ends at message 60 and the source has copied up
//! to 100, the new messages 61 to 100 would otherwise be skipped. But starting over would copy 1 to
//! 60 twice. So the identity of a restored stream is `<hash>.<ancestor>.<last restored sequence>`,
//! where the *ancestor* is the identity of the stream that was created rather than restored. The
//! source then resumes after 60. Other servers only compare identities, whatever their form.
//!
//! A backup of nats-server does not name its ancestor. The operator has restored it under the name
//! that the source reads, so it counts as that stream. A message that is newer than all of the
//! source's copies is copied in any case.

use ringmesh_proto::route::node_hash;
use ringmesh_ring::WallTime;
use serde::{Deserialize, Serialize};

use crate::json::Stamp;

/// What a stream was restored from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    /// The creation time of the ancestor in Unix nanoseconds, if the backup has it.
    pub(crate) ancestor: Option<u64>,
    /// The last sequence of the backup.
    pub(crate) last_seq: u64,
}

/// The identity of a stream with this creation time.
pub(crate) fn identity(created: WallTime, lineage: Option<Lineage>) -> String {
    let hash_of = |created| node_hash(&Stamp(created).to_string());
    let Some(Lineage { ancestor, last_seq }) = lineage else { return hash_of(created) };
    let ancestor = ancestor.map(WallTime::from_unix_nanos).map(hash_of).unwrap_or_default();
    format!("{}.{ancestor}.{last_seq}", hash_of(created))
}

/// The sequence up to which the stream with the identity `new` was restored from a backup of the
/// stream `old`, or of its ancestor. `None` if the two are unrelated.
pub(crate) fn restored_seq(old: &str, new: &str) -> Option<u64> {
    let mut parts = new.split('.').skip(1);
    let (ancestor, last_seq) = (parts.next()?, parts.next()?.parse().ok()?);
    let is_related = ancestor.is_empty() || old.split('.').take(2).any(|part| part == ancestor);
    is_related.then_some(last_seq)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_streams_with_one_ancestor_share_messages() {
        let created = |nanos| identity(WallTime::from_unix_nanos(nanos), None);
        let restored = |nanos, ancestor, last_seq| {
            identity(WallTime::from_unix_nanos(nanos), Some(Lineage { ancestor, last_seq }))
        };
        for (old, new, expected) in [
            (created(1), created(2), None),
            (created(1), restored(2, Some(1), 60), Some(60)),
            (created(1), restored(2, Some(9), 60), None),
            (created(1), restored(2, None, 60), Some(60)),
            (restored(2, Some(1), 60), restored(3, Some(1), 70), Some(70)),
            (restored(2, None, 60), restored(3, Some(2), 70), Some(70)),
            (restored(2, Some(1), 60), created(3), None),
        ] {
            assert_eq!(restored_seq(&old, &new), expected, "{old} {new}");
        }
    }
}
