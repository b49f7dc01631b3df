//! The state of a stream besides its messages, in the key-value table of its partition.
//!
//! The leader writes every change through to the table, which is replicated and checkpointed with
//! the messages. A new leader, or the same server after a restart, loads the stream from it. The
//! keys are listed in `docs/internals/storage.md`.

use ringmesh_base::secrets::Secrets;
use ringmesh_ring::WallTime;
use ringmesh_storage::Partition;
use serde::{Deserialize, Serialize};

use super::config::StreamConfig;
use super::lineage::Lineage;
use super::messages::Messages;
use crate::codec::{self, InvalidState};
use crate::time::unix_nanos;

/// A stream's entry in the catalog.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Definition {
    /// The name of its account.
    pub(crate) account: Box<str>,
    pub(crate) config: StreamConfig,
    #[serde(with = "unix_nanos")]
    pub(crate) created: WallTime,
    /// Set if the stream was restored from a backup. It is stored only in the stream's partition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lineage: Option<Lineage>,
    /// Increases with each update.
    pub(crate) version: u64,
    /// The stream is being restored, and is hidden until its backup has been uploaded.
    pub(crate) is_restoring: bool,
    /// The backup of the durable consumers, from
    /// [`Consumers::encode`](crate::consumer::table::Consumers::encode), in case the stream
    /// restarts empty. It is stored only in the catalog, which does not interpret it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) consumers: String,
    /// Set if an operator has restored the stream from an old replica that its Raft group had
    /// continued without.
    ///
    /// The value is the group's epoch, which tells one such restore from the next.
    #[serde(skip)]
    pub(crate) restored_epoch: Option<u64>,
}

