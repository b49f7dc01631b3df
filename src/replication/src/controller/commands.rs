//! The changes to the catalog that users ask for: creating, updating, moving and deleting groups,
//! and removing peers and servers.
//!
//! A command only edits an assignment or a server's record. For example, scaling a stream from 1 to
//! 3 replicas picks two more servers, and adds them to the assignment's target. The servers and the
//! group's leader do the rest once that has committed. The previous state is kept as the origin, so
//! that the change can be cancelled.
//!
//! Each command validates before it writes, so a refused command changes nothing.

use super::Controller;
use super::plan::target_nodes;
use crate::catalog::{
    Assignment, Loss, Origin, Phase, Record, Replica, Server, ServerState, Spec, Stage, StartPermit,
};
use crate::group::{GroupId, NodeId};
use crate::node::{Create, Error};
use crate::placement::PlacementError;

impl Controller<'_> {
    pub(crate) fn create(&mut self, request: Create) -> Result<GroupId, Error> {
        if self.catalog().find(&request.namespace, &request.name).is_some() {
            return Err(Error::Exists);
        }
        let (cluster, nodes) = self.place(&request.spec, request.preferred_cluster.as_deref())?;
        let mut header = self.catalog().header().clone();
        // A cluster that has had a stream is never again dissolved in favour of another cluster.
        header.phase = Phase::Used;
        self.table.put_header(header);
        let group = GroupId(self.allocate(0));
        let mut assignment = Assignment { cluster, ..Assignment::new(group, request) };
        // Found the group: give it an empty replica on each of `nodes`.
        self.found(&mut assignment, &nodes);
        if self.state.defers_volatile && !assignment.spec.durable {
            // A tool is preparing the store, and a replica in memory would be lost when the tool
            // exits. Defer the replicas as if their server were offline, so that they start only
            // after its next boot.
            assignment
                .replicas
                .iter_mut()
                .for_each(|replica| replica.permit = StartPermit::Deferred);
        }
        self.save(assignment);
        Ok(group)
    }

    /// Changes a group's `definition` (JetStream's opaque description of the stream) and its `spec`
    /// (replica count, placement and storage). Moves or scales the group if necessary.
    ///
    /// When it scales down, the replica on `leader` is preferred among equally healthy replicas.
    pub(crate) fn update(
        &mut self,
        group: GroupId,
        definition: Vec<u8>,
        spec: Spec,
        leader: Option<NodeId>,
    ) -> Result<(), Error> {
        let mut assignment = self.assignment(group)?;
        let old = &assignment.spec;
        if spec.durable != old.durable || spec.replicas == 0 {
            return Err(Error::Invalid("the storage type cannot change, and a replica is needed"));
        }
        let moves =
            self.state.is_clustered && (&spec.cluster, &spec.tags) != (&old.cluster, &old.tags);
        if moves && assignment.origin.is_some() {
            return Err(Error::Reconfiguring);
        }
        let changes = moves || spec.replicas != old.replicas;
        let plan = changes.then(|| self.replan(&assignment, &spec, moves, leader)).transpose()?;
        let nodes =
            plan.as_ref().map_or_else(|| target_nodes(&assignment), |(_, nodes)| nodes.clone());
        self.check_growth(&assignment, &spec, &nodes)?;
        if let Some((cluster, nodes)) = plan {
            self.reconfigure(&mut assignment, cluster, &nodes);
        }
        if assignment.definition != definition {
            assignment.version = self.next_version(assignment.version);
        }
        assignment.definition = definition;
        assignment.spec = spec;
        self.save(assignment);
        Ok(())
    }

    pub(crate) fn delete(&mut self, group: GroupId) -> Result<(), Error> {
        self.catalog().get(group).ok_or(Error::NotFound)?;
        self.table.write(Record::Assignment(group, None));
        Ok(())
    }

    /// Deletes all groups of `namespace`, which for JetStream is an account.
    pub(crate) fn purge(&mut self, namespace: &str) -> Result<(), Error> {
        let groups: Vec<_> =
            self.catalog().list(namespace).map(|assignment| assignment.group).collect();
        groups.into_iter().try_for_each(|group| self.delete(group))
    }

    /// Moves the replica on `from` to a server that also has `tags`. If the group's cluster has no
    /// such server, the whole group moves to another cluster.
    pub(crate) fn move_replica(
        &mut self,
        group: GroupId,
        from: NodeId,
        tags: &[String],
    ) -> Result<(), Error> {
        let mut assignment = self.assignment(group)?;
        if assignment.origin.is_some() {
            return Err(Error::Reconfiguring);
        }
        let mut spec = assignment.spec.clone();
        spec.tags.extend_from_slice(tags);
        let (cluster, nodes) = match self.replace(&assignment, &spec, from) {
            Err(Error::Placement(error)) => {
                let local = self
                    .catalog()
                    .servers()
                    .filter(|server| server.profile.cluster == assignment.cluster);
                let local: Vec<_> = local.map(|server| server.id).collect();
                self.placement(&spec, &local)
                    .select_anywhere(&assignment.cluster)
                    .map_err(|_| error)?
            }
            nodes => (assignment.cluster.clone(), nodes?),
        };
        self.reconfigure(&mut assignment, cluster, &nodes);
        self.save(assignment);
        Ok(())
    }

    pub(crate) fn cancel_move(&mut self, group: GroupId) -> Result<(), Error> {
        let mut assignment = self.assignment(group)?;
        let Origin { spec, cluster, mut nodes } =
            assignment.origin.take().ok_or(Error::NotReconfiguring)?;
        nodes.retain(|node| {
            self.catalog().server(*node).is_some_and(|server| server.state.is_member())
        });
        // Restore the placement and the replica count, but keep the current storage reservation. It
        // belongs with the stream's definition, which a cancellation does not restore.
        assignment.spec = Spec { reserved_bytes: assignment.spec.reserved_bytes, ..spec };
        assignment.cluster = cluster;
        self.retarget(&mut assignment, &nodes);
        self.review(assignment);
        Ok(())
    }

    /// Replaces the replica on `node`, which stays until its successor has caught up.
    pub(crate) fn evacuate_peer(&mut self, group: GroupId, node: NodeId) -> Result<(), Error> {
        let mut assignment = self.assignment(group)?;
        let nodes = self.replace(&assignment, &assignment.spec, node)?;
        let cluster = assignment.cluster.clone();
        self.reconfigure(&mut assignment, cluster, &nodes);
        self.save(assignment);
        Ok(())
    }

    /// Removes the group's replica on `node`.
    ///
    /// If that server is online and has lost no replica of this group, this is `evacuate_peer`.
    /// Otherwise the replica counts as lost, and the assignment records the operator's consent to
    /// force the group.
    pub(crate) fn remove_peer(&mut self, group: GroupId, node: NodeId) -> Result<(), Error> {
        let mut assignment = self.assignment(group)?;
        let name = |node| self.catalog().server(node).map(|server| &server.profile.name);
        let is_lost_there =
            |replica: &Replica| replica.loss.is_some() && name(replica.member.node) == name(node);
        let was_lost = assignment.replicas.iter().any(is_lost_there);
        if !was_lost && self.peers.is_online(node) {
            return self.evacuate_peer(group, node);
        }
        if !self.peers.is_online(node) && assignment.replica_on(node).is_some() {
            // The replica's server is offline. A group that still has a quorum gives up a replica
            // only if a replacement exists. A group without a quorum may shrink.
            let is_online = |replica: &&Replica| {
                replica.loss.is_none() && self.peers.is_online(replica.member.node)
            };
            let has_quorum =
                2 * assignment.replicas.iter().filter(is_online).count() > assignment.spec.replicas;
            if has_quorum && target_nodes(&assignment).contains(&node) {
                // Only a check that a replacement exists. The chosen servers are not used here.
                self.replace(&assignment, &assignment.spec, node)?;
            }
            give_up(&mut assignment, |other| other == node);
        } else if !was_lost {
            return Err(Error::NotMember);
        }
        assignment.may_force = true;
        self.review(assignment);
        Ok(())
    }

    /// Marks the replicas on offline servers as lost, and records the operator's consent to force
    /// the group, which may lose acknowledged writes.
    pub(crate) fn force(&mut self, group: GroupId) -> Result<(), Error> {
        let mut assignment = self.assignment(group)?;
        give_up(&mut assignment, |node| !self.peers.is_online(node));
        assignment.may_force = true;
        self.review(assignment);
        Ok(())
    }

    pub(crate) fn evacuate_server(&mut self, node: NodeId) -> Result<(), Error> {
        let server = self.catalog().server(node).filter(|server| server.state.is_member());
        let server = server.ok_or(Error::NotMember)?.clone();
        self.change_server(Server { state: ServerState::Evacuating, ..server });
        Ok(())
    }

    pub(crate) fn remove_server(&mut self, node: NodeId) -> Result<(), Error> {
        let server = self.catalog().server(node).filter(|server| !server.is_gone);
        let server = server.ok_or(Error::NotMember)?.clone();
        let others = || self.catalog().electable().filter(|other| other.id != node);
        let online = others().filter(|other| self.peers.is_online(other.id)).count();
        let silent_voters =
            others().filter(|server| self.votes(server) && !self.peers.is_online(server.id));
        // The metadata group must keep a quorum. All online servers can become voters, and they
        // must outnumber the voters that are offline.
        if online <= silent_voters.count() {
            return Err(Error::NoQuorum);
        }
        let is_gone = !self.peers.is_online(node);
        self.change_server(Server { state: ServerState::Removed, is_gone, ..server });
        Ok(())
    }

    pub(super) fn assignment(&self, group: GroupId) -> Result<Assignment, Error> {
        self.catalog()
            .get(group)
            .map(|assignment| Assignment::clone(assignment))
            .ok_or(Error::NotFound)
    }

    /// Chooses the cluster and the servers of a new group. A standalone server ignores placement
    /// constraints, as nats-server does.
    fn place(&self, spec: &Spec, preferred: Option<&str>) -> Result<(String, Vec<NodeId>), Error> {
        let own = self.peers.own();
        if spec.replicas == 0 {
            return Err(Error::Invalid("a replica is needed"));
        } else if self.state.is_clustered || spec.replicas > 1 {
            let preferred = preferred.unwrap_or(&own.profile.cluster);
            return Ok(self.placement(spec, &[]).select_anywhere(preferred)?);
        }
        self.check_space(spec, own.node, spec.reserved_bytes)?;
        Ok((own.profile.cluster.clone(), vec![own.node]))
    }

    /// Chooses the cluster and the servers for a changed specification. It keeps as many of the
    /// current replicas as it can, the healthiest first.
    fn replan(
        &self,
        assignment: &Assignment,
        spec: &Spec,
        moves: bool,
        leader: Option<NodeId>,
    ) -> Result<(String, Vec<NodeId>), Error> {
        let placement = self.placement(spec, &[]);
        let cluster = match &spec.cluster {
            Some(cluster) if moves => cluster,
            _ => &assignment.cluster,
        };
        let may_stay = |replica: &&Replica| {
            self.catalog().server(replica.member.node).is_some_and(|server| {
                let matches = server.profile.cluster == *cluster
                    && (!moves || placement.matches_tags(server, &mut PlacementError::default()));
                matches && server.state.is_member()
            })
        };
        let mut kept: Vec<_> = assignment.target().filter(may_stay).collect();
        // Keep first the replicas on healthy servers, among those the full members before the
        // replicas that are still joining, and among those the leader.
        kept.sort_by_key(|replica| {
            let node = replica.member.node;
            (self.peers.is_suspect(node), replica.stage != Stage::Member, Some(node) != leader)
        });
        let mut nodes = Vec::new();
        for server in kept.iter().filter_map(|replica| self.catalog().server(replica.member.node)) {
            // `unique_tag` demands, say, a different `az:` tag for each replica, unless the
            // placement names such a tag itself. Replicas that were placed with `az:1` may thus
            // share a zone, so a move to other tags checks the rule again.
            if nodes.len() < spec.replicas && (!moves || placement.is_unique(server, &nodes)) {
                nodes.push(server.id);
            }
        }
        match placement.select(cluster, &nodes, spec.replicas) {
            Ok(nodes) => Ok((cluster.clone(), nodes)),
            Err(error) if moves => Ok(placement.select_anywhere(cluster).map_err(|_| error)?),
            Err(error) => Err(error.into()),
        }
    }

    /// The servers of the target, with another server in place of `node`.
    fn replace(
        &self,
        assignment: &Assignment,
        spec: &Spec,
        node: NodeId,
    ) -> Result<Vec<NodeId>, Error> {
        let mut kept = target_nodes(assignment);
        let position = kept.iter().position(|other| *other == node).ok_or(Error::NotMember)?;
        kept.remove(position);
        let excluded: Vec<_> = self.offline_servers().chain([node]).collect();
        Ok(self.placement(spec, &excluded).select(&assignment.cluster, &kept, kept.len() + 1)?)
    }

    /// Checks that the replicas that stay have the space for a larger reservation.
    fn check_growth(
        &self,
        assignment: &Assignment,
        spec: &Spec,
        nodes: &[NodeId],
    ) -> Result<(), Error> {
        let growth = spec.reserved_bytes.saturating_sub(assignment.spec.reserved_bytes);
        let mut staying = nodes.iter().filter(|node| assignment.replica_on(**node).is_some());
        staying.try_for_each(|node| self.check_space(spec, *node, growth))
    }

    /// Checks that `node` can reserve `bytes` more. Only reservations are compared, because the
    /// bytes that the server stores may belong to this very group.
    fn check_space(&self, spec: &Spec, node: NodeId, bytes: u64) -> Result<(), Error> {
        let server = self.catalog().server(node);
        let load = self.catalog().load(node);
        let free = server.map_or(0, |Server { profile, .. }| match spec.durable {
            true => profile.store_bytes_max.saturating_sub(load.store_bytes),
            false => profile.memory_bytes_max.saturating_sub(load.memory_bytes),
        });
        let error = PlacementError { no_storage: true, ..PlacementError::default() };
        if bytes <= free { Ok(()) } else { Err(error.into()) }
    }

    /// Starts a reconfiguration that can be cancelled.
    fn reconfigure(&mut self, assignment: &mut Assignment, cluster: String, nodes: &[NodeId]) {
        // If a reconfiguration is already under way, keep its origin, so that cancelling returns to
        // the state before both changes.
        let origin = assignment.origin.take().unwrap_or_else(|| Origin {
            spec: assignment.spec.clone(),
            cluster: assignment.cluster.clone(),
            nodes: target_nodes(assignment),
        });
        assignment.cluster = cluster;
        self.retarget(assignment, nodes);
        assignment.origin = assignment.is_reconfiguring().then_some(origin);
    }
}

/// Marks the replicas on the servers that `is_gone` selects as lost, so that the group no longer
/// waits for them.
pub(super) fn give_up(assignment: &mut Assignment, is_gone: impl Fn(NodeId) -> bool) {
    for replica in assignment.replicas.iter_mut().filter(|replica| is_gone(replica.member.node)) {
        replica.loss = Some(Loss::Removed);
    }
}
