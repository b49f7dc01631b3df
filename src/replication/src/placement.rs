//! Chooses the servers for a group's replicas.
//!
//! The *candidates* are the servers of one cluster that have the required tags and enough space.
//! They are ranked, healthy and lightly loaded servers first, and taken in that order. If
//! `unique_tag` is set, a candidate is skipped when a chosen server has the same value. For
//! example, with `unique_tag: "az:"` and the ranking A (`az:1`), B (`az:1`), C (`az:2`), a group of
//! two goes to A and C.
//!
//! If there are not enough servers, the error lists every reason for which a server was rejected,
//! as nats-server's does.

use std::collections::BTreeSet;
use std::fmt;

use crate::catalog::{Catalog, Server, ServerState, Spec};
use crate::group::NodeId;
use crate::peers::Peers;

/// The inputs of a placement decision.
#[derive(Clone, Copy)]
pub(crate) struct Placement<'a> {
    pub(crate) catalog: &'a Catalog,
    pub(crate) peers: &'a Peers,
    pub(crate) spec: &'a Spec,
    /// Servers that must not be chosen.
    pub(crate) excluded: &'a [NodeId],
}

impl Placement<'_> {
    /// Extends `kept`, the servers on which the group stays, to `count` servers of `cluster`.
    ///
    /// As in nats-server, offline servers are chosen last, and only if a majority of the result is
    /// online or was kept. A new group of three may thus include one offline server, but not two.
    pub(crate) fn select(
        &self,
        cluster: &str,
        kept: &[NodeId],
        count: usize,
    ) -> Result<Vec<NodeId>, PlacementError> {
        let mut error = PlacementError::default();
        let mut candidates: Vec<&Server> = (self.catalog.servers())
            .filter(|server| server.state.takes_replicas() && server.profile.cluster == cluster)
            .filter(|server| !kept.contains(&server.id) && !self.excluded.contains(&server.id))
            .filter(|server| {
                self.matches_tags(server, &mut error) && self.has_capacity(server, &mut error)
            })
            .collect();
        candidates.sort_by_key(|server| self.rank(server));
        let mut chosen = kept.to_vec();
        for server in candidates {
            if chosen.len() >= count {
                break;
            } else if self.is_unique(server, &chosen) {
                chosen.push(server.id);
            } else {
                error.not_unique = true;
            }
        }
        if chosen.len() < count {
            return Err(error);
        }
        let online = chosen[kept.len()..].iter().filter(|node| self.peers.is_online(**node));
        if kept.len() + online.count() <= count / 2 {
            return Err(PlacementError { offline: true, ..error });
        }
        Ok(chosen)
    }

    /// Places a whole group in the required cluster, or else in the first cluster that can take it,
    /// starting with `preferred`. The first server of the result should lead.
    pub(crate) fn select_anywhere(
        &self,
        preferred: &str,
    ) -> Result<(String, Vec<NodeId>), PlacementError> {
        let first = self.spec.cluster.as_deref().unwrap_or(preferred);
        let requires_tag = self.spec.tags.iter().any(|tag| !tag.starts_with('!'));
        let others: BTreeSet<&str> = (self.catalog.servers())
            // Observers are leaf nodes, which may lack the account and may be at a less trusted
            // site. Their cluster is a fallback only if the request requires a tag.
            .filter(|server| !server.is_observer || requires_tag)
            .map(|server| server.profile.cluster.as_str())
            .filter(|cluster| self.spec.cluster.is_none() && *cluster != first)
            .collect();
        let mut error = PlacementError::default();
        for cluster in [first].into_iter().chain(others) {
            match self.select(cluster, &[], self.spec.replicas) {
                Ok(mut nodes) => {
                    // A suspect server comes last. Among the others, the server that was chosen to
                    // lead the fewest groups comes first.
                    let leaders = |node: NodeId| self.catalog.load(node).leaders;
                    nodes.sort_by_key(|node| (self.peers.is_suspect(*node), leaders(*node)));
                    return Ok((cluster.to_owned(), nodes));
                }
                Err(other) => error.merge(other),
            }
        }
        Err(error)
    }

    /// Whether a server's tags allow the group. If not, adds the reason to `error`.
    pub(crate) fn matches_tags(&self, server: &Server, error: &mut PlacementError) -> bool {
        let has = |tag: &str| server.profile.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
        if has(EXCLUDE_TAG) {
            error.excluded = true;
            return false;
        }
        for tag in &self.spec.tags {
            match tag.strip_prefix('!') {
                Some(tag) if has(tag) => error.excluded_tags.insert(tag.to_owned()),
                None if !has(tag) => error.missing_tags.insert(tag.clone()),
                Some(_) | None => continue,
            };
            return false;
        }
        true
    }

    /// The bytes that are neither reserved nor used.
    pub(crate) fn available_bytes(&self, server: &Server) -> u64 {
        let load = self.catalog.load(server.id);
        let (store, memory) = self.peers.used_bytes(server.id);
        match self.spec.durable {
            true => server.profile.store_bytes_max.saturating_sub(load.store_bytes.max(store)),
            false => server.profile.memory_bytes_max.saturating_sub(load.memory_bytes.max(memory)),
        }
    }

    /// Whether a server has the space for a replica, and is below its `max_ha_assets`. If not, adds
    /// the reason to `error`.
    ///
    /// `max_ha_assets` counts only the replicas of groups with more than one replica, and 0 means
    /// no limit.
    fn has_capacity(&self, server: &Server, error: &mut PlacementError) -> bool {
        let limit = server.profile.ha_assets_max;
        if self.spec.reserved_bytes > self.available_bytes(server) {
            error.no_storage = true;
            false
        } else if self.spec.replicas > 1
            && (1..=self.catalog.load(server.id).ha_assets).contains(&limit)
        {
            error.ha_assets = true;
            false
        } else {
            true
        }
    }

    /// The sort key of a candidate; lower is better.
    ///
    /// The replica count comes before free space, because servers report their usage with a delay.
    /// Going by free space, a burst of new streams would all land on the server that was emptiest
    /// at its last report.
    fn rank(&self, server: &Server) -> impl Ord + use<> {
        let load = self.catalog.load(server.id);
        let available = self.available_bytes(server);
        let ha_assets = if self.spec.replicas > 1 { load.ha_assets } else { 0 };
        let is_unusable = (!self.peers.is_online(server.id), self.peers.is_suspect(server.id));
        // An operator has moved the replicas off this server, probably to retire it.
        let is_evacuated = server.state == ServerState::Evacuated;
        let usage = (ha_assets, load.replicas, u64::MAX - available, load.leaders);
        (is_unusable, is_evacuated, available == 0, usage)
    }

    /// Whether `server` has another value of `unique_tag` than all `chosen` servers.
    pub(crate) fn is_unique(&self, server: &Server, chosen: &[NodeId]) -> bool {
        let prefix = self.peers.own().profile.unique_tag.to_ascii_lowercase();
        let value = |tags: &[String]| {
            tags.iter().map(|tag| tag.to_ascii_lowercase()).find(|tag| tag.starts_with(&prefix))
        };
        // As in nats-server, requiring or excluding a value of the tag overrides the rule.
        let mut requested = self.spec.tags.iter().map(|tag| tag.trim_start_matches('!'));
        if prefix.is_empty() || requested.any(|tag| tag.to_ascii_lowercase().starts_with(&prefix)) {
            return true;
        }
        let own = value(&server.profile.tags);
        let mut others = chosen.iter().filter_map(|node| self.catalog.server(*node));
        own.is_some() && others.all(|other| value(&other.profile.tags) != own)
    }
}

