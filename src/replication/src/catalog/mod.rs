//! The catalog: the cluster's list of servers and streams.
//!
//! It consists of *records*, each of which is one key in the table of the metadata group's
//! partition:
//!
//! - a `Server` for each member of the cluster;
//! - an `Assignment` for each Raft group, which says on which servers its replicas belong;
//! - one `Header`, with the state of the cluster as a whole.
//!
//! `Catalog` holds the records in memory, with two indexes: assignments by name, and the load that
//! they put on each server. The submodule `table` keeps it in step with the partition.

mod ids;
mod records;
mod table;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

use serde::{Deserialize, Serialize};

pub(crate) use ids::{Ids, is_managed, shard_of};
pub use records::{
    Abandoned, Assignment, DataLoss, Load, Loss, Origin, Profile, Replica, Server, ServerState,
    Spec, Stage, Standing,
};
pub(crate) use records::{Seed, StartPermit};
pub(crate) use table::{Change, Table};

use crate::group::{GroupId, NodeId};

/// The local replica of the catalog, with its indexes.
///
/// On the metadata leader it includes uncommitted mutations, so a response that depends on it must
/// wait for [`Node::catalog_change_id`](crate::Node::catalog_change_id). Elsewhere it is committed
/// state, which may lag.
#[derive(Debug, Default)]
pub struct Catalog {
    header: Rc<Header>,
    servers: BTreeMap<NodeId, Rc<Server>>,
    assignments: BTreeMap<GroupId, Rc<Assignment>>,
    /// The groups by namespace, and then by name.
    names: BTreeMap<String, BTreeMap<String, GroupId>>,
    loads: BTreeMap<NodeId, Load>,
}

impl Catalog {
    /// The assignment of a group.
    pub fn get(&self, group: GroupId) -> Option<&Rc<Assignment>> {
        self.assignments.get(&group)
    }

    /// The assignment with this name. JetStream uses the account as the `namespace`.
    pub fn find(&self, namespace: &str, name: &str) -> Option<&Rc<Assignment>> {
        self.get(*self.names.get(namespace)?.get(name)?)
    }

