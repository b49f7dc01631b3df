//! The metadata of a nats-server cluster: which streams and consumers exist.
//!
//! A server that was offline still has the files of what was deleted meanwhile, and nothing in them
//! distinguishes a stream from a later stream of the same name. So the conversion reads each
//! server's replica of the metadata group. A server's own metadata says which streams its files
//! belong to, and the most up-to-date metadata says which streams still exist.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use ringmesh_transport::s2;
use serde::Deserialize;
use serde_json::Value;

use super::blocks::decompress_stream;
use super::cipher::Keyring;
use super::layout::Layout;
use super::raft::{Peer, Position, RaftGroup};
use super::{Error, Result};
use crate::json::Stamp;

/// The metadata of the servers to convert.
#[derive(Default)]
pub(super) struct Cluster {
    /// By the index of their directories. Standalone servers have none.
    servers: BTreeMap<usize, Server>,
    /// The server whose metadata is the most up to date.
    latest: usize,
    keyring: Keyring,
}

/// A stream, or one of its consumers.
#[derive(Clone, Copy)]
pub(super) struct Asset<'a> {
    pub(super) account: &'a str,
    pub(super) stream: &'a str,
    pub(super) consumer: Option<&'a str>,
}

/// How up to date one server's replica of an asset is.
#[derive(Clone, Copy, Default)]
pub(super) struct Standing {
    /// False if the server's metadata does not list the asset, so its files may belong to an
    /// earlier asset of the same name.
    pub(super) is_assigned: bool,
    /// The end of its log; zero if the asset is not replicated.
    pub(super) log: Position,
    /// Whether the server's metadata has the same configuration and placement for the asset as the
    /// most up-to-date metadata.
    pub(super) is_current: bool,
    /// For a replicated stream, the timestamp of the last message in its log.
    pub(super) last_logged: u64,
}

struct Server {
    /// The directory of its Raft groups.
    groups: PathBuf,
    position: Position,
    peers: Vec<Peer>,
    /// By account and name.
    streams: BTreeMap<(String, String), StreamAssignments>,
}

#[derive(Default)]
struct StreamAssignments {
    stream: Assignment,
    consumers: BTreeMap<String, Assignment>,
}

/// What the metadata says of a stream or consumer.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Assignment {
    created: String,
    group: Group,
    /// The configuration, as JSON. Parsed, it would take several times the memory.
    pub(super) config: String,
}

#[derive(Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Group {
    name: String,
    peers: Option<Vec<String>>,
    /// `file` or `memory`.
    store: String,
}

/// The assignment of a stream or consumer, as nats-server encodes it.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Encoded {
    client: Client,
    created: String,
    group: Option<Group>,
    /// The configuration of a stream, or the name of a consumer's stream.
    stream: Value,
    /// The name and configuration of a consumer.
    name: String,
    consumer: Value,
    /// Only in a snapshot.
    #[serde(rename = "Consumers")]
    consumers: Option<Vec<Self>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Client {
    acc: String,
    /// The exporting account, if the request has passed a service import.
    svc: String,
}

const METADATA_GROUP: &str = "_meta_";
/// Guards against a damaged length. It holds the definitions of a million consumers.
const SNAPSHOT_BYTES_MAX: usize = 1 << 30;
const ASSIGN_STREAM: u8 = 0;
const ASSIGN_CONSUMER: u8 = 1;
const REMOVE_STREAM: u8 = 2;
const REMOVE_CONSUMER: u8 = 3;
const ASSIGN_COMPRESSED_CONSUMER: u8 = 9;
const UPDATE_STREAM: u8 = 11;

const FOREIGN: &str = "this is not a server of the same cluster as the other directories. Import \
    each cluster or standalone server into a store_dir of its own";
const SEVERAL_GROUPS: &str = "another account has cluster metadata, too, as after a change of \
    system_account. On every server, move `_js_` of all but the present system account out of \
    store_dir";
const UNASSIGNED: &str = "the cluster's metadata does not list this stream. If it was deleted, \
    move it out of store_dir. If the server has since run standalone, move `_js_` away instead";

