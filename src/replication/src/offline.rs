//! Lists, restores and discards abandoned replicas while their server is stopped, for `ringmesh
//! store`.
//!
//! An abandoned replica may have the only copy of acknowledged writes, so an operator decides what
//! becomes of it.
//!
//! The catalog records the abandoned replicas in each stream's assignment. Only the metadata leader
//! can change an assignment, and this tool cannot reach the leader. It therefore stores the
//! operator's *decision* in the record that holds the server's identity, and the server submits the
//! decision after its next start.
//!
//! The tool also lists unknown replicas. Restoring such a replica creates its stream again if
//! necessary.

use ringmesh_ring::Time;
use ringmesh_storage::{Directory, Partition, PartitionId, Store, Totals};

use crate::bootstrap::Identity;
use crate::catalog::{self, Catalog, Record, Standing, is_managed};
use crate::group::{self, Groups, Member};
use crate::node::{Create, IDENTITY};
use crate::protocol::{self, Action, Decision};

/// A replica that is kept, but not served.
#[derive(Clone, Debug)]
pub struct Item {
    /// The id by which [`restore`] and [`discard`] select the replica.
    pub id: u64,
    /// The account of the replica's stream.
    pub namespace: String,
    /// The name of the replica's stream.
    pub name: String,
    /// Why the replica is kept, and the name of its server. `None` if the catalog does not know it.
    pub record: Option<(Standing, String)>,
    /// The replica's counters; `None` if it is in another store.
    pub totals: Option<Totals>,
    /// Whether a decision about the replica waits for the next start.
    pub is_decided: bool,
}

/// Why a store cannot be listed or changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store cannot be opened.
    #[error(transparent)]
    Storage(#[from] ringmesh_storage::Error),
    /// The store has no complete replica of the catalog.
    #[error("the store has no readable catalog: run its server in its cluster first")]
    NoCatalog,
    /// No abandoned replica has the id.
    #[error("no abandoned replica has this id")]
    NotFound,
    /// The replica is in the store of the named server.
    #[error("the replica is in another store, which server '{0}' has used")]
    Elsewhere(String),
    /// The replica has received only a part of a snapshot.
    #[error("the replica is incomplete")]
    Incomplete,
    /// Another group has the name of the replica's group.
    #[error("another stream has this name now: delete that one first")]
    NameTaken,
    /// The disk is full or has failed.
    #[error("the store accepts no writes")]
    Unwritable,
}

/// Derives a stream's name and configuration from its stored data, for a replica that the catalog
/// does not know.
pub type Describe = fn(&Partition) -> Option<Create>;

/// The abandoned replicas as of the server's last run. Replicas in other stores are included if
/// they may have writes that no other replica has.
///
/// # Errors
/// If the store or its catalog cannot be read.
pub fn list(directory: &Directory, describe: Describe) -> Result<Vec<Item>, Error> {
    let contents = Contents::read(directory)?;
    let item = |id: u64, namespace: &str, name: &str, record| Item {
        id,
        namespace: namespace.into(),
        name: name.into(),
        record,
        totals: contents.partition(id).map(|partition| partition.totals()),
        is_decided: (contents.identity.decisions.iter())
            .any(|decision| decision.member.partition == id),
    };
    let mut items = Vec::new();
    for assignment in contents.catalog.assignments() {
        for record in &assignment.abandoned {
            let standing = Some((record.standing, record.server.clone()));
            let item =
                item(record.member.partition, &assignment.namespace, &assignment.name, standing);
            // A `Blank` replica has no known message, and the group has all committed entries of a
            // `Copied` replica. Neither holds anything to rescue, so list them only if they take up
            // space in this store, in which case they have `totals`.
            let is_dispensable = matches!(record.standing, Standing::Blank | Standing::Copied);
            items.extend((item.totals.is_some() || !is_dispensable).then_some(item));
        }
    }
    for id in contents.unknown() {
        let create = contents.partition(id).as_ref().and_then(describe).unwrap_or_default();
        items.push(item(id, &create.namespace, &create.name, None));
    }
    Ok(items)
}

/// Makes the replica `id` the data of its stream, once the server runs. The replicas that the
/// stream has at that time are abandoned in turn, so another restore can undo this.
///
/// # Errors
/// If the store has no such replica in a usable state, or cannot be written.
pub fn restore(directory: &Directory, id: u64, describe: Describe) -> Result<(), Error> {
    let contents = Contents::read(directory)?;
    let partition = contents.partition(id);
    let decision = if contents.unknown().any(|unknown| unknown == id) {
        let identity = partition.as_ref().and_then(Groups::identity).ok_or(Error::Incomplete)?;
        let create = partition.as_ref().and_then(describe).ok_or(Error::Incomplete)?;
        let member =
            Member { replica: identity.replica, node: contents.identity.node, partition: id };
        Decision { group: identity.group, member, action: Action::Adopt(Box::new(create)) }
    } else {
        let (decision, server) = contents.decide(id, |epoch| Action::Restore { epoch })?;
        if partition.is_none() {
            return Err(Error::Elsewhere(server.into()));
        }
        decision
    };
    if partition.is_some_and(|partition| partition.has_partial_snapshot()) {
        return Err(Error::Incomplete);
    } else if !decision.is_pending(&contents.catalog) {
        // The decision cannot be carried out. That happens only for an unknown replica, whose
        // stream's name another stream has taken.
        return Err(Error::NameTaken);
    }
    contents.submit(directory, decision)
}

