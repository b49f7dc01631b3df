//! The state of a stream besides its messages, in the key-value table of its partition.
//!
//! The leader writes every change through to the table, which is replicated and checkpointed with
//! the messages. A new leader, or the same server after a restart, loads the stream from it. The
//! keys are listed in `docs/storage.md`.

use base::fields::{Fields, Reader};
use base::secrets::Secrets;
use serde::{Deserialize, Serialize};
use storage::Partition;

use super::Stream;
use super::config::StreamConfig;
use super::messages::Messages;
use crate::core::Core;
use crate::mirror::config::SourceProgress;

/// What the catalog knows of a stream.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Definition {
    /// The name of its account.
    pub(crate) account: Box<str>,
    pub(crate) config: StreamConfig,
    /// Nanoseconds since the Unix epoch.
    pub(crate) created: u64,
    /// Increases with each update.
    pub(crate) version: u64,
    /// It is hidden until a backup has been uploaded.
    pub(crate) is_restoring: bool,
    /// What [`Stream::encode_consumers`] has returned, in case the stream restarts
    /// empty. Only the catalog has it, and treats it as opaque.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) consumers: String,
    /// The epoch of the stream's group, if that continues from a replica that had been abandoned.
    #[serde(skip)]
    pub(crate) restored_epoch: Option<u64>,
}

/// A key of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Key<'a> {
    /// A [`Definition`] as JSON. A new leader's catalog may lag behind it.
    Definition,
    /// The key of the digests of message ids.
    DigestSecret,
    /// Removals that have begun.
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
    /// The reply subjects of a consumer's long pull requests.
    Inboxes(&'a str),
    /// How far a source has been copied.
    Source(&'a str),
    /// The name of a source's consumer on its origin.
    SourceConsumer(&'a str),
    /// A page of message ids, by its first sequence.
    Ids(u64),
    /// When the TTL of a message expires.
    Expiry(u64),
    /// The next firing time and the subject of the schedule that a message defines.
    Schedule(u64),
}

/// The prefix of the keys whose number grows with the messages. They are loaded incrementally.
const PER_MESSAGE: u8 = b'm';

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
            Self::Inboxes(name) => named(b'w', name),
            Self::Source(key) => named(b's', key),
            Self::SourceConsumer(key) => named(b'n', key),
            Self::Ids(page) => numbered(b'i', page),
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
            [b'w', rest @ ..] => Self::Inboxes(name(rest)?),
            [b's', rest @ ..] => Self::Source(name(rest)?),
            [b'n', rest @ ..] => Self::SourceConsumer(name(rest)?),
            [PER_MESSAGE, b'i', rest @ ..] => Self::Ids(number(rest)?),
            [PER_MESSAGE, b'e', rest @ ..] => Self::Expiry(number(rest)?),
            [PER_MESSAGE, b's', rest @ ..] => Self::Schedule(number(rest)?),
            _ => return None,
        })
    }
}

impl Definition {
    /// The definition in a partition's table, unless the stream has never had a leader.
    pub(crate) fn load(partition: &Partition) -> Result<Option<Self>, String> {
        let value = partition.value(&Key::Definition.encode());
        let definition = value.map(|json| serde_json::from_slice(&json)).transpose();
        definition.map_err(|error| format!("invalid definition: {error}"))
    }
}

impl Messages {
    /// Assigns a sequence to a message that is not stored.
    pub(crate) fn skip(&self, seq: u64, time: u64) {
        self.skip_to(seq);
        self.put(&Key::LastSkipped.encode(), &time.to_le_bytes());
    }

    /// The timestamp of the last message, even if that was [skipped](Self::skip).
    pub(crate) fn last_time(&self) -> u64 {
        let skipped = self.value(&Key::LastSkipped.encode()).and_then(|it| it.try_into().ok());
        self.totals().last_time.max(skipped.map_or(0, u64::from_le_bytes))
    }
}

/// The key of a stream's message id digests, which is created if there is none.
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

/// Keys that one step of [`Stream::load_step`] visits.
const KEYS_PER_STEP: usize = 16;

impl Stream {
    /// The partition, unless nothing would ever read its table: that of a memory stream on a
    /// standalone server.
    pub(crate) fn table(&self) -> Option<&Partition> {
        self.is_persisted.then_some(&self.messages)
    }

