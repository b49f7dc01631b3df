//! Cluster information in API responses, placement checks and leader step-down.
//!
//! nats-server has a Raft group per stream and consumer. Here they share one, so they have the same
//! leader and step down together.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{Group, LAG_MAX, Peer};
use crate::base::ids::AccountId;
use crate::jetstream::JetStream;
use crate::jetstream::api::{ApiResult, Request, success};
use crate::jetstream::core::{BASE62, Core, Replica, View};
use crate::jetstream::error::{ApiError, NOT_CLUSTERED, REPLICAS, UNAVAILABLE};
use crate::jetstream::json::{self, Stamp, is_default};
use crate::jetstream::stream::config::{Placement, Storage, StreamConfig};
use crate::jetstream::time::SECOND;

/// A server that is silent for this time counts as lost.
const LOST_AFTER: u64 = 3 * SECOND;

/// The part of an answer that tells which servers have copies.
#[derive(Debug, Serialize)]
pub(in super::super) struct ClusterInfo<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(skip_serializing_if = "String::is_empty")]
    raft_group: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    leader: &'a str,
    #[serde(skip_serializing_if = "is_default")]
    leader_since: Stamp,
    /// Whether copies travel in the system account.
    #[serde(skip_serializing_if = "is_default")]
    system_account: bool,
    /// The account in which copies travel.
    #[serde(skip_serializing_if = "str::is_empty")]
    traffic_account: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replicas: Vec<PeerInfo<'a>>,
}

/// Another server with a copy.
#[derive(Debug, Serialize)]
pub(in super::super) struct PeerInfo<'a> {
    name: &'a str,
    current: bool,
    #[serde(skip_serializing_if = "is_default")]
    offline: bool,
    /// Nanoseconds since it was heard.
    active: u64,
    #[serde(skip_serializing_if = "is_default")]
    lag: u64,
    peer: String,
}

/// The short name by which tools know a server.
pub(super) fn peer_name(server: &str) -> String {
    let digest = Sha256::digest(server.as_bytes());
    digest.iter().take(8).map(|byte| char::from(BASE62[usize::from(*byte) % 62])).collect()
}

impl Core {
    /// The servers with copies of a stream, or of one of its consumers.
    pub(in super::super) fn cluster_info(
        &self,
        kind: char,
        config: &StreamConfig,
    ) -> ClusterInfo<'_> {
        let View { cluster, leader, since, others } = &self.view;
        let wanted = usize::try_from(config.num_replicas - 1).unwrap_or(0);
        let storage = if config.storage == Storage::File { 'F' } else { 'M' };
        let group = || format!("{kind}-R{}{storage}-{}", config.num_replicas, peer_name(cluster));
        let is_shared = wanted > 0 && !cluster.is_empty();
        ClusterInfo {
            name: cluster,
            raft_group: if is_shared { group() } else { String::new() },
            leader: leader.as_deref().unwrap_or(&self.options.server_name),
            leader_since: Stamp(if is_shared { *since } else { 0 }),
            system_account: is_shared,
            traffic_account: if is_shared { self.accounts.name(AccountId::SYSTEM) } else { "" },
            replicas: others.iter().take(wanted).map(|other| other.info(self.now)).collect(),
        }
    }
}

impl Replica {
    fn info(&self, now: u64) -> PeerInfo<'_> {
        let active = now.saturating_sub(self.last_seen);
        PeerInfo {
            name: &self.name,
            current: active < LOST_AFTER && self.lag <= LAG_MAX,
            offline: active >= LOST_AFTER,
            active,
            lag: self.lag,
            peer: peer_name(&self.name),
        }
    }
}

impl Group {
    /// Other servers that may lead.
    fn others(&self) -> impl Iterator<Item = (u64, &Peer)> {
        let all = self.peers.iter().filter(|(id, peer)| **id != self.id && peer.votes);
        all.map(|(id, peer)| (*id, peer))
    }