/// A server with this tag takes no replicas.
const EXCLUDE_TAG: &str = "!jetstream";

/// Why no servers were found. It displays as the description of nats-server's error 10005.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementError {
    /// A server is offline.
    pub offline: bool,
    /// A server has the tag `!jetstream`.
    pub excluded: bool,
    /// A server lacks the space.
    pub no_storage: bool,
    /// A server lacks the unique tag, or has the same value as a server that was chosen.
    pub not_unique: bool,
    /// A server has reached `max_ha_assets`.
    pub ha_assets: bool,
    /// Required tags that a server lacks.
    pub missing_tags: BTreeSet<String>,
    /// Excluded tags that a server has.
    pub excluded_tags: BTreeSet<String>,
}

impl PlacementError {
    fn merge(&mut self, other: Self) {
        self.offline |= other.offline;
        self.excluded |= other.excluded;
        self.no_storage |= other.no_storage;
        self.not_unique |= other.not_unique;
        self.ha_assets |= other.ha_assets;
        self.missing_tags.extend(other.missing_tags);
        self.excluded_tags.extend(other.excluded_tags);
    }
}

impl fmt::Display for PlacementError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no suitable peers for placement")?;
        let reasons = [
            (self.offline, "peer offline"),
            (self.excluded, "exclude tag set"),
            (self.no_storage, "insufficient storage"),
            (self.not_unique, "server tag not unique"),
            (self.ha_assets, "miscellaneous issue"),
        ];
        for (_, reason) in reasons.iter().filter(|(applies, _)| *applies) {
            write!(f, ", {reason}")?;
        }
        for (reason, tags) in
            [("not matched", &self.missing_tags), ("excluded", &self.excluded_tags)]
        {
            if !tags.is_empty() {
                let tags: Vec<_> = tags.iter().map(|tag| format!("'{tag}'")).collect();
                write!(f, ", tags {reason} [{}]", tags.join(", "))?;
            }
        }
        Ok(())
    }
}

impl std::error::Error for PlacementError {}
