//! Weighted subject mappings of an account.
//!
//! A mapping replaces the subject of a published message. It can split the traffic: with the
//! destinations `v1.orders` at 90 % and `v2.orders` at 10 %, each message draws one of the two at
//! random. The first mapping whose source matches applies. Its result is not mapped again.

use std::collections::BTreeMap;

use ringmesh_base::subject::transform::Transform;
use ringmesh_base::subject::{self, Subject, SubjectBuf, SubjectError};

/// A mapping of one source, to one or several destinations by weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mapping {
    source: Box<str>,
    /// The default destinations.
    destinations: Vec<Destination>,
    /// Cluster-scoped destinations, by cluster name.
    by_cluster: BTreeMap<String, Vec<Destination>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Destination {
    /// The destination subject, as configured.
    subject: Box<str>,
    /// The weight in percent.
    weight: u8,
    /// `None` for messages that keep their subject.
    rule: Option<Transform>,
}

/// A configured destination.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct WeightedDestination {
    /// The destination subject, which may use mapping functions.
    pub subject: String,
    /// The weight in percent.
    pub weight: u8,
    /// The cluster that the destination is scoped to; empty for the default.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
}

impl Mapping {
    /// Compiles a mapping.
    ///
    /// # Errors
    /// A destination is invalid or repeated, or the weights exceed 100.
    pub fn new(source: &str, all: &[WeightedDestination]) -> Result<Self, String> {
        let mut lists: BTreeMap<&str, Vec<Destination>> = BTreeMap::new();
        for (index, one) in all.iter().enumerate() {
            if all[..index].iter().any(|other| other.subject == one.subject) {
                return Err(format!("duplicate entry for \"{}\"", one.subject));
            }
            let rule = (one.subject != source).then(|| Transform::new(source, &one.subject));
            let destination = Destination {
                subject: one.subject.as_str().into(),
                weight: one.weight,
                rule: rule.transpose()?,
            };
            let list = lists.entry(&one.cluster).or_default();
            list.push(destination);
            if sum(list) > 100 {
                return Err("total weight needs to be <= 100".into());
            }
        }
        // The remaining weight keeps the original subject. If the source is itself a destination,
        // the remainder is dropped instead, which simulates message loss.
        let has_source = all.iter().any(|one| one.subject == source);
        if !has_source {
            for list in lists.values_mut() {
                let weight = 100 - u8::try_from(sum(list)).unwrap_or(100);
                list.push(Destination { subject: source.into(), weight, rule: None });
            }
        }
        let destinations = lists.remove("");
        let unchanged = || vec![Destination { subject: source.into(), weight: 100, rule: None }];
        Ok(Self {
            source: source.into(),
            destinations: destinations.unwrap_or_else(unchanged),
            by_cluster: lists.into_iter().map(|(name, list)| (name.into(), list)).collect(),
        })
    }

    /// The source filter.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// All destinations that get messages, including the source itself for any remaining weight.
    pub fn destinations(&self) -> impl Iterator<Item = WeightedDestination> {
        let scoped = self.by_cluster.iter().map(|(name, list)| (name.as_str(), list));
        let lists = [("", &self.destinations)].into_iter().chain(scoped);
        let all =
            lists.flat_map(|(cluster, list)| list.iter().map(move |target| (cluster, target)));
        all.filter(|(_, target)| target.weight > 0).map(|(cluster, target)| WeightedDestination {
            subject: target.subject.to_string(),
            weight: target.weight,
            cluster: cluster.to_owned(),
        })
    }

    /// Whether a destination spells out the first token of `mapped`. Otherwise that token comes
    /// from a wildcard or a function, and so the publisher has chosen it.
    #[must_use]
    pub fn names_first_token_of(&self, mapped: &[u8]) -> bool {
        let Some(first) = mapped.split_inclusive(|byte| *byte == b'.').next() else { return false };
        let scoped = self.by_cluster.values().flatten();
        let mut all = self.destinations.iter().chain(scoped);
        all.any(|target| target.subject.as_bytes().starts_with(first))
    }

    /// Maps a subject that matches the source. Returns `None` to keep it, or
    /// [`Subject::UNROUTABLE`] to drop the message.
    ///
    /// # Errors
    /// If the result is not a valid subject.
    pub fn apply(
        &self,
        subject: &[u8],
        cluster: &str,
        random: &mut fastrand::Rng,
    ) -> Result<Option<SubjectBuf>, SubjectError> {
        let destinations = self.by_cluster.get(cluster).unwrap_or(&self.destinations);
        let mut drawn = match &destinations[..] {
            [Destination { weight: 100, .. }, ..] => 0,
            [..] => random.u8(..100),
        };
        for Destination { weight, rule, .. } in destinations {
            if drawn < *weight {
                return rule.as_ref().map(|rule| rule.write(subject, random)).transpose();
            }
            drawn -= weight;
        }
        Ok(Some(Subject::UNROUTABLE.into()))
    }
}

/// The first mapping that matches `subject`.
#[must_use]
pub fn find<'a>(mappings: &'a [Mapping], subject: &[u8]) -> Option<&'a Mapping> {
    mappings.iter().find(|mapping| subject::matches(mapping.source.as_bytes(), subject))
}

fn sum(list: &[Destination]) -> u32 {
    list.iter().map(|destination| u32::from(destination.weight)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to(subject: &str, weight: u8, cluster: &str) -> WeightedDestination {
        WeightedDestination { subject: subject.into(), weight, cluster: cluster.into() }
    }

    /// How many of 10,000 messages get each subject.
    fn shares(source: &str, all: &[WeightedDestination], cluster: &str) -> BTreeMap<String, u32> {
        let mapping = [Mapping::new(source, all).expect("a valid mapping")];
        let mut random = fastrand::Rng::with_seed(7);
        let mut found = BTreeMap::new();
        for _ in 0..10_000 {
            let subject = find(&mapping, b"a").unwrap().apply(b"a", cluster, &mut random);
            let subject = subject
                .unwrap()
                .map_or_else(|| "a".into(), |mapped| String::from_utf8(mapped.to_vec()).unwrap());
            *found.entry(subject).or_default() += 1;
        }
        found
    }

    #[track_caller]
    fn check(found: &BTreeMap<String, u32>, expected: &[(&str, u32)]) {
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for (subject, percent) in expected {
            let share = found.get(*subject).copied().unwrap_or(0) / 100;
            assert!(share.abs_diff(*percent) <= 2, "{subject}: {found:?}");
        }
    }

    #[test]
    fn destinations_are_chosen_by_weight() {
        check(&shares("a", &[to("b", 100, "")], ""), &[("b", 100)]);
        check(&shares("a", &[to("b", 30, ""), to("c", 70, "")], ""), &[("b", 30), ("c", 70)]);
        check(&shares("a", &[to("b", 20, "")], ""), &[("a", 80), ("b", 20)]);
        check(
            &shares("a", &[to("b", 20, ""), to("a", 50, "")], ""),
            &[(".dropped.", 30), ("a", 50), ("b", 20)],
        );
        check(&shares("a", &[], ""), &[("a", 100)]);
    }

    #[test]
    fn cluster_scoped_destinations_take_precedence() {
        let all = [to("b", 100, ""), to("x", 100, "east")];
        check(&shares("a", &all, "east"), &[("x", 100)]);
        check(&shares("a", &all, "west"), &[("b", 100)]);
    }
}
