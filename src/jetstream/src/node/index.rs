//! The stream definitions of the catalog, decoded and indexed so that validating one stream does
//! not visit the others.
//!
//! The catalog holds each definition as JSON. A new stream must be checked against its account's
//! limits and against the subjects of the account's other streams. This index keeps the totals and
//! the sorted subjects for that, per account.

use std::collections::{BTreeMap, BTreeSet};

use ringmesh_replication::{Assignment, Catalog, GroupId};

use crate::error::ApiError;
use crate::json;
use crate::ledger::{REPLICAS_MAX, replicas};
use crate::stream::config::StreamConfig;
use crate::stream::filters::Budget;
use crate::stream::table::Definition;

#[derive(Default)]
pub(super) struct Index {
    entries: BTreeMap<GroupId, Entry>,
    accounts: BTreeMap<Box<str>, AccountIndex>,
}

struct Entry {
    definition: Definition,
    metadata_bytes: usize,
    info_bytes: usize,
}

/// The streams of one account.
#[derive(Default)]
pub(super) struct AccountIndex {
    subjects: BTreeSet<(Vec<u8>, GroupId)>,
    /// Mirrors by the name of their origin.
    mirrors: BTreeSet<(String, GroupId)>,
    /// Indexed by replica count.
    pub(super) tiers: [Tier; REPLICAS_MAX + 1],
    /// The estimated memory of the streams' definitions, which the account's quota limits.
    pub(super) metadata_bytes: usize,
    /// The sum of the streams' [`Index::info_bytes`].
    pub(super) info_bytes: usize,
    /// Streams that are being restored.
    pub(super) restores: usize,
}

/// The streams that have one replica count.
#[derive(Clone, Copy, Default)]
pub(super) struct Tier {
    pub(super) streams: usize,
    /// The sum of their `max_bytes`, by storage type.
    pub(super) reserved: [u128; 2],
}

/// Decodes the definition in a catalog entry. `None` if a later version has written it in a form
/// that this version cannot read.
pub(super) fn decode(assignment: &Assignment) -> Option<Definition> {
    let definition = serde_json::from_slice(&assignment.definition).ok()?;
    let restored_epoch = assignment.is_restored.then_some(assignment.epoch);
    Some(Definition { version: assignment.version, restored_epoch, ..definition })
}

pub(super) fn encode(definition: &Definition) -> Vec<u8> {
    serde_json::to_vec(definition).expect("a definition has only string keys")
}

/// Estimates the size of a stream's encoded info.
fn info_size(config: &StreamConfig) -> usize {
    /// The state, the replicas and the timestamps.
    const FIXED: usize = 1024;
    let mut text = Vec::new();
    json::write(&mut text, config);
    // Count the mirror and the sources twice, because the info repeats most of their configuration
    // beside their progress.
    json::write(&mut text, &(&config.mirror, &config.sources));
    FIXED + text.len()
}

impl Index {
    pub(super) fn get(&self, group: GroupId) -> Option<&Definition> {
        self.entries.get(&group).map(|entry| &entry.definition)
    }

    /// About how large a stream's info is, without its subjects and deleted messages.
    pub(super) fn info_bytes(&self, group: GroupId) -> usize {
        self.entries.get(&group).map_or(0, |entry| entry.info_bytes)
    }

    pub(super) fn account(&self, name: &str) -> Option<&AccountIndex> {
        self.accounts.get(name)
    }

    /// Updates the index from the catalog's entry for one stream, which is identified by its Raft
    /// group.
    pub(super) fn refresh(&mut self, group: GroupId, catalog: &Catalog) {
        let definition = catalog.get(group).and_then(|assignment| decode(assignment));
        if let Some(old) = self.entries.remove(&group) {
            let name = &old.definition.account;
            let account = self.accounts.get_mut(name).expect("an entry has an account");
            account.remove(group, &old);
            if account.tiers.iter().all(|tier| tier.streams == 0) {
                self.accounts.remove(name);
            }
        }
        if let Some(definition) = definition {
            let metadata_bytes = definition.config.catalog_size() + definition.consumers.len();
            let info_bytes = info_size(&definition.config);
            let entry = Entry { definition, metadata_bytes, info_bytes };
            self.accounts
                .entry(entry.definition.account.clone())
                .or_default()
                .insert(group, &entry);
            self.entries.insert(group, entry);
        }
    }
}

impl AccountIndex {
    fn insert(&mut self, group: GroupId, entry: &Entry) {
        let config = &entry.definition.config;
        self.subjects
            .extend(config.subjects.iter().map(|subject| (subject.clone().into_bytes(), group)));
        self.mirrors.extend(config.mirror.iter().map(|mirror| (mirror.name.clone(), group)));
        let tier = &mut self.tiers[replicas(config)];
        tier.streams += 1;
        tier.reserved[config.storage as usize] += u128::from(config.reserved());
        self.metadata_bytes += entry.metadata_bytes;
        self.info_bytes += entry.info_bytes;
        self.restores += usize::from(entry.definition.is_restoring);
    }

