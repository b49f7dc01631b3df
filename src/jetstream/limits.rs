//! The storage ledger: each account's configured limits, and its usage.
//!
//! [`Stream::put`] requires an [`Admission`], which only this module can issue, so every way into a
//! stream is checked. Lowering a limit deletes nothing; it applies to later allocations.

use super::consumer::config::{
    AckPolicy, ConsumerConfig, DeliverPolicy, MAX_ACK_PENDING, too_many_acks,
};
use super::core::Core;
use super::error::{ACCOUNT_MAX, ApiError, CONSUMERS_MAX, INSUFFICIENT, NO_TIER, NOT_ENABLED};
use super::options::ConsumerLimits;
use super::quotas::Resource;
use super::stream::Stream;
use super::stream::config::{Storage, StreamConfig};
use crate::auth::account::{Accounts, StorageLimits, Tiers};
use crate::auth::permissions::Principal;
use crate::base::ids::AccountId;

/// Stored bytes by storage type, for the server and for each account.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    used: [u64; 2],
    /// Indexed by account id.
    accounts: Vec<AccountUsage>,
    /// The server's limits of each consumer.
    pub(crate) consumers: ConsumerLimits,
}

#[derive(Clone, Debug, Default)]
struct AccountUsage {
    /// The account may not use JetStream. Its streams are kept, but suspended.
    is_disabled: bool,
    limits: StorageLimits,
    /// Limits by replica count. If any exist, they replace `limits`.
    tiers: Tiers,
    /// Indexed by replica count and storage type.
    used: [[u64; 2]; REPLICAS_MAX + 1],
}

/// The maximum `num_replicas`.
const REPLICAS_MAX: usize = 5;

fn replicas(stream: &StreamConfig) -> usize {
    usize::try_from(stream.num_replicas).unwrap_or(0).min(REPLICAS_MAX)
}

impl AccountUsage {
    fn used(&self, storage: Storage) -> u64 {
        self.used.iter().map(|used| used[storage as usize]).sum()
    }
}

impl Ledger {
    pub(crate) fn new(consumers: ConsumerLimits) -> Self {
        Self { consumers, ..Self::default() }
    }

    /// Loads the accounts' configured limits.
    pub(crate) fn set_limits(&mut self, accounts: &Accounts) {
        for (id, account) in accounts.iter() {
            let usage = self.of(id);
            (usage.limits, usage.tiers) = (account.storage, account.tiers.clone());
            usage.is_disabled = !account.jetstream;
        }
    }

    pub(crate) fn is_disabled(&self, account: AccountId) -> bool {
        self.accounts.get(account.index()).is_some_and(|usage| usage.is_disabled)
    }

    fn of(&mut self, account: AccountId) -> &mut AccountUsage {
        let index = account.index();
        if self.accounts.len() <= index {
            self.accounts.resize(index + 1, AccountUsage::default());
        }
        &mut self.accounts[index]
    }

    /// The account's untiered limits.
    pub(crate) fn limits(&self, account: AccountId) -> StorageLimits {
        self.accounts.get(account.index()).map_or(StorageLimits::NONE, |usage| usage.limits)
    }

    /// The account's tiered limits, if it has any.
    pub(crate) fn tiers(&self, account: AccountId) -> Option<&Tiers> {
        self.accounts.get(account.index()).map(|usage| &usage.tiers).filter(|it| !it.is_empty())
    }

    /// The limits that apply to a stream with this configuration.
    pub(crate) fn limits_of(
        &self,
        account: AccountId,
        stream: &StreamConfig,
    ) -> Result<StorageLimits, ApiError> {
        match self.tiers(account) {
            None => Ok(self.limits(account)),
            Some(tiers) => tiers.get(&stream.num_replicas).copied().ok_or(NO_TIER),
        }
    }

    /// Bytes stored by all accounts.
    pub(crate) const fn used(&self, storage: Storage) -> u64 {
        self.used[storage as usize]
    }

    /// Bytes stored by one account.
    pub(crate) fn used_by(&self, account: AccountId, storage: Storage) -> u64 {
        self.accounts.get(account.index()).map_or(0, |usage| usage.used(storage))
    }

