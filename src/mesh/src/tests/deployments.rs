//! Two installations of one chart on one network, and members that cannot be dialled.
//!
//! Both deployments have the same cluster name, server names and password. Their pods draw their
//! addresses from one small pool, and a pod's name resolves only while the pod runs. The `World`
//! asserts that no server sends its CONNECT to the other deployment, so no route can join the two.

#![expect(clippy::print_stdout, reason = "the test harness shows it after a failure")]

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use super::convergence;
use super::world::World;
use crate::{Event, RouteAuth, RouteUrl};

const SECOND: Duration = Duration::from_secs(1);
const PORT: u16 = 6222;

/// Whom a server lists in `routes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Routes {
    All,
    Others,
    /// This many servers, from the first.
    Seeds(usize),
    /// The first server, which has no `routes` itself.
    Seed,
}

/// What stands between the servers of a deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    None,
    /// The names resolve to public addresses, and no server can reach its own.
    Nat {
        advertises: bool,
    },
    /// The last server can only dial out, and its name does not lead to it.
    Firewall,
}

#[derive(Clone, Copy, Debug)]
struct Deployment {
    size: usize,
    routes: Routes,
    obstacle: Obstacle,
    is_named: bool,
}

struct Network {
    world: World,
    /// The deployment of each node, and the node's index in it.
    pods: Vec<(Deployment, usize)>,
    addresses: Vec<Option<IpAddr>>,
    free: Vec<IpAddr>,
}

impl Network {
    fn new(seed: u64, deployments: &[Deployment]) -> Self {
        let size = deployments.iter().map(|deployment| deployment.size).sum();
        let mut world = World::new(size, seed, convergence::options);
        let mut pods = Vec::new();
        for (number, deployment) in deployments.iter().enumerate() {
            for index in 0..deployment.size {
                let node = &mut world.nodes[pods.len()];
                node.deployment = number;
                node.only_dials_out =
                    deployment.obstacle == Obstacle::Firewall && index == deployment.size - 1;
                pods.push((*deployment, index));
            }
        }
        let free = (0..size).map(|number| ip(1, number)).collect();
        Self { world, pods, addresses: vec![None; size], free }
    }

    fn start(&mut self, node: usize) {
        let (deployment, index) = self.pods[node];
        let private = self.free.swap_remove(self.world.rng.usize(..self.free.len()));
        self.addresses[node] = Some(private);
        let number = self.world.nodes[node].deployment;
        let resolved = match deployment.obstacle {
            Obstacle::Nat { .. } => {
                self.world.nat.insert(ip(2, node), node);
                ip(2, node)
            }
            Obstacle::Firewall if self.world.nodes[node].only_dials_out => ip(3, node),
            Obstacle::Firewall | Obstacle::None => private,
        };
        self.world.dns.insert(hostname(number, index), resolved);
        let auth = Some(RouteAuth { user: "route".into(), password: "secret".into() });
        let listed = (0..deployment.size).filter(|other| match deployment.routes {
            Routes::All => true,
            Routes::Others => *other != index,
            Routes::Seeds(count) => *other < count,
            Routes::Seed => *other == 0 && index > 0,
        });
        let url =
            |other| RouteUrl { host: hostname(number, other), port: PORT, auth: auth.clone() };
        self.world.start_with(node, |options| {
            options.server_name = format!("pod-{index}");
            options.cluster = deployment.is_named.then(|| "nats".to_owned());
            options.host = private.to_string();
            options.port = PORT;
            options.interfaces = vec![private];
            options.advertise = (deployment.obstacle == Obstacle::Nat { advertises: true })
                .then(|| (hostname(number, index), PORT));
            options.routes = listed.map(url).collect();
            options.auth.clone_from(&auth);
            options.has_jetstream = true;
        });
    }

    /// Stops a pod in one of the ways that pods end, and withdraws its name.
    fn stop(&mut self, node: usize) {
        let how = self.world.rng.u8(..4);
        match how {
            0 => self.world.announce_shutdown(node),
            1 => self.world.handle(node, Event::LameDuck),
            _crash => {}
        }
        self.world.run(SECOND / 10);
        self.world.kill(node, how == 2);
        self.world.dns.remove(&hostname(self.world.nodes[node].deployment, self.pods[node].1));
        // No rule can protect a dial whose lookup was still true when it was made.
        self.world.run(SECOND / 10);
        self.free.extend(self.addresses[node].take());
    }

    fn start_stopped(&mut self) {
        for node in 0..self.pods.len() {
            if self.addresses[node].is_none() {
                self.start(node);
            }
        }
    }

