//! Logs when a shard begins to refuse messages for lack of room, and when it has room again.
//!
//! Publishers get an error code, but the operator, who can make room, reads the log. A stream's own
//! limits are not logged, because applications reach those on purpose.
//!
//! A store at its limit alternates between full and not full with every message that is removed. A
//! shortage therefore ends only after [`CALM`] without a refusal, and only if the last refused
//! message would fit then, or its stream has stored another message since.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;
use ringmesh_storage::Health;
use slab::Slab;

use crate::core::Core;
use crate::limits::Demand;
use crate::stream::Stream;

/// The time without a refusal after which a shortage can end.
const CALM: Duration = Duration::from_secs(2);

/// What has no room for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shortage {
    Disk,
    /// The disks of other servers, without which a stream has no quorum.
    ReplicaDisks,
    FileStore,
    MemoryStore,
    /// The memory that memory streams share with the state of the accounts.
    Memory,
    Account(AccountId),
}

/// The shortages that have been logged, and have not ended. The `RefCell` lets the limit checks,
/// which have only a `&Core`, add a shortage.
#[derive(Debug, Default)]
pub(crate) struct Shortages(RefCell<BTreeMap<Shortage, Ongoing>>);

#[derive(Debug)]
struct Ongoing {
    /// When `poll` next checks whether the shortage has ended.
    check_at: Time,
    /// The last refused message; `None` if the disk is full but nothing was refused.
    refused: Option<Refusal>,
}

/// A message for which there was no room.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Refusal {
    /// The index of the message's stream among the shard's streams.
    pub(crate) stream: u32,
    /// The stream's last sequence at that time.
    pub(crate) last_seq: u64,
    /// What the message would have added to the stream.
    pub(crate) demand: Demand,
}

impl Shortages {
    pub(crate) fn contains(&self, shortage: Shortage) -> bool {
        self.0.borrow().contains_key(&shortage)
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.0.borrow().values().map(|ongoing| ongoing.check_at).min()
    }
}

/// Begins or prolongs a shortage.
pub(crate) fn note(core: &Core, shortage: Shortage, refused: Option<Refusal>) {
    let mut all = core.shortages.0.borrow_mut();
    let refused = refused.or_else(|| all.get(&shortage)?.refused);
    if all.insert(shortage, Ongoing { check_at: core.now + CALM, refused }).is_some() {
        return;
    }
    let remedy = match shortage {
        Shortage::Disk | Shortage::ReplicaDisks => {
            "If another program has filled the disk, free that space first. Otherwise remove \
             messages or enlarge the volume, before you restart a server"
        }
        Shortage::FileStore | Shortage::MemoryStore | Shortage::Account(_) => {
            "Remove messages or raise the limit"
        }
        Shortage::Memory => "Remove messages, lower max_bytes, or give the server more memory",
    };
    let what = shortage.describe(core);
    tracing::error!("JetStream refuses messages: no space is left {what}. {remedy}");
}

/// Ends the shortages that are over. It also notes a full disk, because a shard that has only
/// followers refuses no message, and would otherwise log nothing.
pub(crate) fn poll(core: &Core, streams: &Slab<Stream>) {
    if core.health == Health::Full {
        note(core, Shortage::Disk, None);
    }
    core.shortages.0.borrow_mut().retain(|shortage, ongoing| {
        if core.now < ongoing.check_at {
            return true;
        }
        ongoing.check_at = core.now + CALM;
        // The shortage lasts if the last refused message would still meet it, unless its stream has
        // stored another message since. That message may meet a further shortage by now.
        let lasts = ongoing.refused.is_some_and(|refused| {
            // The stream may have been deleted, or have another leader.
            streams.get(refused.stream as usize).is_some_and(|Stream { log, .. }| {
                log.messages.last_seq() == refused.last_seq
                    && log.meets(core, *shortage, refused.demand)
            })
        });
        if !lasts {
            let what = shortage.describe(core);
            tracing::info!("JetStream no longer refuses messages for lack of space {what}");
        }
        lasts
    });
}

impl Shortage {
    fn describe(self, core: &Core) -> String {
        match self {
            Self::Disk => format!("on the disk of \"{}\"", core.options.store_dir.display()),
            Self::ReplicaDisks => "on the disks of other replicas".to_owned(),
            Self::FileStore => "within the limit max_file_store".to_owned(),
            Self::MemoryStore => "within the limit max_memory_store".to_owned(),
            Self::Memory => "in the memory for memory streams and JetStream's state".to_owned(),
            Self::Account(account) => {
                format!("within the limits of account {:?}", core.accounts.name(account))
            }
        }
    }
}
