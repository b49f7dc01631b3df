//! Route protocol rules, tested against a single mesh.

use std::net::SocketAddr;
use std::time::Duration;

use proptest::prelude::*;
use ringmesh_base::close::CloseReason as R;
use ringmesh_base::ids::{ConnId, ShardId};
use ringmesh_conn::route::RouteEvent;
use ringmesh_proto::route::pool_index;
use ringmesh_proto::route_info::{Ringmesh, RouteConnect, RouteInfo, SubjectRules};
use ringmesh_ring::Token;
use ringmesh_transport::Mode;

use super::harness::*;
use crate::accounts::PEER_PINNED_MAX;
use crate::{
    Action, ClientUrls, Event, Lane, MeshOptions, RemoteGateway, RemoteGateways, RouteAuth,
    RouteUrl,
};

#[test]
fn pool_index_matches_nats_server() {
    for (account, by_size) in [
        ("$G", [0, 2, 0, 3, 4]),
        ("$SYS", [0, 0, 0, 0, 0]),
        ("ACC1", [1, 2, 1, 2, 1]),
        ("tenant-a", [1, 0, 3, 1, 3]),
        ("ünï", [0, 2, 2, 1, 6]),
    ] {
        assert_eq!(
            [2, 3, 4, 5, 8].map(|size| pool_index(account.as_bytes(), size)),
            by_size,
            "{account}"
        );
    }
    assert_eq!((pool_index(b"A", 0), pool_index(b"A", 1)), (0, 0));
}

#[test]
fn acceptor_sends_info_first_and_registers_the_requested_index() {
    let mut harness = Harness::new(options());
    let (conn, out) = harness.accept(1);
    assert_eq!(summaries(&out), ["INFO NM accept"]);
    assert_eq!(summaries(&harness.connect(conn, &connect())), ["continue"]);
    assert_eq!(
        summaries(&harness.connect(conn, &connect())),
        ["continue"],
        "a second one is tolerated"
    );
    let out = harness.info(conn, &RouteInfo { route_pool_idx: 2, ..info("NX") });
    assert_eq!(summaries(&out), ["joined NX", "register Pool(2)"]);
    let found = registration(&out);
    assert!(!found.solicited && !found.ringmesh && found.headers);
    assert_eq!((found.pool_size, found.url.as_str()), (3, "nats-route://10.0.0.1:6222/"));
    let conn = harness.connected(1);
    let out = harness.info(conn, &dedicated(info("NX"), "$SYS"));
    assert_eq!(summaries(&out), ["register Account(\"$SYS\")"]);
}

#[test]
fn invalid_connect_is_rejected_with_nats_server_errors() {
    let check = |change: fn(&mut RouteConnect), expected: &str| {
        let mut harness = Harness::new(MeshOptions {
            auth: Some(RouteAuth { user: "u".to_owned(), password: "p".to_owned() }),
            ..options()
        });
        let (conn, _) = harness.accept(1);
        let mut connect = RouteConnect { user: "u".to_owned(), pass: "p".to_owned(), ..connect() };
        change(&mut connect);
        assert_eq!(summaries(&harness.connect(conn, &connect)), [expected]);
    };
    check(|_| {}, "continue");
    let violation = "close Authentication Failure: Authorization Violation";
    check(|c| c.pass.clear(), violation);
    check(|c| c.user = "x".to_owned(), violation);
    check(|c| c.account = "A".to_owned(), violation);
    check(|c| c.lang = "go".to_owned(), "close Incorrect Port: attempted to connect to route port");
    check(
        |c| c.gateway = "GW".to_owned(),
        "close Wrong Gateway: Rejecting connection from gateway \"GW\" on the Route port",
    );
    check(
        |c| c.cluster = "_".to_owned(),
        "close Cluster Name Conflict: Rejecting connection, cluster name \"_\" is reserved",
    );
    check(
        |c| c.cluster = "D".to_owned(),
        "close Cluster Name Conflict: \
         Rejecting connection, cluster name \"D\" does not match \"C\"",
    );
    let mut harness = Harness::new(options());
    let (conn, _) = harness.accept(1);
    let out = harness.handle(RouteEvent::Connect { conn, json: b"{".to_vec() });
    assert_eq!(summaries(&out), ["close Protocol Violation"]);
    let (conn, _) = harness.accept(1);
    assert_eq!(summaries(&harness.info(conn, &info("NX"))), [violation], "CONNECT comes first");
}

#[test]
fn bcrypt_verification_is_delegated() {
    let hash = bcrypt::hash("p", 4).unwrap();
    for (right, expected) in
        [(true, "continue"), (false, "close Authentication Failure: Authorization Violation")]
    {
        let mut harness = Harness::new(MeshOptions {
            auth: Some(RouteAuth { user: "u".to_owned(), password: hash.clone() }),
            ..options()
        });
        let (conn, _) = harness.accept(1);
        let pass = if right { "p" } else { &hash }.to_owned();
        let out = harness.connect(conn, &RouteConnect { user: "u".to_owned(), pass, ..connect() });
        assert_eq!(summaries(&out), ["check"]);
        let Some(Action::CheckPassword { job, .. }) = out.into_iter().next() else { panic!() };
        let accepted = job.is_right();
        assert_eq!(summaries(&harness.handle(Event::Verdict { conn, accepted })), [expected]);
    }
}