    fn remove(&mut self, group: GroupId, entry: &Entry) {
        let config = &entry.definition.config;
        for subject in &config.subjects {
            self.subjects.remove(&(subject.clone().into_bytes(), group));
        }
        if let Some(mirror) = &config.mirror {
            self.mirrors.remove(&(mirror.name.clone(), group));
        }
        let tier = &mut self.tiers[replicas(config)];
        tier.streams -= 1;
        tier.reserved[config.storage as usize] -= u128::from(config.reserved());
        self.metadata_bytes -= entry.metadata_bytes;
        self.info_bytes -= entry.info_bytes;
        self.restores -= usize::from(entry.definition.is_restoring);
    }

    pub(super) fn mirrors_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = GroupId> + 'a {
        let from = self.mirrors.range((name.to_owned(), GroupId(0))..);
        from.take_while(move |(origin, _)| origin == name).map(|(_, group)| *group)
    }

    /// The streams with a subject that overlaps `filter`.
    ///
    /// The sorted subjects serve as a trie. For the filter `a.*.c`, the search looks up `>`, and
    /// follows the branches `a.` and `*.`. The filter's next token is a wildcard, so the search
    /// then compares the filter with every subject in those two branches. Only the subjects that
    /// have `*` there too stay a branch, or two streams with 1,000 subjects like `a.*.<site>` each
    /// would need a million comparisons.
    ///
    /// Fails if the search needs more comparisons than `budget` allows for one request.
    pub(super) fn overlapping(
        &self,
        filter: &[u8],
        budget: &Budget,
    ) -> Result<BTreeSet<GroupId>, ApiError> {
        let mut found = BTreeSet::new();
        // The branches still to search: a prefix of stored subjects, and the rest of the filter.
        let mut paths = vec![(Vec::new(), filter)];
        while let Some((prefix, rest)) = paths.pop() {
            budget.spend(prefix.len())?;
            let mut tokens = rest.splitn(2, |byte| *byte == b'.');
            let (token, tail) = (tokens.next().unwrap_or_default(), tokens.next());
            if matches!(token, b"*" | b">") {
                // `/` is the byte after `.`, so the branch `*.` is the range from `start` to `end`.
                let [start, end] = [b"*.", b"*/"].map(|bytes| [&prefix, &bytes[..]].concat());
                let before = self.below(&prefix).take_while(|(subject, _)| *subject < start);
                let resume = if tail.is_some() { end } else { start.clone() };
                let after = self.subjects.range((resume, GroupId(0))..);
                let after = after.take_while(|(subject, _)| subject.starts_with(&prefix));
                for (subject, group) in before.chain(after) {
                    found.extend(budget.overlap(subject, filter)?.then_some(*group));
                }
                if self.below(&start).next().is_some() {
                    paths.extend(tail.map(|tail| (start, tail)));
                }
                continue;
            }
            found.extend(self.exactly(&[&prefix, &b">"[..]].concat()));
            for token in [token, b"*"] {
                let mut path = [&prefix, token].concat();
                let Some(tail) = tail else {
                    found.extend(self.exactly(&path));
                    continue;
                };
                path.push(b'.');
                if self.below(&path).next().is_some() {
                    paths.push((path, tail));
                }
            }
        }
        Ok(found)
    }

    /// The stored subjects that begin with `prefix`, each with its stream.
    fn below<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a (Vec<u8>, GroupId)> {
        let from = self.subjects.range((prefix.to_vec(), GroupId(0))..);
        from.take_while(move |(subject, _)| subject.starts_with(prefix))
    }

    fn exactly<'a>(&'a self, subject: &'a [u8]) -> impl Iterator<Item = GroupId> + 'a {
        self.below(subject).take_while(move |(found, _)| found == subject).map(|(_, group)| *group)
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_base::subject::overlap;

    use super::*;

    #[test]
    fn subjects_that_share_a_wildcard_are_not_compared_in_pairs() {
        let subject = |site| format!("events.*.{site}").into_bytes();
        let subjects = (0..2000).map(|site| (subject(site), GroupId(1))).collect();
        let (index, budget) = (AccountIndex { subjects, ..AccountIndex::default() }, Budget::new());
        for site in 1999..4000 {
            assert_eq!(index.overlapping(&subject(site), &budget).unwrap().is_empty(), site > 1999);
        }
    }

    #[test]
    fn the_search_finds_what_a_scan_finds() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut filter = || {
            let mut tokens: Vec<_> =
                (0..random.usize(1..4)).map(|_| ["a", "ab", "$", "*"][random.usize(..4)]).collect();
            tokens.extend((random.u8(..4) == 0).then_some(">"));
            tokens.join(".").into_bytes()
        };
        let subjects = (0..60).map(|group| (filter(), GroupId(group))).collect();
        let index = AccountIndex { subjects, ..AccountIndex::default() };
        for filter in (0..500).map(|_| filter()).chain([b">".to_vec()]) {
            let matching = index.subjects.iter().filter(|(subject, _)| overlap(subject, &filter));
            let expected = matching.map(|(_, group)| *group).collect();
            assert_eq!(
                index.overlapping(&filter, &Budget::new()),
                Ok(expected),
                "{}",
                filter.escape_ascii()
            );
        }
    }
}
