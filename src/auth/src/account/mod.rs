//! The account table. Each account is an isolated subject namespace.
//!
//! Subscriptions, users and connections are stored elsewhere, and refer to an account by its id,
//! which is an index into this table. An id is never reused or withdrawn while the process runs.
//!
//! Having an id does not mean that the account exists: see [`Status`]. For example, server A gets a
//! new account by a reload, and a client subscribes in it. A sends that interest to server B only
//! once, perhaps before B has reloaded too. B therefore *reserves* an id for the unknown name, and
//! stores the interest under it. When B gets the account, the interest is already in place. For the
//! same reason, an account keeps its id when it is removed.
//!
//! Any other table that is indexed by id thus keeps an entry for each account that has ever
//! existed. Its owner must free that entry's buffers when the account is no longer
//! [active](Accounts::is_active).

pub mod crossing;
pub mod imports;
pub mod mapping;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::{Name, NameBuf};
use serde::Serialize;

use crate::{JwtAccount, SessionLimits};
use imports::{ServiceImport, StreamImport};
use mapping::Mapping;

/// The name of the global account, to which all clients of no other account belong.
pub const GLOBAL: &str = "$G";
/// The name of the system account, unless the configuration names another.
pub const SYSTEM: &str = "$SYS";

/// Maximum account ids allocated over the life of the process; slightly below `u16::MAX`. Ids have
/// 16 bits in every subscription and mailbox entry. A restart frees the ids of removed accounts.
pub const IDS_MAX: usize = 65_000;
/// Once the table has this many accounts, no more ids are [reserved](Accounts::reserve). Otherwise
/// other servers could use up the ids that this server needs for its own accounts.
const RESERVED_IDS_MAX: usize = 60_000;

/// Whether an account that has an id exists on this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The account has been removed, or only other servers have it.
    Absent,
    /// The account's JWT has expired, or is not valid for another reason.
    Disabled,
    /// The operator has deleted the account from the resolver. The next reload makes it absent.
    Deleted,
    /// The account can be used.
    Active,
}

/// An account's configuration and connection count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// The account's name.
    pub name: Arc<str>,
    wire_name: NameBuf,
    /// Whether the account exists on this server.
    pub status: Status,
    /// The account's JWT, if it is valid now or at some other time.
    pub jwt: Option<Arc<JwtAccount>>,
    /// JetStream is enabled.
    pub jetstream: bool,
    /// JetStream is disabled because the limits in its JWT exceed the server's.
    pub is_jetstream_refused: bool,
    /// JetStream limits.
    pub storage: StorageLimits,
    /// Limits by replica count. If present, they replace `storage`.
    pub tiers: Tiers,
    /// The account's entry in `default_js_domain`.
    pub default_js_domain: Option<Box<str>>,
    /// Subject mappings.
    pub mappings: Vec<Mapping>,
    /// Stream imports.
    pub streams: Vec<Arc<StreamImport>>,
    /// Service imports.
    pub services: Vec<Arc<ServiceImport>>,
    /// Distributed tracing options.
    pub msg_trace: Option<MsgTrace>,
    /// The client connection limit and count.
    pub connections: ConnectionQuota,
    /// Maximum leaf node connections.
    pub leafs_max: Option<u32>,
    /// The limits of each connection. The limits in an account JWT are not here, but in each user's
    /// identity.
    pub session_limits: SessionLimits,
    /// Whether the account must not use the hub's streams yet.
    ///
    /// A leaf node that extends its hub's JetStream shares the hub's streams, which belong to
    /// accounts by name. This is set while the hub has not confirmed that it uses this name for the
    /// same account. Until then, streams under the name may belong to another tenant.
    pub is_unconfirmed: bool,
}

impl Account {
    /// The display name in its JWT, if any.
    fn title(&self) -> Option<&str> {
        self.jwt.as_ref().map(|signed| &*signed.jwt.name).filter(|name| !name.is_empty())
    }

    /// Whether the JetStream API without a domain prefix crosses the account's leaf node
    /// connections. An empty `default_js_domain` asks for that.
    #[must_use]
    pub fn shares_jetstream_api(&self) -> bool {
        self.default_js_domain.as_deref() == Some("")
    }

    /// Whether this server leaves the account's JetStream requests for its `own` domain to leaf
    /// nodes in the same domain.
    ///
    /// That is so if the account has no JetStream here, and has `own` as its `default_js_domain`.
    /// It is never so for the global account and for accounts with a JWT. They can gain JetStream
    /// while a leaf node is connected, and both sides would then respond.
    #[must_use]
    pub fn delegates_domain(&self, own: &str) -> bool {
        let is_fixed = self.jwt.is_none() && *self.name != *GLOBAL;
        is_fixed && !self.jetstream && self.default_js_domain.as_deref() == Some(own)
    }
}

