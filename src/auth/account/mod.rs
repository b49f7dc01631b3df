//! The accounts of a server: who shares subjects with whom.
//!
//! An account is a name and a number; what is subscribed in it stands in the tables that are kept by
//! number. The module knows no user and no connection.
//!
//! Invariant: an account keeps its number as long as the server runs, also when a reload drops it and
//! brings it back.

pub mod imports;
pub mod mapping;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde::Serialize;

use crate::base::ids::AccountId;
use crate::base::subject::{Name, NameBuf};
use imports::{ServiceImport, StreamImport};
use mapping::Mapping;

/// The name of the global account, to which all clients of no other account belong.
pub const GLOBAL: &str = "$G";
/// The name of the system account, unless the configuration names another one.
pub const SYSTEM: &str = "$SYS";

/// Accounts that may get a number while the server runs; a little below what the number can count.
pub const NUMBERED_MAX: usize = 65_000;

/// Facts about an account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// Its name.
    pub name: Arc<str>,
    wire_name: NameBuf,
    /// Its name for people, where that is another one.
    title: Option<Arc<str>>,
    /// Its clients may use the JetStream of other servers of the cluster.
    pub jetstream: bool,
    /// Its share of this server's JetStream.
    pub storage: StorageLimits,
    /// Its shares by the number of copies of a stream; where there are some, they hold instead.
    pub tiers: Tiers,
    /// Subjects that its clients' messages get instead of their own.
    pub mappings: Vec<Mapping>,
    /// Streams of other accounts that its clients may subscribe to.
    pub streams: Vec<Arc<StreamImport>>,
    /// Services of other accounts that its clients may ask.
    pub services: Vec<Arc<ServiceImport>>,
    /// The subscriber that hears of messages which their senders have chosen to be traced.
    pub msg_trace: Option<MsgTrace>,
    /// Connections of its clients.
    pub seats: Seats,
    /// Leaf nodes that it may have.
    pub leafs_max: Option<u32>,
}

/// A subscriber that hears of messages which their senders have chosen to be traced, by the header `traceparent`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MsgTrace {
    /// The subject to which their ways are told.
    pub dest: Box<str>,
    /// The share of them, in percent: 1 to 100.
    pub sampling: u8,
}

/// The connections that an account may have, counted over all shards.
#[derive(Clone, Debug, Default)]
pub struct Seats {
    max: Option<u32>,
    taken: Arc<AtomicU32>,
}

impl Seats {
    /// Counts one more connection if there may be one.
    #[must_use]
    pub fn take(&self) -> bool {
        let more = |taken| self.max.is_none_or(|max| taken < max).then_some(taken + 1);
        // Relaxed, here and below: nothing else is read by it.
        self.taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more).is_ok()
    }

    /// Whether there are more connections than the limit, which has been lowered.
    #[must_use]
    pub fn is_exceeded(&self) -> bool {
        self.max.is_some_and(|max| self.taken.load(Ordering::Relaxed) > max)
    }

    /// A connection has ended that was counted.
    pub fn leave(&self) {
        self.taken.fetch_sub(1, Ordering::Relaxed);
    }
}

impl PartialEq for Seats {
    fn eq(&self, other: &Self) -> bool {
        self.max == other.max
    }
}

impl Eq for Seats {}

/// Shares of JetStream by the number of copies that streams have.
pub type Tiers = BTreeMap<i64, StorageLimits>;

/// An account's share of JetStream, as clients are shown it. A negative number is no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct StorageLimits {
    /// Bytes of messages in memory.
    pub max_memory: i64,
    /// Bytes of messages in files.
    pub max_storage: i64,
    /// Streams; 0 is no limit either, here and below.
    pub max_streams: i64,
    /// Consumers of each stream.
    pub max_consumers: i64,
    /// Messages of each consumer that wait for their acknowledgements.
    pub max_ack_pending: i64,
    /// `max_bytes` of a stream in memory.
    pub memory_max_stream_bytes: i64,
    /// `max_bytes` of a stream in files.
    pub storage_max_stream_bytes: i64,
    /// Streams must have `max_bytes`.
    pub max_bytes_required: bool,
}

impl StorageLimits {
    /// Everything that the server has.
    pub const NONE: Self = Self {
        max_memory: -1,
        max_storage: -1,
        max_streams: -1,
        max_consumers: -1,
        max_ack_pending: -1,
        memory_max_stream_bytes: -1,
        storage_max_stream_bytes: -1,
        max_bytes_required: false,
    };
    /// Not told: limits by the number of copies hold instead.
    pub const UNTOLD: Self = Self {
        max_memory: 0,
        max_storage: 0,
        max_streams: 0,
        max_consumers: 0,
        max_ack_pending: 0,
        memory_max_stream_bytes: 0,
        storage_max_stream_bytes: 0,
        max_bytes_required: false,
    };
}

impl Default for StorageLimits {
    fn default() -> Self {
        Self::NONE
    }
}

/// All accounts, by number and by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accounts {
    list: Vec<Account>,
    by_name: BTreeMap<Arc<str>, AccountId>,
    /// How many of them have mappings or services.
    with_rules: usize,
}

impl Accounts {
    /// The two accounts that every server has.
    #[must_use]
    pub fn new(system: &str) -> Self {
        let mut accounts = Self { list: Vec::new(), by_name: BTreeMap::new(), with_rules: 0 };
        accounts.add(GLOBAL, false);
        accounts.add(system, false);
        accounts
    }

