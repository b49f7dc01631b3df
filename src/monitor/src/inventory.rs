//! Selects the streams and consumers for which `/metrics` has separate series.
//!
//! Tenants can create so many streams and consumers that a scrape of all would overload Prometheus,
//! so their number is limited. The shards first report all stream replicas, page by page. This
//! module selects some of them, and then asks only for the children of the selected streams. Only a
//! stream's leader knows its children.
//!
//! Accounts get equal shares of each limit, so that no account can crowd out another. For example,
//! with a limit of 1,000 streams, account A has 5,000 and account B has 200. All 200 of B are
//! selected, and the oldest 800 of A.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use ringmesh_base::report::{
    Children, JetStreamReport, METRICS_PAGE_WORK, MetricsPage, MetricsRequest, ReplicaHealth,
    ReportRequest, ServerMetrics, StoreMetrics, StreamMetrics,
};

use super::Source;

/// The merged pages of all shards.
#[derive(Default)]
pub(super) struct Inventory {
    /// `None` if JetStream is disabled.
    pub(super) totals: Option<JetStreamReport>,
    pub(super) health: ReplicaHealth,
    pub(super) server: ServerMetrics,
    /// The store of each shard, with the shard's label.
    pub(super) stores: Vec<(String, StoreMetrics)>,
    /// The selected replicas.
    pub(super) streams: Vec<StreamMetrics>,
    /// The led streams that have a fault or have rejected publishes. They are selected apart from
    /// the others, so that healthy streams cannot hide them.
    pub(super) faulty: Vec<StreamMetrics>,
    /// The number of consumers and the number of sources of all led streams, selected or not.
    pub(super) children: [u64; 2],
}

/// Maximum consumers, sources and mirrors that are selected in total.
const CHILDREN_MAX: usize = 2000;
/// Maximum consumers and sources selected from one stream, so that it cannot hide the other streams
/// of its account.
const CHILDREN_PER_STREAM_MAX: u64 = 500;
/// Tenants choose names and descriptions, which become labels. An object counts against a limit
/// once for every 256 bytes of its labels.
const LABEL_BYTES_PER_UNIT: usize = 256;

impl Inventory {
    /// Selects up to `streams_max` streams: within each account, the oldest.
    pub(super) async fn collect(source: &dyn Source, streams_max: usize) -> Self {
        let mut inventory = Self::collect_replicas(source).await;
        let is_faulty = |stream: &&StreamMetrics| {
            stream.led.as_ref().is_some_and(|led| !led.faults.is_empty() || led.rejected_total > 0)
        };
        inventory.faulty = inventory.streams.iter().filter(is_faulty).cloned().collect();
        select_oldest(&mut inventory.faulty, streams_max);
        select_oldest(&mut inventory.streams, streams_max);
        inventory.collect_children(source).await;
        inventory.limit_children();
        inventory
    }

    /// Collects all replicas, without their consumers and sources.
    pub(super) async fn collect_replicas(source: &dyn Source) -> Self {
        let mut inventory = Self::default();
        let mut cursors = Vec::new();
        loop {
            let request = request(MetricsRequest::Streams(std::mem::take(&mut cursors)));
            for report in source.reports(request).await {
                let Some(page) = report.jetstream_metrics else { continue };
                // Cursors are indexed by shard, and a shard may have returned no page.
                cursors.resize(usize::from(report.shard.0), None);
                cursors.push(page.next);
                inventory.add(report.shard.to_string(), page);
            }
            if cursors.iter().all(Option::is_none) {
                return inventory;
            }
        }
    }

    fn add(&mut self, shard: String, page: MetricsPage) {
        self.totals = Some(match self.totals.take() {
            Some(totals) => totals.merge(page.totals),
            None => page.totals,
        });
        self.health.merge(&page.health);
        if let Some(server) = page.server {
            self.server = server;
        }
        self.stores.extend(page.store.map(|store| (shard, store)));
        for stream in page.streams {
            if let Some(led) = &stream.led {
                self.children[0] += stream.consumer_count;
                self.children[1] += led.source_count;
            }
            self.streams.push(stream);
        }
    }

    async fn collect_children(&mut self, source: &dyn Source) {
        let mut found = BTreeMap::new();
        let mut batch = Vec::new();
        let mut work = 0;
        let mut limits = self.children_limits().into_iter().peekable();
        while let Some((group, limit)) = limits.next() {
            batch.push((group, limit));
            work += limit;
            if work >= METRICS_PAGE_WORK || limits.peek().is_none() {
                work = 0;
                let request = request(MetricsRequest::Children(std::mem::take(&mut batch)));
                let pages = source.reports(request).await.into_iter();
                found.extend(
                    pages
                        .filter_map(|report| report.jetstream_metrics)
                        .flat_map(|page| page.children),
                );
            }
        }
        for stream in &mut self.streams {
            if let (Some(led), Some(children)) = (&mut stream.led, found.remove(&stream.group)) {
                led.children = children;
                // Two sources may differ only in their filters, which are not labels. Keep only the
                // source with the larger lag, or the scrape would have a duplicate series.
                let sources = &mut led.children.sources;
                sources.sort_by(|a, b| a.labels.cmp(&b.labels).then(b.lag.cmp(&a.lag)));
                sources.dedup_by(|a, b| a.labels == b.labels);
            }
        }
    }

