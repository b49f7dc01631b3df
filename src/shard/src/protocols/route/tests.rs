use std::sync::Arc;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnSlot, ShardId};
use ringmesh_conn::EngineOptions;
use ringmesh_conn::peer::SYNC_BATCH_SIZE;
use ringmesh_conn::route::{Registration, RouteCommand, RouteEvent};
use ringmesh_proto::route::RouteLane;
use ringmesh_ring::Token;
use ringmesh_routing::mailbox::LanePage;
use ringmesh_routing::router::Addition;
use ringmesh_routing::router::{AsKey, InterestKey};
use ringmesh_transport::Mode;

use crate::ShardEvent;
use crate::testing::Rig;

fn member() -> EngineOptions {
    let mut options = EngineOptions::default();
    options.routes.enabled = true;
    options
}

/// A shard of a cluster member, with a route that it has just accepted.
fn accepted() -> (Rig, Token) {
    let mut rig = Rig::new(member());
    let token = accept(&mut rig);
    (rig, token)
}

fn accept(rig: &mut Rig) -> Token {
    let (socket, peer) = rig.socket();
    rig.route().on_connected(socket, peer, None);
    let Ok(ShardEvent::Route(RouteEvent::Accepted { conn, .. })) = rig.events.try_recv() else {
        panic!("the control plane was not told");
    };
    conn.token
}

/// Completes the handshake, as the control plane would.
fn register(rig: &mut Rig, token: Token) -> ConnSlot {
    let command = registration(rig, token);
    rig.route().on_command(command).unwrap();
    ConnSlot::of(token)
}

fn registration(rig: &mut Rig, token: Token) -> RouteCommand {
    rig.route_sends(ConnSlot::of(token), "CONNECT {}\r\nINFO {}\r\n").unwrap();
    let registration = Box::new(Registration {
        redial: None,
        remote_id: "B".into(),
        remote_name: "b".into(),
        domain: "".into(),
        lane: RouteLane::Unpooled,
        pinned_accounts: Vec::new(),
        headers: true,
        is_ringmesh: true,
        keeps_origins: true,
        supports_trace_only: true,
        solicited: false,
        configured: false,
        compression: Mode::Off,
    });
    RouteCommand::Register { token, registration }
}

fn quiet_client(rig: &mut Rig, input: &str) -> ConnSlot {
    let client = rig.add_client();
    rig.client_sends(client, &format!("CONNECT {{\"verbose\":false}}\r\n{input}")).unwrap();
    client
}

#[test]
fn an_inbound_route_must_begin_with_connect() {
    for input in ["PING\r\n", "RS+ $G a\r\n", "RMSG $G a 0\r\n\r\n", "nonsense\r\n"] {
        let (mut rig, token) = accepted();
        let end = rig.route_sends(ConnSlot::of(token), input).unwrap_err();
        assert_eq!(end.reason, CloseReason::AuthenticationFailure, "{input:?}");
    }
}

#[test]
fn a_route_waits_until_the_control_plane_has_checked_its_connect() {
    let (mut rig, token) = accepted();
    let slot = ConnSlot::of(token);
    rig.route_sends(slot, "CONNECT {}\r\n").unwrap();
    assert!(matches!(rig.events.try_recv(), Ok(ShardEvent::Route(RouteEvent::Connect { .. }))));
    assert!(rig.conns.sessions.is_paused(slot) && rig.conns.woken.is_empty());

    rig.route().on_command(RouteCommand::Continue { token }).unwrap();
    assert_eq!(rig.conns.woken, [token]);
}

#[test]
fn a_route_learns_the_interest_from_before_and_after_its_registration() {
    let (mut rig, token) = accepted();
    let client = quiet_client(&mut rig, "SUB before 1\r\n");
    let route = register(&mut rig, token);
    assert_eq!(rig.output(route), "RS+ $G before\r\n");

    rig.client_sends(client, "SUB jobs workers 2\r\nUNSUB 1\r\n").unwrap();
    assert_eq!(rig.output(route), "RS+ $G jobs workers 1\r\nRS- $G before\r\n");
}

#[test]
fn a_pong_follows_all_existing_interest() {
    let (mut rig, token) = accepted();
    let count = 2 * SYNC_BATCH_SIZE + 1;
    let client = quiet_client(&mut rig, "");
    for sid in 0..count {
        rig.client_sends(client, &format!("SUB s{sid} {sid}\r\n")).unwrap();
    }
    let route = register(&mut rig, token);
    rig.route_sends(route, "PING\r\n").unwrap();
    (0..2).for_each(|_| rig.route().continue_sync());
    let output = rig.output(route);
    assert_eq!(output.lines().position(|line| line == "PONG"), Some(count));
}

