//! This server among its peers: heartbeats, joining and leaving a cluster, and its health as a
//! member.
//!
//! A *rival* belongs to another cluster that has had streams too, so the two clusters cannot merge.
//!
//! Twice a second, every server broadcasts a heartbeat with its identity, its cluster and how much
//! of the catalog it has. Heartbeats work without a leader, so they are the basis for everything
//! that must happen before there is one, or after it is gone for good.
//!
//! The rules are in the modules `bootstrap` and `memory_only`. This file feeds them and carries out
//! their decisions. It founds, joins or leaves a cluster, or it rescues the catalog. Where no
//! automatic step is safe, it logs the reason and reports it as the server's health.

use std::time::Duration;

use bytes::Bytes;
use ringmesh_ring::Time;

use super::{Metadata, is_detached};
use crate::bootstrap::{self, Step};
use crate::catalog::{Phase, ServerState};
use crate::controller::VOTERS_MAX;
use crate::epoch::Cause;
use crate::group::{Address, DiskHealth, ReplicaId, Role, Status};
use crate::memory_only::{self, SelfRescue};
use crate::node::seat::METADATA;
use crate::node::shard::Shard;
use crate::node::{Destination, Error, Levels, Topology, Unhealthy, Usage};
use crate::protocol::{Heartbeat, Kind, Local, Progress};

impl Metadata {
    pub(in crate::node) fn handle_heartbeat(&mut self, shard: &mut Shard, now: Time, body: &[u8]) {
        let Some((heartbeat, report)) = Heartbeat::parse(body) else { return };
        let version = self.peers.version();
        let node = heartbeat.node;
        let shards = heartbeat.shards;
        let had_twin = self.peers.twin().is_some();
        // True if the sender has just come online or restarted.
        if self.peers.on_heartbeat(now, heartbeat, report.map(Bytes::from)) {
            self.next_heartbeat = now;
            self.next_report = now;
            // The server may have restarted with fewer shards, and frames to a shard that no longer
            // exists would get no response.
            shard.groups.set_node(node, shards);
            shard.send_to_other_shards(&Local::Connected(node, shards));
        }
        // `Node::is_responsive` needs a link to every server. Two followers of the metadata group
        // send each other nothing, and would get their link only up to 30 s later.
        if node != shard.view.node && self.feed.servers.contains_key(&node) {
            shard.groups.watch_link(Address { node, shard: 0 });
        }
        if !had_twin && let Some(name) = self.peers.twin() {
            tracing::error!("JetStream replication is suspended: {}", Unhealthy::Twin(name.into()));
        }
        self.is_dirty |= self.peers.version() != version;
    }

    pub(in crate::node) fn set_topology(&mut self, shard: &mut Shard, topology: Topology) {
        for node in self.peers.set_topology(shard.now, topology) {
            shard.groups.on_disconnect(node);
            shard.send_to_other_shards(&Local::Disconnected(node));
        }
        self.next_heartbeat = shard.now;
    }

    pub(in crate::node) fn set_usage(&mut self, usage: Usage) {
        if usage.report != self.usage.report {
            self.next_report = Time::ZERO;
        }
        self.usage = usage;
    }

    /// Rescues the catalog at an operator's request, unless another server has a later catalog.
    pub(in crate::node) fn rescue(&mut self, shard: &mut Shard) -> Result<(), Error> {
        if shard.groups.leader(METADATA).is_some() {
            return Err(Error::HasLeader);
        }
        if self.seat.is_observer(shard) {
            return Err(Error::Invalid("this server extends a hub: send the request to the hub"));
        }
        let is_usable = |partition: &ringmesh_storage::Partition| {
            partition.applied() > 0 && !partition.has_partial_snapshot()
        };
        if !self.table.partition().is_some_and(is_usable) {
            return Err(Error::Invalid("this server has no replica of the metadata"));
        }
        if let Some(peer) = bootstrap::better_survivor(&self.peers) {
            return Err(Error::Behind(peer.profile.name.clone()));
        }
        tracing::warn!("JetStream metadata is rescued from this server's replica");
        self.seat.rescue(shard, Cause::CatalogRescued);
        self.is_dirty = true;
        Ok(())
    }

