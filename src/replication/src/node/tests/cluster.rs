//! Simulated servers, their mesh, and what a client or an operator can do to them.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ringmesh_ring::Time;
use ringmesh_storage::ChangeId;

use super::model::Model;
use super::seconds;
use super::server::Server;
use crate::catalog::is_managed;
use crate::sim::{Drive, Network};
use crate::{
    Address, Assignment, Create, Destination, Error, Frame, GroupId, Node, NodeId, Spec, Topology,
    Unhealthy, WaitCause,
};

pub(super) struct Cluster {
    pub(super) servers: Vec<Server>,
    pub(super) network: Network,
    pub(super) model: Model,
    pub(super) rng: fastrand::Rng,
    pub(super) now: Time,
    /// A server whose shard 0 receives nothing, so that its catalog goes stale.
    pub(super) deaf: Option<usize>,
    /// Whether the nodes are told of a backlog in the network, as a slow network requires.
    pub(super) has_flow_control: bool,
    links: BTreeSet<(usize, usize)>,
    mutations: u64,
}

impl Cluster {
    /// Servers that are not started yet.
    pub(super) fn new(seed: u64, count: usize, routes: Option<&[usize]>) -> Self {
        let mut cluster = Self {
            servers: Vec::new(),
            network: Network::new(seed),
            model: Model::default(),
            rng: fastrand::Rng::with_seed(seed),
            now: Time::from_nanos(1),
            deaf: None,
            has_flow_control: false,
            links: BTreeSet::new(),
            mutations: 0,
        };
        (0..count).for_each(|_| _ = cluster.add(routes));
        cluster
    }

    /// A healthy cluster in which everybody has routes to everybody.
    pub(super) fn started(seed: u64, count: usize) -> Self {
        let mut cluster = Self::new(seed, count, Some(&Vec::from_iter(0..count)));
        cluster.start_all();
        cluster.converge();
        cluster
    }

    pub(super) fn add(&mut self, routes: Option<&[usize]>) -> usize {
        let index = self.servers.len();
        self.servers.push(Server::new(index, routes.map(<[usize]>::to_vec), self.rng.u64(..)));
        index
    }

    pub(super) fn start(&mut self, server: usize) {
        self.servers[server].boot(self.rng.u64(1..), self.now).unwrap();
        self.connect();
    }

    pub(super) fn start_all(&mut self) {
        for server in 0..self.servers.len() {
            if !self.servers[server].is_up() {
                self.start(server);
            }
        }
    }

    pub(super) fn kill(&mut self, server: usize) {
        let loses_power = self.rng.bool();
        self.servers[server].crash(loses_power);
        self.connect();
    }

    /// A heartbeat that is still in the network can keep a killed server online for 2 s.
    pub(super) fn kill_and_await_offline(&mut self, server: usize) {
        let id = self.id(server);
        self.kill(server);
        self.run_for(Duration::from_millis(10));
        self.wait(|cluster| {
            let is_online = cluster.up().into_iter().any(|other| cluster.node(other).is_online(id));
            (!is_online).then_some(()).ok_or_else(|| "it is online".into())
        });
    }

    /// Shuts a server down in good order.
    pub(super) fn stop(&mut self, server: usize) {
        for step in [Node::resign, Node::retire] {
            for host in &mut self.servers[server].shards {
                step(&mut host.node);
                host.is_touched = true;
            }
            self.run_for(Duration::from_millis(100));
        }
        self.kill(server);
    }

    pub(super) fn kill_all(&mut self) {
        self.up().into_iter().for_each(|server| self.kill(server));
    }

    pub(super) fn restart(&mut self, server: usize) {
        self.kill(server);
        self.start(server);
    }

    /// Kills a server and empties its disk.
    pub(super) fn wipe(&mut self, server: usize) {
        self.kill(server);
        self.servers[server].drive = Drive::new(self.rng.u64(..));
    }

    /// The operator rescues the metadata from a server that has no leader.
    #[track_caller]
    pub(super) fn rescue(&mut self, server: usize) {
        self.wait(|cluster| cluster.node_mut(server).rescue().map_err(|error| error.to_string()));
    }