/// The limits of an account's connections. `None` is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AccountLimits {
    /// Client connections.
    pub connections: Option<u32>,
    /// Leaf node connections.
    pub leafs: Option<u32>,
    /// The limits of each connection.
    pub session: SessionLimits,
}

/// Tracing options for messages with a sampled `traceparent` header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MsgTrace {
    /// The subject for trace events.
    pub dest: Box<str>,
    /// The sampling rate in percent, 1 to 100.
    pub sampling: u8,
}

/// An account's connection limit, and its counts across all shards and servers.
#[derive(Clone, Debug, Default)]
pub struct ConnectionQuota {
    max: Option<u32>,
    counts: Arc<Counts>,
}

// Relaxed ordering suffices: the counters guard no other data.
#[derive(Debug, Default)]
struct Counts {
    local: AtomicU32,
    remote_clients: AtomicU32,
    remote_leafs: AtomicU32,
}

impl ConnectionQuota {
    /// Counts a new connection. Returns `false` at the limit.
    #[must_use]
    pub fn take(&self) -> bool {
        let max = self.local_max();
        let more = |taken| max.is_none_or(|max| taken < max).then_some(taken + 1);
        self.counts.local.try_update(Ordering::Relaxed, Ordering::Relaxed, more).is_ok()
    }

    /// The part of the limit that the account's clients on other servers have left for this server.
    fn local_max(&self) -> Option<u32> {
        Some(self.max?.saturating_sub(self.counts.remote_clients.load(Ordering::Relaxed)))
    }

    /// Records the account's clients and leaf nodes on all other servers.
    pub fn set_remote(&self, clients: u32, leafs: u32) {
        self.counts.remote_clients.store(clients, Ordering::Relaxed);
        self.counts.remote_leafs.store(leafs, Ordering::Relaxed);
    }

    /// The account's leaf nodes on all other servers.
    #[must_use]
    pub fn remote_leafs(&self) -> u32 {
        self.counts.remote_leafs.load(Ordering::Relaxed)
    }

    /// Whether there are more connections than the limit allows. That happens if the limit is
    /// lowered, or if several servers admit clients at the same time.
    #[must_use]
    pub fn is_exceeded(&self) -> bool {
        self.local_max().is_some_and(|max| self.counts.local.load(Ordering::Relaxed) > max)
    }

    /// Whether another connection would exceed the limit.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.local_max().is_some_and(|max| self.counts.local.load(Ordering::Relaxed) >= max)
    }

    /// Releases a counted connection.
    pub fn leave(&self) {
        self.counts.local.fetch_sub(1, Ordering::Relaxed);
    }
}

impl PartialEq for ConnectionQuota {
    fn eq(&self, other: &Self) -> bool {
        self.max == other.max
    }
}

impl Eq for ConnectionQuota {}

/// JetStream limits by replica count.
pub type Tiers = BTreeMap<i64, StorageLimits>;

/// An account's JetStream limits, as the API reports them. Negative means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct StorageLimits {
    /// Bytes of messages in memory.
    pub max_memory: i64,
    /// Bytes of messages in files.
    pub max_storage: i64,
    /// Maximum streams. In this field and the following limits, 0 also means unlimited.
    pub max_streams: i64,
    /// Maximum consumers of each stream.
    pub max_consumers: i64,
    /// Maximum unacknowledged messages per consumer.
    pub max_ack_pending: i64,
    /// `max_bytes` of a stream in memory.
    pub memory_max_stream_bytes: i64,
    /// `max_bytes` of a stream in files.
    pub storage_max_stream_bytes: i64,
    /// Streams must have `max_bytes`.
    pub max_bytes_required: bool,
}

impl StorageLimits {
    /// No limits beyond the server's.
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
    /// Reported at the top level when tiered limits apply.
    pub const TIERED: Self = Self {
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

/// How a server learns of accounts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Discovery {
    /// All accounts are in the server's configuration.
    #[default]
    Configured,
    /// All accounts are pushed to the server, which looks up only those that it has missed.
    Pushed,
    /// The server looks accounts up when they are needed.
    OnDemand,
}

/// All accounts, by id and by name. A clone shares the accounts that it does not change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accounts {
    list: Vec<Arc<Account>>,
    by_name: Arc<BTreeMap<Arc<str>, AccountId>>,
    /// Whether there may be further accounts.
    pub discovery: Discovery,
}

impl Accounts {
    /// The two accounts that every server has.
    #[must_use]
    pub fn new(system: &str) -> Self {
        let mut accounts =
            Self { list: Vec::new(), by_name: Arc::default(), discovery: Discovery::default() };
        // This order gives the two accounts the ids `AccountId::GLOBAL` and `AccountId::SYSTEM`.
        accounts.add(GLOBAL, false);
        accounts.add(system, false);
        accounts
    }