    pub(crate) fn add(&mut self, account: AccountId, stream: &StreamConfig, bytes: u64) {
        self.used[stream.storage as usize] += bytes;
        self.of(account).used[replicas(stream)][stream.storage as usize] += bytes;
    }

    pub(crate) fn remove(&mut self, account: AccountId, stream: &StreamConfig, bytes: u64) {
        self.used[stream.storage as usize] -= bytes;
        self.of(account).used[replicas(stream)][stream.storage as usize] -= bytes;
    }

    /// Defaults `max_ack_pending` and `max_batch` from the account and server limits, and rejects
    /// values above them.
    pub(crate) fn limit_consumer(
        &self,
        account: AccountId,
        stream: &StreamConfig,
        config: &mut ConsumerConfig,
    ) -> Result<(), ApiError> {
        let longest = self.consumers.max_request_batch;
        if longest > 0 && !config.is_push() {
            if config.max_batch <= 0 {
                config.max_batch = longest;
            }
            if config.max_batch > longest {
                let text = format!("consumer max request batch exceeds server limit of {longest}");
                return Err(ApiError::new(400, 10125, text));
            }
        }
        let of_account = self.limits_of(account, stream)?;
        let both = [self.consumers.max_ack_pending, of_account.max_ack_pending];
        let Some(max) = both.into_iter().filter(|max| *max > 0).min() else { return Ok(()) };
        let has_acks = config.ack_policy != AckPolicy::None;
        if config.max_ack_pending == 0 && has_acks {
            match stream.consumer_limits.max_ack_pending {
                ..=0 => config.max_ack_pending = max.min(MAX_ACK_PENDING),
                inherited if inherited > max => config.max_ack_pending = max,
                _ => {}
            }
        }
        let is_unlimited = config.max_ack_pending < 0 && has_acks;
        if is_unlimited || config.max_ack_pending > max { Err(too_many_acks(max)) } else { Ok(()) }
    }

    /// Checks that `more` bytes fit the account's storage limit.
    fn check(&self, account: AccountId, stream: &StreamConfig, more: u64) -> Result<(), ApiError> {
        let Some(usage) = self.accounts.get(account.index()) else { return Ok(()) };
        if usage.is_disabled {
            return Err(NOT_ENABLED);
        }
        let storage = stream.storage;
        let (limits, used) = if usage.tiers.is_empty() {
            (usage.limits, usage.used(storage))
        } else {
            (self.limits_of(account, stream)?, usage.used[replicas(stream)][storage as usize])
        };
        let is_over = |max: u64| more > 0 && used + more > max;
        if u64::try_from(bytes_max(&limits, storage)).is_ok_and(is_over) {
            Err(ACCOUNT_MAX)
        } else {
            Ok(())
        }
    }
}

pub(crate) const fn bytes_max(limits: &StorageLimits, storage: Storage) -> i64 {
    match storage {
        Storage::Memory => limits.max_memory,
        Storage::File => limits.max_storage,
    }
}

/// Consumers of a stream for which no limit is configured.
const CONSUMERS_DEFAULT_MAX: usize = 100_000;
/// Consumers that mirrors and sources may add to a stream beyond the account's `max_consumers`.
/// nats-server does not count these, but a client of another server can imitate their requests.
const SOURCING_ALLOWANCE: usize = 64;

/// What one or more messages would add to a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    /// The sum of their [`message_size`](super::stream::index::message_size).
    pub(crate) bytes: u64,
    /// How many of them have a message id.
    pub(crate) ids: usize,
}

/// Proof that a [`Demand`] fits the limits. It reserves nothing, and must be used at once.
#[derive(Debug)]
pub(crate) struct Admission {
    bytes: u64,
}

impl Admission {
    /// Enters a stored message in the ledger.
    pub(crate) fn spend(&mut self, core: &mut Core, stream: &Stream, bytes: u64) {
        debug_assert!(bytes <= self.bytes, "stored more than was admitted");
        self.bytes = self.bytes.saturating_sub(bytes);
        core.ledger.add(stream.account, &stream.config, bytes);
    }
}

