//! Which targets are dialled and when, what monitoring says of them, and when clients are greeted.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;
use ringmesh_conn::route::RouteEvent;
use ringmesh_proto::route_info::{Ringmesh, RouteInfo};
use ringmesh_ring::Time;

use super::harness::*;
use crate::{Action, Event, LinkState, MeshOptions, RouteAuth, RouteUrl};

const SECOND: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(10);
/// Where every hostname that does not begin with `unknown` resolves to.
const PROXY: [u8; 4] = [10, 0, 0, 1];

/// A dial, as the network sees it.
struct Dial {
    address: SocketAddr,
    tls_name: String,
    password: String,
}

/// What happens to a dial.
#[derive(Clone, Copy, Debug)]
enum Reply {
    /// The server with this id accepts the route.
    Accept(&'static str),
    /// The server sends its INFO, and then rejects the credentials.
    Reject(&'static str),
    /// The server accepts the route, answers its PING, and closes it.
    Drop(&'static str),
    /// The connection closes before the server's INFO.
    Close(CloseReason),
    /// The connection stays open and silent.
    Hang,
}

/// One mesh, and a network that replies to its dials at once.
struct Network {
    harness: Harness,
    pending: VecDeque<Action>,
    dials: usize,
    is_dns_down: bool,
    /// The routes that were accepted and are still open.
    open: Vec<ConnId>,
}

impl Network {
    fn new(options: MeshOptions) -> Self {
        Self {
            harness: Harness::new(options),
            pending: VecDeque::new(),
            dials: 0,
            is_dns_down: false,
            open: Vec::new(),
        }
    }

    fn handle(&mut self, event: impl Into<Event>) {
        self.pending.extend(self.harness.handle(event));
    }

    fn run(&mut self, span: Duration, reply: impl Fn(&Dial) -> Reply) {
        let end = self.harness.now + span;
        loop {
            self.pending.extend(self.harness.wait(Duration::ZERO));
            match self.pending.pop_front() {
                Some(action) => self.execute(action, &reply),
                None if self.harness.now >= end => return,
                None => self.pending.extend(self.harness.wait(TICK)),
            }
        }
    }

    fn execute(&mut self, action: Action, reply: impl Fn(&Dial) -> Reply) {
        match &action {
            Action::Resolve { lookup, host, port } => {
                let found = vec![SocketAddr::from((PROXY, *port))];
                let is_known = !host.starts_with("unknown") && !self.is_dns_down;
                let addresses = if is_known { Ok(found) } else { Err("no such host".to_owned()) };
                self.handle(Event::Resolved { lookup: *lookup, addresses });
            }
            Action::Dial { address, tls_name, .. } => {
                self.dials += 1;
                assert!(self.dials < 10_000, "a tight loop");
                let (conn, out) = self.harness.dialed(std::slice::from_ref(&action)).remove(0);
                // A remembered address gets its CONNECT later, so ask the mesh for the password.
                assert!(out.iter().all(|action| summary(action) == "CONNECT"), "{out:?}");
                let mesh = &self.harness.mesh;
                let auth = mesh.auth_for(&mesh.conns[&conn].key().unwrap().target);
                let password = auth.map(|auth| auth.password).unwrap_or_default();
                let tls_name = tls_name.clone().unwrap_or_default();
                self.reply(conn, reply(&Dial { address: *address, tls_name, password }));
            }
            Action::Close { conn, .. } => self.open.retain(|open| open != conn),
            _other => {}
        }
    }

    fn reply(&mut self, conn: ConnId, reply: Reply) {
        if let Reply::Accept(id) | Reply::Reject(id) | Reply::Drop(id) = reply {
            self.pending.extend(self.harness.info(conn, &info(id)));
        }
        let pong = RouteEvent::Pong { conn, rtt: TICK };
        match reply {
            Reply::Accept(_) => {
                self.open.push(conn);
                self.handle(pong);
            }
            Reply::Reject(_) => {
                self.handle(RouteEvent::Refused { conn, text: "Authorization Violation".into() });
            }
            Reply::Drop(_) => {
                self.handle(pong);
                self.handle(RouteEvent::Closed { conn, reason: CloseReason::ClientClosed });
            }
            Reply::Close(reason) => self.handle(RouteEvent::Closed { conn, reason }),
            Reply::Hang => {}
        }
    }

    fn reset_all(&mut self) {
        for conn in std::mem::take(&mut self.open) {
            self.handle(RouteEvent::Closed { conn, reason: CloseReason::ReadError });
        }
    }

    /// The id of each link, or its URL if it has none, with its state.
    fn states(&self) -> Vec<(String, LinkState)> {
        let links = self.harness.mesh.links().into_iter();
        links
            .map(|link| (if link.id.is_empty() { link.url } else { link.id }, link.status.state))
            .collect()
    }

    fn since(&self) -> Time {
        self.harness.mesh.links()[0].status.since
    }
}

const REFUSE: Reply = Reply::Close(CloseReason::ClientClosed);

fn one_seed() -> MeshOptions {
    MeshOptions { routes: vec![route("10.0.0.1", 6222)], ..options() }
}

fn with_password(host: &str, password: &str) -> RouteUrl {
    let auth = Some(RouteAuth { user: "r".into(), password: password.into() });
    RouteUrl { auth, ..route(host, 6222) }
}

fn connected(id: &str) -> (String, LinkState) {
    (id.to_owned(), LinkState::Connected)
}

fn unreached(host: &str) -> (String, LinkState) {
    (format!("nats-route://{host}:6222/"), LinkState::Unreached)
}

#[test]
fn names_behind_one_address_lead_to_different_servers() {
    let routes = ["us.test", "x.test", "y.test"].map(|host| route(host, 6222)).into();
    let mut network = Network::new(MeshOptions { routes, tls: true, ..options() });
    // Inbound routes come through the proxy too, so they seem to be from the address of all names.
    network.harness.joined(PROXY[3], &info("NX"));
    let proxy = |y: Reply| {
        move |dial: &Dial| match dial.tls_name.as_str() {
            "us.test" => Reply::Accept(US),
            "x.test" => Reply::Accept("NX"),
            _ => y,
        }
    };
    network.run(5 * SECOND, proxy(REFUSE));
    assert_eq!(network.states(), [connected("NX"), unreached("y.test")]);
    network.run(5 * SECOND, proxy(Reply::Accept("NY")));
    assert_eq!(network.states(), [connected("NX"), connected("NY")]);
}

#[test]
fn the_url_with_the_accepted_password_fills_the_pool() {
    for (host, valid) in [("10.0.0.1", "a"), ("10.0.0.1", "b"), ("x.test", "a"), ("x.test", "b")] {
        let routes = vec![with_password(host, "a"), with_password(host, "b")];
        let mut network = Network::new(MeshOptions { routes, ..options() });
        let server = |dial: &Dial| {
            if dial.password == valid { Reply::Accept("NX") } else { Reply::Reject("NX") }
        };
        for _ in 0..2 {
            network.run(SECOND / 2, server);
            assert_eq!(network.states(), [connected("NX")], "{host} {valid}");
            let dials = network.dials;
            network.run(10 * SECOND, server);
            assert_eq!(network.dials, dials, "{host} {valid}");
            network.reset_all();
        }
        network.run(SECOND, server);
        // The end of the rotation closes nothing.
        let routes = vec![with_password(host, valid)];
        network.handle(Event::Options(Box::new(MeshOptions { routes, ..options() })));
        assert!(network.pending.is_empty(), "{:?}", network.pending);
    }
}

#[test]
fn a_gossiped_address_is_verified_by_the_name_of_the_seed_or_by_itself() {
    for certified in ["seed.test", "10.0.0.2"] {
        let routes = vec![route("seed.test", 6222)];
        let mut network = Network::new(MeshOptions { routes, tls: true, ..options() });
        let servers = |dial: &Dial| match dial.address.ip() {
            ip if ip == peer(1).ip() => Reply::Accept("NX"),
            _ if dial.tls_name == certified => Reply::Accept("NY"),
            _ => Reply::Close(CloseReason::TlsHandshakeFailure),
        };
        network.run(SECOND, servers);
        let gossip = RouteInfo { ip: "nats-route://10.0.0.2:6222/".into(), ..info("NY") };
        network.pending.extend(network.harness.info(network.open[0], &gossip));
        network.run(SECOND / 5, servers);
        assert_eq!(network.states(), [connected("NX"), connected("NY")], "{certified}");
    }
}

#[test]
fn a_hostname_that_does_not_resolve_leads_only_to_the_server_that_was_there() {
    let routes = vec![route("x.test", 6222)];
    let mut network = Network::new(MeshOptions { routes, ..options() });
    network.run(60 * SECOND, |_| Reply::Accept("NX"));
    network.is_dns_down = true;
    network.reset_all();
    network.run(10 * SECOND, |_| REFUSE);
    network.run(2 * SECOND, |_| Reply::Accept("NX"));
    assert_eq!(network.states(), [connected("NX")], "the DNS outage is outlasted");

    network.reset_all();
    let dials = network.dials;
    network.run(60 * SECOND, |_| Reply::Accept("NY"));
    assert_eq!(network.states(), [("NX".into(), LinkState::Disconnected)]);
    assert_eq!(network.dials, dials + 2, "one dial each for the pool and the system account");

    network.is_dns_down = false;
    network.run(3 * SECOND, |_| Reply::Accept("NY"));
    assert_eq!(network.states(), [connected("NY")]);
}

#[test]
fn a_restarted_server_at_a_hostname_is_introduced_without_delay() {
    let routes = vec![route("x.test", 6222)];
    let mut network = Network::new(MeshOptions { routes, ..options() });
    network.run(60 * SECOND, |_| Reply::Accept("NX"));
    network.reset_all();
    network.run(Duration::ZERO, |_| Reply::Accept("NY"));
    assert_eq!(network.states(), [connected("NY")]);
}

#[test]
fn a_gossiped_address_introduces_a_successor_only_within_connect_retries() {
    for (connect_retries, away, shuts_down, is_accepted) in [
        (0, 0, false, false),
        (0, 5, false, false),
        (10, 9, false, true),
        (10, 9, true, true),
        (10, 15, false, false),
        (10, 15, true, false),
    ] {
        let options = MeshOptions { connect_retries, pool_size: None, ..one_seed() };
        let mut network = Network::new(options);
        network.run(SECOND, |_| Reply::Accept("NX"));
        let gossip = RouteInfo { ip: "nats-route://10.0.0.2:6222/".into(), ..info("NY") };
        network.pending.extend(network.harness.info(network.open[0], &gossip));
        network.run(2 * SECOND, |_| Reply::Accept("NY"));
        if shuts_down {
            network.handle(Event::PeerShutdown { id: "NY".to_owned() });
        }
        network
            .handle(RouteEvent::Closed { conn: network.open[1], reason: CloseReason::ReadError });
        if away > 0 {
            network.run(away * SECOND, |_| REFUSE);
        }
        network.run(60 * SECOND, |_| Reply::Accept("NZ"));
        let case = format!("{connect_retries} retries, {away} s, shutdown: {shuts_down}");
        assert_eq!(network.states().contains(&connected("NZ")), is_accepted, "{case}");
    }
}

#[test]
fn a_lost_route_is_redialled_at_once() {
    let mut network = Network::new(one_seed());
    for _ in 0..3 {
        network.run(SECOND, |_| Reply::Accept("NX"));
        network.reset_all();
        network.run(Duration::ZERO, |_| Reply::Accept("NX"));
        assert_eq!(network.states(), [connected("NX")]);
    }
}

#[test]
fn a_ringmesh_peer_gets_a_head_start_to_redial_its_own_route() {
    let mut harness = Harness::new(MeshOptions { pool_size: None, ..one_seed() });
    let theirs = RouteInfo { ringmesh: Some(Ringmesh::default()), ..info("NX") };
    let dials = harness.wait(Duration::ZERO);
    let conn = harness.joined(1, &theirs);
    let (duplicate, _) = harness.dialed(&dials)[0];
    harness.info(duplicate, &theirs);
    harness.wait(SECOND);
    harness.handle(RouteEvent::Closed { conn, reason: CloseReason::ReadError });
    assert!(harness.wait(SECOND / 10).is_empty());
    assert_eq!(summaries(&harness.wait(SECOND / 4)), ["dial 10.0.0.1:6222"]);
}

#[test]
fn no_kind_of_failure_causes_a_tight_loop() {
    for reply in [REFUSE, Reply::Reject("NX"), Reply::Drop("NX")] {
        let mut network = Network::new(one_seed());
        network.run(60 * SECOND, |_| reply);
        // Each second has a dial for the pool, and may have one for the system account. If the
        // peer answers the PING, the next route of the pool follows.
        assert!((50..=250).contains(&network.dials), "{reply:?}: {}", network.dials);
    }
}

#[test]
fn a_link_keeps_its_state_and_time_while_dials_fail() {
    let mut network = Network::new(one_seed());
    network.run(5 * SECOND, |_| REFUSE);
    assert_eq!((network.states(), network.since()), (vec![unreached("10.0.0.1")], NOW));
    network.run(5 * SECOND, |_| Reply::Reject("NX"));
    assert_eq!((network.states()[0].1, network.since()), (LinkState::Unreached, NOW));
    network.run(5 * SECOND, |_| Reply::Accept("NX"));
    assert_eq!(network.states(), [connected("NX")]);
    assert!(network.since() > NOW + 10 * SECOND && network.since() < NOW + 12 * SECOND);

    let conn = network.open.remove(0);
    network.handle(RouteEvent::Closed { conn, reason: CloseReason::ReadError });
    network.run(5 * SECOND, |_| REFUSE);
    assert_eq!((network.states()[0].1, network.since()), (LinkState::Partial, NOW + 15 * SECOND));
    network.reset_all();
    network.run(5 * SECOND, |_| Reply::Reject("NX"));
    let expected = (LinkState::Disconnected, NOW + 20 * SECOND);
    assert_eq!((network.states()[0].1, network.since()), expected);
}

#[test]
fn each_url_that_has_never_reached_a_server_is_missing_once() {
    let hosts = ["10.0.0.5", "unknown.test", "x.test"];
    let routes = hosts.iter().flat_map(|host| ["a", "b"].map(|pass| with_password(host, pass)));
    let mut network = Network::new(MeshOptions { routes: routes.collect(), ..options() });
    network.run(SECOND, |_| REFUSE);
    let urls: BTreeSet<_> = network.states().into_iter().map(|(url, _)| url).collect();
    assert_eq!(urls, hosts.map(|host| unreached(host).0).into());
    assert_eq!(network.harness.mesh.missing_links(), 3 * 4);
}

#[test]
fn a_configured_peer_that_can_only_dial_in_is_not_missing() {
    let mut network = Network::new(MeshOptions { pool_size: None, ..one_seed() });
    network.harness.joined(1, &info("NX"));
    network.run(5 * SECOND, |_| REFUSE);
    assert_eq!(network.states(), [connected("NX")]);
}

#[test]
fn a_lost_server_is_missing_although_its_name_leads_to_another() {
    let routes = vec![route("all.test", 6222)];
    let mut network = Network::new(MeshOptions { routes, pool_size: None, ..options() });
    let Action::Resolve { lookup, .. } = network.harness.wait(Duration::ZERO)[0] else { panic!() };
    let addresses = Ok([1, 2, 3].map(|last| SocketAddr::new(peer(last).ip(), 6222)).into());
    network.handle(Event::Resolved { lookup, addresses });
    network.run(Duration::ZERO, |dial| match dial.address.ip() {
        ip if ip == peer(1).ip() => Reply::Accept("NX"),
        ip if ip == peer(2).ip() => Reply::Accept("NY"),
        _ => REFUSE,
    });
    assert_eq!(network.states(), [connected("NX"), connected("NY")], "the third has no listener");
    let conn = network.open[1];
    network.handle(RouteEvent::Closed { conn, reason: CloseReason::ReadError });
    assert_eq!(network.states(), [connected("NX"), ("NY".into(), LinkState::Disconnected)]);
}

#[test]
fn clients_wait_only_for_seeds_that_have_not_answered() {
    assert!(!Harness::new(options()).mesh.is_starting(), "there are no seeds");
    for (reply, waits) in [
        (Reply::Accept("NY"), false),
        (Reply::Accept(US), false),
        (Reply::Reject("NY"), false),
        (REFUSE, false),
        (Reply::Hang, true),
    ] {
        let routes = ["x.test", "10.0.0.2", "unknown.test"].map(|host| route(host, 6222)).into();
        let mut network = Network::new(MeshOptions { routes, ..options() });
        assert!(network.harness.mesh.is_starting());
        let servers = |dial: &Dial| {
            if dial.address.ip() == peer(2).ip() { reply } else { Reply::Accept("NX") }
        };
        network.run(Duration::ZERO, servers);
        assert_eq!(network.harness.mesh.is_starting(), waits, "{reply:?}");
        network.run(2 * SECOND - TICK, servers);
        assert_eq!(network.harness.mesh.is_starting(), waits, "{reply:?}");
        network.run(TICK, servers);
        assert!(!network.harness.mesh.is_starting(), "{reply:?}");
    }
}

#[test]
fn clients_wait_for_the_interest_on_every_route_of_a_peer_that_dials_in() {
    let mut harness = Harness::new(one_seed());
    let dials = harness.wait(Duration::ZERO);
    let pooled = [0, 1, 2].map(|route_pool_idx| RouteInfo { route_pool_idx, ..info("NY") });
    let system = dedicated(info("NY"), "$SYS");
    let mut conns = Vec::new();
    for info in pooled.iter().chain([&system]) {
        let conn = harness.connected(2);
        assert!(summaries(&harness.info(conn, info)).contains(&"PING".to_owned()));
        conns.push(conn);
    }
    for action in dials {
        let Action::Dial { dial, .. } = action else { panic!("{action:?}") };
        harness.handle(RouteEvent::DialFailed { dial, error: "refused".to_owned() });
    }
    for conn in conns {
        assert!(harness.mesh.is_starting());
        harness.handle(RouteEvent::Pong { conn, rtt: TICK });
    }
    assert!(!harness.mesh.is_starting());
}
