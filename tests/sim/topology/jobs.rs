//! Queue jobs that must pass by members: behind a link that fails, or with a deny rule.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use ringmesh_ring::sim::{Faults, Rng, is_replay, seeds};
use ringmesh_test_support::OnPanic;

use super::PROPAGATION;
use super::network::{Network, Site};
use crate::client::Connection;
use crate::process::{CLIENT_PORT, LEAF_PORT};
use crate::streams::log;
use crate::wire::ServerOp;

const INTERVAL: Duration = Duration::from_millis(10);
/// Less than a link may take to resume, in jobs.
const OUTAGE: usize = 60;
/// The fields with which a leaf node or hub says that it takes stranded jobs.
const CURRENT: &str = r#""ringmesh":true,"ringmesh_trails":true"#;

/// Servers are numbered through all sites.
#[derive(Debug)]
struct Layout<'a> {
    /// The number of servers and the [hub](Site::hub) of each site.
    sites: &'a [(usize, Option<usize>)],
    publisher: usize,
    victims: &'a [usize],
    survivor: usize,
}

const TOP: (usize, Option<usize>) = (1, None);
const fn below(hub: usize) -> (usize, Option<usize>) {
    (1, Some(hub))
}
const fn layout<'a>(
    sites: &'a [(usize, Option<usize>)],
    publisher: usize,
    victims: &'a [usize],
    survivor: usize,
) -> Layout<'a> {
    Layout { sites, publisher, victims, survivor }
}
const LAYOUTS: &[Layout<'_>] = &[
    // The victim is behind a gateway, a regional leaf node, two of those, or both kinds.
    layout(&[TOP, TOP, TOP, below(1), below(2)], 0, &[3], 4),
    layout(&[TOP, below(0), below(0), below(1), below(2)], 0, &[3], 4),
    layout(&[TOP, below(0), below(1), below(2), below(0)], 0, &[3], 4),
    layout(&[TOP, TOP, TOP, below(1), below(3), below(0)], 5, &[4], 2),
    // Routes are on the way.
    layout(&[TOP, (3, None), TOP, below(1)], 0, &[5], 4),
    layout(&[(2, None), (2, Some(0)), below(1), below(0)], 0, &[4], 5),
    // A whole cluster dies, whose servers have links to several hubs or shards.
    layout(&[TOP, (3, None), TOP, (3, Some(1))], 0, &[5, 6, 7], 4),
    layout(&[TOP, (2, Some(0)), (3, Some(1)), below(0)], 0, &[3, 4, 5], 6),
    // The victim is behind the gateway of the publisher's hub.
    layout(&[TOP, TOP, TOP, below(0)], 3, &[1], 2),
    // The survivor is behind the publisher's own leaf node.
    layout(&[TOP, below(0), below(0), below(1)], 1, &[2], 3),
    layout(&[(3, None), below(0), below(0), below(1)], 3, &[4], 5),
];
/// The sites of several regions die, which are leaf nodes of one hub, or are joined by gateways.
const REGIONS: &[Layout<'_>] = &[
    layout(&[TOP, below(0), below(0), below(0), below(1), below(2)], 0, &[4, 5], 3),
    layout(&[TOP, TOP, TOP, TOP, below(1), below(2)], 0, &[4, 5], 3),
    layout(
        &[(2, None), below(0), below(0), below(0), below(0), below(1), below(2), below(3)],
        0,
        &[6, 7, 8],
        5,
    ),
];

struct World {
    network: Network,
    addresses: Vec<IpAddr>,
    /// It has disabled echo.
    publisher: Connection,
    subject: &'static str,
    members: Vec<Connection>,
    /// A plain subscriber on each server that stays.
    observers: Vec<Connection>,
    published: usize,
    /// The number of clients that take turns in publishing.
    turns: usize,
}

impl World {
    fn start(seed: u64, layout: &Layout<'_>, has_survivor: bool) -> Self {
        Self::start_with(seed, layout, has_survivor, "")
    }