impl Stream {
    /// Checks a demand against the limits of the server and of the account.
    pub(crate) fn admit(&self, core: &Core, demand: Demand) -> Result<Admission, ApiError> {
        let Demand { bytes, ids } = demand;
        let capacity = match self.config.storage {
            Storage::Memory => core.options.max_memory,
            Storage::File => core.options.max_storage,
        };
        if core.ledger.used(self.config.storage) + bytes > capacity {
            return Err(INSUFFICIENT);
        }
        core.ledger.check(self.account, &self.config, bytes)?;
        let tracks_ids = ids > 0 && self.config.duplicate_window > 0;
        if tracks_ids && !core.quotas.allows(self.account, Resource::MessageIds, ids) {
            return Err(INSUFFICIENT);
        }
        Ok(Admission { bytes })
    }

    /// Checks one more consumer against the limits of the stream and of the account.
    pub(crate) fn admit_consumer(
        &self,
        core: &Core,
        config: &ConsumerConfig,
        creator: Principal,
    ) -> Result<(), ApiError> {
        let positive = |limit: i64| usize::try_from(limit).ok().filter(|limit| *limit > 0);
        let of_account = positive(core.ledger.limits_of(self.account, &self.config)?.max_consumers);
        let limit = positive(self.config.max_consumers).into_iter().chain(of_account).min();
        let limit = limit.unwrap_or(CONSUMERS_DEFAULT_MAX);
        let total = self.consumers.len();
        if total >= limit {
            core.charge(total);
            let ordinary = self.consumers.iter().filter(|it| !it.config.is_sourcing());
            let ceiling = of_account.unwrap_or_else(|| limit.max(CONSUMERS_DEFAULT_MAX));
            let is_rejected = if config.is_sourcing() {
                creator == Principal::User
            } else {
                ordinary.count() >= limit
            };
            if is_rejected || total >= ceiling + SOURCING_ALLOWANCE {
                return Err(CONSUMERS_MAX);
            }
        }
        // The length of a start list is known only after a scan, so the last one may overshoot.
        if config.deliver_policy == DeliverPolicy::LastPerSubject
            && !core.quotas.allows(self.account, Resource::StartListBytes, 1)
        {
            return Err(ACCOUNT_MAX);
        }
        let fits = core.quotas.allows(self.account, Resource::MetadataBytes, config.memory_size());
        if fits { Ok(()) } else { Err(ACCOUNT_MAX) }
    }

    /// Charges a stream that was rebuilt from records to its account, regardless of limits.
    pub(crate) fn charge_account(&mut self, core: &mut Core) {
        core.ledger.add(self.account, &self.config, self.messages.bytes);
        let consumers =
            self.consumers.iter_mut().flat_map(|it| [&mut it.permit, &mut it.start_list_permit]);
        let own = [&mut self.permit, &mut self.ids.permit, &mut self.source_tracker.permit];
        for permit in consumers.chain(own) {
            core.quotas.transfer(permit, self.account);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_cannot_exceed_its_storage_limit() {
        let mut accounts = Accounts::default();
        let (a, b) = (accounts.add("A", true), accounts.add("B", true));
        let limits = StorageLimits { max_memory: 10, ..StorageLimits::NONE };
        accounts.limit(a, limits, Tiers::new());
        let memory = StreamConfig { storage: Storage::Memory, ..StreamConfig::default() };
        let file = StreamConfig { storage: Storage::File, ..StreamConfig::default() };
        let mut ledger = Ledger::default();
        // Recovery charges streams before the account limits are known.
        ledger.add(a, &memory, 8);
        ledger.set_limits(&accounts);
        assert_eq!(ledger.check(a, &memory, 2), Ok(()));
        assert_eq!(ledger.check(a, &memory, 3), Err(ACCOUNT_MAX));
        assert_eq!(ledger.check(a, &file, 3), Ok(()));
        assert_eq!(ledger.check(b, &memory, 3), Ok(()));
        ledger.remove(a, &memory, 8);
        assert_eq!(ledger.check(a, &memory, 3), Ok(()));
        assert_eq!(ledger.used(Storage::Memory), 0);
    }
}