#[test]
fn invalid_info_is_rejected_with_nats_server_errors() {
    let check = |change: fn(&mut RouteInfo), expected: &str| {
        let mut harness = Harness::new(options());
        let conn = harness.connected(1);
        let mut info = info("NX");
        change(&mut info);
        assert_eq!(summaries(&harness.info(conn, &info)), [expected]);
        assert!(harness.mesh.links().is_empty(), "nothing is left of it");
    };
    check(|i| i.server_id = US.to_owned(), "close Duplicate Route");
    check(|i| i.server_id = "a.b".to_owned(), "close Protocol Violation");
    check(
        |i| i.version = "2.9.25".to_owned(),
        "close Minimum Version Required: Rejecting route from server \"NX\" with version 2.9.25: \
         upgrade it to nats-server 2.10.0 or later",
    );
    check(|i| i.cluster = "_".to_owned(), "close Cluster Name Conflict");
    check(|i| i.cluster = "D".to_owned(), "close Cluster Name Conflict");
    check(|i| i.server_name = "us".to_owned(), "close Duplicate Server Name");
    check(
        |i| i.compression = Some("zstd".to_owned()),
        "close Protocol Violation: unsupported route compression mode \"zstd\"",
    );
    check(
        |i| i.route_pool_idx = 3,
        "close Protocol Violation: Invalid route pool index: 3 - pool size is 3",
    );
    check(
        |i| i.route_account = "A".to_owned(),
        "close Protocol Violation: No route for account \"A\"",
    );
    check(
        |i| {
            i.route_account = "$SYS".to_owned();
            i.route_pool_size = 0;
        },
        "close Protocol Violation: Not possible to have a dedicated route for account \"$SYS\" \
         between those servers",
    );
}

#[test]
fn solicitor_takes_lowest_free_index_and_probes_for_the_next() {
    let mut harness =
        Harness::new(MeshOptions { routes: vec![route("10.0.0.1", 6222)], ..options() });
    let out = harness.wait(Duration::ZERO);
    assert_eq!(summaries(&out), ["dial 10.0.0.1:6222", "dial 10.0.0.1:6222"], "pool and $SYS");
    let dialed = harness.dialed(&out);
    assert!(dialed.iter().all(|(_, out)| summaries(out) == ["CONNECT"]));
    let announced = RouteInfo { compression: Some("accept".to_owned()), ..info("NX") };
    let conn = dialed[0].0;
    let system = dialed[1].0;
    let out = harness.info(conn, &announced);
    assert_eq!(summaries(&out), ["INFO NM off", "joined NX", "register Pool(0)", "PING"]);
    assert!(registration(&out).solicited && registration(&out).configured);
    let out = harness.info(system, &announced);
    assert_eq!(summaries(&out), ["INFO NM off acc=$SYS", "register Account(\"$SYS\")", "PING"]);
    for index in [1, 2] {
        let last = ConnId { shard: ShardId(0), token: Token::new(harness.conns, 0) };
        let probe = if index == 1 { conn } else { last };
        let out = harness.handle(RouteEvent::Pong { conn: probe, rtt: Duration::from_millis(1) });
        assert_eq!(summaries(&out), ["dial 10.0.0.1:6222"]);
        let next = harness.dialed(&out)[0].0;
        let expected =
            [&format!("INFO NM off idx={index}"), &format!("register Pool({index})"), "PING"];
        assert_eq!(summaries(&harness.info(next, &announced)), expected);
    }
    assert!(harness.wait(Duration::from_secs(2)).is_empty());
    assert_eq!((harness.mesh.missing_links(), harness.mesh.deadline()), (0, None));
}

#[test]
fn compression_starts_after_the_correct_line() {
    let fast = || MeshOptions { compression: Some(Mode::Fast), ..options() };
    let mut harness = Harness::new(fast());
    let conn = harness.connected(1);
    let announced = RouteInfo { compression: Some("s2_better".to_owned()), ..info("NX") };
    let out = summaries(&harness.info(conn, &announced));
    assert_eq!(out, ["compress s2_fast", "INFO NM s2_fast", "continue"]);
    let announced = RouteInfo { route_pool_idx: 1, ..announced };
    assert_eq!(summaries(&harness.info(conn, &announced)), ["joined NX", "register Pool(1)"]);

    let mut harness = Harness::new(MeshOptions { routes: vec![route("10.0.0.1", 6222)], ..fast() });
    let out = harness.wait(Duration::ZERO);
    let (conn, _) = harness.dialed(&out)[0];
    let announced = RouteInfo { compression: Some("accept".to_owned()), ..info("NX") };
    let out = summaries(&harness.info(conn, &announced));
    assert_eq!(out, ["INFO NM s2_fast", "compress s2_fast", "continue"]);
    let out = summaries(&harness.info(conn, &announced));
    assert_eq!(out, ["INFO NM s2_fast", "joined NX", "register Pool(0)", "PING"]);
}

#[test]
fn solicitor_sends_info_only_for_a_route_that_it_keeps() {
    let routes = vec![route("10.0.0.1", 6222), route("10.0.0.2", 6222)];
    let mut harness = Harness::new(MeshOptions {
        compression: Some(Mode::Off),
        pool_size: None,
        routes,
        ..options()
    });
    let out = harness.wait(Duration::ZERO);
    let dialed = harness.dialed(&out);
    assert!(dialed.iter().all(|(_, out)| summaries(out) == ["CONNECT"]));
    let out = summaries(&harness.info(dialed[0].0, &info("NX")));
    assert_eq!(out, ["INFO NM off", "joined NX", "register Unpooled", "PING"]);
    assert_eq!(summaries(&harness.info(dialed[1].0, &info("NX"))), ["close Duplicate Route"]);
}

#[test]
fn older_duplicate_route_to_nats_server_is_kept() {
    let mut harness = Harness::new(options());
    harness.joined(1, &info("NX"));
    let second = harness.connected(1);
    assert_eq!(summaries(&harness.info(second, &info("NX"))), ["close Duplicate Route"]);
}

#[test]
fn smaller_server_id_wins_simultaneous_dials() {
    for (id, expected) in [
        ("NA", vec!["close Duplicate Route", "register Pool(0)", "PING"]),
        ("NZ", vec!["close Duplicate Route"]),
    ] {
        let routes = vec![route("10.0.0.1", 6222)];
        let mut harness = Harness::new(MeshOptions { routes, ..options() });
        let theirs = RouteInfo { ringmesh: Some(Ringmesh::default()), ..info(id) };
        let out = harness.wait(Duration::ZERO);
        let (ours, _) = harness.dialed(&out)[0];
        assert!(summaries(&harness.info(ours, &theirs)).contains(&"register Pool(0)".to_owned()));
        let second = harness.connected(1);
        let out = harness.info(second, &theirs);
        assert_eq!(summaries(&out), expected, "{id}");
        let closed = out.iter().find_map(|action| match action {
            Action::Close { conn, .. } => Some(*conn),
            _other => None,
        });
        assert_eq!(closed, Some(if id == "NA" { ours } else { second }));
    }
}