    fn start_with(seed: u64, layout: &Layout<'_>, has_survivor: bool, settings: &str) -> Self {
        let mut rng = Rng::new(seed).fork("jobs");
        let site = |&(servers, hub): &(usize, _)| Site {
            shards: (0..servers).map(|_| [1, 1, 2, 4][rng.below(4)]).collect(),
            hub,
        };
        let sites: Vec<_> = layout.sites.iter().map(site).collect();
        let mut network = Network::start_with(seed, &sites, true, settings);
        let addresses: Vec<_> = network.addresses().collect();
        let connect = |server: usize, interest: &str| {
            let address = SocketAddr::new(addresses[server], CLIENT_PORT);
            let client = Connection::dial(network.sim.world(), address);
            client.connect(r#""user":"E","pass":"E","echo":false"#);
            client.subscribe(interest, 1);
            client
        };
        let members = layout.victims.iter().copied().chain(has_survivor.then_some(layout.survivor));
        let members = members.map(|server| connect(server, "jobs q")).collect();
        let observers = (0..addresses.len()).filter(|server| !layout.victims.contains(server));
        let observers = observers.map(|server| connect(server, "jobs")).collect();
        let publisher = connect(layout.publisher, "nothing");
        network.run_for(PROPAGATION);
        Self {
            network,
            addresses,
            publisher,
            subject: "jobs",
            members,
            observers,
            published: 0,
            turns: 1,
        }
    }

    fn address(&self, server: usize, port: u16) -> SocketAddr {
        SocketAddr::new(self.addresses[server], port)
    }

    fn connect(&self, server: usize, user: &str) -> Connection {
        let client = Connection::dial(self.network.sim.world(), self.address(server, CLIENT_PORT));
        client.connect(&format!(r#""user":"{user}","pass":"{user}""#));
        client
    }

    /// Adds a member that attracts jobs, but may have none.
    fn join_denied(&mut self, server: usize) {
        let member = self.connect(server, "denied");
        member.subscribe("* q", 1);
        self.members.push(member);
        self.network.run_for(PROPAGATION);
    }

    /// Connects a leaf node or hub that the test plays, with these fields in its CONNECT.
    fn mock(&mut self, server: usize, fields: &str, interest: &str) -> Connection {
        let mock = Connection::dial(self.network.sim.world(), self.address(server, LEAF_PORT));
        mock.connect(fields);
        mock.send(interest.as_bytes());
        self.network.run_for(PROPAGATION);
        mock
    }

    /// Publishes each job over `link`, once with each of the control `lines`, less their size.
    fn publish_over(&mut self, link: &Connection, lines: &[&str]) {
        for _ in 0..OUTAGE {
            let job = self.published.to_string();
            for line in lines {
                link.send(format!("{line} {}\r\n{job}\r\n", job.len()).as_bytes());
            }
            self.published += 1;
            self.network.run_for(INTERVAL);
        }
    }

    fn join_publisher(&mut self) {
        self.publisher.subscribe("jobs q", 2);
        self.network.run_for(PROPAGATION);
    }

    fn publish(&mut self, jobs: usize) {
        for _ in 0..jobs {
            self.publisher.publish(self.subject, None, None, self.published.to_string().as_bytes());
            self.published += 1;
            self.network.run_for(INTERVAL);
        }
    }

    /// Has each of the `publishers` send a few jobs during an outage.
    fn publish_from(&mut self, publishers: &[Connection]) {
        self.turns = publishers.len();
        for _ in 0..10 {
            for publisher in publishers {
                publisher.publish(self.subject, None, None, self.published.to_string().as_bytes());
                self.published += 1;
            }
            self.network.run_for(4 * INTERVAL);
        }
    }

    /// Kills the `servers` of the first members.
    fn kill(&mut self, servers: &[usize]) {
        servers.iter().rev().for_each(|server| self.network.kill(*server, false));
        self.members.drain(..servers.len());
        // A job that is under way may be lost, as on nats-server.
        self.network.run_for(INTERVAL);
    }

    /// Resets the links of the members at `servers`, and slows their resumption to half a second.
    fn cut_off(&mut self, servers: &[usize]) {
        let world = self.network.sim.world().clone();
        let calm = world.faults();
        let spares_peers = true;
        world.set_faults(Faults { reset: 10_000, resets_both_ends: true, spares_peers, ..calm });
        // New interest gives each link something to send, and the fault resets it.
        for (at, member) in self.members[..servers.len()].iter().enumerate() {
            member.subscribe(&format!("other.{at}"), 2);
        }
        self.network.run_for(INTERVAL);
        for server in servers {
            let others = self.addresses.iter().filter(|other| **other != self.addresses[*server]);
            for other in others {
                world.narrow(self.addresses[*server], *other, u32::MAX, 8 * INTERVAL);
            }
        }
        world.set_faults(Faults { reset: 0, ..world.faults() });
    }

    /// Checks that nobody has got a job twice, and returns the jobs that no member has got.
    fn lost(&mut self) -> Vec<usize> {
        self.network.run_for(10 * PROPAGATION);
        assert_eq!(received(&mut self.publisher), [0; 0], "the publisher");
        // Only the jobs of different publishers may overtake each other. The sort is stable.
        let by_publisher = |mut jobs: Vec<usize>| {
            jobs.sort_by_key(|job| job % self.turns);
            jobs
        };
        let all = by_publisher((0..self.published).collect());
        for observer in &mut self.observers {
            assert_eq!(by_publisher(received(observer)), all, "a plain subscriber");
        }
        let mut lost: BTreeSet<_> = all.into_iter().collect();
        for job in self.members.iter_mut().flat_map(received) {
            assert!(lost.remove(&job), "job {job} has run twice");
        }
        lost.into_iter().collect()
    }
}

fn received(client: &mut Connection) -> Vec<usize> {
    let number = |op| match op {
        ServerOp::Message(job) => Some(str::from_utf8(job.payload).unwrap().parse().unwrap()),
        _ => None,
    };
    let input = client.receive();
    input.ops().filter_map(number).collect()
}

fn kill(mut world: World, layout: &Layout<'_>) {
    world.kill(layout.victims);
    world.publish(OUTAGE);
    assert_eq!(world.lost(), [0; 0], "after a kill");
}

/// Resets the links of the victims, and of the survivor too if `is_total`.
fn reset(mut world: World, layout: &Layout<'_>, is_total: bool) {
    world.publish(5);
    let mut servers = layout.victims.to_vec();
    servers.extend(is_total.then_some(layout.survivor));
    world.cut_off(&servers);
    world.publish(OUTAGE);
    assert_eq!(world.lost(), [0; 0], "after a reset of {servers:?}");
}

/// The seeds of a test, after those that cover a `known` case.
fn seeds_after(known: &[u64], usual: Range<u64>) -> impl Iterator<Item = u64> {
    known.iter().copied().filter(|_| !is_replay()).chain(seeds(usual))
}

fn for_each_seed(
    seeds: impl IntoIterator<Item = u64>,
    layouts: &[Layout<'_>],
    check: impl Fn(u64, &Layout<'_>),
) {
    let _log = is_replay().then(log::print);
    for seed in seeds {
        let layout = &layouts[usize::try_from(seed).unwrap() % layouts.len()];
        let _hint = OnPanic(|| format!("SEEDS={seed} replays {layout:?}"));
        check(seed, layout);
    }
}

fn kill_and_reset(seed: u64, layout: &Layout<'_>) {
    kill(World::start(seed, layout, true), layout);
    for (has_survivor, is_total) in [(false, false), (true, false), (true, true)] {
        let mut world = World::start(seed, layout, has_survivor);
        if !has_survivor && seed.is_multiple_of(2) {
            // Jobs return to this member, and must then go back to wait for the link.
            world.join_denied(layout.publisher);
        }
        reset(world, layout, is_total);
    }
}

fn run_seeds(usual: Range<u64>) {
    for_each_seed(seeds(usual), LAYOUTS, kill_and_reset);
}

#[test]
#[ignore = "slow"]
fn a_job_passes_the_killed_sites_of_several_regions() {
    // Here, one shard of the hub has both a tried region and the route to the survivor's region.
    for_each_seed(seeds_after(&[148_028], 0..REGIONS.len() as u64), REGIONS, kill_and_reset);
}

/// Up to three clusters at the top, and three leaf node clusters below them.
fn random_tree(rng: &mut Rng) -> Vec<(usize, Option<usize>)> {
    let top = 1 + rng.below(3);
    (0..top + 3).map(|index| (1 + rng.below(3), (index >= top).then(|| rng.below(index)))).collect()
}

fn count_servers(sites: &[(usize, Option<usize>)]) -> usize {
    sites.iter().map(|(servers, _)| servers).sum()
}

/// Every living server of a random tree publishes, while several sites at its ends are killed, or
/// are cut off and have the only members.
fn run_trees(seeds: impl IntoIterator<Item = u64>) {
    let _log = is_replay().then(log::print);
    for seed in seeds {
        let mut rng = Rng::new(seed).fork("tree");
        let mut sites = random_tree(&mut rng);
        let (hubs, living) = (sites.len(), count_servers(&sites));
        sites.extend((0..2 + rng.below(3)).map(|_| (1 + rng.below(2), Some(rng.below(hubs)))));
        let victims: Vec<_> = (living..count_servers(&sites)).collect();
        let layout = layout(&sites, 0, &victims, rng.below(living));
        let _hint = OnPanic(|| format!("SEEDS={seed} replays {layout:?}"));
        for has_survivor in [true, false] {
            let mut world = World::start(seed, &layout, has_survivor);
            let publishers: Vec<_> = (0..living).map(|server| world.connect(server, "E")).collect();
            world.network.run_for(PROPAGATION);
            if has_survivor {
                world.kill(&victims);
            } else {
                world.cut_off(&victims);
            }
            world.publish_from(&publishers);
            assert_eq!(world.lost(), [0; 0], "has_survivor: {has_survivor}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_job_finds_the_last_member_in_any_tree() {
    // A hub's job crosses a route of the leaf node cluster, and must return to the hub.
    let routed = [23, 339, 371];
    // The hub returns a job to another server of the leaf node cluster than has sent it.
    let returned = [353];
    // The only way on is a link of a shard that the job has passed.
    let passed = [119, 213, 225];
    // The job comes back to a failed link while a server still has an untried way.
    let circled = [130, 136];
    run_trees(seeds_after(&[&routed[..], &returned, &passed, &circled].concat(), 0..3));
}

#[test]
#[ignore = "slow"]
fn a_job_passes_twenty_regions() {
    let regions = (0..21).map(|_| below(0));
    let sites: Vec<_> = [TOP].into_iter().chain(regions).chain((1..21).map(below)).collect();
    let victims: Vec<_> = (22..42).collect();
    let layout = layout(&sites, 0, &victims, 21);
    kill(World::start(0, &layout, true), &layout);
}

#[test]
#[ignore = "slow"]
fn a_routed_job_of_a_hub_passes_isolated_leaf_nodes_and_gateways() {
    const ROUTED: &[Layout<'_>] = &[layout(&[(2, None), TOP, below(0)], 0, &[3], 2)];
    for_each_seed(seeds(0..2), ROUTED, |seed, layout| {
        // One of the two servers has the link that fails.
        for server in 0..2 {
            let mut world = World::start(seed, layout, true);
            let fields = |name, kind| {
                format!(r#""user":"E","pass":"E","name":"{name}",{kind}:true,{CURRENT}"#)
            };
            let hub = world.mock(server, &fields("hub", r#""is_hub""#), "");
            let _leaf = world.mock(1 - server, &fields("leaf", r#""isolate""#), "LS+ jobs q 1\r\n");
            world.observers.clear();
            world.cut_off(layout.victims);
            let mut remote = world.members.pop().unwrap();
            world.publish_over(&hub, &["LMSG jobs || q _ringmesh_trail_SAAAAAAAA"]);
            assert_eq!(world.lost(), [0; 0]);
            assert_eq!(received(&mut remote), [0; 0], "the member behind the gateway");
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_member_without_echo_never_gets_its_own_job() {
    for_each_seed(seeds(0..LAYOUTS.len() as u64), LAYOUTS, |seed, layout| {
        let start = |has_survivor| {
            let mut world = World::start(seed, layout, has_survivor);
            world.join_publisher();
            world
        };
        reset(start(false), layout, false);
        // The survivor has disabled echo too, but must get the jobs of another.
        kill(start(true), layout);
    });
}

#[test]
#[ignore = "slow"]
fn a_job_passes_the_isolated_leaf_nodes_when_it_returns_over_a_gateway() {
    const RETURNS: &[Layout<'_>] = &[layout(&[TOP, TOP, below(1), below(0)], 3, &[2], 0)];
    for_each_seed(seeds(0..2), RETURNS, |seed, layout| {
        let mut world = World::start(seed, layout, false);
        let fields = format!(r#""user":"E","pass":"E","name":"mock","isolate":true,{CURRENT}"#);
        let _leaf = world.mock(0, &fields, "LS+ jobs q 1\r\n");
        // The hub passes over the isolated leaf node, so it must get none that returns either.
        reset(world, layout, false);
    });
}

/// Accounts in which `E` has these mappings, and a user who may publish little but responses.
fn with_mappings(mappings: &str) -> String {
    format!(
        "accounts {{
            E {{
                users: [
                    {{ user: E, password: E }}
                    {{ user: mock, password: mock, permissions: {{
                        publish: [jobs, work], allow_responses: true
                    }} }}
                ]
                mappings {{ {mappings} }}
            }}
            I {{ users: [{{ user: I, password: I }}] }}
        }}"
    )
}

#[test]
#[ignore = "slow"]
fn a_mapping_loses_no_job() {
    for_each_seed(seeds(0..1), &LAYOUTS[1..2], |seed, layout| {
        let start = |mappings| World {
            subject: "in",
            ..World::start_with(seed, layout, true, &with_mappings(mappings))
        };
        // The hub must not map a job again when it returns.
        let canary = "in: jobs, jobs: [{ destination: canary, weight: 50, cluster: c0 }]";
        reset(start(canary), layout, false);
        let chain = "in: jobs, jobs: [{ destination: other, weight: 100, cluster: c0 }]";
        reset(start(chain), layout, false);
        // Nor does it if the server with the failed link has no mapping, and so passes the job on.
        reset(start("in: jobs\n#c0 jobs: [{ destination: canary, weight: 50 }]\n"), layout, false);
        // A mapping of another subject does not make the jobs wait.
        kill(start("in: jobs"), layout);
    });
}

#[test]
fn a_job_waits_at_the_hub_rather_than_pass_the_mapping_of_a_leaf_node() {
    let layout = layout(const { &[TOP, below(0), below(0)] }, 0, &[1], 2);
    let settings = with_mappings("\n#c2 jobs: [{ destination: other, weight: 100 }]\n");
    let mut world = World::start_with(0, &layout, true, &settings);
    // The leaf node maps every first copy, so only a job that calls itself stranded is sent back.
    let fields = format!(r#""user":"E","pass":"E","name":"mock",{CURRENT}"#);
    let sender = world.mock(0, &fields, "");
    world.observers.clear();
    world.cut_off(layout.victims);
    world.publish_over(&sender, &["LMSG jobs || q _ringmesh_trail_SAAAAAAAA"]);
    assert_eq!(world.lost(), [0; 0]);
}

#[test]
#[ignore = "slow"]
fn a_routed_job_does_not_circle_between_two_mappings() {
    const SITES: &[(usize, Option<usize>)] = &[TOP, (2, Some(0)), below(1)];
    const ROUTED: &[Layout<'_>] = &[layout(SITES, 1, &[3], 0), layout(SITES, 2, &[3], 0)];
    let settings = with_mappings("jobs: [{ destination: x, weight: 100, cluster: other }]");
    for_each_seed(seeds(0..4), ROUTED, |seed, layout| {
        reset(World::start_with(seed, layout, true, &settings), layout, false);
    });
}

#[test]
fn a_job_waits_rather_than_return_to_a_hub_without_trails() {
    let layout = layout(const { &[TOP, below(0)] }, 0, &[1], 0);
    let mut world = World::start(0, &layout, false);
    let fields = r#""user":"E","pass":"E","name":"hub","is_hub":true,"ringmesh":true"#;
    let hub = world.mock(0, fields, "LS+ jobs q 1\r\n");
    world.cut_off(layout.victims);
    world.publish_over(&hub, &["LMSG jobs | q"]);
    assert_eq!(world.lost(), [0; 0]);
}

#[test]
#[ignore = "slow"]
fn a_returned_job_does_not_pass_between_hubs() {
    const CHAIN: &[Layout<'_>] = &[layout(&[TOP, below(0), below(1)], 0, &[2], 0)];
    let stranded = ["LMSG jobs", "LMSG jobs || q _ringmesh_trail_SAAAAAAAA"];
    for_each_seed(seeds(0..3), CHAIN, |seed, layout| {
        for lines in [&["LMSG jobs | q"][..], &["LMSG in"], &stranded] {
            let mut world = World::start_with(seed, layout, false, &with_mappings("in: jobs"));
            let hub =
                |name| format!(r#""user":"E","pass":"E","name":"{name}","is_hub":true,{CURRENT}"#);
            let first = world.mock(0, &hub("first"), "");
            let _second = world.mock(0, &hub("second"), "LS+ jobs q 1\r\n");
            world.cut_off(layout.victims);
            world.publish_over(&first, lines);
            assert_eq!(world.lost(), [0; 0], "{lines:?}");
        }
    });
}

#[test]
fn a_leaf_node_gains_nothing_by_calling_its_job_stranded() {
    const TRAIL: &str = "_ringmesh_trail_SAAAAAAAA";
    let layout = layout(&[(2, None)], 0, &[], 0);
    let mappings = "jobs: [{ destination: quarantine, weight: 99 }], secret.mapped: other";
    let mut world = World::start_with(0, &layout, true, &with_mappings(mappings));
    world.observers[0].subscribe("secret", 2);
    // The member of `far` lures a job to the other server, but is isolated from it.
    let isolated = format!(r#""user":"E","pass":"E","name":"lure","isolate":true,{CURRENT}"#);
    let _lure = world.mock(1, &isolated, "LS+ work far 1\r\n");
    for (at, (line, is_returned)) in [
        // The mapping keeps the job from the member. If it were real, it could wait at its sender.
        ("LMSG jobs || q", true),
        // A request that comes back to its sender does not permit a response.
        ("LMSG work ++ secret q", true),
        ("LMSG work ++ secret far", true),
        ("LMSG secret.mapped ++ secret q", false),
    ]
    .into_iter()
    .enumerate()
    {
        let fields = format!(r#""user":"mock","pass":"mock","name":"mock{at}",{CURRENT}"#);
        let leaf = world.mock(0, &fields, "LS+ work q 1\r\nLS+ work far 1\r\n");
        leaf.send(format!("{line} {TRAIL} 1\r\n1\r\n").as_bytes());
        world.network.run_for(PROPAGATION);
        let output = String::from_utf8(leaf.take()).unwrap();
        assert_eq!(output.contains(&format!("{line} {TRAIL}")), is_returned, "{line}: {output}");
        // This violation also closes the connection.
        leaf.send(b"LMSG secret 1\r\n2\r\n");
        world.network.run_for(PROPAGATION);
        let got = [&mut world.members[0], &mut world.observers[0]].map(received);
        assert_eq!(got, [[0; 0]; 2], "{line}");
    }
}

#[test]
fn an_isolated_leaf_node_gets_its_stranded_job_back() {
    let mappings = with_mappings("jobs: [{ destination: canary, weight: 50 }]");
    let mut world = World::start_with(0, &layout(&[TOP], 0, &[], 0), true, &mappings);
    let fields = format!(r#""user":"E","pass":"E","name":"mock","isolate":true,{CURRENT}"#);
    let leaf = world.mock(0, &fields, "LS+ jobs q 1\r\n");
    let line = "LMSG jobs || q _ringmesh_trail_SAAAAAAAA";
    leaf.send(format!("{line} 1\r\n1\r\n").as_bytes());
    world.network.run_for(PROPAGATION);
    let output = String::from_utf8(leaf.take()).unwrap();
    assert!(output.contains(line), "{output}");
}

#[test]
fn a_client_cannot_name_its_group_like_a_trail() {
    let mut world = World::start(0, &layout(&[TOP], 0, &[], 0), false);
    world.publisher.subscribe("jobs _ringmesh_trail_N", 2);
    world.network.run_for(PROPAGATION);
    let output = String::from_utf8(world.publisher.take()).unwrap();
    assert!(output.contains("Permissions Violation for Subscription"), "{output}");
}

#[test]
#[ignore = "slow"]
fn a_job_finds_the_only_member_that_may_have_it() {
    // The member is on the last of six servers, on their leaf node, or in another cluster.
    const SITES: &[(usize, Option<usize>)] = &[(6, None), below(0), TOP];
    for seed in seeds(0..3) {
        let _hint = OnPanic(|| format!("SEEDS={seed} replays this"));
        let survivor = 5 + usize::try_from(seed % 3).unwrap();
        let mut world = World::start(seed, &layout(SITES, 0, &[], survivor), true);
        (0..12).for_each(|at| world.join_denied(at % 6));
        world.publish(OUTAGE);
        assert_eq!(world.lost(), [0; 0]);
    }
}

/// Adds members that are denied the jobs to random servers, and has all servers publish.
fn run_denials(seeds: impl IntoIterator<Item = u64>) {
    let _log = is_replay().then(log::print);
    for seed in seeds {
        let mut rng = Rng::new(seed).fork("denials");
        let sites = random_tree(&mut rng);
        let servers = count_servers(&sites);
        let layout = layout(&sites, 0, &[], rng.below(servers));
        let _hint = OnPanic(|| format!("SEEDS={seed} replays {layout:?}"));
        let mut world = World::start(seed, &layout, true);
        (0..=rng.below(servers)).for_each(|_| world.join_denied(rng.below(servers)));
        let publishers: Vec<_> = (0..servers).map(|server| world.connect(server, "E")).collect();
        world.publish_from(&publishers);
        assert_eq!(world.lost(), [0; 0]);
    }
}

#[test]
#[ignore = "slow"]
fn a_job_comes_back_from_any_place_that_denies_it() {
    // Here, the job first leaves the member's server without trying the member's shard.
    run_denials(seeds_after(&[5134], 0..6));
}

#[test]
fn a_denied_job_returns_only_where_a_nats_server_would_return_it() {
    for (fields, is_returned) in [
        (r#""is_hub":true"#, true),
        (r#""is_hub":true,"cluster":"east""#, false),
        (r#""cluster":"edge""#, false),
        // Ringmesh 0.1.0 marks what it redirects, so the job would not return again.
        (r#""is_hub":true,"cluster":"east","ringmesh":true"#, true),
        (&format!(r#""is_hub":true,"cluster":"east",{CURRENT}"#), true),
        (&format!(r#""cluster":"edge",{CURRENT}"#), true),
    ] {
        // The seeds put the member on the link's shard, or on another.
        for seed in 0..4 {
            let mut world = World::start(seed, &layout(&[TOP], 0, &[], 0), false);
            world.join_denied(0);
            let fields = format!(r#""user":"E","pass":"E","name":"mock",{fields}"#);
            let peer = world.mock(0, &fields, "LS+ jobs q 1\r\n");
            peer.send(b"LMSG jobs | q 1\r\n1\r\n");
            world.network.run_for(PROPAGATION);
            let output = String::from_utf8(peer.take()).unwrap();
            assert_eq!(output.matches("LMSG jobs").count(), usize::from(is_returned), "{fields}");
            // This is how 0.1.0 passes on the job that another leaf node has returned.
            peer.send(b"LMSG jobs || q 1\r\n1\r\n");
            world.network.run_for(PROPAGATION);
            assert!(!String::from_utf8(peer.take()).unwrap().contains("LMSG"), "{fields}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_denied_job_tries_the_other_members_before_a_hub_that_may_keep_it() {
    // The member is in the publisher's cluster, or behind its gateway.
    const SITES: &[(usize, Option<usize>)] = &[(4, None), TOP];
    const HUBBED: &[Layout<'_>] = &[layout(SITES, 0, &[], 3), layout(SITES, 0, &[], 4)];
    for_each_seed(seeds(0..6), HUBBED, |seed, layout| {
        let mut world = World::start(seed, layout, true);
        let fields = r#""user":"E","pass":"E","name":"hub","is_hub":true,"cluster":"east""#;
        let _hubs = [1, 2].map(|server| world.mock(server, fields, "LS+ jobs q 1\r\n"));
        [1, 1, 1, 2, 2, 2].into_iter().for_each(|server| world.join_denied(server));
        world.publish(OUTAGE);
        assert_eq!(world.lost(), [0; 0]);
    });
}

#[test]
#[ignore = "slow"]
fn a_returned_job_tries_all_of_a_server_before_the_hub_of_another() {
    // The member is in the cluster, or on one of its leaf nodes. Every server has a denied member.
    const SITES: &[(usize, Option<usize>)] = &[(3, None), below(0), below(0), below(0), below(0)];
    const HUBBED: &[Layout<'_>] = &[layout(SITES, 0, &[], 1), layout(SITES, 0, &[], 3)];
    for_each_seed(seeds(0..6), HUBBED, |seed, layout| {
        let mut world = World::start(seed, layout, true);
        let fields = r#""user":"E","pass":"E","name":"hub","is_hub":true,"cluster":"east""#;
        let _hubs = [0, 1, 2].map(|server| world.mock(server, fields, "LS+ jobs q 1\r\n"));
        let servers = 0..count_servers(SITES);
        servers.clone().for_each(|server| world.join_denied(server));
        let publishers: Vec<_> = servers.map(|server| world.connect(server, "E")).collect();
        world.publish_from(&publishers);
        assert_eq!(world.lost(), [0; 0]);
    });
}

#[test]
#[ignore = "slow"]
fn a_returned_job_tries_the_cluster_before_a_leaf_node_that_may_keep_it() {
    const PAIR: &[Layout<'_>] = &[layout(&[(2, None)], 0, &[], 1)];
    for_each_seed(seeds(0..4), PAIR, |seed, layout| {
        let mut world = World::start(seed, layout, true);
        let fields = |name, more: &str| format!(r#""user":"E","pass":"E","name":"{name}"{more}"#);
        let _keepers = [("nats", ""), ("old", r#","ringmesh":true"#)]
            .map(|(name, more)| world.mock(0, &fields(name, more), "LS+ jobs q 1\r\n"));
        let sender = world.mock(0, &fields("sender", &format!(",{CURRENT}")), "");
        world.observers.clear();
        world.publish_over(&sender, &["LMSG jobs || q _ringmesh_trail_RAAAAAAAA"]);
        assert_eq!(world.lost(), [0; 0]);
    });
}

#[test]
#[ignore = "slow"]
fn a_returned_job_reaches_any_leaf_node_that_imports_it() {
    for_each_seed(seeds(0..4), &[layout(&[TOP], 0, &[], 0)], |seed, layout| {
        for kind in ["", r#","ringmesh":true"#, &format!(",{CURRENT}")] {
            let mut world = World::start(seed, layout, false);
            // The leaf node that returns the job has a connection for each account.
            let fields = format!(r#""user":"I","pass":"I","name":"edge","cluster":"edge"{kind}"#);
            let importer = world.mock(0, &fields, "LS+ pre.x.jobs q 1\r\n");
            let fields =
                format!(r#""user":"E","pass":"E","name":"edge","cluster":"edge",{CURRENT}"#);
            let sender = world.mock(0, &fields, "LS+ x.jobs q 1\r\n");
            world.publish_over(&sender, &["LMSG x.jobs || q _ringmesh_trail_RAAAAAAAA"]);
            let output = String::from_utf8(importer.take()).unwrap();
            assert_eq!(output.matches("LMSG pre.x.jobs").count(), OUTAGE, "{kind}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_job_passes_a_region_that_has_just_given_up_its_link() {
    for_each_seed(seeds(0..2), &LAYOUTS[1..2], |seed, layout| {
        let mut world = World::start(seed, layout, true);
        world.kill(layout.victims);
        // The hub goes on sending until it learns that the region has no member.
        for _ in 0..1500 {
            world.publisher.publish("jobs", None, None, world.published.to_string().as_bytes());
            world.published += 1;
            world.network.run_for(INTERVAL / 10);
        }
        assert_eq!(world.lost(), [0; 0]);
    });
}

#[test]
fn one_seed() {
    run_seeds(1..2);
}

#[test]
#[ignore = "slow"]
fn no_job_is_lost_while_a_member_lives() {
    // In these, several links reset at once, and a job passes by a member that is denied it.
    for_each_seed(seeds_after(&[14, 32, 36], 0..LAYOUTS.len() as u64), LAYOUTS, kill_and_reset);
}

#[test]
#[ignore = "takes minutes; the same checks on more seeds"]
fn nightly_more_jobs() {
    run_seeds(100..400);
    run_trees(seeds(100..400));
    run_denials(seeds(100..400));
}