    /// The server that is best prepared to lead.
    fn successor(&self) -> Option<u64> {
        let lag = |id: u64| self.member()?.lag(id).filter(|(_, is_heard)| *is_heard);
        self.others().filter_map(|(id, _)| Some((lag(id)?.0, id))).min().map(|(_, id)| id)
    }

    /// Has another server lead from the end of the turn on.
    pub(in super::super) fn step_down(&mut self) {
        self.transferee = self.successor();
    }

    fn votes(&self) -> usize {
        self.peers.values().filter(|peer| peer.votes).count()
    }

    /// Notes what answers will tell of the others. Those that are up to date come first.
    pub(super) fn show(&self, core: &mut Core) {
        let Some(member) = self.member() else { return };
        if !member.is_leader() {
            let leader = self.peers.get(&member.leader());
            core.view.leader = Some(leader.map(|it| it.name.clone()).unwrap_or_default());
            core.view.others.clear();
            return;
        }
        core.view.leader = None;
        let others = self.peers.iter().filter(|(id, _)| **id != self.id);
        let others = others.map(|(id, peer)| Replica {
            name: peer.name.clone(),
            last_seen: self.heard.get(id).copied().unwrap_or(core.view.since),
            lag: member.lag(*id).map_or(0, |(lag, _)| lag),
        });
        core.view.others = others.collect();
        core.view.others.sort_by_key(|other| other.lag > LAG_MAX);
    }
}

impl JetStream {
    /// Learns the name of the cluster.
    pub fn set_cluster_name(&mut self, name: &str) {
        if self.core.options.is_replicated && *self.core.view.cluster != *name {
            self.core.view.cluster = name.into();
        }
    }

    /// The group as `/jsz` shows it; null where there is none.
    pub(in super::super) fn meta_cluster(&self) -> Value {
        let Some(group) = &self.group else { return Value::Null };
        let View { cluster, others, .. } = &self.core.view;
        let servers = group.peers.len();
        let leader = group.member().and_then(|member| group.peers.get(&member.leader()));
        let mut view = json!({ "name": cluster });
        if let Some(leader) = leader {
            view["leader"] = json!(leader.name);
            view["peer"] = json!(peer_name(&leader.name));
        }
        if group.is_leader() {
            view["replicas"] = others.iter().map(|it| json!(it.info(self.core.now))).collect();
        }
        view["cluster_size"] = json!(servers);
        view["quorum_needed"] = json!(group.votes() / 2 + 1);
        view["pending"] = json!(0);
        view
    }

