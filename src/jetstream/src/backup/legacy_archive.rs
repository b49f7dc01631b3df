//! The backup format of nats-server up to 2.14: a tar archive of its file store.
//!
//! The configuration comes first, then the message blocks, then three files per consumer. We do
//! not verify the checksums in these files, because the archive arrives compressed with S2, whose
//! frames have checksums too.
//!
//! ```text
//! meta.inf                  the stream's configuration
//! msgs/<number>.blk         a message block: records, one after the other
//! obs/<consumer>/meta.inf   a consumer's configuration
//! obs/<consumer>/o.dat      a consumer's delivery state
//! ```
//!
//! `BLOCK` is unrelated to message blocks: it is the 512 bytes of a tar header.

use ringmesh_base::backup::block::Record;
use ringmesh_base::backup::legacy::{BLOCK, ConsumerFile, TarHeader, pax_path};
use ringmesh_base::memory::StateMemory;
use serde::Deserialize;

use super::archive::{
    ConsumerState, Entry, MESSAGE_TOO_LONG, NAME_MAX, PendingState, StoredConsumer, StoredMessage,
};
use crate::consumer::SequencePair;
use crate::consumer::config::ConsumerConfig;
use crate::json::Stamp;

/// An incremental parser.
#[derive(Default)]
pub(crate) struct LegacyArchive {
    /// The current file.
    file: File,
    /// The remaining bytes of its content and padding.
    left: u64,
    padding: u64,
    /// The next file's name, from a PAX header.
    long_name: Option<String>,
    /// The creation time and configuration of the consumer whose state follows.
    consumer: Option<(u64, ConsumerConfig)>,
    is_finished: bool,
    memory: StateMemory,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum File {
    #[default]
    None,
    /// A PAX extended header.
    Attributes,
    /// The stream's `meta.inf`, which has its configuration.
    Stream,
    Messages,
    /// A consumer's `meta.inf`, which has its configuration.
    Consumer,
    /// The `o.dat` of the consumer with this name, which has its delivery state.
    Progress(String),
    /// `errors.txt`, which nats-server adds to a failed backup.
    Errors,
    Other,
}

/// The fields that `meta.inf` adds to a configuration.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Created {
    name: String,
    #[serde(alias = "Created")]
    created: Stamp,
}

/// The size limit of a configuration, which is twice the largest request that can define it.
const FILE_MAX: u64 = 2 << 20;
/// A consumer's state takes up to this many times the size of its file once it is decoded.
const STATE_EXPANSION: usize = 32;
/// The size of an empty message record.
const RECORD_MIN: usize = 30;

impl LegacyArchive {
    pub(crate) fn new(memory: StateMemory) -> Self {
        Self { memory, ..Self::default() }
    }

    /// Returns the next entry, if any, and the bytes consumed. `(None, 0)` requests more input.
    /// `message_max` limits the size of a message's headers and payload.
    pub(crate) fn read(
        &mut self,
        bytes: &[u8],
        message_max: usize,
    ) -> Result<(Option<Entry>, usize), String> {
        // Skip the content of a file that we do not need, and the padding after any file.
        let skips = if self.left > 0 { self.file == File::Other } else { self.padding > 0 };
        if skips {
            return Ok((None, self.skip(bytes)));
        }
        if self.left > 0 {
            return self.read_file(bytes, message_max);
        }
        if self.is_finished {
            return Ok((Some(Entry::End), 0));
        }
        let Some(header) = bytes.first_chunk::<BLOCK>() else { return Ok((None, 0)) };
        match TarHeader::parse(header)? {
            Some(header) => self.begin_file(header)?,
            None => self.is_finished = true,
        }
        Ok((None, BLOCK))
    }

    fn skip(&mut self, bytes: &[u8]) -> usize {
        let left = if self.left > 0 { &mut self.left } else { &mut self.padding };
        let passed = (*left).min(bytes.len() as u64);
        *left -= passed;
        usize::try_from(passed).unwrap_or(0)
    }

    fn begin_file(&mut self, header: TarHeader) -> Result<(), String> {
        self.left = header.size;
        self.padding = header.padding();
        let name = self.long_name.take().unwrap_or(header.name);
        // We never use the name as a path, so `..` could do no harm. But no server writes such an
        // archive, so reject it.
        if name.split('/').any(|step| step == "..") {
            return Err("unexpected content".into());
        }
        self.file = match header.kind {
            b'x' => File::Attributes,
            b'0' | 0 => File::of(&name),
            _ => File::Other,
        };
        let max = match self.file {
            File::Messages | File::Other => return Ok(()),
            // The state is decoded before it is charged, so it must fit in any case.
            File::Progress(_) => {
                FILE_MAX.max((self.memory.transient_limit() / STATE_EXPANSION) as u64)
            }
            File::None | File::Attributes | File::Stream | File::Consumer | File::Errors => {
                FILE_MAX
            }
        };
        if self.left > max {
            return Err(format!("{name} is too long, maximum allowed is {max}"));
        }
        Ok(())
    }