    /// Adds an [active](Status::Active) account. If the name already has an id, this activates that
    /// account and updates its JetStream flag.
    ///
    /// # Panics
    /// With more than 65,536 accounts: see [`has_capacity_for`](Self::has_capacity_for).
    /// If `name` is not a valid [`Name`].
    pub fn add(&mut self, name: &str, jetstream: bool) -> AccountId {
        if let Some(id) = self.by_name.get(name).copied() {
            let account = self.get_mut(id);
            account.status = Status::Active;
            account.jetstream = jetstream;
            account.is_jetstream_refused = false;
            return id;
        }
        let id =
            AccountId(u16::try_from(self.list.len()).expect("the account count fits the id type"));
        let wire_name = NameBuf::new(name).expect("configuration and JWTs validate account names");
        let name: Arc<str> = name.into();
        Arc::make_mut(&mut self.by_name).insert(Arc::clone(&name), id);
        self.list.push(Arc::new(Account {
            name,
            wire_name,
            status: Status::Active,
            jwt: None,
            jetstream,
            is_jetstream_refused: false,
            storage: StorageLimits::NONE,
            tiers: Tiers::new(),
            default_js_domain: None,
            mappings: Vec::new(),
            streams: Vec::new(),
            services: Vec::new(),
            msg_trace: None,
            is_unconfirmed: false,
            connections: ConnectionQuota::default(),
            leafs_max: None,
            session_limits: SessionLimits::default(),
        }));
        id
    }

    /// Makes an account [absent](Status::Absent). Its mappings and imports end, and its mirrors,
    /// sources and schedules stop.
    pub fn remove(&mut self, id: AccountId) {
        let account = self.get_mut(id);
        account.status = Status::Absent;
        account.jwt = None;
        account.jetstream = false;
        account.is_jetstream_refused = false;
        account.mappings = Vec::new();
        account.streams = Vec::new();
        account.services = Vec::new();
    }

    /// Marks an account as [disabled](Status::Disabled), until it is added again.
    pub fn disable(&mut self, id: AccountId) {
        self.get_mut(id).status = Status::Disabled;
    }

    /// Marks an account as [deleted](Status::Deleted), until it is added again.
    pub fn delete(&mut self, id: AccountId) {
        self.get_mut(id).status = Status::Deleted;
    }

    /// Whether an account is [deleted](Status::Deleted). `false` for an id that this table lacks.
    #[must_use]
    pub fn is_deleted(&self, id: AccountId) -> bool {
        self.list.get(id.index()).is_some_and(|account| account.status == Status::Deleted)
    }

    /// Whether `name` has no id yet, and [`reserve`](Self::reserve) would give it an id.
    #[must_use]
    pub fn may_reserve(&self, name: &[u8]) -> bool {
        self.find(name).is_none()
            && self.can_reserve_more()
            && std::str::from_utf8(name).is_ok()
            && Name::new(name).is_ok()
    }

    /// Whether ids are left for the accounts of other servers.
    #[must_use]
    pub fn can_reserve_more(&self) -> bool {
        self.list.len() < RESERVED_IDS_MAX
    }

    /// Gives an id to an [absent](Status::Absent) account that another server uses, if it
    /// [may](Self::may_reserve) have an id.
    pub fn reserve(&mut self, name: &str) {
        if self.may_reserve(name.as_bytes()) {
            let id = self.add(name, false);
            self.remove(id);
        }
    }

    /// Whether an account is [active](Status::Active). `false` for an id that this table lacks.
    #[must_use]
    pub fn is_active(&self, id: AccountId) -> bool {
        self.list.get(id.index()).is_some_and(|account| account.status == Status::Active)
    }

    /// Whether an account is [unconfirmed](Account::is_unconfirmed). `false` for an id that this
    /// table lacks.
    #[must_use]
    pub fn is_unconfirmed(&self, id: AccountId) -> bool {
        self.list.get(id.index()).is_some_and(|account| account.is_unconfirmed)
    }

    /// Marks an account as [unconfirmed](Account::is_unconfirmed), which disables its JetStream.
    pub fn set_unconfirmed(&mut self, id: AccountId) {
        let account = self.get_mut(id);
        account.jetstream = false;
        account.is_unconfirmed = true;
    }