/// Deletes a replica, which may be in another store. If the catalog knows the replica, that happens
/// once the server runs.
///
/// # Errors
/// If there is no such replica, or the store cannot be written.
pub fn discard(directory: &Directory, id: u64) -> Result<(), Error> {
    let contents = Contents::read(directory)?;
    if !contents.unknown().any(|unknown| unknown == id) {
        let (decision, _) = contents.decide(id, |epoch| Action::Discard { epoch })?;
        return contents.submit(directory, decision);
    }
    // The catalog does not know the replica, so it can be deleted right here. First withdraw any
    // earlier decision to restore it.
    contents.replace_decision(directory, id, None)?;
    let partition = PartitionId(id);
    change(directory, partition.shard(directory.shards()), |store| store.remove(partition))
}

/// The stores of all shards, opened for reading. `partition` applies log entries to them in memory,
/// but nothing is written to disk through them.
struct Contents {
    stores: Vec<Store>,
    identity: Identity,
    catalog: Catalog,
}

impl Contents {
    fn read(directory: &Directory) -> Result<Self, Error> {
        let stores = (0..directory.shards()).map(|shard| Store::open(directory, shard, Time::ZERO));
        let stores = stores.collect::<Result<Vec<_>, _>>()?;
        let record = stores.first().and_then(|store| store.partition(IDENTITY));
        let identity = record.and_then(|record| catalog::decode(&record.hard_state()));
        let identity: Identity = identity.ok_or(Error::NoCatalog)?;
        let mut contents = Self { stores, identity, catalog: Catalog::default() };
        let membership = contents.identity.membership.ok_or(Error::NoCatalog)?;
        // The catalog is stored as the key-value table of this server's replica of the metadata
        // group. It is of no use if it is still empty, or if a snapshot was only partly received.
        let table = (contents.partition(membership.metadata.partition))
            .filter(|table| table.applied() > 0 && !table.has_partial_snapshot())
            .ok_or(Error::NoCatalog)?;
        let mut records = Vec::new();
        table.for_each(b"", &mut |key, value| records.push(Record::parse(key, Some(value))));
        for record in records {
            contents.catalog.apply(record.ok_or(Error::NoCatalog)?);
        }
        Ok(contents)
    }

    /// A partition with its whole log applied.
    fn partition(&self, id: u64) -> Option<Partition> {
        let partition = self.stores.iter().find_map(|store| store.partition(PartitionId(id)))?;
        group::apply_log(&partition);
        Some(partition)
    }

    /// The stored partitions whose ids the catalog has not issued. The partitions with the server's
    /// identity and with the catalog itself do not count.
    fn unknown(&self) -> impl Iterator<Item = u64> {
        let ids = self.stores.iter().flat_map(Store::partitions).map(|partition| partition.id().0);
        ids.filter(|id| is_managed(*id) && !self.catalog.header().ids.is_allocated(*id))
    }

    /// A decision about a replica that the catalog records, and the name of the replica's server.
    ///
    /// `action` gets the last epoch that the replica belonged to. The decision applies only while
    /// the catalog's record has that epoch, so it cannot be carried out twice.
    fn decide(&self, id: u64, action: fn(u64) -> Action) -> Result<(Decision, &str), Error> {
        let found = self.catalog.assignments().find_map(|assignment| {
            let record =
                assignment.abandoned.iter().find(|record| record.member.partition == id)?;
            let action = action(record.epoch);
            let decision = Decision { group: assignment.group, member: record.member, action };
            Some((decision, record.server.as_str()))
        });
        found.ok_or(Error::NotFound)
    }

    fn submit(self, directory: &Directory, decision: Decision) -> Result<(), Error> {
        self.replace_decision(directory, decision.member.partition, Some(decision))
    }

    /// Stores `decision` in place of any earlier decision about the replica `id`. `None` only
    /// withdraws the earlier decision.
    fn replace_decision(
        self,
        directory: &Directory,
        id: u64,
        decision: Option<Decision>,
    ) -> Result<(), Error> {
        // We must not write through these stores, because `partition` has applied uncommitted
        // entries in them. `change` opens shard 0 afresh.
        let Self { mut identity, stores, .. } = self;
        drop(stores);
        identity.decisions.retain(|earlier| earlier.member.partition != id);
        identity.decisions.extend(decision);
        change(directory, 0, |store| {
            let record = store.partition(IDENTITY).expect("the identity was read from it");
            record.set_hard_state(protocol::encode(&identity));
        })
    }
}

/// Changes the store of one shard, durably.
fn change(directory: &Directory, shard: usize, edit: impl FnOnce(&mut Store)) -> Result<(), Error> {
    let mut store = Store::open(directory, shard, Time::ZERO)?;
    edit(&mut store);
    store.shut_down();
    store.run_blocking(Time::ZERO);
    store.is_durable().then_some(()).ok_or(Error::Unwritable)
}