#[test]
fn only_a_new_route_waits_for_the_interest_of_other_shards() {
    let mut rig = Rig::first_of(3, member());
    let [token, other] = [accept(&mut rig), accept(&mut rig)];
    for command in [registration(&mut rig, token), RouteCommand::Ping { token }] {
        assert!(rig.route().admit(command).is_none());
    }
    assert!(rig.route().admit(RouteCommand::Continue { token: other }).is_some());
    for (shard, subject, is_last) in [(1, "a", false), (2, "b", true), (1, "c", true)] {
        assert!(rig.peers.routes.is_idle() && rig.peers.routes.following.next_released().is_none());
        let key = InterestKey::plain(AccountId::GLOBAL, subject.as_bytes()).unwrap();
        let page = LanePage { lane: RouteLane::Unpooled, keys: vec![key.share()], is_last };
        rig.route().on_lane_page(ShardId(shard), page);
    }
    assert!(!rig.peers.routes.is_idle());
    while let Some(command) = rig.peers.routes.following.next_released() {
        rig.route().on_command(command).unwrap();
    }
    assert_eq!(rig.output(ConnSlot::of(token)), "RS+ $G a\r\nRS+ $G b\r\nRS+ $G c\r\nPING\r\n");
    let command = registration(&mut rig, other);
    assert!(rig.route().admit(command).is_some(), "the lane is known by now");
}

#[test]
fn messages_follow_the_interest_of_a_route_and_never_return_to_it() {
    let (mut rig, token) = accepted();
    let client = quiet_client(&mut rig, "SUB in 1\r\n");
    let route = register(&mut rig, token);
    rig.output(route);

    rig.route_sends(route, "RS+ $G out\r\nRS+ $G in\r\nRMSG $G in 2\r\nhi\r\n").unwrap();
    rig.client_sends(client, "PUB out 1\r\na\r\nPUB other 1\r\nb\r\n").unwrap();
    rig.route_sends(route, "RS- $G out\r\n").unwrap();
    rig.client_sends(client, "PUB out 1\r\nc\r\n").unwrap();

    assert_eq!(rig.output(client), "MSG in 1 2\r\nhi\r\n");
    assert_eq!(rig.output(route), "RMSG $G out 1\r\na\r\n");
}

#[test]
fn a_route_is_stale_once_its_pings_go_unanswered() {
    let (mut rig, token) = accepted();
    let route = register(&mut rig, token);
    let options = &rig.cx.options.routes;
    let (interval, max) = (options.ping_interval, options.ping_max);
    for _ in 0..max {
        rig.cx.now = rig.cx.now + interval;
        rig.route().on_ping_timer(token).unwrap();
        assert_eq!(rig.output(route), "PING\r\n");
    }
    rig.cx.now = rig.cx.now + interval;
    let end = rig.route().on_ping_timer(token).unwrap_err();
    assert_eq!(end.reason, CloseReason::StaleConnection);
}

#[test]
fn a_route_is_asked_to_hold_an_account_while_its_messages_find_a_link_at_its_limit() {
    const LIMIT: usize = 1 << 20;
    for (backlog, is_imported, expected) in
        [(LIMIT - 1, false, ""), (LIMIT, true, ""), (LIMIT, false, "+OK HOLD $G\r\n")]
    {
        let (mut rig, token) = accepted();
        Arc::get_mut(&mut rig.cx.options).unwrap().routes.outbound.max_pending = LIMIT;
        let route = register(&mut rig, token);
        let slot = rig.add_leaf_with_backlog(backlog);
        rig.output(route);
        let load = &mut rig.routing.router.load;
        let account = AccountId::GLOBAL;
        // More than the trickle that a link at its limit allows in a second.
        load.to_servers.push(Addition { slot, account, messages: 1, bytes: 100_000, is_imported });
        // A recipient that keeps up makes no difference.
        load.has_stored = true;
        rig.route().flow_control().end_publisher(route);
        assert_eq!(rig.output(route), expected);
        assert_eq!(rig.flow.backpressure.paused(), 0);

        rig.output(slot);
        rig.route().flow_control().revise_holds();
        assert_eq!(rig.output(route), expected.replace("HOLD", "RELEASE"));
    }
}

#[test]
fn a_client_that_adds_much_waits_while_the_peer_holds_its_account() {
    let (mut rig, token) = accepted();
    let route = register(&mut rig, token);
    rig.route_sends(route, "RS+ $G x\r\n+OK HOLD $G\r\n+OK HOLD unknown\r\n").unwrap();
    let light = quiet_client(&mut rig, "PUB x 0\r\n\r\n");
    rig.flow.backpressure.begin_publisher();
    let heavy = quiet_client(&mut rig, &format!("PUB x 100000\r\n{}\r\n", "x".repeat(100_000)));
    assert_eq!([light, heavy].map(|slot| rig.conns.sessions.is_paused(slot)), [false, true]);

    let heavy = rig.conns.links.token(heavy);
    assert!(rig.flow.backpressure.holds.has_account(heavy, AccountId::GLOBAL));
    rig.route_sends(route, "+OK RELEASE $G\r\n").unwrap();
    rig.route().flow_control().revise_holds();
    assert!(!rig.flow.backpressure.holds.has_account(heavy, AccountId::GLOBAL));
}