#[test]
fn full_pool_rejects_extra_routes_without_redialling() {
    let mut harness =
        Harness::new(MeshOptions { routes: vec![route("10.0.0.1", 6222)], ..options() });
    let dials = harness.wait(Duration::ZERO);
    let dialed = harness.dialed(&dials);
    for index in 0..3 {
        harness.joined(2, &RouteInfo { route_pool_idx: index, ..info("NX") });
    }
    let conn = harness.joined(2, &dedicated(info("NX"), "$SYS"));
    let out = dialed.iter().flat_map(|(conn, _)| summaries(&harness.info(*conn, &info("NX"))));
    let (closed, marks): (Vec<_>, Vec<_>) = out.partition(|summary| summary.starts_with("close"));
    assert_eq!(closed, ["close Duplicate Route", "close Duplicate Route"]);
    assert_eq!(marks, ["solicited, configured: true"; 4], "operators see it of those that stay");
    assert!(harness.wait(Duration::from_secs(30)).is_empty());
    // The surviving routes inherit the responsibility for redialling.
    let out = harness.handle(RouteEvent::Closed { conn, reason: R::ClientClosed });
    assert!(out.is_empty());
    assert_eq!(summaries(&harness.wait(Duration::ZERO)), ["dial 10.0.0.1:6222"]);
}

#[test]
fn route_to_self_is_abandoned() {
    let mut harness = Harness::new(MeshOptions {
        routes: vec![route("10.0.0.1", 6222), route("10.0.0.9", 6222)],
        interfaces: vec!["10.0.0.9".parse().unwrap()],
        ..options()
    });
    let dials = harness.wait(Duration::ZERO);
    assert_eq!(dials.len(), 2, "the own address is not even dialled");
    for (conn, _) in harness.dialed(&dials) {
        assert_eq!(summaries(&harness.info(conn, &info(US))), ["close Duplicate Route"]);
    }
    assert!(harness.wait(Duration::from_secs(60)).is_empty());
    assert_eq!(harness.mesh.missing_links(), 0);
}

#[test]
fn configured_route_is_retried_indefinitely() {
    for (backoff, at_least) in [(false, 250), (true, 10)] {
        let mut harness = Harness::new(MeshOptions {
            routes: vec![route("10.0.0.1", 6222)],
            connect_backoff: backoff,
            ..options()
        });
        let mut dials = 0;
        let mut out = harness.wait(Duration::ZERO);
        for _ in 0..300 * 20 {
            for action in std::mem::take(&mut out) {
                let Action::Dial { dial, .. } = action else { panic!("{action:?}") };
                dials += 1;
                let error = "refused".to_owned();
                assert!(harness.handle(RouteEvent::DialFailed { dial, error }).is_empty());
            }
            out = harness.wait(Duration::from_millis(50));
        }
        assert!((at_least..at_least + 60).contains(&dials), "{backoff}: {dials}");
        assert_eq!(harness.mesh.missing_links(), 4);
    }
}

#[test]
fn refused_dedicated_route_is_retried_every_second() {
    let mut harness =
        Harness::new(MeshOptions { routes: vec![route("10.0.0.1", 6222)], ..options() });
    let dials = harness.wait(Duration::ZERO);
    let dialed = harness.dialed(&dials);
    for (conn, _) in &dialed {
        harness.info(*conn, &info("NX"));
    }
    let refused = |conn| {
        let text = "No route for account \"$SYS\"".to_owned();
        RouteEvent::Refused { conn, text }
    };
    let mut conn = dialed[1].0;
    for round in 0..5 {
        let out = summaries(&harness.handle(refused(conn)));
        // The first refusal moves the account to the pool.
        assert_eq!(
            out,
            if round == 0 {
                vec!["apart ", "close Parse Error"]
            } else {
                vec!["close Parse Error"]
            }
        );
        assert_eq!(harness.mesh.missing_links(), 3, "two of the pool, and the account");
        let dials = harness.wait(Duration::from_millis(1200));
        let again = harness.dialed(&dials);
        assert_eq!(again.len(), 1, "{dials:?}");
        conn = again[0].0;
        harness.info(conn, &info("NX"));
    }
    let out = summaries(&harness.handle(RouteEvent::Pong { conn, rtt: Duration::ZERO }));
    assert_eq!(out, ["forget $SYS", "apart $SYS"], "it takes it now");
    assert_eq!(harness.mesh.missing_links(), 2);
}

#[test]
fn refused_accounts_retry_independently() {
    let accounts = ["$SYS", "$G", "A"].map(str::to_owned).into();
    let routes = vec![route("10.0.0.1", 6222)];
    let mut harness = Harness::new(MeshOptions { routes, accounts, ..options() });
    let dials = harness.wait(Duration::ZERO);
    let mut dialed = harness.dialed(&dials);
    let (pooled, _) = dialed.remove(0);
    harness.info(pooled, &info("NX"));
    let mut tries = 0;
    for _ in 0..100 {
        tries += dialed.len();
        let mut out = Vec::new();
        for (conn, _) in dialed {
            out.extend(harness.info(conn, &info("NX")));
            let text = "No route for account \"A\"".to_owned();
            out.extend(harness.handle(RouteEvent::Refused { conn, text }));
        }
        out.extend(harness.wait(Duration::from_millis(100)));
        dialed = harness.dialed(&out);
    }
    assert!((20..=35).contains(&tries), "{tries} in ten seconds");
}

