//! The files of a Raft group of nats-server: `<system account>/_js_/<group>/`.
//!
//! The import of a stopped nats-server cluster reads these files for two purposes. It replays the
//! metadata group to learn which streams and consumers exist, and it compares log positions to find
//! the most up-to-date replica of each.
//!
//! The log is stored like a stream. Each log entry is one record, whose sequence is the entry's
//! index. So `is_message` on a record says that it holds a log entry, whatever that entry's
//! commands are.

use std::path::{Path, PathBuf};

use highway::HighwayHash;
use ringmesh_base::backup::block::hasher;
use ringmesh_base::varint;
use ringmesh_transport::s2;

use super::blocks::Blocks;
use super::cipher::Keyring;
use super::layout::list;
use super::{Error, Result};

/// One server's member of a group.
pub(super) struct RaftGroup {
    directory: PathBuf,
    name: String,
    log: Blocks,
    /// The latest snapshot.
    snapshot: Option<(Position, PathBuf)>,
}

/// The term and index of a log entry. As in an election, the greater position is more up to date.
pub(super) type Position = (u64, u64);

/// The id of a server.
pub(super) type Peer = [u8; 8];

/// The bytes before the commands of an entry: its leader, its term, the commit index, the position
/// of the previous entry, and the number of commands.
const ENTRY_HEADER_LEN: usize = 42;
/// The type of a command for the state machine. The other types concern Raft itself.
const NORMAL: u8 = 0;
// The first byte after `NORMAL` in a stream's log: the commands that store a message.
const MESSAGE: u8 = 4;
const COMPRESSED_MESSAGE: u8 = 14;
const BATCH_COMMIT: u8 = 17;
/// Guards against a damaged length. It is twice the largest `max_payload`.
const MESSAGE_BYTES_MAX: usize = 128 << 20;

impl RaftGroup {
    /// Opens the group `name` among the `groups` of a server. A group without files is empty.
    pub(super) fn open(groups: &Path, name: &str, keyring: &Keyring) -> Result<Self> {
        let directory = groups.join(name);
        let parse = |(file, path): (String, PathBuf)| {
            let (term, index) = file.strip_prefix("snap.")?.split_once('.')?;
            Some(((term.parse().ok()?, index.parse().ok()?), path))
        };
        let snapshot = list(&directory.join("snapshots"))?.into_iter().filter_map(parse).max();
        let log = Blocks::list(&directory, name, &keyring.of(name))?.strict();
        Ok(Self { log, directory, name: name.into(), snapshot })
    }

    /// The position of the last entry.
    pub(super) fn position(&self) -> Result<Position> {
        let mut last = self.snapshot_position();
        self.log.visit_tail(&mut |record| {
            // The term follows the leader's 8-byte id.
            let term = record.body.get(8..).and_then(<[u8]>::first_chunk);
            if let Some(term) = term
                && record.is_message()
            {
                last = last.max((u64::from_le_bytes(*term), record.seq()));
            }
            Ok(())
        })?;
        Ok(last)
    }

    /// For a stream's group, the latest timestamp of the stream messages that the last log entries
    /// store; zero if they store none.
    pub(super) fn last_message_time(&self) -> Result<u64> {
        let mut last = 0;
        self.log.visit_tail(&mut |record| {
            if !record.is_message() {
                return Ok(());
            }
            let commands = commands(record.body).unwrap_or_default();
            let times = commands
                .iter()
                .filter_map(|command| message_time(command.strip_prefix(&[NORMAL])?));
            last = times.fold(last, u64::max);
            Ok(())
        })?;
        Ok(last)
    }

    /// The members of the group, as far as this member knows.
    pub(super) fn peers(&self) -> Result<Vec<Peer>> {
        let path = self.directory.join("peers.idx");
        let bytes = std::fs::read(&path).map_err(Error::io(&path))?;
        // The ids follow two 32-bit counts.
        Ok(bytes.get(8..).unwrap_or_default().as_chunks().0.to_vec())
    }

    /// The state in the snapshot; empty without one.
    pub(super) fn snapshot(&self) -> Result<Vec<u8>> {
        let Some((_, path)) = &self.snapshot else { return Ok(Vec::new()) };
        let bytes = std::fs::read(path).map_err(Error::io(path))?;
        let state = bytes.split_last_chunk().and_then(|(body, checksum)| {
            if hasher(&self.name).hash64(body).to_le_bytes() != *checksum {
                return None;
            }
            // The state follows the position and the list of peers.
            split_prefixed(body.get(16..)?).map(|(_, state)| state)
        });
        state.map(<[u8]>::to_vec).ok_or_else(|| Error::corrupt(path, "it fails its checksum"))
    }

    /// Yields the commands after the snapshot. The last commands may be uncommitted.
    pub(super) fn replay(&self, apply: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let (_, mut applied) = self.snapshot_position();
        self.log.visit_all(&mut |record| {
            if !record.is_message() || record.seq() <= applied {
                return Ok(());
            }
            applied += 1;
            let commands = if record.seq() == applied { commands(record.body) } else { None };
            let commands = commands.ok_or_else(|| {
                Error::corrupt(&self.directory, format!("entry {applied} is missing or invalid"))
            })?;
            commands
                .iter()
                .filter_map(|command| command.strip_prefix(&[NORMAL]))
                .try_for_each(&mut *apply)
        })
    }

    fn snapshot_position(&self) -> Position {
        self.snapshot.as_ref().map_or((0, 0), |(position, _)| *position)
    }
}

/// Splits a log entry into its commands, each beginning with its type. `None` if it is malformed.
fn commands(entry: &[u8]) -> Option<Vec<&[u8]>> {
    let (header, mut rest) = entry.split_at_checked(ENTRY_HEADER_LEN)?;
    let mut commands = Vec::new();
    for _ in 0..u16::from_le_bytes(*header.last_chunk()?) {
        let command;
        (command, rest) = split_prefixed(rest)?;
        commands.push(command);
    }
    Some(commands)
}

/// The timestamp in a command that stores a message; `None` for other commands. Of an atomic batch,
/// only the last message counts, whose command is `BATCH_COMMIT`.
fn message_time(mut command: &[u8]) -> Option<u64> {
    // The batch's id and the position in the batch precede an ordinary command.
    if let Some(rest) = command.strip_prefix(&[BATCH_COMMIT]) {
        let (id_len, rest) = rest.split_first_chunk()?;
        command = rest.get(usize::from(u16::from_le_bytes(*id_len))..)?;
        let _batch_seq = varint::parse(&mut command).ok()?;
    }
    // The expected sequence precedes the timestamp.
    let time = |message: &[u8]| Some(u64::from_le_bytes(*message.get(8..)?.first_chunk()?));
    match command.split_first()? {
        (&MESSAGE, message) => time(message),
        (&COMPRESSED_MESSAGE, block) => time(&s2::decode_block(block, MESSAGE_BYTES_MAX).ok()?),
        _ => None,
    }
}

/// Splits off a field that begins with its 32-bit length.
fn split_prefixed(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*len) as usize)
}