    fn inject_fault(&mut self) {
        let one = self.world.rng.usize(..self.pods.len());
        let other = self.world.rng.usize(..self.pods.len());
        match self.world.rng.u8(..10) {
            0..4 if self.addresses[one].is_some() => self.stop(one),
            0..7 if self.addresses[one].is_none() => self.start(one),
            7 if one != other => self.world.set_partitioned(one, other, true),
            8 => self.world.partitions.clear(),
            9 => self.world.is_dns_down ^= true,
            _nothing => {}
        }
        let pause = self.world.rng.u64(0..3000);
        self.world.run(Duration::from_millis(pause));
    }

    /// Asserts that each deployment forms its mesh, and that JetStream then waits for nobody.
    fn assert_complete(&mut self) {
        self.world.run_until_converged(90 * SECOND);
        self.world.run(3 * SECOND);
        assert_eq!(self.world.defects(), None);
        for (number, node) in self.world.nodes.iter().enumerate() {
            assert!(node.peers.absent.is_empty(), "{number}: {:?}", node.peers);
        }
        assert_eq!(self.world.missing_links(), 0);
    }
}

fn hostname(deployment: usize, index: usize) -> String {
    format!("pod-{index}.namespace-{deployment}")
}

fn ip(subnet: u8, host: usize) -> IpAddr {
    IpAddr::from([10, 0, subnet, u8::try_from(host).unwrap()])
}

/// All kinds of deployment that can form a mesh.
fn layouts() -> Vec<(Routes, Obstacle)> {
    let nats = [true, false].map(|advertises| Obstacle::Nat { advertises });
    let mut layouts = vec![(Routes::All, Obstacle::Firewall), (Routes::Others, Obstacle::Firewall)];
    for routes in [Routes::All, Routes::Others, Routes::Seeds(2), Routes::Seeds(3), Routes::Seed] {
        layouts.extend([Obstacle::None, nats[0], nats[1]].map(|obstacle| (routes, obstacle)));
    }
    layouts
}

fn run_two_deployments(seeds: Range<u64>) {
    for seed in seeds {
        let mut rng = fastrand::Rng::with_seed(seed);
        let deployments = [(); 2].map(|()| {
            let (routes, obstacle) = rng.choice(layouts()).unwrap();
            Deployment { size: rng.usize(3..=4), routes, obstacle, is_named: rng.u8(..4) > 0 }
        });
        println!("seed {seed}: {deployments:?}");
        let mut network = Network::new(seed, &deployments);
        network.start_stopped();
        network.assert_complete();
        (0..25).for_each(|_| network.inject_fault());
        network.world.partitions.clear();
        network.world.is_dns_down = false;
        network.start_stopped();
        network.assert_complete();
    }
}

#[test]
fn deployments_that_exchange_addresses_stay_apart() {
    run_two_deployments(0..5);
    // A member gets the old address of the seed, and is gossiped while that is still remembered.
    run_two_deployments(19..20);
}

#[test]
#[ignore = "slow"]
fn nightly_more_deployments() {
    run_two_deployments(0..300);
}

#[test]
fn a_partition_heals_during_a_dns_outage() {
    for routes in [Routes::All, Routes::Seed] {
        let deployment = Deployment { size: 3, routes, obstacle: Obstacle::None, is_named: true };
        let mut network = Network::new(1, &[deployment]);
        network.start_stopped();
        network.assert_complete();
        network.world.is_dns_down = true;
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            network.world.set_partitioned(one, other, true);
        }
        network.world.run(60 * SECOND);
        network.world.partitions.clear();
        network.assert_complete();
    }
}

/// The missing server may have the only data. Neither the bootstrap nor the recovery of a lost
/// catalog may go ahead, and both wait while `absent` is not empty. One moment would be enough, so
/// the servers start at random times, and some of their first routes are held up.
fn run_with_a_missing_server(seed: u64) {
    for (routes, obstacle) in layouts() {
        let mut rng = fastrand::Rng::with_seed(seed);
        let size = rng.usize(3..=5);
        let missing = match routes {
            Routes::All | Routes::Others => rng.usize(..size),
            Routes::Seeds(count) => rng.usize(..count),
            Routes::Seed => 0,
        };
        await_missing(seed, Deployment { size, routes, obstacle, is_named: true }, &[missing]);
    }
}

