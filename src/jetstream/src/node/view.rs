//! Raft groups in the forms that nats-server's clients and tools expect.
//!
//! This module builds the `cluster` block of stream and consumer infos, and the groups in `/jsz`
//! and `/raftz`. An `Assignment` says which servers should have a stream's replicas, according to
//! the catalog of streams. A `Status` is what the local Raft replica knows of them at the moment.

use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_replication::{Assignment, GroupId, MemberStatus, NodeId, Role, Status, SyncReason};
use ringmesh_ring::Time;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::context::Context;
use crate::api::streams::NAMES_PER_PAGE;
use crate::json::{Stamp, is_default};
pub(super) use ringmesh_proto::route::node_hash as peer_id;

/// A replica that is silent for this time is reported as offline.
const OFFLINE_AFTER: Duration = Duration::from_secs(3);

/// Another server of a group.
#[derive(Serialize)]
pub(super) struct PeerInfo<'a> {
    pub(super) name: &'a str,
    /// The replica keeps up with its leader.
    pub(super) current: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) offline: bool,
    /// Nanoseconds since the last contact.
    active: u64,
    /// In log entries.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) lag: u64,
    peer: String,
}

/// A group's name in nats-server's format.
pub(super) fn group_name(assignment: &Assignment) -> String {
    format!("S-{}-{}", group_class(assignment), peer_id(&assignment.group.0.to_string()))
}

/// The replica count and the storage type, such as `R3F`.
fn group_class(assignment: &Assignment) -> String {
    let storage = if assignment.spec.durable { 'F' } else { 'M' };
    format!("R{}{storage}", assignment.spec.replicas)
}

/// Adds the names of Raft groups to a stream of `/jsz`. Consumers share their stream's group, but
/// each gets a group name of its own, because `nats server consumer-check` identifies consumers by
/// that name.
pub(super) fn add_group_names(detail: &mut Value, assignment: &Assignment) {
    let class = group_class(assignment);
    let consumers = detail["consumer_detail"].as_array().into_iter().flatten();
    let describe = |name: &str| {
        let id = peer_id(&format!("{}.{name}", assignment.group.0));
        json!({ "name": name, "raft_group": format!("C-{class}-{id}") })
    };
    let groups: Vec<_> =
        consumers.filter_map(|consumer| consumer["name"].as_str()).map(describe).collect();
    if !groups.is_empty() {
        detail["consumer_raft_groups"] = groups.into();
    }
    detail["stream_raft_group"] = group_name(assignment).into();
}

fn name_of(node: NodeId, ctx: &Context) -> &str {
    ctx.node.server_name(node).unwrap_or_default()
}

/// The time since the last contact, in nanoseconds. Tools read 0 as "never seen", so a contact just
/// now is reported as 1.
fn nanos(duration: Option<Duration>) -> u64 {
    duration.map_or(0, |duration| u64::try_from(duration.as_nanos().max(1)).unwrap_or(u64::MAX))
}

/// The replicas of a stream other than its leader, including those that are yet to join.
pub(super) fn replicas<'a>(
    assignment: &Assignment,
    status: &Status,
    ctx: &'a Context,
) -> Vec<PeerInfo<'a>> {
    let mut nodes: Vec<_> = assignment.replicas.iter().map(|replica| replica.member.node).collect();
    nodes.retain(|node| status.leader.is_none_or(|leader| leader.node != *node));
    nodes.sort_by_key(|node| (name_of(*node, ctx), *node));
    nodes.dedup();
    let info = |node: NodeId| {
        let replica = assignment.replica_on(node).map(|replica| replica.member);
        let member: Option<&MemberStatus> =
            status.members.iter().find(|progress| Some(progress.member) == replica);
        let (is_own, silence) =
            (node == ctx.address().node, member.and_then(|member| member.silence));
        let (name, leads) = (name_of(node, ctx), status.role == Role::Leader);
        PeerInfo {
            name,
            current: if is_own {
                status.current
            } else {
                member.is_some_and(|member| member.current && member.voter)
            },
            // Followers do not normally hear from each other, so a member that was never heard from
            // counts as offline only in the leader's view.
            offline: !is_own
                && silence
                    .map_or_else(|| leads && member.is_some(), |silence| silence >= OFFLINE_AFTER),
            active: nanos(silence),
            lag: if leads {
                status.commit.saturating_sub(member.map_or(0, |member| member.matched))
            } else {
                0
            },
            peer: peer_id(name),
        }
    };
    nodes.into_iter().map(info).collect()
}