    /// The first reason why this server is not a working member of its cluster, if there is any.
    pub(in crate::node) fn health(&self, shard: &Shard) -> Result<(), Unhealthy> {
        let own = self.feed.servers.get(&shard.view.node);
        let status = shard.groups.status(METADATA);
        if let Some(levels) = self.unsupported_level() {
            Err(Unhealthy::Level(levels))
        } else if self.table.has_unknown_records() {
            Err(Unhealthy::Format)
        } else if let Some(name) = self.peers.twin() {
            Err(Unhealthy::Twin(name.into()))
        } else if is_detached(shard, status.as_ref()) {
            Err(Unhealthy::Detached)
        } else if own.is_some_and(|server| {
            // A removed server may register again after a restart, so a removal counts only for the
            // run of the process (`boot_id`) that it has hit.
            server.state == ServerState::Removed && server.boot == shard.options.boot_id
        }) {
            Err(Unhealthy::Removed)
        } else if own
            .is_some_and(|server| server.state == ServerState::Replaced || self.has_namesake(shard))
        {
            Err(Unhealthy::NameTaken)
        } else if let Some(rival) = bootstrap::rival(&self.peers, self.peers.own().servers) {
            // Only a rival cluster with at least as many members counts, so that one stray server
            // does not make a whole cluster unhealthy.
            Err(Unhealthy::Conflict(rival.profile.name.clone()))
        } else if let Some(loss) = self.metadata_loss(shard) {
            Err(loss)
        } else if shard.view.leader.is_none() {
            Err(Unhealthy::NoMetadataLeader)
        } else if self.is_registered(shard)
            && status.is_some_and(|status| is_full_member(shard, &status))
        {
            Ok(())
        } else {
            Err(Unhealthy::MetadataBehind)
        }
    }

    /// The format level of this server's cluster, if this version does not support it. Such a
    /// server is not admitted and gets no catalog, so it learns the level from heartbeats.
    fn unsupported_level(&self) -> Option<Levels> {
        let own = self.peers.own();
        let cluster = |heartbeat: &Heartbeat| Some(heartbeat.membership?.cluster);
        let members = self.peers.online().filter(|peer| cluster(peer) == cluster(own));
        let used = members.map(|peer| peer.format_level).fold(own.format_level, u32::max);
        let supported = own.profile.format_level;
        (used > supported).then_some(Levels { used, supported })
    }

    /// Whether this server was renamed to the name of another member.
    fn has_namesake(&self, shard: &Shard) -> bool {
        let mut others = self.feed.servers.values().filter(|server| server.id != shard.view.node);
        others.any(|server| {
            server.state.is_member() && server.profile.name == shard.options.profile.name
        })
    }

    pub(super) fn update_heartbeat(&mut self, shard: &Shard) {
        let identity = self.seat.identity();
        let status = shard.groups.status(METADATA);
        let applied = status.as_ref().map_or(0, |status| status.applied);
        // Note when the replica has first applied all that it knows to be committed. Until then its
        // catalog may be outdated, and must not decide on an automatic rescue.
        self.has_replayed |= status.as_ref().is_some_and(|status| {
            // A sole member does not persist its commit index, because its whole log commits
            // anyway.
            let is_alone = status.members.len() == 1 && shard.disk_health() != DiskHealth::Failed;
            status.applied >= if is_alone { status.last_index } else { status.commit }
                || shard.groups.awaits_room(METADATA)
        });
        let last = status.as_ref().map_or((0, 0), |status| (status.last_term, status.last_index));
        // If the replica is damaged, report the last entry that recovery found in it.
        let last = last.max(self.seat.last_seen());
        let has_state =
            applied > 0 || status.as_ref().is_some_and(|status| status.role != Role::Joining);
        // `is_bound` is this server's own record that its cluster has had a stream, so it holds
        // even without a catalog.
        let phase = if identity.is_bound { Phase::Used } else { self.feed.header.phase };
        let Usage { store_bytes, memory_bytes, .. } = self.usage;
        let heartbeat = Heartbeat {
            node: identity.node,
            boot: shard.options.boot_id,
            profile: shard.options.profile.clone(),
            shards: shard.options.shards,
            format_level: identity.format_level,
            membership: identity.membership,
            phase: (has_state || identity.is_bound).then_some(phase),
            dissolved: identity.dissolved.clone(),
            servers: self.feed.servers.values().filter(|server| server.state.is_member()).count(),
            is_current: self.is_registered(shard) && shard.view.leader.is_some(),
            has_catalog: status
                .is_some_and(|status| !matches!(status.role, Role::Joining | Role::Failed(_))),
            misses_peers: bootstrap::misses_peers(&self.peers),
            is_writable: shard.is_disk_healthy(),
            progress: Progress { applied, last, store_bytes, memory_bytes },
            is_observer: self.seat.is_observer(shard),
        };
        if self.peers.set_own(heartbeat) {
            self.next_heartbeat = shard.now;
        }
    }