    /// The assignments of a namespace, ordered by name.
    pub fn list(&self, namespace: &str) -> impl Iterator<Item = &Rc<Assignment>> + use<'_> {
        let groups = self.names.get(namespace).into_iter().flat_map(BTreeMap::values);
        groups.filter_map(|group| self.get(*group))
    }

    /// The number of assignments in a namespace.
    pub fn count(&self, namespace: &str) -> usize {
        self.names.get(namespace).map_or(0, BTreeMap::len)
    }

    /// All assignments, ordered by group.
    pub fn assignments(&self) -> impl ExactSizeIterator<Item = &Rc<Assignment>> {
        self.assignments.values()
    }

    /// The members of the cluster.
    pub fn servers(&self) -> impl Iterator<Item = &Server> {
        self.records().filter(|server| server.state.is_member())
    }

    /// A member, or a former member that is still online or that an assignment mentions.
    pub fn server(&self, node: NodeId) -> Option<&Server> {
        self.servers.get(&node).map(Rc::as_ref)
    }

    /// The member with this name, or else a removed server that still has replicas.
    pub fn server_named(&self, name: &str) -> Option<&Server> {
        self.servers().chain(self.leaving_servers()).find(|server| server.profile.name == name)
    }

    /// The servers that were removed while they were online, and still have replicas.
    pub fn leaving_servers(&self) -> impl Iterator<Item = &Server> {
        self.records().filter(|server| server.is_leaving() && self.load(server.id).replicas > 0)
    }

    /// What is assigned to a server.
    pub fn load(&self, node: NodeId) -> Load {
        self.loads.get(&node).copied().unwrap_or_default()
    }

    /// The [format level](crate::Node::format_level). On the metadata leader this value may not
    /// have committed yet, so do not use it to choose which format to write.
    pub fn format_level(&self) -> u32 {
        self.header.format_level
    }

    pub(crate) fn header(&self) -> &Header {
        &self.header
    }

    /// The members that may vote in the metadata group. The others are observers.
    pub(crate) fn electable(&self) -> impl Iterator<Item = &Server> {
        self.servers().filter(|server| !server.is_observer)
    }

    /// All server records, including the records of former members.
    pub(crate) fn records(&self) -> impl Iterator<Item = &Server> {
        self.servers.values().map(Rc::as_ref)
    }

    /// The assignments after `cursor`, for a scan that takes several turns of the event loop.
    pub fn after(&self, cursor: GroupId) -> impl Iterator<Item = &Rc<Assignment>> {
        self.assignments
            .range((Bound::Excluded(cursor), Bound::Unbounded))
            .map(|(_, assignment)| assignment)
    }

    /// The keys of all records.
    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> {
        let assignments = self.assignments.keys().map(|group| Record::Assignment(*group, None));
        let servers = self.servers.keys().map(|node| Record::Server(*node, None));
        assignments.chain(servers).chain([Record::Header(Rc::default())]).map(|record| record.key())
    }

    /// Applies a record, and returns the record that it has replaced. Applying that undoes the
    /// change.
    pub(crate) fn apply(&mut self, record: Record) -> Record {
        match record {
            Record::Header(header) => Record::Header(std::mem::replace(&mut self.header, header)),
            Record::Server(id, Some(server)) => Record::Server(id, self.servers.insert(id, server)),
            Record::Server(id, None) => Record::Server(id, self.servers.remove(&id)),
            Record::Assignment(group, new) => {
                let old = self.assignments.remove(&group);
                if let Some(old) = &old {
                    self.unindex(old);
                }
                if let Some(new) = new {
                    self.index(&new);
                    self.assignments.insert(group, new);
                }
                Record::Assignment(group, old)
            }
        }
    }

    fn index(&mut self, assignment: &Assignment) {
        let names = self.names.entry(assignment.namespace.clone()).or_default();
        names.insert(assignment.name.clone(), assignment.group);
        self.account(assignment, 1);
    }

    fn unindex(&mut self, assignment: &Assignment) {
        if let Some(names) = self.names.get_mut(&assignment.namespace) {
            // Records are read in key order, not in the order of their changes. A new stream with
            // the same name may therefore be indexed already.
            if names.get(&assignment.name) == Some(&assignment.group) {
                names.remove(&assignment.name);
            }
            if names.is_empty() {
                self.names.remove(&assignment.namespace);
            }
        }
        self.account(assignment, -1);
    }

    /// Adds an assignment to the loads of its servers, or subtracts it. The arithmetic wraps, so
    /// that subtracting exactly undoes adding even after an overflow.
    fn account(&mut self, assignment: &Assignment, sign: isize) {
        let spec = &assignment.spec;
        let reserved =
            if sign < 0 { spec.reserved_bytes.wrapping_neg() } else { spec.reserved_bytes };
        for (position, replica) in assignment.replicas.iter().enumerate() {
            let load = self.loads.entry(replica.member.node).or_default();
            let add = |count: &mut usize, applies: bool| {
                *count = count.wrapping_add_signed(sign * isize::from(applies));
            };
            add(&mut load.replicas, true);
            // The first replica is the one that was chosen to lead first.
            add(&mut load.leaders, position == 0);
            // A replica that is lost will never run again, so it counts against no limit.
            if replica.loss.is_none() {
                add(&mut load.ha_assets, spec.replicas > 1);
                let bytes =
                    if spec.durable { &mut load.store_bytes } else { &mut load.memory_bytes };
                *bytes = bytes.wrapping_add(reserved);
            }
            if load.replicas == 0 {
                self.loads.remove(&replica.member.node);
            }
        }
    }
}