    pub(crate) fn delete_key(&self, key: Key<'_>) {
        self.table().inspect(|table| table.delete(&key.encode()));
    }

    pub(crate) fn save_definition(&self) {
        let Some(table) = self.table() else { return };
        let definition = Definition {
            account: self.account_name.clone(),
            config: self.config.clone(),
            created: self.created,
            version: self.version,
            is_restoring: !self.is_complete,
            consumers: String::new(),
            restored_epoch: None,
        };
        let json = serde_json::to_vec(&definition).expect("a definition has only string keys");
        table.put(&Key::Definition.encode(), &json);
    }

    pub(crate) fn set_source_progress(&mut self, key: &str, progress: SourceProgress) {
        if let Some(table) = self.table() {
            let mut value = Vec::new();
            Fields(&mut value).number(progress.seq).bytes(progress.identity.as_bytes());
            if progress.latest > 0 {
                Fields(&mut value).number(progress.latest);
            }
            table.put(&Key::Source(key).encode(), &value);
        }
        self.source_tracker.update(key, progress);
    }

    /// Loads the consumers and sources, and starts the tasks that load the rest.
    pub(crate) fn load(&mut self, core: &mut Core) -> Result<(), String> {
        let table: Partition = self.messages.clone();
        let mut entries = Vec::new();
        for prefix in [Key::Consumer(""), Key::Source(""), Key::LastMessageId] {
            table.for_each(&prefix.encode(), &mut |key, value| {
                entries.push((key.to_vec(), value.to_vec()));
            });
        }
        for (key, value) in entries {
            self.load_entry(core, &key, &value)?;
        }
        self.resume_tasks(core, &table.value(&Key::Intents.encode()).unwrap_or_default())
    }

    /// Loads a few of the per-message keys after `after`. Returns whether there are more.
    pub(super) fn load_step(&mut self, core: &mut Core, after: &mut Vec<u8>) -> bool {
        let entries = self.messages.values_after(&[PER_MESSAGE], after, KEYS_PER_STEP);
        let has_more = entries.len() == KEYS_PER_STEP;
        for (key, value) in entries {
            core.charge(4 + value.len() / 16);
            if let Err(error) = self.load_entry(core, &key, &value) {
                tracing::error!("Stream {} ignores a part of its state: {error}", self.config.name);
            }
            *after = key;
        }
        has_more
    }

    fn load_entry(&mut self, core: &mut Core, key: &[u8], value: &[u8]) -> Result<(), String> {
        let mut fields = Reader(value);
        match Key::decode(key).ok_or("unknown key")? {
            Key::Consumer(name) => self.load_consumer(core, name, fields)?,
            Key::Source(key) => {
                let (seq, identity) = (fields.number()?, fields.text()?.into());
                let latest = if fields.0.is_empty() { 0 } else { fields.number()? };
                self.source_tracker.update(key, SourceProgress { seq, identity, latest });
            }
            Key::LastMessageId => self.last_msg_id = value.into(),
            Key::Ids(page) => self.ids.load_page(page, fields)?,
            // The former leader had not finished deleting it after a purge.
            key @ (Key::Expiry(seq) | Key::Schedule(seq)) if seq < self.messages.first_seq() => {
                self.delete_key(key);
            }
            Key::Expiry(seq) => drop(self.expiring.insert((fields.number()?, seq))),
            Key::Schedule(seq) => self.schedules.load(seq, fields)?,
            Key::Definition
            | Key::DigestSecret
            | Key::Intents
            | Key::LastSkipped
            | Key::RestoredEpoch
            | Key::Progress(_)
            | Key::Inboxes(_)
            | Key::SourceConsumer(_) => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip() {
        let named = [
            Key::Consumer("a"),
            Key::Progress("a"),
            Key::Source("a > >"),
            Key::SourceConsumer("a"),
        ];
        let numbered = [Key::Ids(1), Key::Expiry(u64::MAX), Key::Schedule(256)];
        let single = [
            Key::Definition,
            Key::DigestSecret,
            Key::Intents,
            Key::LastMessageId,
            Key::LastSkipped,
            Key::RestoredEpoch,
        ];
        for key in named.into_iter().chain(numbered).chain(single) {
            assert_eq!(Key::decode(&key.encode()), Some(key));
        }
    }
}