    pub(super) fn send_heartbeat(&mut self, shard: &mut Shard) {
        if !shard.options.clustered || shard.now < self.next_heartbeat {
            return;
        }
        // Peers act on the identity in a heartbeat, so a crash must not be able to take it back.
        if !self.seat.is_durable() {
            self.next_heartbeat = shard.now + DURABILITY_INTERVAL;
            return;
        }
        // A new route drops frames until its subscriptions have arrived, so for a while we send
        // heartbeats more often.
        let is_topology_new = self.peers.stable_for(shard.now) < FAST_HEARTBEAT_PERIOD;
        self.next_heartbeat =
            shard.now + if is_topology_new { FAST_HEARTBEAT_INTERVAL } else { HEARTBEAT_INTERVAL };
        let report = (shard.now >= self.next_report).then(|| &self.usage.report[..]);
        if report.is_some() {
            self.next_report =
                shard.now + if is_topology_new { HEARTBEAT_INTERVAL } else { REPORT_INTERVAL };
        }
        let body = self.peers.own().encode(report);
        shard.push_frame(Destination::Broadcast, Kind::Heartbeat, body);
    }

    /// Takes at most one step: founds, joins or leaves a cluster, becomes an observer, or rescues
    /// the catalog. If no step is due, logs what the server is waiting for.
    pub(super) fn update_membership(&mut self, shard: &mut Shard) {
        let identity = self.seat.identity();
        let step = match (shard.options.clustered, identity.membership, self.peers.own().phase) {
            (true, ..) => bootstrap::next_step(&self.peers, identity),
            // A standalone server founds a cluster of its own. If it is a member but has no
            // catalog, or its cluster was dissolved, it leaves first.
            (false, None, _) => Some(Step::Found),
            (false, Some(_), None | Some(Phase::Dissolved)) => {
                Some(Step::Leave { is_dissolved: false })
            }
            (false, Some(_), Some(_)) => None,
        };
        if let Some(step) = step {
            self.stop_leading(shard);
            self.seat.take_step(shard, &mut self.table, step);
        } else if shard.options.may_observe && bootstrap::may_observe(&self.peers, shard.now) {
            self.seat.become_observer();
        } else if self.has_lost_partner(shard) {
            tracing::warn!("JetStream continues from this server: the other has lost its metadata");
            self.stop_leading(shard);
            self.seat.rescue(shard, Cause::CatalogPartnerLost);
        } else if let Some(self_rescue) = self.self_rescue(shard) {
            tracing::warn!(
                "JetStream has no file storage, and too many servers have restarted: it {}",
                if self_rescue.has_catalog {
                    "continues from this server"
                } else {
                    "restarts empty"
                }
            );
            self.stop_leading(shard);
            self.seat.rescue_self(shard, &mut self.table, self_rescue);
        } else {
            self.warn_if_unformed(shard);
            self.warn_of_metadata_loss(shard);
            return self.warn_of_conflict();
        }
        self.is_dirty = true;
        self.take_committed(shard);
        self.update_heartbeat(shard);
    }

    /// Whether the only other voter has lost its metadata replica, so that this server may safely
    /// continue alone.
    fn has_lost_partner(&self, shard: &Shard) -> bool {
        let catalog = self.table.catalog();
        // In a group of two voters, every quorum includes this server, so it has every committed
        // entry. During a membership change, `voters` has two halves, and a quorum needs a majority
        // of each. So it is enough that either half has two voters, if this server is in both. All
        // voters must also be listed in the catalog, because `bootstrap::has_lost_partner` judges
        // by the catalog.
        let is_in_every_quorum = |Status { voters, identity, .. }| {
            let is_listed =
                |id: &ReplicaId| catalog.servers().any(|server| server.metadata.replica == *id);
            voters.halves().any(|half| half.len() == 2)
                && voters
                    .halves()
                    .all(|half| half.contains(&identity.replica) && half.iter().all(is_listed))
        };
        self.has_replayed
            && self.table.is_loaded()
            && bootstrap::has_lost_partner(&self.peers, catalog)
            && shard.groups.status(METADATA).is_some_and(is_in_every_quorum)
    }