#[test]
fn new_peer_is_gossiped_according_to_gossip_mode() {
    let mut harness = Harness::new(options());
    harness.joined(1, &info("NX"));
    let second = harness.connected(2);
    let out = summaries(&harness.info(second, &info("NY")));
    assert_eq!(out, ["joined NY", "register Pool(0)", "INFO NY gossip=1"]);
    let third = harness.connected(3);
    let out = summaries(&harness.info(third, &RouteInfo { gossip_mode: 1, ..info("NZ") }));
    assert_eq!(out, ["joined NZ", "register Pool(0)"], "an implicit route is not gossiped again");

    // Gossip about a configured peer, and gossip sent to it, uses the override mode.
    let mut harness =
        Harness::new(MeshOptions { routes: vec![route("10.0.0.1", 6222)], ..options() });
    let out = harness.wait(Duration::ZERO);
    harness.joined(2, &info("NY"));
    let (conn, _) = harness.dialed(&out)[0];
    let out = summaries(&harness.info(conn, &info("NX")));
    assert!(out.contains(&"INFO NX gossip=2".to_owned()), "{out:?}");
    let third = harness.connected(3);
    let out = summaries(&harness.info(third, &info("NZ")));
    assert_eq!(out[3..], ["INFO NZ gossip=2", "INFO NZ gossip=1"]);
}

#[test]
fn peer_with_only_a_dedicated_route_is_gossiped() {
    let mut harness = Harness::new(options());
    harness.joined(1, &RouteInfo { ringmesh: Some(Ringmesh::default()), ..info("NX") });
    // Its pooled route was rejected because it carried a stale cluster name.
    let for_account = dedicated(info("NY"), "$SYS");
    let second = harness.connected(2);
    let out = summaries(&harness.info(second, &for_account));
    assert!(out.contains(&"INFO NY acc=$SYS gossip=1".to_owned()), "{out:?}");
}

#[test]
fn returning_server_is_gossiped_to_peers_that_joined_meanwhile() {
    let mut harness = Harness::new(MeshOptions { pool_size: None, ..options() });
    let lost = harness.joined(1, &info("NX"));
    harness.joined(2, &RouteInfo { ringmesh: Some(Ringmesh::default()), ..info("NY") });
    harness.wait(Duration::from_secs(1));
    harness.handle(RouteEvent::Closed { conn: lost, reason: R::ClientClosed });
    harness.joined(3, &RouteInfo { gossip_mode: 1, ..info("NZ") });
    let out = harness.wait(Duration::from_secs(5));
    assert_eq!(summaries(&out), ["dial 10.0.0.1:6222"]);
    let (conn, _) = harness.dialed(&out)[0];
    let announced = announcements_of_nx(&harness.info(conn, &info("NX")));
    assert_eq!(announced, ["INFO NX gossip=1"], "NY remembers the address, NZ cannot");
}

/// The announcements of server NX among `actions`.
fn announcements_of_nx(actions: &[Action]) -> Vec<String> {
    summaries(actions).into_iter().filter(|summary| summary.starts_with("INFO NX")).collect()
}

/// Closes a peer's only route, and completes our redial of its pool.
/// Returns what the registration caused, and our dial of the system account, before its handshake.
fn redial(harness: &mut Harness, lost: ConnId, returning: &RouteInfo) -> (Vec<Action>, ConnId) {
    let mut dials = harness.handle(RouteEvent::Closed { conn: lost, reason: R::ClientClosed });
    dials.extend(harness.wait(Duration::from_secs(5)));
    let [(pooled, _)] = harness.dialed(&dials)[..] else { panic!("one dial: {dials:?}") };
    let out = harness.info(pooled, returning);
    let [(system, _)] = harness.dialed(&out)[..] else { panic!("one dial: {out:?}") };
    (out, system)
}

/// Completes the handshake of a route that we have dialled, and has the peer confirm the route.
fn confirm(harness: &mut Harness, conn: ConnId, info: &RouteInfo) -> Vec<Action> {
    let out = harness.info(conn, info);
    assert_eq!(announcements_of_nx(&out), [""; 0], "the peer may still refuse the route");
    harness.handle(RouteEvent::Pong { conn, rtt: Duration::ZERO })
}

#[test]
fn a_nats_server_is_told_to_dial_each_route_of_a_returning_nats_server() {
    let ringmesh = |id| RouteInfo { ringmesh: Some(Ringmesh::default()), ..info(id) };
    let each_route = ["INFO NX gossip=1", "INFO NX acc=$SYS gossip=1"];
    for (returning, other, expected) in [
        (info("NX"), info("NY"), &each_route[..]),
        // A Ringmesh server, at either end, redials by itself.
        (ringmesh("NX"), info("NY"), &[]),
        (info("NX"), ringmesh("NY"), &[]),
    ] {
        let mut harness = Harness::new(options());
        let lost = harness.joined(1, &returning);
        for route_pool_idx in 0..3 {
            harness.joined(2, &RouteInfo { route_pool_idx, ..other.clone() });
        }
        harness.joined(2, &dedicated(other, "$SYS"));
        let (mut out, system) = redial(&mut harness, lost, &returning);
        out.extend(confirm(&mut harness, system, &returning));
        out.extend(harness.handle(RouteEvent::Pong { conn: system, rtt: Duration::ZERO }));
        assert_eq!(announcements_of_nx(&out), expected);
    }
}

#[test]
fn a_returning_nats_server_is_announced_although_its_own_dials_disable_gossip() {
    let mut harness = Harness::new(options());
    let lost = harness.joined(1, &info("NX"));
    harness.joined(2, &info("NY"));
    harness.joined(2, &dedicated(info("NY"), "$SYS"));
    harness.handle(RouteEvent::Closed { conn: lost, reason: R::ClientClosed });
    let back = RouteInfo { gossip_mode: 1, ..info("NX") };
    for (route, expected) in
        [(dedicated(back.clone(), "$SYS"), "INFO NX acc=$SYS gossip=1"), (back, "INFO NX gossip=1")]
    {
        let conn = harness.connected(1);
        assert_eq!(announcements_of_nx(&harness.info(conn, &route)), [expected]);
    }
}

#[test]
fn a_nats_server_whose_dedicated_route_outlasts_a_partition_is_announced() {
    let mut harness = Harness::new(options());
    let lost = harness.joined(1, &info("NX"));
    harness.joined(1, &dedicated(info("NX"), "$SYS"));
    harness.joined(2, &info("NY"));
    harness.handle(RouteEvent::Closed { conn: lost, reason: R::ClientClosed });
    let conn = harness.connected(1);
    let out = harness.info(conn, &RouteInfo { gossip_mode: 1, ..info("NX") });
    assert_eq!(announcements_of_nx(&out), ["INFO NX gossip=1"]);
}