    /// Checks that a group waits for an operator, who then accepts the loss.
    #[track_caller]
    pub(super) fn accept_loss(&mut self, group: GroupId) {
        self.wait(|cluster| {
            cluster.metadata_leader().ok_or("no metadata leader")?;
            cluster.assignment(group).is_blocked.then_some(()).ok_or_else(|| "not blocked".into())
        });
        self.run_for(seconds(5));
        assert_eq!(self.leader(group), None);
        let hosts = self.servers.iter().flat_map(|server| &server.shards);
        for host in hosts.filter(|host| host.node.status(group).is_some()) {
            let wait = host.node.wait(group).unwrap();
            assert_eq!(wait.cause, WaitCause::Lost);
            assert_eq!(host.node.group_health(group), Err(Unhealthy::Waits(wait)));
        }
        let assignment = self.assignment(group);
        let lost = assignment.replicas.iter().find(|replica| replica.loss.is_some()).unwrap();
        self.mutate(|node| node.remove_peer(group, lost.member.node)).unwrap();
    }

    /// Drops the frames between two sides, while their connections stay open.
    pub(super) fn partition(&mut self, side: &[usize]) {
        for other in (0..self.servers.len()).filter(|other| !side.contains(other)) {
            for server in side {
                self.network.cut(host(*server), host(other));
                self.network.cut(host(other), host(*server));
            }
        }
    }

    pub(super) fn up(&self) -> Vec<usize> {
        (0..self.servers.len()).filter(|server| self.servers[*server].is_up()).collect()
    }

    pub(super) fn node(&self, server: usize) -> &Node {
        &self.servers[server].shards[0].node
    }

    pub(super) fn node_mut(&mut self, server: usize) -> &mut Node {
        let host = &mut self.servers[server].shards[0];
        host.is_touched = true;
        &mut host.node
    }

    pub(super) fn id(&self, server: usize) -> NodeId {
        self.node(server).id().unwrap()
    }

    pub(super) fn metadata_leader(&self) -> Option<usize> {
        let leaders =
            self.up().into_iter().filter(|server| self.node(*server).is_metadata_leader());
        leaders.max_by_key(|server| {
            self.node(*server).metadata_status().map(|status| (status.identity.epoch, status.term))
        })
    }

    pub(super) fn leader(&self, group: GroupId) -> Option<usize> {
        let serves =
            |server: &Server| server.shards.iter().any(|host| host.serving.contains_key(&group));
        self.servers.iter().position(serves)
    }

    pub(super) fn assignment(&self, group: GroupId) -> Rc<Assignment> {
        Rc::clone(self.node(self.metadata_leader().unwrap()).catalog().get(group).unwrap())
    }

    /// The servers that host a replica of the group.
    pub(super) fn holders(&self, group: GroupId) -> Vec<usize> {
        let holds = |server: &usize| {
            self.servers[*server].shards.iter().any(|host| host.node.hosted(group).is_some())
        };
        self.up().into_iter().filter(holds).collect()
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        let mut deadlines = self.deadlines();
        while self.step(end, &mut deadlines) {}
    }

    /// Runs until `condition` returns `Ok`, and fails with its last error if that takes a minute.
    #[track_caller]
    pub(super) fn wait<T>(
        &mut self,
        mut condition: impl FnMut(&mut Self) -> Result<T, String>,
    ) -> T {
        let end = self.now + seconds(60);
        loop {
            match condition(self) {
                Ok(value) => return value,
                Err(reason) => assert!(self.now < end, "stuck: {reason}\n{}", self.describe()),
            }
            self.run_for(Duration::from_millis(10));
        }
    }

    /// Submits a catalog mutation to one server. Returns whether it is known to have committed.
    pub(super) fn submit(
        &mut self,
        server: usize,
        mutate: impl FnOnce(&mut Node) -> Result<ChangeId, Error>,
    ) -> Result<bool, Error> {
        let change_id = mutate(self.node_mut(server))?;
        if self.node(server).is_committed(change_id) {
            return Ok(true);
        }
        self.mutations += 1;
        self.servers[server].shards[0].mutations.push((change_id, self.mutations));
        let end = self.now + seconds(3);
        let mut deadlines = self.deadlines();
        while !self.servers[server].outcomes.contains_key(&self.mutations)
            && self.step(end, &mut deadlines)
        {}
        Ok(self.servers[server].outcomes.remove(&self.mutations) == Some(true))
    }