/// The cluster-wide state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) ids: Ids,
    pub(crate) phase: Phase,
    /// 0 until the cluster has formed. It never decreases.
    pub(crate) format_level: u32,
    /// The epoch of the metadata group, as of the last rescue that the catalog has taken into
    /// account.
    pub(crate) epoch: u64,
    /// Whether any member has ever had file storage. If not, all file streams are empty.
    #[serde(skip_serializing_if = "std::ops::Not::not", deserialize_with = "appended_flag")]
    pub(crate) has_had_file_storage: bool,
}

/// The life cycle of a cluster. The phase never goes back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// The founder waits for the initial members, and accepts no assignments.
    #[default]
    Forming,
    /// The cluster has never had an assignment, so it may still be dissolved in favour of another
    /// cluster.
    Unused,
    /// The cluster has had an assignment.
    Used,
    /// The cluster was given up in favour of another cluster before its first assignment. Its
    /// members start over.
    Dissolved,
}

impl Phase {
    /// Whether the catalog accepts assignments. A standalone server has nobody to wait for.
    pub(crate) fn is_open(self, is_clustered: bool) -> bool {
        match self {
            Self::Forming => !is_clustered,
            Self::Unused | Self::Used => true,
            Self::Dissolved => false,
        }
    }
}

/// One key of the metadata table and its value, if any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    Header(Rc<Header>),
    Server(NodeId, Option<Rc<Server>>),
    Assignment(GroupId, Option<Rc<Assignment>>),
}

impl Record {
    pub(crate) fn key(&self) -> Vec<u8> {
        match self {
            Self::Assignment(group, _) => [&b"a"[..], &group.0.to_be_bytes()].concat(),
            Self::Server(node, _) => [SERVER_PREFIX, &node.0.to_be_bytes()].concat(),
            Self::Header(_) => b"z".to_vec(),
        }
    }

    pub(crate) fn encode_value(&self) -> Option<Vec<u8>> {
        match self {
            Self::Header(header) => Some(encode(&**header)),
            Self::Server(_, server) => server.as_deref().map(encode),
            Self::Assignment(_, assignment) => assignment.as_deref().map(encode),
        }
    }

    /// Returns `None` if the record is malformed or has a later format.
    pub(crate) fn parse(key: &[u8], value: Option<&[u8]>) -> Option<Self> {
        fn optional<T: serde::de::DeserializeOwned>(value: Option<&[u8]>) -> Option<Option<Rc<T>>> {
            value.map_or(Some(None), |value| decode(value).map(Rc::new).map(Some))
        }
        let (kind, id) = key.split_first()?;
        let id = || id.try_into().ok().map(u64::from_be_bytes);
        match kind {
            b'a' => Some(Self::Assignment(GroupId(id()?), optional(value)?)),
            b'n' => Some(Self::Server(NodeId(id()?), optional(value)?)),
            b'z' => Some(Self::Header(optional(value)?.unwrap_or_default())),
            _ => None,
        }
    }
}

/// Encodes a record or a message, prefixed with its format.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::serialize_with_flavor(value, vec![FORMAT]).expect("encoding to memory cannot fail")
}

/// Decodes what [`encode`] wrote. Later versions may append fields without changing the format.
pub(crate) fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes.strip_prefix(&[FORMAT])?).ok()
}

/// Decodes a flag that was appended to a record, and is omitted if it is false.
pub(crate) fn appended_flag<'de, D: serde::Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    // Reading a byte fails only at the end of the input, which means that the flag was omitted.
    match u8::deserialize(from) {
        Err(_) | Ok(0) => Ok(false),
        Ok(1) => Ok(true),
        Ok(_) => Err(serde::de::Error::custom("invalid flag")),
    }
}

/// The format of records and messages. A new format needs a new format level.
pub(crate) const FORMAT: u8 = 1;
/// The start of the keys of server records.
pub(crate) const SERVER_PREFIX: &[u8] = b"n";