    fn read_file(
        &mut self,
        bytes: &[u8],
        message_max: usize,
    ) -> Result<(Option<Entry>, usize), String> {
        if self.file == File::Messages {
            return self.read_record(bytes, message_max);
        }
        let len = usize::try_from(self.left).unwrap_or(usize::MAX);
        let Some(body) = bytes.get(..len) else { return Ok((None, 0)) };
        self.left = 0;
        let bad = |error: serde_json::Error| error.to_string();
        let entry = match &self.file {
            File::Attributes => {
                self.long_name = pax_path(body);
                None
            }
            File::Stream => {
                let Created { name, created } = serde_json::from_slice(body).map_err(bad)?;
                Some(Entry::Created { name, created: created.0.unix_nanos() })
            }
            File::Consumer => {
                // The file is one JSON object, with the consumer's configuration and the fields
                // that the file store adds to it. Remove those fields, and parse the rest as the
                // configuration.
                let meta: Created = serde_json::from_slice(body).map_err(bad)?;
                let mut value: serde_json::Value = serde_json::from_slice(body).map_err(bad)?;
                if let Some(fields) = value.as_object_mut() {
                    let is_config = |name: &str| !matches!(name, "created" | "Created" | "Name");
                    fields.retain(|name, value| is_config(name) && !value.is_null());
                }
                let config = serde_json::from_value(value).map_err(bad)?;
                self.consumer = Some((meta.created.0.unix_nanos(), config));
                None
            }
            File::Progress(name) => {
                let state = read_progress(body)?;
                let (created, config) = self.consumer.take().ok_or("a consumer has no settings")?;
                let name = name.clone();
                Some(Entry::Consumer(Box::new(StoredConsumer { name, created, config, state })))
            }
            File::Errors => return Err(String::from_utf8_lossy(body).into_owned()),
            File::None | File::Messages | File::Other => None,
        };
        Ok((entry, len))
    }

    /// Reads a message or a tombstone.
    fn read_record(
        &mut self,
        bytes: &[u8],
        message_max: usize,
    ) -> Result<(Option<Entry>, usize), String> {
        let bad = || "a message cannot be read".to_owned();
        let Some(len) = Record::stated_len(bytes) else { return Ok((None, 0)) };
        if len > RECORD_MIN + NAME_MAX + message_max {
            return Err(MESSAGE_TOO_LONG.into());
        }
        if len < RECORD_MIN || len as u64 > self.left {
            return Err(bad());
        }
        let Some(record) = bytes.get(..len) else { return Ok((None, 0)) };
        self.left -= len as u64;
        let record = Record::parse(record).ok_or_else(bad)?;
        if record.is_tombstone() {
            return Ok((Some(Entry::Removed(record.seq())), len));
        }
        Ok((record.is_message().then(|| Entry::Message(StoredMessage::from(&record))), len))
    }
}

impl From<&Record<'_>> for StoredMessage {
    fn from(record: &Record<'_>) -> Self {
        Self {
            seq: record.seq(),
            time: record.time,
            subject: record.subject.to_vec(),
            header_len: record.header_len,
            body: [record.body, b"\r\n"].concat(),
        }
    }
}

impl File {
    fn of(name: &str) -> Self {
        let mut steps = name.split('/');
        match (steps.next(), steps.next(), steps.next()) {
            (Some("meta.inf"), None, _) => Self::Stream,
            (Some("errors.txt"), None, _) => Self::Errors,
            (Some("msgs"), Some(block), None) if block.ends_with(".blk") => Self::Messages,
            (Some("obs"), Some(_), Some("meta.inf")) => Self::Consumer,
            (Some("obs"), Some(consumer), Some("o.dat")) => Self::Progress(consumer.to_owned()),
            _ => Self::Other,
        }
    }
}

/// Decodes a consumer's `o.dat`.
pub(crate) fn read_progress(bytes: &[u8]) -> Result<ConsumerState, String> {
    let file = ConsumerFile::parse(bytes).ok_or("a consumer's progress cannot be read")?;
    let pair = |(consumer_seq, stream_seq)| SequencePair {
        consumer_seq,
        stream_seq,
        ..SequencePair::default()
    };
    let pending = |(seq, sequence, timestamp)| (seq, PendingState { sequence, timestamp });
    let redelivered = |(seq, count): (u64, u64)| (seq, u32::try_from(count).unwrap_or(u32::MAX));
    Ok(ConsumerState {
        ack_floor: pair(file.ack_floor),
        delivered: pair(file.delivered),
        pending: file.pending.into_iter().map(pending).collect(),
        redelivered: file.redelivered.into_iter().map(redelivered).collect(),
        ..ConsumerState::default()
    })
}