#[test]
fn two_nats_servers_that_return_at_once_get_their_dedicated_route() {
    let mut harness = Harness::new(options());
    let lost = [(2, "NY"), (1, "NX")].map(|(last, id)| harness.joined(last, &info(id)));
    let mut dials = Vec::new();
    for conn in lost {
        dials.extend(harness.handle(RouteEvent::Closed { conn, reason: R::ClientClosed }));
    }
    dials.extend(harness.wait(Duration::from_secs(5)));
    dials.sort_by_key(|action| std::cmp::Reverse(summary(action)));
    let pools = harness.dialed(&dials);
    let out_y = harness.info(pools[0].0, &info("NY"));
    let out_x = harness.info(pools[1].0, &info("NX"));
    assert_eq!(announcements_of_nx(&out_x), ["INFO NX gossip=1"]);
    let [system_y, system_x] = [out_y, out_x].map(|out| harness.dialed(&out)[0].0);

    // NY has yet to accept its route, so it may not pin the account.
    harness.info(system_y, &info("NY"));
    assert_eq!(announcements_of_nx(&confirm(&mut harness, system_x, &info("NX"))), [""; 0]);
    let out = harness.handle(RouteEvent::Pong { conn: system_y, rtt: Duration::ZERO });
    assert!(summaries(&out).contains(&"INFO NY acc=$SYS gossip=1".to_owned()), "{out:?}");
}

#[test]
fn a_nats_server_is_told_again_to_dial_each_route_when_gossip_may_be_lost() {
    // NY does not pin account A, and NX does not pin B, so neither route may be dialled.
    let accounts = ["$SYS", "A", "B"].map(str::to_owned).into();
    let mut harness = Harness::new(MeshOptions { accounts, ..options() });
    let lost = harness.joined(2, &info("NY"));
    harness.joined(2, &RouteInfo { route_pool_idx: 1, ..info("NY") });
    harness.joined(2, &dedicated(info("NY"), "$SYS"));
    harness.joined(2, &dedicated(info("NY"), "B"));
    harness.wait(Duration::from_millis(1));
    harness.joined(1, &info("NX"));
    harness.joined(1, &dedicated(info("NX"), "$SYS"));
    harness.joined(1, &dedicated(info("NX"), "A"));
    let out = harness.handle(RouteEvent::Closed { conn: lost, reason: R::ClientClosed });
    assert_eq!(announcements_of_nx(&out), ["INFO NX gossip=1", "INFO NX acc=$SYS gossip=1"]);
}

#[test]
fn gossip_triggers_dials_only_for_unknown_servers() {
    let mut harness =
        Harness::new(MeshOptions { routes: vec![route("10.0.0.7", 6222)], ..options() });
    let conn = harness.joined(1, &info("NX"));
    let announced = |id: &str, ip: &str| RouteInfo {
        ip: format!("nats-route://{ip}:6222/"),
        gossip_mode: 2,
        ..info(id)
    };
    for known in
        [announced("NX", "10.0.0.1"), announced(US, "10.0.0.9"), announced("NS", "10.0.0.7")]
    {
        assert_eq!(summaries(&harness.info(conn, &known)), [""; 0], "{known:?}");
    }
    let out = harness.info(conn, &announced("NY", "10.0.0.2"));
    assert_eq!(summaries(&out), ["dial 10.0.0.2:6222", "dial 10.0.0.2:6222"]);
    assert!(harness.info(conn, &announced("NY", "10.0.0.2")).is_empty(), "once is enough");
    let (dialed, _) = harness.dialed(&out)[0];
    let out = summaries(&harness.info(dialed, &info("NY")));
    assert_eq!(out[..2], ["CONNECT", "INFO NM off gossip=2"]);
    assert!(out.contains(&"INFO NY".to_owned()), "mode 2 is forwarded: {out:?}");
    for bad in ["", "nats-route://", "nats-route://h", "nats-route://h:0"] {
        let announced = RouteInfo { ip: bad.to_owned(), ..info("NQ") };
        assert!(harness.info(conn, &announced).is_empty(), "{bad}");
    }
}

#[test]
fn gossiped_peers_are_dialled_when_the_password_is_hashed() {
    let auth = |password: &str| Some(RouteAuth { user: "u".into(), password: password.into() });
    let seed = RouteUrl { auth: auth("clear"), ..route("10.0.0.7", 6222) };
    let hash = bcrypt::hash("clear", 4).unwrap();
    let mut harness =
        Harness::new(MeshOptions { routes: vec![seed], auth: auth(&hash), ..options() });
    let dials = harness.wait(Duration::ZERO);
    let (conn, _) = harness.dialed(&dials)[0];
    harness.info(conn, &info("NX"));
    let ip = "nats-route://10.0.0.2:6222/".to_owned();
    let out = harness.info(conn, &RouteInfo { ip, auth_required: true, ..info("NY") });
    let (conn, out) = harness.dialed(&out).remove(0);
    assert!(out.is_empty(), "the password waits for the server's id: {out:?}");
    let out = harness.info(conn, &info("NY"));
    let Action::Send { bytes, .. } = &out[0] else { panic!() };
    assert!(String::from_utf8_lossy(bytes).contains("\"user\":\"u\",\"pass\":\"clear\""));
}

#[test]
fn shut_down_peer_is_neither_redialled_nor_reported_missing() {
    for says_so_in_time in [true, false] {
        let mut harness = Harness::new(options());
        let conns = [0, 1, 2].map(|index| {
            let conn = harness.connected(1);
            harness.info(conn, &RouteInfo { route_pool_idx: index, ..info("NX") });
            conn
        });
        let leaving = || Event::PeerShutdown { id: "NX".to_owned() };
        if says_so_in_time {
            harness.handle(leaving());
        }
        for conn in conns {
            harness.handle(RouteEvent::Closed { conn, reason: R::ClientClosed });
        }
        if !says_so_in_time {
            assert_eq!(harness.mesh.missing_links(), 4);
            harness.handle(leaving());
        }
        assert_eq!(harness.mesh.missing_links(), 0, "{says_so_in_time}");
        let out = summaries(&harness.wait(Duration::from_secs(10)));
        assert_eq!(out, [""; 0], "{says_so_in_time}");
        assert_eq!(harness.mesh.missing_links(), 0, "{says_so_in_time}");
    }
}

