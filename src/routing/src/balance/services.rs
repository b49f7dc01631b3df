//! Services: the queue groups that get requests, by account, filter and name.
//!
//! A service exists while a candidate refers to it. One with statistics stays until its place is
//! needed, so that its counters survive a restart of its members.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::ops::Range;

use foldhash::quality::FixedState;
use ringmesh_base::hist::Hist;
use ringmesh_base::ids::AccountId;
use ringmesh_base::report::{SERVICES_MAX, ServiceReport};
use ringmesh_base::slot_index::{SlotIndex, hash_of};
use slab::Slab;

use super::policy::Norm;

/// The longest filter and queue name, together, that get statistics. `/metrics` repeats them for
/// every bucket.
const LABEL_BYTES_MAX: usize = 256;

/// The group of a candidate.
pub(crate) struct ServiceKey<'a> {
    pub(crate) account: AccountId,
    pub(crate) filter: &'a [u8],
    pub(crate) queue: &'a [u8],
    /// Whether the candidate's responses count in the statistics.
    pub(crate) is_measured: bool,
}

struct Service {
    account: AccountId,
    /// The seeded hash of the filter and the queue name. They are not stored, because each pending
    /// request can keep a service whose members have left. A collision would only merge two groups
    /// of one account.
    name: u64,
    /// The hash in the index.
    hash: u32,
    /// The number of candidates that refer to the service.
    references: usize,
    norm: Norm,
    statistics: Option<Statistics>,
}

#[derive(Default)]
struct Statistics {
    filter: Box<[u8]>,
    queue: Box<[u8]>,
    latency: Hist,
    errors: u64,
    unanswered: u64,
}

#[derive(Default)]
pub(super) struct Services {
    services: Slab<Service>,
    index: SlotIndex<usize>,
    /// The services with statistics. An entry is only ever replaced, so reports can be paged.
    measured: Vec<usize>,
    /// The entries of `measured` by account.
    counts: BTreeMap<AccountId, usize>,
}

impl Services {
    /// Adds a reference to a service, and returns its slot.
    pub(super) fn acquire(&mut self, key: &ServiceKey<'_>, hasher: &FixedState) -> usize {
        let ServiceKey { account, filter, queue, is_measured } = *key;
        let name = hasher.hash_one((filter, queue));
        let hash = hash_of(hasher, (account, name));
        let found = self.index.find(hash, |slot| {
            let service = &self.services[slot];
            service.account == account && service.name == name
        });
        let slot = found.unwrap_or_else(|| {
            let slot = self.services.insert(Service {
                account,
                name,
                hash,
                references: 0,
                norm: Norm::default(),
                statistics: None,
            });
            self.index.insert(hash, slot);
            slot
        });
        self.services[slot].references += 1;
        if is_measured
            && self.services[slot].statistics.is_none()
            && filter.len() + queue.len() <= LABEL_BYTES_MAX
        {
            self.measure(slot, key);
        }
        slot
    }

    pub(super) fn release(&mut self, slot: usize) {
        let service = &mut self.services[slot];
        service.references -= 1;
        if service.references == 0 {
            // The next members may be of another version.
            service.norm = Norm::default();
            self.remove_if_unused(slot);
        }
    }

    fn remove_if_unused(&mut self, slot: usize) {
        let service = &self.services[slot];
        if service.references == 0 && service.statistics.is_none() {
            self.index.remove(service.hash, slot);
            self.services.remove(slot);
        }
    }

    /// Gives a service statistics, if there is room for them.
    fn measure(&mut self, slot: usize, key: &ServiceKey<'_>) {
        let ServiceKey { account, filter, queue, .. } = *key;
        if self.measured.len() < SERVICES_MAX {
            self.measured.push(slot);
        } else {
            let Some(position) = self.replaceable(account) else { return };
            let replaced = std::mem::replace(&mut self.measured[position], slot);
            let service = &mut self.services[replaced];
            service.statistics = None;
            self.counts.entry(service.account).and_modify(|count| *count -= 1);
            self.counts.retain(|_, count| *count > 0);
            self.remove_if_unused(replaced);
        }
        *self.counts.entry(account).or_default() += 1;
        self.services[slot].statistics = Some(Statistics {
            filter: filter.into(),
            queue: queue.into(),
            ..Statistics::default()
        });
    }

    /// The position in `measured` that a service of `account` may take: that of a service without
    /// members, or else one of the account that has most, if that has more than its share.
    fn replaceable(&self, account: AccountId) -> Option<usize> {
        let services = || self.measured.iter().map(|slot| &self.services[*slot]);
        services().position(|service| service.references == 0).or_else(|| {
            let own = self.counts.get(&account).copied().unwrap_or(0);
            let (largest, count) = self.counts.iter().max_by_key(|(_, count)| **count)?;
            (*count > own + 1)
                .then(|| services().rposition(|service| service.account == *largest))?
        })
    }

    pub(super) fn norm(&self, slot: usize) -> &Norm {
        &self.services[slot].norm
    }

    #[inline]
    pub(super) fn norm_mut(&mut self, slot: usize) -> &mut Norm {
        &mut self.services[slot].norm
    }

    #[inline]
    pub(super) fn count_response(&mut self, slot: usize, nanos: u64, is_error: bool) {
        if let Some(statistics) = &mut self.services[slot].statistics {
            statistics.latency.record_nanos(nanos);
            statistics.errors += u64::from(is_error);
        }
    }

    pub(super) fn count_unanswered(&mut self, slot: usize) {
        if let Some(statistics) = &mut self.services[slot].statistics {
            statistics.unanswered += 1;
        }
    }

    pub(super) const fn measured_len(&self) -> usize {
        self.measured.len()
    }

    pub(super) fn report(
        &self,
        slots: Range<usize>,
        account_name: impl Fn(AccountId) -> String,
    ) -> Vec<ServiceReport> {
        let report = |slot: &usize| {
            let service = &self.services[*slot];
            let statistics = service.statistics.as_ref()?;
            Some(ServiceReport {
                account: account_name(service.account),
                subject: String::from_utf8_lossy(&statistics.filter).into_owned(),
                queue: String::from_utf8_lossy(&statistics.queue).into_owned(),
                latency: statistics.latency.clone(),
                errors: statistics.errors,
                unanswered: statistics.unanswered,
            })
        };
        self.measured.iter().take(slots.end).skip(slots.start).filter_map(report).collect()
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.services.len()
    }
}