    /// Adds an account, or changes what is known of it.
    ///
    /// # Panics
    /// With more than 65,536 accounts: see [`has_room_for`](Self::has_room_for).
    /// If `name` is not a valid [`Name`].
    pub fn add(&mut self, name: &str, jetstream: bool) -> AccountId {
        if let Some(id) = self.by_name.get(name) {
            self.list[id.index()].jetstream = jetstream;
            return *id;
        }
        let id = AccountId(u16::try_from(self.list.len()).expect("accounts fit their numbers"));
        let wire_name = NameBuf::new(name).expect("configuration and JWTs validate account names");
        let name: Arc<str> = name.into();
        self.by_name.insert(Arc::clone(&name), id);
        self.list.push(Account {
            name,
            wire_name,
            title: None,
            jetstream,
            storage: StorageLimits::NONE,
            tiers: Tiers::new(),
            mappings: Vec::new(),
            streams: Vec::new(),
            services: Vec::new(),
            msg_trace: None,
            seats: Seats::default(),
            leafs_max: None,
        });
        id
    }

    /// Whether these accounts have numbers, or can get some. Those of accounts that are gone stay taken.
    pub fn has_room_for<'a>(&self, names: impl Iterator<Item = &'a str>) -> bool {
        let new = names.filter(|name| !self.by_name.contains_key(*name)).count();
        self.list.len() + new <= NUMBERED_MAX
    }

    /// Sets who hears of an account's messages that are traced.
    pub fn trace(&mut self, id: AccountId, msg_trace: Option<MsgTrace>) {
        self.list[id.index()].msg_trace = msg_trace;
    }

    /// Sets an account's share of JetStream, or its shares.
    pub fn limit(&mut self, id: AccountId, storage: StorageLimits, tiers: Tiers) {
        let account = &mut self.list[id.index()];
        (account.storage, account.tiers) = (storage, tiers);
    }

    /// Sets an account's name for people; an empty one is none.
    pub fn entitle(&mut self, id: AccountId, title: &str) {
        self.list[id.index()].title = (!title.is_empty()).then(|| title.into());
    }

    /// Sets how many connections an account may have: of clients, and of leaf nodes.
    pub fn seat(&mut self, id: AccountId, clients: Option<u32>, leafs: Option<u32>) {
        let account = &mut self.list[id.index()];
        (account.seats.max, account.leafs_max) = (clients, leafs);
    }

    /// Sets an account's subject mappings.
    pub fn map(&mut self, id: AccountId, mappings: Vec<Mapping>) {
        self.change_rules(id, |account| account.mappings = mappings);
    }

    /// Sets what an account's clients may use of other accounts.
    pub fn import(
        &mut self,
        id: AccountId,
        streams: Vec<Arc<StreamImport>>,
        services: Vec<Arc<ServiceImport>>,
    ) {
        self.change_rules(id, |account| (account.streams, account.services) = (streams, services));
    }

    fn change_rules(&mut self, id: AccountId, change: impl FnOnce(&mut Account)) {
        let has_rules = |it: &Account| !it.mappings.is_empty() || !it.services.is_empty();
        let account = &mut self.list[id.index()];
        self.with_rules -= usize::from(has_rules(account));
        change(account);
        self.with_rules += usize::from(has_rules(account));
    }

    /// Whether some account takes messages of its clients elsewhere than they say. Asked for each message.
    #[must_use]
    pub const fn has_rules(&self) -> bool {
        self.with_rules > 0
    }

    /// The account of that name.
    #[must_use]
    pub fn find(&self, name: &[u8]) -> Option<AccountId> {
        // Route lines name it a million times a second: the common one is looked at first.
        if name == GLOBAL.as_bytes() {
            return Some(AccountId::GLOBAL);
        }
        self.by_name.get(std::str::from_utf8(name).ok()?).copied()
    }

    /// Facts about an account.
    #[must_use]
    pub fn get(&self, id: AccountId) -> &Account {
        &self.list[id.index()]
    }

    /// An account's name.
    #[must_use]
    pub fn name(&self, id: AccountId) -> &str {
        &self.list[id.index()].name
    }

    /// The name of an account as routes and gateways carry it.
    #[must_use]
    pub fn wire_name(&self, id: AccountId) -> &Name {
        &self.list[id.index()].wire_name
    }

    /// An account's name for people.
    #[must_use]
    pub fn title(&self, id: AccountId) -> &str {
        let account = &self.list[id.index()];
        account.title.as_ref().unwrap_or(&account.name)
    }

    /// An account's name in the log: with the one for people, if it has one.
    #[must_use]
    pub fn label(&self, id: AccountId) -> String {
        let Account { name, title, .. } = &self.list[id.index()];
        title.as_ref().map_or_else(|| name.to_string(), |title| format!("{name}/{title}"))
    }

    /// All accounts with their numbers, in the order of the numbers.
    pub fn iter(&self) -> impl Iterator<Item = (AccountId, &Account)> {
        (0..).map(AccountId).zip(&self.list)
    }

    /// How many there are; at least two.
    #[must_use]
    pub fn len(&self) -> usize {
        self.list.len()
    }

    /// Whether there are none, which is never.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }
}

impl Default for Accounts {
    fn default() -> Self {
        Self::new(SYSTEM)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_keep_their_numbers() {
        let mut accounts = Accounts::default();
        assert_eq!(accounts.find(b"$G"), Some(AccountId::GLOBAL));
        assert_eq!(accounts.find(b"$SYS"), Some(AccountId::SYSTEM));
        let a = accounts.add("A", false);
        let b = accounts.add("B", true);
        assert_eq!(accounts.add("A", true), a);
        assert_eq!(accounts.find(b"B"), Some(b));
        assert_eq!(accounts.find(b"C"), None);
        assert!(accounts.get(a).jetstream && accounts.len() == 4);
        assert_eq!(accounts.iter().map(|(id, _)| id.0).collect::<Vec<_>>(), [0, 1, 2, 3]);
    }
}