#[test]
fn stranger_at_a_remembered_address_gets_nothing_and_changes_nothing() {
    let mut harness = Harness::new(MeshOptions { cluster: None, pool_size: None, ..options() });
    let name = harness.mesh.cluster_name().to_owned();
    let (conn, _) = harness.accept(1);
    harness.connect(conn, &RouteConnect { cluster: name.clone(), ..connect() });
    harness.info(conn, &RouteInfo { cluster: name.clone(), ..info("NX") });
    harness.handle(RouteEvent::Closed { conn, reason: R::ClientClosed });
    let dials = harness.wait(Duration::from_secs(5));
    let (conn, mut out) = harness.dialed(&dials).remove(0);
    out.extend(harness.info(conn, &info("NY")));
    assert_eq!(summaries(&out), ["close Unexpected Server"]);
    assert_eq!(harness.mesh.cluster_name(), name);
    assert_eq!(harness.mesh.missing_links(), 1, "NX is still missing");
}

#[test]
fn stale_shutdown_event_is_ignored() {
    let mut harness = Harness::new(MeshOptions { pool_size: None, ..options() });
    let conn = harness.joined(1, &info("NX"));
    let out = harness.handle(Event::PeerShutdown { id: "NX".to_owned() });
    assert!(out.is_empty() && !harness.mesh.links()[0].lame_duck, "{out:?}");
    harness.wait(Duration::from_secs(11));
    harness.handle(RouteEvent::Closed { conn, reason: R::ClientClosed });
    assert_eq!(harness.mesh.missing_links(), 1);
}

/// Counts the dials in ten minutes to a peer that accepts each connection and then rejects it, with
/// or without `-ERR`.
fn count_rejected_dials(mut harness: Harness, mut out: Vec<Action>, silently: bool) -> usize {
    let mut dials = 0;
    let end = harness.now + Duration::from_secs(600);
    while harness.now < end {
        // Ignore dials to other peers.
        out.retain(|action| !matches!(action, Action::Dial { address, .. } if address.ip() != peer(2).ip()));
        let dialed = harness.dialed(&out);
        dials += dialed.len();
        out = Vec::new();
        for (conn, _) in dialed {
            let known = RouteInfo { auth_required: true, ..info("NY") };
            let known = RouteInfo { ip: "nats-route://10.0.0.2:6222/".to_owned(), ..known };
            out.extend(harness.info(conn, &known));
            let text = "Authorization Violation".to_owned();
            out.extend(harness.handle(if silently {
                RouteEvent::Closed { conn, reason: R::ClientClosed }
            } else {
                RouteEvent::Refused { conn, text }
            }));
        }
        out.extend(harness.wait(Duration::from_millis(100)));
    }
    dials
}

#[test]
fn rejection_by_gossiped_peer_backs_off() {
    let hash = bcrypt::hash("clear", 4).unwrap();
    for (pool_size, silently) in [(None, false), (None, true), (Some(3), false), (Some(3), true)] {
        let auth = Some(RouteAuth { user: "u".into(), password: hash.clone() });
        let mut harness = Harness::new(MeshOptions { auth, pool_size, ..options() });
        let (conn, _) = harness.accept(1);
        let hello = RouteConnect { user: "u".to_owned(), pass: "clear".to_owned(), ..connect() };
        assert_eq!(summaries(&harness.connect(conn, &hello)), ["check"]);
        harness.handle(Event::Verdict { conn, accepted: true });
        harness.info(conn, &info("NX"));
        let ip = "nats-route://10.0.0.2:6222/".to_owned();
        let out = harness.info(conn, &RouteInfo { ip, auth_required: true, ..info("NY") });
        let dials = count_rejected_dials(harness, out, silently);
        // Five quick retries, then after 1, 2, 4, 8 and 16 seconds, and then every 30; for the
        // pool, and for the system account.
        let lanes = if pool_size.is_some() { 2 } else { 1 };
        let expected = 20 * lanes..=35 * lanes;
        assert!(expected.contains(&dials), "{pool_size:?}, {silently}: {dials}");
    }
}

#[test]
fn rejection_by_configured_peer_is_retried_every_second() {
    let routes = vec![route("10.0.0.2", 6222)];
    let mut harness = Harness::new(MeshOptions { routes, pool_size: None, ..options() });
    let out = harness.wait(Duration::ZERO);
    let dials = count_rejected_dials(harness, out, false);
    assert!((540..=601).contains(&dials), "{dials}");
}

#[test]
fn hostname_is_resolved_until_stable_and_every_address_is_dialled() {
    let mut harness = Harness::new(MeshOptions {
        routes: vec![route("seed.example", 6222)],
        interfaces: vec!["10.0.0.9".parse().unwrap()],
        tls: true,
        ..options()
    });
    let address = |last: u8| SocketAddr::from(([10, 0, 0, last], 6222));
    let mut lookups = 0;
    let mut out = harness.wait(Duration::ZERO);
    let mut dialled = Vec::new();
    for _ in 0..40 {
        for action in std::mem::take(&mut out) {
            match action {
                Action::Resolve { lookup, .. } => {
                    lookups += 1;
                    let some = if lookups == 1 { vec![1, 9] } else { vec![1, 2, 9] };
                    let addresses = Ok(some.into_iter().map(address).collect());
                    out.extend(harness.handle(Event::Resolved { lookup, addresses }));
                }
                Action::Dial { address, tls_name, .. } => {
                    assert_eq!(tls_name.as_deref(), Some("seed.example"));
                    dialled.push(address);
                }
                other => panic!("{other:?}"),
            }
        }
        if out.is_empty() {
            out = harness.wait(Duration::from_secs(1));
        }
    }
    assert_eq!(lookups, 5, "the second response, then three identical ones");
    let one = address(1);
    let other = address(2);
    assert_eq!(dialled, [one, one, other, other], "but not this server itself");
}