/// The `cluster` block of a stream that has a replica on this shard, and of its consumers. `since`
/// is when this server became the stream's leader.
pub(super) fn cluster_info(group: GroupId, since: Option<Time>, ctx: &Context) -> Value {
    if !ctx.is_clustered() {
        return json!({ "leader": ctx.options().server_name });
    }
    let (Some(assignment), Some(status)) = (ctx.node.hosted(group), ctx.node.status(group)) else {
        return json!({ "name": ctx.cluster });
    };
    let mut info = json!({ "name": ctx.cluster });
    if let Some(leader) = status.leader {
        info["leader"] = json!(name_of(leader.node, ctx));
    }
    if assignment.replicas.len() > 1 {
        info["raft_group"] = json!(group_name(assignment));
        info["system_account"] = json!(true);
        info["traffic_account"] = json!(ctx.account_name(AccountId::SYSTEM));
        info["replicas"] = json!(replicas(assignment, &status, ctx));
        if let Some(since) = since {
            info["leader_since"] = json!(Stamp(ctx.streams.core.clocks().wall_at(since)));
        }
    }
    if assignment.is_reconfiguring() {
        info["desired"] = desired(assignment, ctx);
    }
    info
}

/// The `desired` block of a stream that is being moved or scaled: the replicas that it will have in
/// the end and, if a user has requested the change, its former replica count.
fn desired(assignment: &Assignment, ctx: &Context) -> Value {
    let peers = assignment.target().map(|replica| name_of(replica.member.node, ctx));
    let peers: Vec<_> = peers.map(|name| json!({ "name": name, "peer": peer_id(name) })).collect();
    let status = json!({ "type": "catchup", "description": "changing the membership" });
    let mut desired = json!({ "name": assignment.cluster, "replicas": peers, "status": status });
    if let Some(origin) = &assignment.origin {
        desired["origin"] = json!({ "replicas": origin.spec.replicas });
    }
    desired
}

/// The `alternates` of a stream: the stream and its mirrors, with the streams of this cluster
/// first. Null if it has no mirrors, or on a standalone server.
pub(super) fn alternates(group: GroupId, ctx: &Context) -> Value {
    if !ctx.is_clustered() {
        return Value::Null;
    }
    let catalog = ctx.node.catalog();
    let Some(origin) = catalog.get(group) else { return Value::Null };
    let mirrors = ctx
        .index
        .account(&origin.namespace)
        .into_iter()
        .flat_map(|streams| streams.mirrors_of(&origin.name));
    let mut all: Vec<_> =
        mirrors.filter_map(|group| catalog.get(group)).take(NAMES_PER_PAGE).collect();
    if all.is_empty() {
        return Value::Null;
    }
    all.insert(0, origin);
    all.sort_by_key(|mirror| *mirror.cluster != *ctx.cluster);
    let describe = |assignment: &Assignment| {
        let mut alternate = json!({ "name": assignment.name, "cluster": assignment.cluster });
        if !ctx.options().domain.is_empty() {
            alternate["domain"] = json!(ctx.options().domain);
        }
        alternate
    };
    all.into_iter().map(|mirror| describe(mirror)).collect()
}

/// Whether all servers of a stream are offline. A server without a metadata leader answers no,
/// because it may itself be cut off.
pub(super) fn is_offline(group: GroupId, ctx: &Context) -> bool {
    let is_online = |node| node == ctx.address().node || ctx.node.is_online(node);
    ctx.is_clustered()
        && ctx.node.metadata_leader().is_some_and(is_online)
        && ctx.node.catalog().get(group).is_some_and(|assignment| {
            !assignment.replicas.iter().any(|replica| is_online(replica.member.node))
        })
}