    /// Runs a mutation on the metadata leader, until it is refused or has committed.
    #[track_caller]
    pub(super) fn mutate(
        &mut self,
        mutate: impl Fn(&mut Node) -> Result<ChangeId, Error>,
    ) -> Result<(), Error> {
        self.wait(|cluster| {
            let leader = cluster.metadata_leader().ok_or("no metadata leader")?;
            match cluster.submit(leader, &mutate) {
                Ok(true) => Ok(Ok(())),
                Ok(false) | Err(Error::NotLeader) => Err("not committed".into()),
                Err(error) => Ok(Err(error)),
            }
        })
    }

    #[track_caller]
    pub(super) fn try_create(&mut self, name: &str, spec: &Spec) -> Result<GroupId, Error> {
        self.mutate(|node| node.create(request(name, spec)).map(|(_, change_id)| change_id))?;
        let catalog = self.node(self.metadata_leader().unwrap()).catalog();
        let group = catalog.find("A", name).unwrap().group;
        self.model.on_created(group, name.into());
        Ok(group)
    }

    /// Creates a stream with a few acknowledged messages.
    #[track_caller]
    pub(super) fn create(&mut self, name: &str, spec: &Spec) -> GroupId {
        let group = self.try_create(name, spec).unwrap();
        self.fill(group);
        group
    }

    #[track_caller]
    pub(super) fn update(&mut self, group: GroupId, spec: &Spec) -> Result<(), Error> {
        self.mutate(|node| node.update(group, format!("{spec:?}").into(), spec.clone(), None))
    }

    /// Writes one message on every shard that believes that it leads the group.
    pub(super) fn write(&mut self, group: GroupId) {
        let running = self.servers.iter_mut().filter(|server| !server.is_paused);
        for host in running.flat_map(|server| &mut server.shards) {
            host.write(group, &mut self.model);
        }
    }

    /// Writes until a few more messages are acknowledged.
    #[track_caller]
    pub(super) fn fill(&mut self, group: GroupId) {
        let mut last = self.model.acknowledged(group);
        let mut count = 0;
        self.wait(|cluster| {
            let now = cluster.model.acknowledged(group);
            count += usize::from(std::mem::replace(&mut last, now) != now);
            if count >= 3 {
                return Ok(());
            }
            cluster.write(group);
            Err(format!("{group:x?} acknowledges nothing"))
        });
    }

    /// Waits until the running servers have converged, and checks them against the model.
    #[track_caller]
    pub(super) fn converge(&mut self) {
        self.wait(|cluster| cluster.convergence());
        let leader = self.metadata_leader().unwrap();
        let catalog = self.servers[leader].shards[0].node.catalog();
        for (group, name) in &self.model.streams {
            assert_eq!(
                catalog.find("A", name).map(|assignment| assignment.group),
                Some(*group),
                "{name} is lost"
            );
        }
        assert!(self.model.deleted.iter().all(|group| catalog.get(*group).is_none()));
        for host in self.servers.iter().flat_map(|server| &server.shards) {
            let versions = host
                .node
                .catalog()
                .assignments()
                .map(|assignment| (assignment.group, assignment.version));
            assert_eq!(host.versions, versions.collect(), "a change was not announced");
            for assignment in host.node.hosted_groups() {
                let partition = host.node.partition(assignment.group).unwrap();
                self.model.check(assignment.group, assignment.epoch, partition);
            }
        }
    }

    /// The partitions of streams on a server's disk.
    pub(super) fn stored(&mut self, server: usize) -> usize {
        let stored =
            self.servers[server].shards.iter_mut().flat_map(|host| host.node.store().partitions());
        stored.filter(|partition| partition.is_durable() && is_managed(partition.id().0)).count()
    }

