//! The registry: which servers are members of the cluster, and which of them vote in the metadata
//! group. This module also advances the cluster's phase.
//!
//! A server needs no request to join. The controller compares every heartbeat with the catalog, and
//! *registers* a server that is new or has changed.
//!
//! A server is identified by the random node id in its store, but operators know it by its name. If
//! server `n2` comes back with an empty store, it has a new node id. It *claims* the name from the
//! old identity, which is marked as replaced, and the streams of the old identity are rebuilt on
//! the new identity. If the old store was only unmounted and returns, it claims the name back in
//! the same way. A name cannot be claimed while its *holder* is online.

use std::time::Duration;

use super::Controller;
use crate::bootstrap;
use crate::catalog::{Phase, Record, Server, ServerState};
use crate::group::{Member, NodeId, Target};
use crate::protocol::Heartbeat;

impl Controller<'_> {
    /// Whether the catalog accepts assignments.
    pub(crate) fn is_ready(&self) -> bool {
        self.catalog().header().phase.is_open(self.state.is_clustered)
    }

    pub(super) fn is_standalone(&self) -> bool {
        !self.state.is_clustered && self.catalog().servers().count() == 1
    }

    /// The membership that the metadata group should have.
    pub(crate) fn metadata_target(&self) -> Target {
        let voters = self.choose_voters();
        // All servers that do not vote are learners. If a server that is gone comes online, it is a
        // learner too: it would keep serving its old replicas unless the catalog told it to stop.
        let learners = self
            .catalog()
            .records()
            .filter(|server| !server.is_gone || self.peers.is_online(server.id));
        let learners = learners
            .map(|server| server.metadata)
            .filter(|member| !voters.contains(member))
            .collect();
        Target {
            version: self.table.partition().map_or(0, |partition| partition.committed()),
            voters,
            learners,
        }
    }

    pub(super) fn update_registry(&mut self) {
        let peers = self.peers;
        for heartbeat in [peers.own()].into_iter().chain(peers.online()) {
            self.register(heartbeat);
        }
        self.replace_removed_servers();
        self.track_departures();
        self.prune();
        self.update_header();
        let servers = self.catalog().servers().map(|server| server.id);
        let writable: Vec<_> = servers.filter(|node| peers.is_writable(*node)).collect();
        // A server that has become writable may take replicas that had no place. So review all
        // assignments again.
        self.state.needs_scan |= writable.iter().any(|node| !self.state.writable.contains(node));
        self.state.writable = writable;
    }

    /// Called when the controller has reviewed every assignment since the last change of the
    /// registry.
    ///
    /// Each server now has the replicas that were waiting for it, so it is provisioned. The
    /// replicas of an evacuating server have been assigned elsewhere, so it is evacuated.
    pub(super) fn on_scan_complete(&mut self) {
        for mut server in self.catalog().records().cloned().collect::<Vec<_>>() {
            server.is_provisioned = true;
            if server.state == ServerState::Evacuating {
                server.state = ServerState::Evacuated;
            }
            self.table.put_server(server);
        }
    }

    /// Saves a server whose change may affect assignments.
    pub(super) fn change_server(&mut self, server: Server) {
        if self.catalog().server(server.id) != Some(&server) {
            self.table.put_server(server);
            self.state.needs_scan = true;
            self.state.peers_version = None;
        }
    }

    /// Creates or updates the record of a heartbeat's sender. It ignores a sender of another
    /// cluster or epoch, and a sender whose version does not support the formats in use.
    ///
    /// `boot` changes with each restart of a server.
    fn register(&mut self, heartbeat: &Heartbeat) {
        let (Some(theirs), Some(own)) = (heartbeat.membership, self.peers.own().membership) else {
            return;
        };
        let is_compatible = heartbeat.profile.format_level >= self.catalog().header().format_level;
        let is_valid = theirs.metadata.node == heartbeat.node && theirs.metadata.replica.0 != 0;
        if (theirs.cluster, theirs.epoch) != (own.cluster, own.epoch) || !is_compatible || !is_valid
        {
            return;
        }
        let announced = Server {
            id: heartbeat.node,
            profile: heartbeat.profile.clone(),
            shards: heartbeat.shards,
            state: ServerState::Active,
            is_gone: false,
            is_provisioned: false,
            boot: heartbeat.boot,
            metadata: theirs.metadata,
            is_observer: heartbeat.is_observer,
        };
        let server = match self.catalog().server(heartbeat.node).cloned() {
            // A member keeps its state, except that a restart ends an evacuation. It also keeps its
            // old name if its new name is taken.
            Some(Server { state, is_provisioned, boot, profile, .. }) if state.is_member() => {
                let is_back = state == ServerState::Evacuated && boot != heartbeat.boot;
                let state = if is_back { ServerState::Active } else { state };
                let mut server = Server { state, is_provisioned, ..announced };
                if profile.name != server.profile.name && self.is_name_taken(&server.profile.name) {
                    server.profile.name = profile.name;
                }
                server
            }
            // A removed server may register again only after a restart.
            Some(known) if known.boot == heartbeat.boot && known.state == ServerState::Removed => {
                Server { metadata: theirs.metadata, ..known }
            }
            Some(_) | None if self.claim_name(heartbeat) => announced,
            // A former member whose name is taken stays out.
            Some(known) => Server { metadata: theirs.metadata, ..known },
            // A wiped server may be back before its old identity counts as offline, so its claim
            // has failed. We recognize it by its empty catalog, which has 0 servers. We do not
            // refuse it, but try again later.
            None if heartbeat.servers == 0 && self.is_in_holders_cluster(heartbeat) => return,
            // A new server whose name is taken is refused, by recording it as replaced.
            None => Server { state: ServerState::Replaced, is_gone: true, ..announced },
        };
        self.change_server(server);
    }

    /// Lets a new server take its name from the member that has it, which is marked as replaced.
    /// Returns false if that member is online, or belongs to another cluster.
    fn claim_name(&mut self, heartbeat: &Heartbeat) -> bool {
        let name = &heartbeat.profile.name;
        let Some(holder) = self.holder_of(name).cloned() else { return true };
        if self.peers.is_online(holder.id) || !self.is_in_holders_cluster(heartbeat) {
            return false;
        }
        tracing::warn!("JetStream server '{name}' has a new store, and replaces its old identity");
        self.change_server(Server { state: ServerState::Replaced, is_gone: true, ..holder });
        true
    }

    /// Whether a member holds `name`. A holder that is online under another name does not count: it
    /// is being renamed too, as when two servers swap names.
    fn is_name_taken(&self, name: &str) -> bool {
        self.holder_of(name).is_some_and(|holder| {
            self.peers.heartbeat(holder.id).is_none_or(|heartbeat| heartbeat.profile.name == name)
        })
    }

    fn holder_of(&self, name: &str) -> Option<&Server> {
        self.catalog().servers().find(|server| server.profile.name == name)
    }

    /// Whether the sender may take over its name from the current holder: it has the holder's NATS
    /// cluster name, or no other member has that cluster name. An observer never replaces a server
    /// that is not an observer.
    fn is_in_holders_cluster(&self, heartbeat: &Heartbeat) -> bool {
        self.holder_of(&heartbeat.profile.name).is_none_or(|holder| {
            let cluster = &holder.profile.cluster;
            let mut others = self.catalog().servers().filter(|server| server.id != holder.id);
            let is_same = *cluster == heartbeat.profile.cluster;
            (holder.is_observer || !heartbeat.is_observer)
                && (is_same || others.all(|server| server.profile.cluster != *cluster))
        })
    }

    /// Marks a removed server as gone if it has come back with an empty store.
    ///
    /// Say an operator removes `n2`, and wipes it while its replicas are still being moved away.
    /// The cluster would wait for the old store. The operator could not end that wait, because the
    /// name `n2` now refers to the new member.
    fn replace_removed_servers(&mut self) {
        let is_replaced = |old: &&Server| {
            let has_successor = self.holder_of(&old.profile.name).is_some_and(|new| {
                new.profile.cluster == old.profile.cluster && self.peers.is_online(new.id)
            });
            old.state == ServerState::Removed
                && !old.is_gone
                && !self.peers.is_online(old.id)
                && has_successor
        };
        for old in self.catalog().records().filter(is_replaced).cloned().collect::<Vec<_>>() {
            self.change_server(Server { state: ServerState::Replaced, is_gone: true, ..old });
        }
    }

    /// Forgets former members that are offline and have no replicas.
    fn prune(&mut self) {
        let is_obsolete = |server: &&Server| {
            !server.state.is_member()
                && self.catalog().load(server.id).replicas == 0
                && self.peers.offline_for(server.id, self.now) >= PRUNE_AFTER
        };
        let obsolete: Vec<_> =
            self.catalog().records().filter(is_obsolete).map(|server| server.id).collect();
        for node in obsolete {
            self.state.slots.remove(&node);
            self.table.write(Record::Server(node, None));
        }
    }

    fn update_header(&mut self) {
        let mut header = self.catalog().header().clone();
        let epoch = self.peers.own().membership.map_or(0, |membership| membership.epoch);
        if header.epoch != epoch {
            header.epoch = epoch;
            header.ids.on_rescue();
            // Start a new series of ids, because the rescued catalog may have forgotten some ids
            // that were issued.
            self.state.has_series = false;
        }
        if bootstrap::should_dissolve(self.peers, header.phase) {
            tracing::info!("JetStream cluster has no streams, and yields to another one");
            header.phase = Phase::Dissolved;
        } else if header.phase == Phase::Forming && self.has_formed() {
            header.phase = Phase::Unused;
        }
        // A new cluster starts at the highest format level that all its servers support, because it
        // has no earlier version to return to. After that, only an operator raises the level.
        if header.format_level == 0 && header.phase.is_open(self.state.is_clustered) {
            let levels = self.catalog().servers().map(|server| server.profile.format_level);
            header.format_level = levels.min().unwrap_or(0);
        }
        // A rescued catalog may have forgotten a level that this server has already used.
        header.format_level = header.format_level.max(self.peers.own().format_level);
        header.has_had_file_storage |=
            self.catalog().records().any(|server| server.profile.store_bytes_max > 0);
        self.table.put_header(header);
    }

    /// Whether a new cluster may accept streams: it has as many voters as its online servers allow,
    /// and no known server is missing.
    fn has_formed(&self) -> bool {
        let voters = self.catalog().servers().filter(|server| self.votes(server)).count();
        let online =
            self.catalog().electable().filter(|server| self.peers.is_writable(server.id)).count();
        voters >= online.min(VOTERS_MAX)
            && bootstrap::may_establish(self.peers, self.catalog(), self.now)
    }

    pub(super) fn votes(&self, server: &Server) -> bool {
        self.voters.contains(&server.metadata.replica)
    }

    /// Chooses the voters of the metadata group. The current voters stay while they are members,
    /// and online servers fill the remaining places. If there are more servers than places, a voter
    /// gives way to an online learner in two cases: it has been offline for a while, or the swap
    /// spreads the voters more evenly over the NATS clusters of a supercluster. With three
    /// clusters, the quorum then survives the loss of any one.
    fn choose_voters(&self) -> Vec<Member> {
        let may_demote = |node: NodeId| self.peers.offline_for(node, self.now) >= DEMOTE_AFTER;
        let (voting, mut spare): (Vec<_>, Vec<_>) =
            self.catalog().electable().partition(|server| self.votes(server));
        let (demotable, mut voters): (Vec<_>, Vec<_>) =
            voting.into_iter().partition(|server| may_demote(server.id));
        spare.retain(|server| self.peers.is_writable(server.id));
        // `best` is the learner whose NATS cluster has the fewest voters. Once all places are
        // taken, it replaces `worst`, a voter of the cluster with the most, but only if the two
        // clusters differ by at least two voters: 9 and 6 become 8 and 7, and stay so. Among
        // equals, another server gives way before this one, the leader.
        while let Some(best) =
            (0..spare.len()).min_by_key(|at| voters_in_cluster(&voters, spare[*at]))
        {
            if voters.len() >= VOTERS_MAX {
                let own = self.peers.own().node;
                let crowding =
                    |at: &usize| (voters_in_cluster(&voters, voters[*at]), voters[*at].id != own);
                let worst = (0..voters.len()).max_by_key(crowding).expect("there are voters");
                if voters_in_cluster(&voters, voters[worst])
                    <= voters_in_cluster(&voters, spare[best]) + 1
                {
                    break;
                }
                voters.remove(worst);
            }
            voters.push(spare.remove(best));
        }
        // Voters that are offline keep only the places that no online server has filled.
        voters.extend(demotable);
        voters.truncate(VOTERS_MAX);
        let mut voters: Vec<_> = voters.into_iter().map(|server| server.metadata).collect();
        voters.sort();
        voters
    }
}

/// The number of voters in a server's NATS cluster.
fn voters_in_cluster(voters: &[&Server], server: &Server) -> usize {
    voters.iter().filter(|voter| voter.profile.cluster == server.profile.cluster).count()
}

/// The most voters in the metadata group. In a cluster up to this size, the catalog survives the
/// loss of any minority of the servers.
pub(crate) const VOTERS_MAX: usize = 15;
/// How long a metadata voter may be offline before an online learner can take its place.
const DEMOTE_AFTER: Duration = Duration::from_secs(10);
/// How long a former member without replicas must be offline before its record is deleted.
const PRUNE_AFTER: Duration = Duration::from_secs(60);