impl Cluster {
    pub(super) fn read(layouts: &[Layout], keyring: &Keyring) -> Result<Self> {
        let mut servers = BTreeMap::new();
        let mut system_account = None;
        for (index, Layout { directory, groups, .. }) in layouts.iter().enumerate() {
            for path in groups.iter().filter(|path| path.join(METADATA_GROUP).is_dir()) {
                // All servers must use the same system account, because the log positions of
                // different metadata groups cannot be compared.
                let account = path.strip_prefix(directory).ok();
                if *system_account.get_or_insert(account) != account {
                    return Err(Error::Refused(path.clone(), SEVERAL_GROUPS));
                }
                servers.insert(index, Server::read(path, keyring)?);
            }
        }
        let Some((&latest, server)) = servers.iter().max_by_key(|(_, server)| server.position)
        else {
            return Ok(Self::default());
        };
        // A directory with streams must belong to the same cluster as the most up-to-date server,
        // so their metadata groups must have at least one peer in common.
        for (index, layout) in layouts.iter().enumerate().filter(|(index, _)| *index != latest) {
            let mut peers = servers.get(&index).into_iter().flat_map(|server| &server.peers);
            if !layout.streams.is_empty() && !peers.any(|peer| server.peers.contains(peer)) {
                return Err(Error::Refused(layout.directory.clone(), FOREIGN));
            }
        }
        Ok(Self { servers, latest, keyring: keyring.clone() })
    }

    /// Whether there is no cluster metadata, because the directories belong to standalone servers.
    pub(super) fn is_absent(&self) -> bool {
        self.servers.is_empty()
    }

    /// The account, name and assignment of each stream.
    pub(super) fn streams(&self) -> impl Iterator<Item = (&(String, String), &Assignment)> {
        let streams = self.servers.get(&self.latest).into_iter().flat_map(|server| &server.streams);
        streams.map(|(key, assignments)| (key, &assignments.stream))
    }

    /// The name and assignment of each consumer of a stream.
    pub(super) fn consumers(
        &self,
        stream: Asset<'_>,
    ) -> impl Iterator<Item = (&String, &Assignment)> {
        let key = (stream.account.into(), stream.stream.into());
        let found = self.servers.get(&self.latest).and_then(|server| server.streams.get(&key));
        found.into_iter().flat_map(|assignments| &assignments.consumers)
    }

    pub(super) fn find(&self, asset: Asset<'_>) -> Option<&Assignment> {
        self.servers.get(&self.latest)?.find(asset)
    }

    /// The directory of the most up-to-date metadata, for error messages.
    pub(super) fn path(&self) -> PathBuf {
        let server = self.servers.get(&self.latest);
        server.map(|server| server.groups.join(METADATA_GROUP)).unwrap_or_default()
    }

    /// How up to date a server's files in `directory` are. `None` if they belong to a deleted
    /// stream or consumer.
    pub(super) fn standing(
        &self,
        server: usize,
        asset: Asset<'_>,
        directory: &Path,
    ) -> Result<Option<Standing>> {
        let Some(server) = self.servers.get(&server) else {
            // A standalone server has no metadata that its files could lag behind.
            return Ok(Some(Standing { is_current: true, ..Standing::default() }));
        };
        let (own, latest) = match (server.find(asset), self.servers[&self.latest].find(asset)) {
            (Some(own), Some(latest)) => (own, latest),
            // The asset exists, but this server's metadata does not list it. The files may belong
            // to an earlier asset of the same name, so they get the lowest standing.
            (None, Some(_)) => return Ok(Some(Standing::default())),
            // Neither this server's metadata nor the latest lists the stream. Nothing shows that it
            // was deleted, so it may hold live data: let the operator decide.
            (None, None) if asset.consumer.is_none() => {
                return Err(Error::Refused(directory.into(), UNASSIGNED));
            }
            // The latest metadata does not list the asset, so it has been deleted.
            (_, None) => return Ok(None),
        };
        // The asset was deleted and created again, and this server's files belong to the old asset.
        if !own.is_same_asset(latest) {
            return Ok(None);
        }
        let mut standing =
            Standing { is_assigned: true, is_current: own == latest, ..Standing::default() };
        let mut read_log = || {
            let group = RaftGroup::open(&server.groups, &latest.group.name, &self.keyring)?;
            standing.log = group.position()?;
            if asset.consumer.is_none() {
                standing.last_logged = group.last_message_time()?;
            }
            Ok(())
        };
        if latest.replicas() > 1 {
            match read_log() {
                // A replica with a damaged Raft log can still be used. It only ranks below the
                // others.
                Ok(()) | Err(Error::Corrupt(..)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Some(standing))
    }
}

impl std::fmt::Display for Asset<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} > {}", self.account, self.stream)?;
        self.consumer.map_or(Ok(()), |consumer| write!(f, " > {consumer}"))
    }
}

impl Server {
    fn read(groups: &Path, keyring: &Keyring) -> Result<Self> {
        Self::replay(groups, keyring).map_err(|error| match error {
            Error::Corrupt(path, reason) => Error::Metadata(path, reason),
            other => other,
        })
    }