/// A key of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Key<'a> {
    /// A [`Definition`] as JSON. It may be newer than the definition in a new leader's catalog.
    Definition,
    /// The secret key from which the digests of message ids are computed.
    DigestSecret,
    /// The bulk removals that have begun, so that the next leader can finish them.
    Intents,
    LastMessageId,
    /// When interest retention last dropped a message on arrival.
    LastSkipped,
    /// The last [`Definition::restored_epoch`] that a leader has seen.
    RestoredEpoch,
    /// A consumer's creation time and configuration.
    Consumer(&'a str),
    /// A checkpoint of a consumer's delivery state, and the changes since.
    Progress(&'a str),
    /// The [page set](crate::consumer::pages) and the totals of a consumer with a large state.
    Summary(&'a str),
    /// The part of a consumer's checkpoint for the stream sequences from `start` on.
    Page {
        set: u64,
        start: u64,
    },
    /// The number of the newest page set.
    LastPageSet,
    /// The reply subjects of a consumer's pull requests that have heartbeats.
    Inboxes(&'a str),
    /// The largest pull request of an ordered consumer.
    LargestPull(&'a str),
    /// How far a source has been copied.
    Source(&'a str),
    /// The name of a source's consumer on its origin.
    SourceConsumer(&'a str),
    /// A page of message ids, by its first sequence.
    Ids(u64),
    /// A range of MQTT QoS 2 messages that this stream has stored, and must not store again. The
    /// number is the first of their sequences in the stream where they waited for PUBREL.
    Released(u64),
    /// When the TTL of a message expires.
    Expiry(u64),
    /// The next firing time and the subject of the schedule that a message defines.
    Schedule(u64),
}

/// The prefix of the keys of which there can be as many as there are messages. A stream loads them
/// a few at a time.
pub(super) const PER_MESSAGE: u8 = b'm';
/// The prefix of [`Key::Page`].
pub(crate) const PAGES: u8 = b'h';

impl<'a> Key<'a> {
    pub(crate) fn encode(self) -> Vec<u8> {
        let named = |tag: u8, name: &str| [&[tag], name.as_bytes()].concat();
        let numbered = |tag: u8, seq: u64| [&[PER_MESSAGE, tag], &seq.to_be_bytes()[..]].concat();
        match self {
            Self::Definition => vec![b'd'],
            Self::DigestSecret => vec![b'k'],
            Self::Intents => vec![b'i'],
            Self::LastMessageId => vec![b'l'],
            Self::LastSkipped => vec![b't'],
            Self::RestoredEpoch => vec![b'r'],
            Self::Consumer(name) => named(b'c', name),
            Self::Progress(name) => named(b'p', name),
            Self::Summary(name) => named(b'g', name),
            Self::Page { set, start } => {
                [&[PAGES][..], &set.to_be_bytes(), &start.to_be_bytes()].concat()
            }
            Self::LastPageSet => vec![b'o'],
            Self::Inboxes(name) => named(b'w', name),
            Self::LargestPull(name) => named(b'b', name),
            Self::Source(key) => named(b's', key),
            Self::SourceConsumer(key) => named(b'n', key),
            Self::Ids(page) => numbered(b'i', page),
            Self::Released(seq) => numbered(b'q', seq),
            Self::Expiry(seq) => numbered(b'e', seq),
            Self::Schedule(seq) => numbered(b's', seq),
        }
    }

    pub(crate) fn decode(key: &'a [u8]) -> Option<Self> {
        let name = |name| std::str::from_utf8(name).ok();
        let number = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_be_bytes);
        Some(match key {
            b"d" => Self::Definition,
            b"k" => Self::DigestSecret,
            b"i" => Self::Intents,
            b"l" => Self::LastMessageId,
            b"t" => Self::LastSkipped,
            b"r" => Self::RestoredEpoch,
            [b'c', rest @ ..] => Self::Consumer(name(rest)?),
            [b'p', rest @ ..] => Self::Progress(name(rest)?),
            [b'g', rest @ ..] => Self::Summary(name(rest)?),
            [PAGES, rest @ ..] => {
                let (set, start) = rest.split_at_checked(size_of::<u64>())?;
                Self::Page { set: number(set)?, start: number(start)? }
            }
            b"o" => Self::LastPageSet,
            [b'w', rest @ ..] => Self::Inboxes(name(rest)?),
            [b'b', rest @ ..] => Self::LargestPull(name(rest)?),
            [b's', rest @ ..] => Self::Source(name(rest)?),
            [b'n', rest @ ..] => Self::SourceConsumer(name(rest)?),
            [PER_MESSAGE, b'i', rest @ ..] => Self::Ids(number(rest)?),
            [PER_MESSAGE, b'q', rest @ ..] => Self::Released(number(rest)?),
            [PER_MESSAGE, b'e', rest @ ..] => Self::Expiry(number(rest)?),
            [PER_MESSAGE, b's', rest @ ..] => Self::Schedule(number(rest)?),
            _ => return None,
        })
    }
}

impl Definition {
    /// The definition in a partition's table, unless the stream has never had a leader.
    pub(crate) fn load(partition: &Partition) -> Result<Option<Self>, InvalidState> {
        let value = partition.value(&Key::Definition.encode());
        let definition = value.map(|json| serde_json::from_slice(&json)).transpose();
        definition.map_err(InvalidState::Definition)
    }
}

impl Messages {
    /// Assigns a sequence to a message that is not stored.
    pub(crate) fn skip(&self, seq: u64, time: WallTime) {
        self.skip_to(seq);
        self.put(&Key::LastSkipped.encode(), &codec::encode(&time.unix_nanos()));
    }

    /// The timestamp of the last message, even if that was [skipped](Self::skip).
    pub(crate) fn last_time(&self) -> WallTime {
        let skipped =
            self.value(&Key::LastSkipped.encode()).and_then(|value| codec::decode(&value).ok());
        WallTime::from_unix_nanos(self.totals().last_time.max(skipped.unwrap_or(0)))
    }
}

/// The secret key for a stream's message id digests. It is created and stored if the table has
/// none.
pub(super) fn digest_key(table: Option<&Partition>, secrets: &mut Secrets) -> [u64; 2] {
    let key = Key::DigestSecret.encode();
    let stored = table.and_then(|table| table.value(&key)?.try_into().ok());
    let bytes: [u8; 16] = stored.unwrap_or_else(|| {
        let bytes = secrets.bytes();
        table.inspect(|table| table.put(&key, &bytes));
        bytes
    });
    let (halves, _) = bytes.as_chunks();
    [u64::from_le_bytes(halves[0]), u64::from_le_bytes(halves[1])]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip() {
        let named = [
            Key::Consumer("a"),
            Key::Progress("a"),
            Key::Summary("a"),
            Key::Page { set: 1, start: 2 },
            Key::LargestPull("a"),
            Key::Source("a > >"),
            Key::SourceConsumer("a"),
        ];
        let numbered = [Key::Ids(1), Key::Released(2), Key::Expiry(u64::MAX), Key::Schedule(256)];
        let single = [
            Key::Definition,
            Key::DigestSecret,
            Key::Intents,
            Key::LastMessageId,
            Key::LastSkipped,
            Key::LastPageSet,
            Key::RestoredEpoch,
        ];
        for key in named.into_iter().chain(numbered).chain(single) {
            assert_eq!(Key::decode(&key.encode()), Some(key));
        }
    }
}