    pub(super) fn convergence(&self) -> Result<(), String> {
        let catalog = self.node(self.metadata_leader().ok_or("no metadata leader")?).catalog();
        for server in self.up() {
            for host in &self.servers[server].shards {
                host.node.health().map_err(|error| format!("server {server}: {error}"))?;
                let is_stale = |assignment: &&Rc<Assignment>| {
                    catalog.get(assignment.group) != Some(assignment)
                };
                if let Some(stale) = host.node.hosted_groups().find(is_stale) {
                    return Err(format!("server {server} hosts an old version of {stale}"));
                }
            }
            if self.node(server).metadata_status().is_some_and(|status| !status.current) {
                return Err(format!("the metadata of server {server} is not current"));
            }
            let local = self.node(server).catalog();
            if !local.assignments().eq(catalog.assignments())
                || !local.servers().eq(catalog.servers())
            {
                return Err(format!("the catalog of server {server} differs"));
            }
        }
        catalog.assignments().try_for_each(|assignment| {
            self.group_convergence(assignment).map_err(|why| format!("{why}: {assignment:x?}"))
        })
    }

    fn group_convergence(&self, assignment: &Assignment) -> Result<(), String> {
        let group = assignment.group;
        if assignment.is_reconfiguring() || self.leader(group).is_none() {
            return Err("reconfiguring or without a leader".into());
        }
        let mut last_seqs = BTreeSet::new();
        for server in
            self.up().into_iter().filter(|server| assignment.replica_on(self.id(*server)).is_some())
        {
            let shard = self.node(server).shard_of(group, self.id(server)).unwrap();
            let host = &self.servers[server].shards[shard as usize];
            host.node.group_health(group).map_err(|error| format!("server {server}: {error}"))?;
            let status = host.node.status(group).unwrap();
            if !status.current {
                return Err(format!("server {server} is not current"));
            }
            let partition = host.node.partition(group).unwrap();
            let members: BTreeSet<_> = status.members.iter().map(|member| member.member).collect();
            if members != assignment.replicas.iter().map(|replica| replica.member).collect()
                || partition.has_uncommitted()
            {
                return Err(format!("server {server} has other members or uncommitted changes"));
            }
            last_seqs.insert(partition.totals().last_seq);
        }
        (last_seqs.len() == 1).then_some(()).ok_or_else(|| "the replicas differ".into())
    }

    pub(super) fn describe(&self) -> String {
        let hosts = self
            .up()
            .into_iter()
            .flat_map(|server| self.servers[server].shards.iter().map(move |host| (server, host)));
        let lines = hosts.flat_map(|(server, host)| {
            let groups = host
                .node
                .hosted_groups()
                .filter_map(|assignment| host.node.status(assignment.group));
            groups.chain(host.node.metadata_status()).map(move |status| {
                let id = status.identity;
                let role = status.role;
                let term = status.term;
                let voters = status.voters;
                format!(
                    "{server}: {id:x?} {role:?} term {term} {}/{} {voters:x?}\n",
                    status.applied, status.last_index
                )
            })
        });
        lines.collect()
    }

    fn deadlines(&self) -> Vec<Option<Time>> {
        self.servers.iter().map(Server::next_deadline).collect()
    }

    /// Advances to the next thing that happens, and updates the servers' `deadlines`. Returns false
    /// if that is after `end`.
    fn step(&mut self, end: Time, deadlines: &mut [Option<Time>]) -> bool {
        let servers = deadlines.iter().copied().flatten();
        let Some(next) = servers
            .chain(self.network.next_deadline())
            .min()
            .filter(|due| *due <= end && self.now < end)
        else {
            self.now = self.now.max(end);
            return false;
        };
        self.now = next.max(self.now + TURN);
        while let Some((_, to, frame)) = self.network.receive(self.now) {
            let server = usize::try_from(to.node.0).unwrap();
            if let Some(host) = self.servers[server].shards.get_mut(to.shard as usize) {
                host.inbox.push(frame);
                deadlines[server] = (!self.servers[server].is_paused).then_some(Time::ZERO);
            }
        }
        for (server, deadline) in deadlines.iter_mut().enumerate() {
            if deadline.is_none_or(|due| due > self.now) {
                continue;
            }
            if self.has_flow_control {
                self.grant_credit(server);
            }
            for frame in self.servers[server].turn(self.now, &mut self.model) {
                self.route(server, &frame);
            }
            *deadline = self.servers[server].next_deadline();
        }
        true
    }