#[test]
fn pin_request_drops_the_account_from_the_pool() {
    let mut harness = Harness::new(options());
    let conn = harness.joined(1, &RouteInfo { route_pool_idx: 0, ..info("NX") });
    let request = RouteInfo {
        route_pool_size: 3,
        route_account: "A".to_owned(),
        route_acc_add_reqid: "r1".to_owned(),
        ..RouteInfo::default()
    };
    assert_eq!(summaries(&harness.info(conn, &request)), ["forget A", "apart $SYS A", "INFO "]);
    let (own, _) = harness.accept(1);
    harness.connect(own, &connect());
    let registering = dedicated(info("NX"), "A");
    let out = harness.info(own, &registering);
    assert!(summaries(&out).contains(&"register Account(\"A\")".to_owned()), "{out:?}");
    let reason = R::ClientClosed;
    let out = summaries(&harness.handle(RouteEvent::Closed { conn: own, reason }));
    assert_eq!(out, ["apart $SYS"], "the account goes with the pool again");
}

#[test]
fn peers_pin_any_account_up_to_a_bound() {
    let mut harness = Harness::new(options());
    let conn = harness.joined(1, &RouteInfo { route_pool_idx: 0, ..info("NX") });
    let mut is_granted = |number: &usize| {
        let request = RouteInfo {
            route_account: format!("T{number}"),
            route_acc_add_reqid: "r1".to_owned(),
            ..RouteInfo::default()
        };
        !harness.info(conn, &request).is_empty()
    };
    assert_eq!((0..=PEER_PINNED_MAX).filter(&mut is_granted).count(), PEER_PINNED_MAX);
    assert!(is_granted(&0), "a repeated request adds nothing");
}

#[test]
fn account_pinned_by_reload_is_requested_then_dialled() {
    let mut harness = Harness::new(options());
    let conn = harness.joined(1, &info("NX"));
    let with_account = |harness: &mut Harness| {
        let accounts = ["$SYS", "A"].map(str::to_owned).into();
        harness.handle(Event::Options(Box::new(MeshOptions { accounts, ..options() })))
    };
    // Its index in the pool of three is 0.
    let out = with_account(&mut harness);
    assert_eq!(summaries(&out), ["INFO  acc=A"]);
    let Action::Send { bytes, .. } = &out[0] else { panic!("{out:?}") };
    let line = std::str::from_utf8(bytes).unwrap();
    let request = RouteInfo::parse(line[5..].trim().as_bytes()).unwrap();
    assert_eq!((request.route_pool_size, request.server_id.as_str()), (3, ""));
    assert!(!request.route_acc_add_reqid.is_empty());
    let response = RouteInfo { route_account: String::new(), ..request };
    let out = summaries(&harness.info(conn, &response));
    assert_eq!(out[..2], ["forget A", "apart $SYS A"]);
    assert!(out[2..].contains(&"dial 10.0.0.1:6222".to_owned()), "{out:?}");
    let out = summaries(&harness.handle(Event::Options(Box::new(options()))));
    assert_eq!(out, ["apart $SYS"]);
}

#[test]
fn configured_peer_is_reported_as_solicited_whichever_side_dialled() {
    let mut harness = Harness::new(options());
    let first = harness.joined(1, &info("NX"));
    let routes = vec![route("10.0.0.1", 6222)];
    let reloaded = MeshOptions { routes: routes.clone(), ..options() };
    let out = harness.handle(Event::Options(Box::new(reloaded)));
    let found = out.iter().find_map(|action| match action {
        Action::SetSolicited { conn, configured, .. } => Some((*conn, *configured)),
        _ => None,
    });
    assert_eq!(found, Some((first, true)), "{out:?}");

    let mut harness = Harness::new(MeshOptions { routes, ..options() });
    let (conn, _) = harness.accept(1);
    harness.connect(conn, &connect());
    let out = harness.info(conn, &info("NX"));
    assert!(registration(&out).solicited && registration(&out).configured);
}

#[test]
fn peer_permission_changes_reach_the_shard() {
    let mut harness = Harness::new(options());
    let conn = harness.joined(1, &info("NX"));
    assert!(harness.info(conn, &info("NX")).is_empty());
    let export = Some(SubjectRules { allow: vec!["a.>".to_owned()], deny: Vec::new() });
    let changed = RouteInfo { export, ..info("NX") };
    assert_eq!(summaries(&harness.info(conn, &changed)), ["rules"]);
    let gateway = RouteInfo { gateway: "GW".to_owned(), ..info("GWx") };
    assert!(harness.info(conn, &gateway).is_empty());
}