    /// How many consumers and sources to request for each stream, by the id of its Raft group.
    ///
    /// A stream appears in `candidates` once for each of its children. `share` picks among those
    /// entries, and a stream's limit is the number of its entries that were picked.
    fn children_limits(&self) -> BTreeMap<u64, usize> {
        let mut taken = BTreeMap::<&str, usize>::new();
        let mut candidates = Vec::new();
        for stream in &self.streams {
            let count =
                stream.led.as_ref().map_or(0, |led| led.source_count + stream.consumer_count);
            let taken = taken.entry(&stream.account).or_default();
            let count = usize::try_from(count.min(CHILDREN_PER_STREAM_MAX)).unwrap_or_default();
            // No account can get more than `CHILDREN_MAX`, so further candidates are pointless.
            let count = count.min(CHILDREN_MAX - *taken);
            *taken += count;
            candidates.extend(std::iter::repeat_n(stream, count));
        }
        let selected =
            share(candidates.iter().map(|stream| (stream.account.as_str(), 1)), CHILDREN_MAX);
        let mut limits = BTreeMap::new();
        for (stream, _) in candidates.iter().zip(selected).filter(|(_, is_selected)| *is_selected) {
            *limits.entry(stream.group).or_default() += 1;
        }
        limits
    }

    /// Applies the limit on children again. The first selection could count only objects, because
    /// the lengths of their labels were not known yet.
    fn limit_children(&mut self) {
        let mut costs = Vec::new();
        for StreamMetrics { account, name, led, .. } in &self.streams {
            let Some(Children { sources, consumers }) = led.as_ref().map(|led| &led.children)
            else {
                continue;
            };
            let sources = sources.iter().map(|source| cost(source.labels.iter().chain([name])));
            let consumers = consumers
                .iter()
                .map(|consumer| cost([name, &consumer.name, &consumer.description]));
            costs.extend(sources.chain(consumers).map(|cost| (account.as_str(), cost)));
        }
        let mut selected = share(costs.into_iter(), CHILDREN_MAX).into_iter();
        for led in self.streams.iter_mut().filter_map(|stream| stream.led.as_mut()) {
            led.children.sources.retain(|_| selected.next() == Some(true));
            led.children.consumers.retain(|_| selected.next() == Some(true));
        }
    }
}

/// Keeps up to `max` streams: within each account, the oldest.
fn select_oldest(streams: &mut Vec<StreamMetrics>, max: usize) {
    // Older streams have lower group ids.
    streams.sort_unstable_by_key(|stream| stream.group);
    let costs = streams.iter().map(|stream| (stream.account.as_str(), cost([&stream.name])));
    let mut selected = share(costs, max).into_iter();
    // Prometheus rejects duplicate series, and shards can briefly have two streams of one name.
    let mut names = BTreeSet::new();
    streams.retain(|stream| {
        selected.next() == Some(true) && names.insert((stream.account.clone(), stream.name.clone()))
    });
}

pub(super) fn request(page: MetricsRequest) -> ReportRequest {
    ReportRequest { jetstream_metrics: Some(page), ..ReportRequest::default() }
}

/// What an object with these labels counts against a limit. Escapes are included.
fn cost<'a>(labels: impl IntoIterator<Item = &'a String>) -> usize {
    let escaped_len = |label: &String| label.len() + label.matches(['"', '\\', '\n']).count();
    labels.into_iter().map(escaped_len).sum::<usize>().div_ceil(LABEL_BYTES_PER_UNIT).max(1)
}

/// Divides `budget` fairly among accounts (max-min fairness), and returns for each item whether it
/// is selected. An item is an account and a cost. Each account's items are taken in their order,
/// and the next item always comes from the account that will then have used the least of the
/// budget.
pub(super) fn share<'a>(
    items: impl Iterator<Item = (&'a str, usize)>,
    mut budget: usize,
) -> Vec<bool> {
    let mut used = BTreeMap::<_, usize>::new();
    let mut queue = BinaryHeap::new();
    for (index, (account, cost)) in items.enumerate() {
        let used = used.entry(account).or_default();
        *used += cost;
        queue.push(Reverse((*used, index, cost)));
    }
    let mut selected = vec![false; queue.len()];
    while let Some(Reverse((_, index, cost))) = queue.pop()
        && cost <= budget
    {
        budget -= cost;
        selected[index] = true;
    }
    selected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_get_equal_shares_and_what_others_leave() {
        let items = [("a", 1), ("a", 1), ("a", 1), ("a", 1), ("b", 3), ("b", 3), ("c", 1)];
        for (budget, expected) in [(2, "1000001"), (7, "1110101"), (10, "1111101"), (11, "1111111")]
        {
            let selected = share(items.into_iter(), budget);
            let selected: String =
                selected.iter().map(|is_selected| if *is_selected { '1' } else { '0' }).collect();
            assert_eq!(selected, expected, "budget {budget}");
        }
    }
}