    /// In a cluster without file storage, the automatic rescue that this server must carry out, if
    /// any.
    fn self_rescue(&self, shard: &Shard) -> Option<SelfRescue> {
        let status = shard.groups.status(METADATA).filter(|status| status.leader.is_none())?;
        // A catalog that is still being read may not list every member and file stream yet.
        if self.peers.own().has_catalog && !(self.has_replayed && self.table.is_loaded()) {
            return None;
        }
        memory_only::self_rescue(&self.peers, self.table.catalog(), &status.voters, shard.now)
    }

    /// What the metadata group is waiting for, if it has lost too many replicas to elect a leader.
    fn metadata_loss(&self, shard: &Shard) -> Option<Unhealthy> {
        let loss = if self.has_lost_majority(shard) {
            Unhealthy::MajorityLost
        } else if bootstrap::has_lost_catalog(&self.peers, shard.now) {
            Unhealthy::MetadataLost
        } else {
            return None;
        };
        let catalog = self.table.catalog();
        // A cluster without file storage rescues itself once all members are online. So report the
        // member that it waits for, if any, instead of the loss.
        if !memory_only::applies(&self.peers, catalog) {
            return Some(loss);
        }
        let offline = memory_only::offline_member(&self.peers, catalog)?;
        Some(Unhealthy::AwaitsServer(offline.profile.name.clone()))
    }

    fn has_lost_majority(&self, shard: &Shard) -> bool {
        let status = shard.groups.status(METADATA).filter(|status| status.leader.is_none());
        status.is_some_and(|status| {
            bootstrap::has_lost_majority(&self.peers, self.table.catalog(), &status.voters.incoming)
        })
    }

    /// Logs once why no cluster has formed, after the connections have been stable for 5 s.
    fn warn_if_unformed(&mut self, shard: &Shard) {
        let topology = self.peers.topology();
        // A server that is `inhibited` must not found a cluster, and a server with a history of
        // streams has a cluster already. Neither is waiting for a cluster to form.
        let is_stalled = !topology.inhibited
            && !self.has_history()
            && !self.feed.header.phase.is_open(shard.options.clustered)
            && self.peers.stable_for(shard.now) >= UNFORMED_WARNING_AFTER;
        if std::mem::replace(&mut self.has_warned_of_stall, is_stalled) || !is_stalled {
            return;
        }
        if !topology.absent.is_empty() || bootstrap::is_alone(&self.peers) {
            let absent = topology.absent.join(", ");
            tracing::warn!(
                "JetStream forms a new cluster only with a second JetStream server, and when all \
                 routes and gateways are connected, because an absent server may have the \
                 streams. Not connected: {}",
                if absent.is_empty() { "a second JetStream server" } else { &absent }
            );
        } else if !topology.peers.is_empty() && !topology.has_gateways {
            tracing::warn!(
                "JetStream has not formed a cluster although all routes are connected. If other \
                 servers of this cluster have extension_hint: will_extend, this one needs it too, \
                 and the same remotes"
            );
        }
    }

    fn warn_of_metadata_loss(&mut self, shard: &Shard) {
        let loss = self.metadata_loss(shard);
        if loss != self.reported_loss
            && let Some(loss) = &loss
        {
            tracing::error!("JetStream waits: {loss}");
        }
        self.reported_loss = loss;
    }

    fn warn_of_conflict(&mut self) {
        let rival = bootstrap::rival(&self.peers, 0);
        if !std::mem::replace(&mut self.has_warned_of_conflict, rival.is_some())
            && let Some(rival) = rival
        {
            tracing::error!(
                "JetStream server '{}' has the streams of another cluster, and clusters cannot \
                 merge. Back up the streams of one side, and restart it with empty stores",
                rival.profile.name
            );
        }
    }
}

/// Whether the metadata replica keeps up and has its vote. It needs no vote if it is an observer,
/// or if the group already has the most voters.
fn is_full_member(shard: &Shard, status: &Status) -> bool {
    let voters = &status.voters.incoming;
    let needs_no_vote = shard.view.is_observer || voters.len() >= VOTERS_MAX;
    status.keeps_up && (voters.contains(&status.identity.replica) || needs_no_vote)
}

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
const FAST_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
/// How soon a heartbeat is tried again if the identity that it announces is not yet on disk.
const DURABILITY_INTERVAL: Duration = Duration::from_millis(5);
const FAST_HEARTBEAT_PERIOD: Duration = Duration::from_secs(1);
const UNFORMED_WARNING_AFTER: Duration = Duration::from_secs(5);
/// How often a heartbeat carries this server's usage report while the report stays the same.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