/// The other members of the cluster, and the removed servers that streams may be waiting for.
/// `nats server cluster peer-remove` refuses a name that is not in this list.
pub(super) fn servers(ctx: &Context) -> Vec<PeerInfo<'_>> {
    let all = ctx.node.servers().into_iter().chain(ctx.node.awaited_servers());
    let others = all.filter(|peer| peer.server.id != ctx.address().node);
    let mut peers: Vec<_> = others
        .map(|peer| PeerInfo {
            name: &peer.server.profile.name,
            current: peer.current,
            offline: !peer.online,
            active: nanos(peer.silence),
            lag: peer.lag,
            peer: peer_id(&peer.server.profile.name),
        })
        .collect();
    peers.sort_by_key(|peer| peer.name);
    peers
}

/// The metadata group for `/jsz`; null on a standalone server.
pub(super) fn meta_cluster(ctx: &Context) -> Value {
    if !ctx.is_clustered() {
        return Value::Null;
    }
    let members = ctx.node.servers();
    let status = ctx.node.metadata_status();
    let uncompacted = |status: &Status| (status.last_index + 1).saturating_sub(status.first_index);
    let mut view = json!({
        "name": ctx.cluster,
        "cluster_size": members.len(),
        "quorum_needed": members.iter().filter(|member| member.voter).count() / 2 + 1,
        "snapshot": { "pending_entries": status.as_ref().map_or(0, uncompacted) },
        "pending": status.map_or(0, |status| status.last_index.saturating_sub(status.applied)),
        "replicas": servers(ctx),
    });
    if let Some(leader) = ctx.node.metadata_leader().and_then(|node| ctx.node.server_name(node)) {
        view["leader"] = json!(leader);
        view["peer"] = json!(peer_id(leader));
    }
    view
}

/// A group for `/raftz`.
pub(super) fn raft_group(status: &Status, ctx: &Context) -> Value {
    let state = match status.role {
        Role::Leader => "LEADER",
        Role::Candidate => "CANDIDATE",
        Role::Follower | Role::Learner | Role::Joining => "FOLLOWER",
        Role::Failed(_) => "CLOSED",
    };
    let others = status.members.iter().filter(|peer| peer.member.node != ctx.address().node);
    let describe = |peer: &MemberStatus| {
        let name = name_of(peer.member.node, ctx);
        let mut info =
            json!({ "name": name, "known": true, "last_replicated_index": peer.matched });
        if let Some(silence) = peer.silence {
            info["last_seen"] = json!(format!("{}ms", silence.as_millis()));
        }
        (peer_id(name), info)
    };
    let mut group = json!({
        "id": peer_id(&ctx.options().server_name),
        "state": state,
        "size": status.members.len(),
        "quorum_needed": status.members.iter().filter(|member| member.voter).count() / 2 + 1,
        "observer": status.role == Role::Learner,
        "committed": status.commit,
        "applied": status.applied,
        "catching_up": status.leader.is_some() && !status.current,
        "leader": status.leader.map(|leader| peer_id(name_of(leader.node, ctx))).unwrap_or_default(),
        "ever_had_leader": status.commit > 0,
        "term": status.term,
        "pindex": status.last_index,
        "system_account": true,
        "traffic_account": ctx.account_name(AccountId::SYSTEM),
        "peers": others.map(describe).collect::<Map<_, _>>(),
    });
    if let Some(reason) = status.sync_reason {
        group["sync_reason"] = json!(describe_sync_reason(reason, ctx));
    }
    group
}

fn describe_sync_reason(reason: SyncReason, ctx: &Context) -> String {
    match reason {
        SyncReason::Metadata => "the metadata is always synced".into(),
        SyncReason::ShuttingDown => "this server is shutting down".into(),
        SyncReason::NoLeader => "the stream has no leader".into(),
        SyncReason::Unsure => "this replica is catching up after a crash".into(),
        SyncReason::Transfer => "a replica is being copied or repaired".into(),
        SyncReason::Changing => "the stream's replicas are changing".into(),
        SyncReason::Unreachable(node) => format!("server '{}' is unreachable", name_of(node, ctx)),
        SyncReason::Unwritable(node) => {
            format!("the disk of server '{}' is full, stalled or has failed", name_of(node, ctx))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_contact_in_this_turn_differs_from_none() {
        assert_eq!([nanos(None), nanos(Some(Duration::ZERO))], [0, 1]);
    }

    #[test]
    fn servers_have_the_peer_ids_that_nats_server_gives_them() {
        assert_eq!([peer_id("n1"), peer_id("n2")], ["fjFyEjc1", "44jzkV9D"]);
    }
}