#[test]
fn gateways_are_gossiped() {
    let mut harness = Harness::new(options());
    let conn = harness.joined(1, &info("NX"));
    let urls = vec!["10.0.0.9:7222".to_owned()];
    let gateway = "B".to_owned();
    let gateway_urls = urls.clone();
    let servers = vec!["NB".to_owned()];
    let ringmesh_servers = servers.clone();
    let announced =
        RouteInfo { gateway, gateway_urls, ringmesh_servers, gateway_cmd: 1, ..info("GWNX") };
    assert_eq!(
        summaries(&harness.info(conn, &announced)),
        [r#"gateway B at ["10.0.0.9:7222"] of ["NB"]"#]
    );
    let known: RemoteGateways = [("B".to_owned(), RemoteGateway { urls, servers })].into();
    assert_eq!(summaries(&harness.handle(Event::Gateways(known.clone()))).len(), 1);
    assert!(harness.handle(Event::Gateways(known)).is_empty(), "it is already known");
    let (conn, _) = harness.accept(2);
    harness.connect(conn, &RouteConnect { name: "NY".into(), ..connect() });
    let announced = summaries(&harness.info(conn, &info("NY")));
    assert!(announced.contains(&format!("INFO GW{US}")), "{announced:?}");
}

#[test]
fn gateways_are_gossiped_again_when_their_route_is_lost() {
    let mut harness = Harness::new(options());
    let lost = harness.joined(1, &info("NX"));
    harness.joined(1, &RouteInfo { route_pool_idx: 1, ..info("NX") });
    let gateway = RemoteGateway { urls: vec!["10.0.0.9:7222".to_owned()], servers: Vec::new() };
    harness.handle(Event::Gateways([("B".to_owned(), gateway)].into()));
    let out = summaries(&harness.handle(RouteEvent::Closed { conn: lost, reason: R::ReadError }));
    assert!(out.contains(&format!("INFO GW{US}")), "{out:?}");
}

#[test]
fn adopting_a_cluster_name_closes_other_routes() {
    let mut harness = Harness::new(MeshOptions { cluster: None, ..options() });
    let name = harness.mesh.cluster_name().to_owned();
    let (conn, _) = harness.accept(1);
    let smaller = RouteConnect { cluster: "!".into(), cluster_dynamic: true, ..connect() };
    assert!(summaries(&harness.connect(conn, &smaller))[0].contains("does not match"));
    let (conn, _) = harness.accept(1);
    harness.connect(conn, &RouteConnect { cluster: name.clone(), ..connect() });
    harness.info(conn, &RouteInfo { cluster: name, ..info("NX") });
    let (other, _) = harness.accept(2);
    let given = RouteConnect { name: "NY".into(), ..connect() };
    let out = summaries(&harness.connect(other, &given));
    assert_eq!(out, ["name C", "close Cluster Name Conflict", "left NX", "continue"]);
    let (third, _) = harness.accept(3);
    let other = RouteConnect { cluster: "D".into(), ..connect() };
    assert!(
        summaries(&harness.connect(third, &other))[0].contains("does not match"),
        "C is given now"
    );
}

#[test]
fn urls_of_all_servers_are_advertised() {
    let own = ClientUrls {
        nats: vec!["10.0.0.9:4222".to_owned()],
        websocket: vec!["10.0.0.9:80".to_owned()],
        ..ClientUrls::default()
    };
    let all = "urls 10.0.0.9:4222 a:1 b:1 10.0.0.9:80 a:80";
    for (no_advertise, expected) in [(false, vec![all]), (true, vec![])] {
        let mut harness =
            Harness::new(MeshOptions { client_urls: own.clone(), no_advertise, ..options() });
        let connect_urls = vec!["a:1".to_owned(), "b:1".to_owned()];
        let ws_connect_urls = vec!["a:80".to_owned()];
        let conn = harness.connected(1);
        let theirs = RouteInfo { connect_urls, ws_connect_urls, ..info("NX") };
        let out = summaries(&harness.info(conn, &theirs));
        assert_eq!(out[2..], expected);
        let out = summaries(&harness.handle(RouteEvent::Closed { conn, reason: R::ClientClosed }));
        assert_eq!(out.last().unwrap(), "left NX");
        assert_eq!(out.len(), 1 + expected.len());
    }
}

#[test]
#[ignore = "slow"]
fn tables_stay_bounded() {
    let mut harness = Harness::new(options());
    let refused = (0..2000)
        .map(|_| harness.accept(1).1)
        .filter(|out| summaries(out)[0] == "close Maximum Connections Exceeded");
    assert_eq!(refused.count(), 2000 - 1024);
    // A server that has sent CONNECT is not evicted by later silent connections.
    let conn = harness.connected(1);
    (0..1100).for_each(|_| drop(harness.accept(1)));
    assert!(summaries(&harness.info(conn, &info("NY"))).contains(&"joined NY".to_owned()));
    let mut harness = Harness::new(options());
    let conn = harness.joined(1, &info("NX"));
    let mut dials = 0;
    for n in 0..6000_u32 {
        let ip = format!("nats-route://10.1.{}.{}:6222/", n / 250, n % 250);
        dials += harness.info(conn, &RouteInfo { ip, ..info(&format!("N{n}")) }).len();
    }
    assert!(dials <= 256, "{dials} dials at once");
    assert!(harness.mesh.links().len() <= 4097);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn arbitrary_events_preserve_invariants(
        seed in any::<u64>(),
        steps in proptest::collection::vec((0_u8..10, 0_usize..8, any::<u16>()), 0..80),
    ) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let routes = vec![route("10.0.0.1", 6222), route("seed.example", 6222)];
        let mut harness = Harness::new(MeshOptions { routes, ..options() });
        let mut pending = harness.wait(Duration::ZERO);
        for (step, which, number) in steps {
            let index = u32::try_from(which).unwrap() + 1;
            let conn = ConnId { shard: ShardId(0), token: Token::new(index, 0) };
            let mut theirs = info(["NX", "NY", US, "", "a b"][which % 5]);
            theirs.route_pool_idx = i64::from(number % 7) - 2;
            theirs.route_pool_size = i64::from(number % 11) - 3;
            theirs.ip = ["", "nats-route://10.0.0.3:1/", "x"][which % 3].to_owned();
            theirs.route_account = ["", "$SYS", "A", "NOPE"][usize::from(number % 4)].to_owned();
            theirs.ringmesh = rng.bool().then(Ringmesh::default);
            let out = match step {
                0 | 1 => harness.accept(1).1,
                2 => harness.connect(conn, &connect()),
                3 | 4 => harness.info(conn, &theirs),
                5 => harness.handle(RouteEvent::Info { conn, json: number.to_le_bytes().to_vec() }),
                6 => harness.handle(RouteEvent::Closed { conn, reason: R::ClientClosed }),
                7 => harness.handle(RouteEvent::Pong { conn, rtt: Duration::from_nanos(number.into()) }),
                8 => harness.dialed(&std::mem::take(&mut pending)).into_iter().flat_map(|d| d.1).collect(),
                _ => harness.wait(Duration::from_millis(number.into())),
            };
            pending.extend(out);
            let lanes: Vec<Lane> = harness.mesh.links().into_iter()
                .flat_map(|link| link.conns.into_iter().map(|conn| conn.lane)).collect();
            prop_assert!(lanes.len() <= 2 * (10 + 1));
        }
    }
}