/// Starts all servers except `late`, whose first is listed and must be awaited, and then the rest.
fn await_missing(seed: u64, deployment: Deployment, late: &[usize]) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (size, missing) = (deployment.size, late[0]);
    println!("seed {seed}: {deployment:?} without {late:?}");
    let mut network = Network::new(seed, &[deployment]);
    if rng.bool() {
        network.world.dns.insert(hostname(0, missing), ip(3, missing));
    }
    let starts: Vec<_> = (0..size).map(|_| rng.u32(..100)).collect();
    network.world.set_partitioned(rng.usize(..size), rng.usize(..size), true);
    for tick in 0..600 {
        for node in (0..size).filter(|node| !late.contains(node) && starts[*node] == tick) {
            network.start(node);
        }
        if tick == 200 {
            network.world.partitions.clear();
        }
        network.world.run(SECOND / 100);
        for node in network.world.nodes.iter().filter(|node| !node.peers.members.is_empty()) {
            let is_awaited = |url: &String| url.contains(&hostname(0, missing));
            assert!(node.peers.absent.iter().any(is_awaited), "{tick}: {:?}", node.peers);
        }
    }
    network.start_stopped();
    network.assert_complete();
}

/// One entry remains and one member is unlisted, but that member can be dialled.
fn run_with_an_unlisted_member(seed: u64) {
    for obstacle in [Obstacle::None, Obstacle::Nat { advertises: true }] {
        for (seeds, size, late) in [(2, 3, &[0][..]), (3, 4, &[0]), (3, 5, &[0, 4])] {
            let routes = Routes::Seeds(seeds);
            await_missing(seed, Deployment { size, routes, obstacle, is_named: true }, late);
        }
    }
}

#[test]
fn an_unlisted_member_does_not_stand_in_for_a_missing_seed() {
    run_with_an_unlisted_member(0);
}

#[test]
fn a_member_that_only_dials_out_stands_in_for_its_entry() {
    for (size, routes) in [(2, Routes::All), (2, Routes::Others), (3, Routes::All)] {
        let deployment = Deployment { size, routes, obstacle: Obstacle::Firewall, is_named: true };
        let mut network = Network::new(1, &[deployment]);
        network.start_stopped();
        network.assert_complete();
    }
}

/// Starts a server for each pair of a listener and the `routes`, and returns how many entries each
/// server waits for. `tunnels` are the addresses that lead to a node, except from that node.
fn count_absent(servers: &[(&str, &[&str])], tunnels: &[(&str, usize)]) -> Vec<usize> {
    let mut world = World::new(servers.len(), 1, convergence::options);
    world.nat.extend(tunnels.iter().map(|(ip, node)| (ip.parse::<IpAddr>().unwrap(), *node)));
    let parse = |text: &str| text.parse::<SocketAddr>().unwrap();
    let url = |at: SocketAddr| RouteUrl { host: at.ip().to_string(), port: at.port(), auth: None };
    for (node, (listener, routes)) in servers.iter().enumerate() {
        let listener = parse(listener);
        world.start_with(node, |options| {
            options.host = listener.ip().to_string();
            options.port = listener.port();
            options.interfaces = vec![listener.ip()];
            options.routes = routes.iter().map(|route| url(parse(route))).collect();
            options.has_jetstream = true;
        });
    }
    world.run(5 * SECOND);
    assert!(world.nodes.iter().all(|node| node.peers.members.len() == servers.len() - 1));
    world.nodes.iter().map(|node| node.peers.absent.len()).collect()
}

#[test]
fn a_peer_cannot_account_for_a_loopback_entry() {
    // Each host has two tunnels. The tunnel to the third server, which is down, has the address
    // that leads to a member on the other host.
    let routes = &["127.0.0.1:7000", "127.0.0.2:7000"][..];
    let servers = [("10.0.0.1:6222", routes), ("10.0.0.2:6222", routes)];
    assert_eq!(count_absent(&servers, &[("127.0.0.1", 0), ("127.0.0.2", 1)]), [1, 1]);
}

#[test]
fn servers_on_one_host_are_told_apart_by_their_ports() {
    for (third, absent) in [("127.0.1.1:6003", 0), ("127.0.0.1:6004", 1)] {
        let routes = &["127.0.0.1:6001", "127.0.0.1:6002", third][..];
        let servers = ["127.0.0.1:6001", "127.0.0.1:6002", "127.0.0.1:6003"].map(|at| (at, routes));
        assert_eq!(count_absent(&servers, &[]), [absent; 3], "{third}");
    }
}

#[test]
fn a_member_that_cannot_be_dialled_may_list_itself_under_another_entry() {
    let own = &["127.0.0.1:6001", "127.0.0.1:6002", "127.0.0.1:6003"][..];
    let public = &[own[0], own[1], "127.0.1.1:6003"][..];
    assert_eq!(count_absent(&[(own[0], public), (own[1], public), (own[2], own)], &[]), [0; 3]);
}

#[test]
fn a_listed_server_that_has_not_started_is_always_awaited() {
    run_with_a_missing_server(0);
}

#[test]
#[ignore = "slow"]
fn nightly_a_listed_server_that_has_not_started_is_always_awaited() {
    (1..20).for_each(run_with_a_missing_server);
    (1..20).for_each(run_with_an_unlisted_member);
}