    fn replay(groups: &Path, keyring: &Keyring) -> Result<Self> {
        let invalid = |reason| Error::Corrupt(groups.join(METADATA_GROUP), reason);
        let group = RaftGroup::open(groups, METADATA_GROUP, keyring)?;
        let position = group.position()?;
        let peers = group.peers()?;
        let mut server = Self { groups: groups.into(), position, peers, streams: BTreeMap::new() };
        server.restore(&group.snapshot()?).map_err(invalid)?;
        group.replay(&mut |command| server.apply(command).map_err(invalid))?;
        Ok(server)
    }

    fn restore(&mut self, snapshot: &[u8]) -> std::result::Result<(), String> {
        if snapshot.is_empty() {
            return Ok(());
        }
        let json =
            s2::decode_block(snapshot, SNAPSHOT_BYTES_MAX).map_err(|error| error.to_string())?;
        let streams: Vec<Encoded> =
            serde_json::from_slice(&json).map_err(|error| error.to_string())?;
        for mut stream in streams {
            let consumers = stream.consumers.take().into_iter().flatten();
            let consumers =
                consumers.map(|consumer| (consumer.name.clone(), consumer.into())).collect();
            let key = stream.stream_key();
            self.streams.insert(key, StreamAssignments { stream: stream.into(), consumers });
        }
        Ok(())
    }

    fn apply(&mut self, command: &[u8]) -> std::result::Result<(), String> {
        let (&operation, body) = command.split_first().ok_or("a command is empty")?;
        let is_compressed = operation == ASSIGN_COMPRESSED_CONSUMER;
        let json = if is_compressed { decompress_stream(body)? } else { body.to_vec() };
        let encoded: Encoded = serde_json::from_slice(&json).map_err(|error| error.to_string())?;
        let key = encoded.stream_key();
        let name = encoded.name.clone();
        let assignment = Assignment::from(encoded);
        match (operation, self.streams.get_mut(&key)) {
            (ASSIGN_STREAM, _) => self.streams.entry(key).or_default().stream = assignment,
            (UPDATE_STREAM, Some(found)) => found.stream = assignment,
            (REMOVE_STREAM, _) => _ = self.streams.remove(&key),
            (ASSIGN_CONSUMER | ASSIGN_COMPRESSED_CONSUMER, Some(found)) => {
                found.consumers.insert(name, assignment);
            }
            (REMOVE_CONSUMER, Some(found)) => {
                if found.consumers.get(&name).is_some_and(|known| known.is_same_asset(&assignment))
                {
                    found.consumers.remove(&name);
                }
            }
            // The stream that the command refers to does not exist.
            (UPDATE_STREAM | ASSIGN_CONSUMER | ASSIGN_COMPRESSED_CONSUMER | REMOVE_CONSUMER, _) => {
            }
            _ => return Err(format!("it has the unknown command {operation}")),
        }
        Ok(())
    }

    fn find(&self, Asset { account, stream, consumer }: Asset<'_>) -> Option<&Assignment> {
        let found = self.streams.get(&(account.into(), stream.into()))?;
        consumer.map_or(Some(&found.stream), |name| found.consumers.get(name))
    }
}

impl Assignment {
    /// Nanoseconds since the Unix epoch.
    pub(super) fn created(&self) -> Option<u64> {
        Some(Stamp::from(self.created.parse::<jiff::Timestamp>().ok()?).0.unix_nanos())
            .filter(|time| *time > 0)
    }

    pub(super) fn replicas(&self) -> usize {
        self.group.peers.as_ref().map_or(0, Vec::len)
    }

    pub(super) fn is_in_memory(&self) -> bool {
        self.group.store == "memory"
    }

    /// Whether two assignments describe the same stream or consumer. One matching field is enough,
    /// because scaling can rename the group, and a repeated create request can change the creation
    /// time.
    fn is_same_asset(&self, other: &Self) -> bool {
        self.created == other.created || self.group.name == other.group.name
    }
}

impl Encoded {
    fn stream_key(&self) -> (String, String) {
        let Client { acc, svc } = &self.client;
        let name = self.stream.as_str().or_else(|| self.stream["name"].as_str());
        (if svc.is_empty() { acc } else { svc }.clone(), name.unwrap_or_default().into())
    }
}

impl From<Encoded> for Assignment {
    fn from(Encoded { created, group, stream, consumer, .. }: Encoded) -> Self {
        let config = if consumer.is_null() { stream } else { consumer }.to_string();
        Self { created, group: group.unwrap_or_default(), config }
    }
}