    /// Whether ids are available for all new `names`. Ids of removed accounts are not reused.
    pub fn has_capacity_for<'a>(&self, names: impl Iterator<Item = &'a str>) -> bool {
        let new = names.filter(|name| !self.by_name.contains_key(*name)).count();
        self.list.len() + new <= IDS_MAX
    }

    /// Sets the tracing options.
    pub fn trace(&mut self, id: AccountId, msg_trace: Option<MsgTrace>) {
        self.get_mut(id).msg_trace = msg_trace;
    }

    /// Sets the default JetStream domain.
    pub fn set_default_js_domain(&mut self, id: AccountId, domain: Option<&str>) {
        self.get_mut(id).default_js_domain = domain.map(Into::into);
    }

    /// Sets the JetStream limits.
    pub fn limit(&mut self, id: AccountId, storage: StorageLimits, tiers: Tiers) {
        let account = self.get_mut(id);
        account.storage = storage;
        account.tiers = tiers;
    }

    /// Disables JetStream, until the account is added again.
    pub fn refuse_jetstream(&mut self, id: AccountId) {
        let account = self.get_mut(id);
        account.jetstream = false;
        account.is_jetstream_refused = true;
    }

    /// Sets the JWT.
    pub fn set_jwt(&mut self, id: AccountId, jwt: Option<Arc<JwtAccount>>) {
        self.get_mut(id).jwt = jwt;
    }

    fn get_mut(&mut self, id: AccountId) -> &mut Account {
        Arc::make_mut(&mut self.list[id.index()])
    }

    /// Sets the limits of an account's connections.
    pub fn set_limits(&mut self, id: AccountId, limits: AccountLimits) {
        let account = self.get_mut(id);
        account.connections.max = limits.connections;
        account.leafs_max = limits.leafs;
        account.session_limits = limits.session;
    }

    /// Sets an account's subject mappings.
    pub fn map(&mut self, id: AccountId, mappings: Vec<Mapping>) {
        Arc::make_mut(&mut self.list[id.index()]).mappings = mappings;
    }

    /// Sets the imports.
    pub fn import(
        &mut self,
        id: AccountId,
        streams: Vec<Arc<StreamImport>>,
        services: Vec<Arc<ServiceImport>>,
    ) {
        let account = Arc::make_mut(&mut self.list[id.index()]);
        account.streams = streams;
        account.services = services;
    }

    /// The id of a name, even if the account is [absent](Status::Absent).
    #[must_use]
    pub fn find(&self, name: &[u8]) -> Option<AccountId> {
        // Called for every routed message, so check the common case first.
        if name == GLOBAL.as_bytes() {
            return Some(AccountId::GLOBAL);
        }
        self.by_name.get(std::str::from_utf8(name).ok()?).copied()
    }

    /// The account of that name, unless it is [absent](Status::Absent).
    #[must_use]
    pub fn find_present(&self, name: &str) -> Option<AccountId> {
        self.find(name.as_bytes()).filter(|id| self.get(*id).status != Status::Absent)
    }

    /// The names of the accounts that are not [absent](Status::Absent), in id order.
    pub fn present_names(&self) -> impl Iterator<Item = &str> {
        let present = self.list.iter().filter(|account| account.status != Status::Absent);
        present.map(|account| &*account.name)
    }

    /// The account with this id.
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

    /// The display name, or else the name.
    #[must_use]
    pub fn title(&self, id: AccountId) -> &str {
        let account = &self.list[id.index()];
        account.title().unwrap_or(&account.name)
    }

    /// `name` or `name/display name`, for logs.
    #[must_use]
    pub fn label(&self, id: AccountId) -> String {
        let name = self.name(id);
        let title = self.get(id).title();
        title.map_or_else(|| name.to_owned(), |title| format!("{name}/{title}"))
    }

    /// All accounts in id order, including absent accounts.
    pub fn iter(&self) -> impl Iterator<Item = (AccountId, &Account)> {
        (0..).map(AccountId).zip(self.list.iter().map(Arc::as_ref))
    }

    /// The number of accounts; at least two.
    #[must_use]
    pub fn len(&self) -> usize {
        self.list.len()
    }

    /// Always false: the global account and the system account exist on every server.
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
    fn account_ids_are_stable() {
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

    #[test]
    fn an_account_keeps_its_id_while_it_is_absent() {
        let mut accounts = Accounts::default();
        accounts.reserve("A");
        let id = accounts.find(b"A").unwrap();
        assert_eq!(accounts.find_present("A"), None);
        assert_eq!(accounts.add("A", true), id);
        accounts.reserve("A");
        assert_eq!(accounts.present_names().collect::<Vec<_>>(), [GLOBAL, SYSTEM, "A"]);
        accounts.remove(id);
        assert_eq!((accounts.find(b"A"), accounts.find_present("A")), (Some(id), None));
        assert!(!accounts.get(id).jetstream);
    }

    #[test]
    fn other_servers_cannot_take_all_ids_or_reserve_an_invalid_name() {
        let mut accounts = Accounts::default();
        for name in [&b""[..], b"a b", b"\xff"] {
            assert!(!accounts.may_reserve(name), "{name:?}");
        }
        (0..IDS_MAX).for_each(|number| accounts.reserve(&number.to_string()));
        assert_eq!(accounts.len(), RESERVED_IDS_MAX);
        assert!(accounts.has_capacity_for(["own"].into_iter()));
    }
}