    fn grant_credit(&mut self, from: usize) {
        for to in self.up() {
            let id = self.id(to);
            let is_backlogged = self.network.is_backlogged(self.now, host(from), host(to));
            for shard in &mut self.servers[from].shards {
                shard.node.set_credit(id, if is_backlogged { 0 } else { 4096 });
            }
        }
    }

    fn route(&mut self, from: usize, frame: &Frame) {
        let routed = self.links.range((from, 0)..(from + 1, 0)).map(|(_, to)| *to);
        let extended = (0..self.servers.len()).filter(|to| self.is_extended(from, *to));
        for to in &routed.chain(extended).collect::<Vec<_>>() {
            let shard = match frame.to {
                Destination::Remote(address) if address.node == self.id(*to) => address.shard,
                Destination::Broadcast => 0,
                Destination::Remote(_) | Destination::Local(_) => continue,
            };
            if shard == 0 && self.deaf == Some(*to) {
                continue;
            }
            self.network.send(
                self.now,
                host(from),
                Address { node: host(*to), shard },
                frame.to_bytes(),
            );
        }
    }

    /// Whether leaf node connections carry frames between two servers.
    fn is_extended(&self, a: usize, b: usize) -> bool {
        let [one, other] = [a, b].map(|server| &self.servers[server]);
        let has_hub = || self.servers.iter().any(|server| server.is_up() && !server.is_leaf);
        let takes_part = |server: &Server| {
            server.is_up() && (!server.is_leaf || server.shards[0].node.is_observer())
        };
        (one.is_leaf || other.is_leaf)
            && one.profile.cluster != other.profile.cluster
            && takes_part(one)
            && takes_part(other)
            && has_hub()
    }

    /// Connects servers along their routes, and then to whom those are connected to.
    fn connect(&mut self) {
        let up: Vec<_> =
            self.up().into_iter().filter(|other| self.servers[*other].routes.is_some()).collect();
        self.links.retain(|(a, b)| up.contains(a) && up.contains(b));
        for _ in 0..up.len().min(4) {
            for (a, b) in up.iter().flat_map(|a| up.iter().map(move |b| (*a, *b))) {
                let is_route = self.servers[a].routes.iter().flatten().any(|other| *other == b);
                let is_gossip = up
                    .iter()
                    .any(|via| self.links.contains(&(a, *via)) && self.links.contains(&(*via, b)));
                if a != b && (is_route || is_gossip) {
                    self.links.extend([(a, b), (b, a)]);
                }
            }
        }
        for a in up {
            let connected: Vec<_> = self.links.range((a, 0)..(a + 1, 0)).map(|(_, b)| *b).collect();
            // The servers of other clusters are behind gateways, which reveal no names.
            let profiles = connected.iter().map(|server| &self.servers[*server].profile);
            let own = &self.servers[a].profile.cluster;
            let (local, remote): (Vec<_>, Vec<_>) =
                profiles.partition(|profile| profile.cluster == *own);
            let peers = local.into_iter().map(|profile| profile.name.clone()).collect();
            let clusters: Vec<_> =
                remote.into_iter().map(|profile| profile.cluster.clone()).collect();
            let server = &mut self.servers[a];
            server
                .discovered
                .extend(connected.iter().chain(server.routes.iter().flatten()).chain([&a]));
            let is_absent = |other: &&usize| **other != a && !connected.contains(other);
            let absent = server.discovered.iter().filter(is_absent).map(usize::to_string).collect();
            let now = self.now;
            let has_gateways = !clusters.is_empty();
            let inhibited = server.is_leaf;
            let has_hub = server.is_leaf;
            let topology = Topology { peers, absent, clusters, has_gateways, inhibited, has_hub };
            self.node_mut(a).set_topology(now, topology);
        }
    }
}

pub(super) fn request(name: &str, spec: &Spec) -> Create {
    Create { namespace: "A".into(), name: name.into(), spec: spec.clone(), ..Create::default() }
}

/// The network addresses machines, which keep their address when they are wiped.
pub(super) fn host(server: usize) -> NodeId {
    NodeId(server as u64)
}

/// The least time that a turn takes.
const TURN: Duration = Duration::from_micros(50);