    /// Why clients cannot use the streams of the cluster now, in the words of nats-server; empty if
    /// they can.
    pub(in super::super) fn replication_error(&self) -> &'static str {
        match self.group.as_ref() {
            Some(group) if group.is_quarantined => {
                "JetStream replica is quarantined: its storage is corrupt, incomplete or failing"
            }
            Some(group) if group.is_left_out => {
                "JetStream is off: another part of the cluster stores streams, too"
            }
            Some(group) if group.part == Some(super::Participation::Disabled) => "",
            None => "",
            Some(group) => match group.member() {
                None => "JetStream is not current with the meta leader",
                Some(member) if member.leader() == 0 => {
                    "JetStream has not established contact with a meta leader"
                }
                Some(_) => "",
            },
        }
    }

    /// Refuses a number of copies that the account may not have, or for which there are too few
    /// servers.
    pub(in super::super) fn check_replicas(
        &self,
        account: AccountId,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        self.core.ledger.limits_of(account, config)?;
        // A stream that already has the placement stays updatable.
        let current = self.config_of(account, &config.name).and_then(|it| it.placement.as_ref());
        if let Some(placement) = config.placement.as_ref().filter(|it| Some(*it) != current) {
            self.check_placement(placement)?;
        }
        let wanted = usize::try_from(config.num_replicas).unwrap_or(1);
        match &self.group {
            None if wanted > 1 => Err(REPLICAS),
            Some(group) if wanted > group.peers.len().max(group.known) => {
                Err(ApiError::new(400, 10005, "no suitable peers for placement"))
            }
            // Some are on their way, or do not vote yet.
            Some(group) if group.votes() < wanted - usize::from(wanted % 2 == 0) => {
                Err(UNAVAILABLE)
            }
            _ => Ok(()),
        }
    }

    /// Rejects placement by tags or in another cluster. As in nats-server, a standalone server
    /// ignores placement.
    fn check_placement(&self, placement: &Placement) -> Result<(), ApiError> {
        // Every present and future member stores every stream, whatever its tags.
        if self.group.is_some() && !placement.tags.is_empty() {
            let tags = placement.tags.join("', '");
            let text = format!("no suitable peers for placement, tags not matched ['{tags}']");
            return Err(ApiError::new(400, 10005, text));
        }
        let is_here = placement.cluster.is_empty() || *placement.cluster == *self.core.view.cluster;
        if is_here || self.group.is_none() {
            return Ok(());
        }
        let text = "no suitable peers for placement, other clusters are not supported";
        Err(ApiError::new(400, 10005, text))
    }

    /// Has another server lead, at the end of the turn, if others have copies of the stream.
    pub(in super::super) fn step_down(&mut self, request: &Request<'_>) -> ApiResult {
        if self.group.is_none() {
            return Err(NOT_CLUSTERED);
        }
        let place = self.stream_of(request)?;
        if !request.consumer().is_empty() {
            self.consumer_of(request)?;
        }
        let has_copies = self.streams[place as usize].config.num_replicas > 1;
        let params = json::read_optional(request.body)?;
        if has_copies { self.choose_leader(&params) } else { success() }
    }

    fn choose_leader(&mut self, params: &StepDown) -> ApiResult {
        self.check_placement(&params.placement)?;
        let Some(group) = &mut self.group else { return Err(NOT_CLUSTERED) };
        let preferred = &params.placement.preferred;
        let rejected = |text: String| Err(ApiError::new(400, 10005, text));
        if *preferred == *group.name {
            return rejected(format!("preferred server {preferred:?} is already leader"));
        }
        group.transferee = if preferred.is_empty() {
            // Check-quorum marks all followers inactive until their next heartbeat response.
            let voters = group.others().map(|(id, _)| id);
            group.successor().or_else(|| voters.max_by_key(|id| group.heard.get(id).copied()))
        } else {
            let found = group.others().find(|(_, peer)| *peer.name == **preferred).map(|it| it.0);
            if found.is_none() {
                return rejected(format!("preferred server {preferred:?} not known"));
            }
            found
        };
        success()
    }

    /// Handles `META.LEADER.STEPDOWN`.
    pub(in super::super) fn meta_step_down(&mut self, request: &Request<'_>) -> ApiResult {
        self.choose_leader(&json::read_optional(request.body)?)
    }

    /// Has a server leave the group that is gone for good, so that it does not count any more.
    pub(in super::super) fn remove_server(&mut self, request: &Request<'_>) -> ApiResult {
        let params: Removal = json::read_optional(request.body)?;
        let Some(group) = &mut self.group else { return Err(NOT_CLUSTERED) };
        let is_it =
            |peer: &Peer| *peer.name == *params.peer || peer_name(&peer.name) == params.peer_id;
        let found = group.peers.iter().find(|(id, peer)| **id != group.id && is_it(peer));
        let Some((id, _)) = found.map(|(id, peer)| (*id, peer)) else {
            return Err(ApiError::new(400, 10044, "server is not a member of the cluster"));
        };
        let is_removed = group.member_mut().is_some_and(|member| member.remove(id));
        if is_removed { success() } else { Err(UNAVAILABLE) }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StepDown {
    placement: Placement,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Removal {
    peer: String,
    peer_id: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_have_the_short_names_that_nats_server_gives_them() {
        assert_eq!([peer_name("n1"), peer_name("n2")], ["fjFyEjc1", "44jzkV9D"]);
    }
}
