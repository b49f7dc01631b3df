//! Fixed per-account limits on the memory and the table slots that JetStream allocates for tenants.
//!
//! Whatever occupies such a resource owns a [`Permit`], which releases it on drop, so no error path
//! can leak quota. There is deliberately no server-wide pool, which one tenant could exhaust for
//! all. The limits that operators configure are in [`limits`](super::limits).
//!
//! Other resources that tenants share are bounded per account where they are used:
//!
//! | resource | where |
//! |---|---|
//! | storage limits in a cluster | `allowance` |
//! | bytes that await a commit | `overload` |
//! | the margin of a full disk | `margin` |
//! | messages queued for JetStream | `jetstream::inbox` of the crate `shard` |
//! | pending requests to imported services | `imports::responses` of the crate `shard` |

use std::cell::Cell;
use std::rc::Rc;

use ringmesh_base::ids::AccountId;
use ringmesh_base::limits::MESSAGE_IDS_MAX;

/// Something of which each account may hold a bounded amount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    /// Restores in progress.
    Restores,
    /// Snapshots in progress.
    Snapshots,
    /// Consumer state held by restores and snapshots in progress.
    BackupBytes,
    /// Uncommitted atomic batches.
    AtomicBatches,
    /// Messages of uncommitted atomic batches.
    StagedBytes,
    /// Open fast batches.
    FastBatches,
    /// Message ids within their duplicate windows.
    MessageIds,
    /// Stream and consumer definitions.
    MetadataBytes,
    /// The sequences that `last_per_subject` consumers deliver first: the last message of each
    /// subject.
    StartListBytes,
    /// The keys of consumers that order by key, while they are busy or have a backlog.
    KeyBytes,
    /// The records of messages whose dead letters are not stored yet.
    FailureBytes,
    /// The progress entries of sources, including the entries that mirrors find in message headers.
    SourceProgressBytes,
    /// Waiting pull requests.
    PullBytes,
    /// Messages that wait for a busy stream.
    QueuedBytes,
    /// The requests among `QueuedBytes`, as opposed to publishes. A stream that has made no
    /// progress for seconds does not count, or it would block its whole account.
    BacklogBytes,
    /// Read requests that wait for the disk.
    ReadBytes,
    /// Direct gets that wait until their replica is known to be current.
    HeldGetBytes,
    /// Deliveries to a mirror or source that overtook the response to its consumer request.
    EarlyDeliveryBytes,
    /// API requests that await the response of another shard or server.
    ForwardedBytes,
    /// The expected size of the responses to forwarded requests that have been sent.
    ResponseBytes,
    /// The expected size of the replies that the metadata leader collects from other shards.
    GatherBytes,
    /// Changes that are not committed yet.
    UncommittedBytes,
    /// Deliveries that wait for a sync or a quorum.
    HeldDeliveryBytes,
    /// Responses that wait for a sync or a quorum.
    HeldReplyBytes,
}

impl Resource {
    const COUNT: usize = Self::HeldReplyBytes as usize + 1;

    /// The limit for each account, as documented in docs/jetstream.md.
    pub(crate) const fn limit(self) -> usize {
        match self {
            Self::Restores => 8,
            Self::Snapshots => 16,
            Self::AtomicBatches => 1000,
            Self::FastBatches => 50_000,
            Self::MessageIds => MESSAGE_IDS_MAX,
            Self::BacklogBytes | Self::ForwardedBytes => 16 << 20,
            Self::ReadBytes | Self::SourceProgressBytes => 16 << 20,
            Self::HeldGetBytes => 32 << 20,
            Self::PullBytes | Self::EarlyDeliveryBytes => 64 << 20,
            Self::ResponseBytes | Self::FailureBytes => 64 << 20,
            Self::GatherBytes => 16 << 20,
            Self::UncommittedBytes => 128 << 20,
            Self::HeldReplyBytes => 256 << 20,
            Self::QueuedBytes => 512 << 20,
            Self::HeldDeliveryBytes => 64 << 20,
            Self::StagedBytes | Self::BackupBytes => 128 << 20,
            Self::MetadataBytes | Self::StartListBytes | Self::KeyBytes => 256 << 20,
        }
    }
}

type Usage = [Cell<usize>; Resource::COUNT];

/// Usage of every [`Resource`], indexed by account.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    accounts: Vec<Rc<Usage>>,
}

impl Quotas {
    /// Whether `amount` more would stay within the account's limit.
    pub(crate) fn allows(&self, account: AccountId, resource: Resource, amount: usize) -> bool {
        amount <= resource.limit().saturating_sub(self.used(account, resource))
    }

    pub(crate) fn used(&self, account: AccountId, resource: Resource) -> usize {
        self.accounts.get(account.index()).map_or(0, |counts| counts[resource as usize].get())
    }

    /// Takes `amount` of a resource, or returns `None` if that would exceed the limit.
    pub(crate) fn acquire(
        &mut self,
        account: AccountId,
        resource: Resource,
        amount: usize,
    ) -> Option<Permit> {
        self.allows(account, resource, amount).then(|| self.charge(account, resource, amount))
    }

    /// Accounts for an allocation that cannot be refused, because it was already admitted or was
    /// recovered from disk.
    pub(crate) fn charge(
        &mut self,
        account: AccountId,
        resource: Resource,
        amount: usize,
    ) -> Permit {
        if self.accounts.len() <= account.index() {
            self.accounts.resize_with(account.index() + 1, Rc::default);
        }
        let usage = Rc::clone(&self.accounts[account.index()]);
        let mut permit = Permit { usage, resource, amount: 0 };
        permit.resize(amount);
        permit
    }
}

/// An amount of one account's [`Resource`], released on drop.
#[derive(Debug)]
#[must_use]
pub(crate) struct Permit {
    usage: Rc<Usage>,
    resource: Resource,
    amount: usize,
}

impl Permit {
    pub(crate) const fn amount(&self) -> usize {
        self.amount
    }

    /// The sum of all the account's permits for this resource.
    pub(crate) fn account_total(&self) -> usize {
        self.usage[self.resource as usize].get()
    }

    /// Whether the permit's holder should stop taking more of the resource.
    ///
    /// Without this check, one holder that never releases anything could take the account's whole
    /// limit, and starve the other holders. So the holders share a quarter of the limit, and a
    /// holder stops once it has as much as is still free of that quarter. A holder that has less
    /// than `floor` may always take more, until the account reaches the whole limit.
    ///
    /// For example, with a limit of 128 MiB the quarter is 32 MiB. A lone holder stops at 16 MiB,
    /// which leaves 16 MiB free. A second holder then stops at 8 MiB, which leaves 8 MiB free.
    pub(crate) fn has_its_share(&self, floor: usize) -> bool {
        let total = self.account_total();
        let limit = self.resource.limit();
        total >= limit || (self.amount >= floor && self.amount + total >= limit / 4)
    }

    /// An empty permit for another resource of the same account.
    pub(crate) fn sibling(&self, resource: Resource) -> Self {
        Self { usage: Rc::clone(&self.usage), resource, amount: 0 }
    }

    /// Changes the amount regardless of the limit; see [`Quotas::charge`].
    pub(crate) fn resize(&mut self, amount: usize) {
        let used = &self.usage[self.resource as usize];
        used.set(used.get() - self.amount + amount);
        self.amount = amount;
    }

    /// Whether the amount could change to `amount` without growing beyond the limit.
    pub(crate) fn allows(&self, amount: usize) -> bool {
        let free = self.resource.limit().saturating_sub(self.usage[self.resource as usize].get());
        amount <= self.amount + free
    }

    /// Changes the amount unless growing would exceed the limit. Returns whether it did.
    #[must_use]
    pub(crate) fn try_resize(&mut self, amount: usize) -> bool {
        let fits = self.allows(amount);
        if fits {
            self.resize(amount);
        }
        fits
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Estimates the memory of an empty stream or consumer with this configuration, in bytes.
pub(crate) fn metadata_size(config: &impl serde::Serialize) -> usize {
    const FIXED: usize = 512;
    // Every string costs an allocation and an entry in a list or map, however short it is. Counting
    // the quotes in the JSON approximates the number of strings.
    const PER_QUOTE: usize = 16;
    let json = serde_json::to_vec(config).unwrap_or_default();
    FIXED + json.len() + PER_QUOTE * memchr::memchr_iter(b'"', &json).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_count_against_one_account_until_dropped() {
        let (mut quotas, resource) = (Quotas::default(), Resource::Restores);
        let (a, b) = (AccountId(2), AccountId(3));
        let mut all = quotas.acquire(a, resource, resource.limit()).unwrap();
        assert!(quotas.acquire(a, resource, 1).is_none());
        assert!(!all.try_resize(resource.limit() + 1));
        assert!(quotas.allows(a, Resource::Snapshots, 1) && quotas.allows(b, resource, 1));
        drop(all);
        assert!(quotas.allows(a, resource, resource.limit()));
    }
}
