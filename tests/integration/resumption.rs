//! Resumable sessions between Ringmesh servers: routes, gateways and leaf nodes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use ringmesh_test_support::certificates::Authority;
use ringmesh_test_support::kernel::{floors, usual_floor};
use ringmesh_test_support::netns::{self, Namespace};
use ringmesh_test_support::relay::{Direction, Flow, Relay};
use ringmesh_test_support::{Broker, Listener, await_interest, eventually, http};
use serde_json::json;

/// Longer than any test, so that no link moves because of silence.
const WINDOW: &str = "failover_after: \"10m\"\n";

/// Two servers. The second dials the first through the relay.
struct Pair {
    servers: [Broker; 2],
    /// The listener of the first server that the relay leads to.
    listener: Listener,
    relay: Relay,
}

impl Pair {
    /// `{relay}` in either configuration stands for the relay's address.
    fn start(listener: Listener, accepts: &str, dials: &str) -> Self {
        let relay = Relay::new();
        let start = |name: &str, config: &str| {
            let config = config.replace("{relay}", &relay.address.to_string());
            Broker::sharded(&format!("server_name: {name}\n{WINDOW}{config}"))
        };
        let first = start("a", accepts);
        relay.forward_to(&first.address(listener));
        let pair = Self { servers: [first, start("b", dials)], listener, relay };
        let [mut one, mut other] = pair.servers.each_ref().map(Broker::client);
        // Twice, because a session starts a round trip after its link.
        for _ in 0..2 {
            await_interest(&mut one, &mut other);
            await_interest(&mut other, &mut one);
        }
        pair
    }

    fn routes(more: &str) -> Self {
        let cluster = |routes: &str| {
            format!(
                "cluster {{ name: C, listen: {{route}}, routes: [{routes}]\n{more}
                   authorization {{ user: route, password: s3cret, timeout: 10 }} }}"
            )
        };
        Self::start(Listener::Route, &cluster(""), &cluster("\"nats://route:s3cret@{relay}\""))
    }

    fn gateways(more: &str) -> Self {
        let gateway = |name: &str, others: &str| {
            format!("gateway {{ name: {name}, listen: {{gateway}}\n{others}\n{more} }}")
        };
        Self::start(
            Listener::Gateway,
            &gateway("A", "advertise: \"{relay}\""),
            &gateway("B", "gateways: [{ name: A, url: \"nats://{relay}\" }]"),
        )
    }

    fn leaf(more: &str) -> Self {
        let login = "authorization { user: leaf, password: s3cret, timeout: 10 }";
        Self::start(
            Listener::Leaf,
            &format!("leafnodes {{ listen: {{leaf}}, no_advertise: true\n{login}\n{more} }}"),
            &format!(
                "leafnodes {{ remotes: [{{ url: \"nats://leaf:s3cret@{{relay}}\"\n{more} }}] }}"
            ),
        )
    }

    fn websocket_leaf(tls: &str) -> Self {
        let hub = format!(
            "leafnodes {{ listen: {{leaf}}, no_advertise: true }}
             websocket {{ listen: {{websocket}}, compression: true\n{tls} }}"
        );
        let remote = format!("url: \"wss://{{relay}}\", ws_compression: true\n{tls}");
        let leaf = format!("leafnodes {{ remotes: [{{ {remote} }}] }}");
        Self::start(Listener::WebSocket, &hub, &leaf)
    }

    /// Whether a session has run out of time to resume.
    fn has_expired(&self) -> bool {
        self.servers.iter().any(|server| server.log().contains("the peer has not come back"))
    }

    /// Sends messages both ways, and resets the connections while they are on their way. Returns
    /// whether both servers have resumed, and every message has arrived once and in order.
    fn outlasts_round(&self) -> bool {
        const MESSAGES: usize = 60;
        let mut publishers = self.servers.each_ref().map(Broker::client);
        let mut subscribers = [1, 0].map(|side| self.servers[side].client());
        let sids = [0, 1].map(|side| subscribers[side].subscribe(&format!("from.{side}")));
        for (publisher, subscriber) in publishers.iter_mut().zip(&mut subscribers) {
            await_interest(publisher, subscriber);
        }
        let resumed = self.servers.each_ref().map(|server| counter(server, "sessions_resumed"));
        let text = |number: usize| format!("{number} ").repeat([1, 40, 900, 9_000][number % 4]);
        for number in 0..MESSAGES {
            for (side, publisher) in publishers.iter_mut().enumerate() {
                publisher.publish(&format!("from.{side}"), text(number));
            }
            if number % 20 == 10 {
                self.relay.reset();
            }
        }
        for (subscriber, sid) in subscribers.iter_mut().zip(sids) {
            for number in 0..MESSAGES {
                let mut message = None;
                eventually("a message", || {
                    message = subscriber.message_within(sid, Duration::from_millis(100));
                    message.is_some() || self.has_expired()
                });
                let Some(received) = message.map(|message| message.text()) else { return false };
                if received != text(number) {
                    let is_gap = (number..MESSAGES).any(|later| received == text(later));
                    assert!(is_gap, "a repeated or damaged message in place of {number}");
                    return false;
                }
            }
        }
        self.servers.iter().zip(resumed).all(|(server, before)| {
            eventually("a resumption", || {
                counter(server, "sessions_resumed") > before || self.has_expired()
            });
            counter(server, "sessions_abandoned") == 0 && !self.has_expired()
        })
    }
}

/// Requires five flawless rounds of resets. A busy machine can starve a handshake until its session
/// expires. Only that excuses a loss: the round does not count, and a new pair takes over.
fn outlast_resets(start: impl Fn() -> Pair) {
    let mut rounds_left = 5;
    for _ in 0..20 {
        let pair = start();
        rounds_left -= (0..rounds_left).take_while(|_| pair.outlasts_round()).count();
        if rounds_left == 0 {
            return;
        }
        eventually("an expired session that explains the loss", || pair.has_expired());
    }
    panic!("the sessions keep expiring");
}

/// The sum of a counter over all shards.
fn counter(server: &Broker, name: &str) -> u64 {
    let metrics = http::text(server.dial(Listener::Monitor), "/metrics").unwrap();
    let metrics = String::from_utf8(metrics).unwrap();
    let lines = metrics.lines().filter(|line| line.starts_with(&format!("ringmesh_{name}_total")));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

/// Runs `test` with a `tls` block that both servers can use.
fn with_tls(test: impl FnOnce(&str)) {
    let dir = tempfile::tempdir().unwrap();
    test(&Authority::new(dir.path(), "ca").tls(dir.path(), "server", &["127.0.0.1"]));
}

#[test]
fn routes_outlast_resets() {
    outlast_resets(|| Pair::routes(""));
    with_tls(|tls| outlast_resets(|| Pair::routes(&format!("{tls}\ncompression: s2_fast"))));
}

/// As behind a NAT, the acceptor's probe is refused long before the dialler's claim arrives.
#[test]
#[ignore = "slow"]
fn routes_outlast_resets_although_probes_are_refused() {
    let cluster = |more: &str| format!("cluster {{ name: C, listen: {{route}}\n{more} }}");
    let dials = cluster(r#"routes: ["nats://{relay}"], advertise: "127.0.0.1:1""#);
    outlast_resets(|| {
        let pair = Pair::start(Listener::Route, &cluster(""), &dials);
        pair.relay.set_round_trip(Duration::from_millis(10));
        pair
    });
}

#[test]
#[ignore = "slow"]
fn a_gateway_has_the_write_deadline_of_clients_and_not_of_routes() {
    let dials = r#"write_deadline: "500ms", write_timeout: close
        cluster { name: B, listen: {route}, write_deadline: 1h, write_timeout: retry }
        gateway { name: B, listen: {gateway}, gateways: [{ name: A, url: "nats://{relay}" }] }"#;
    let accepts = r#"gateway { name: A, listen: {gateway}, advertise: "{relay}" }"#;
    let pair = Pair::start(Listener::Gateway, accepts, dials);
    let [mut subscriber, mut publisher] = pair.servers.each_ref().map(Broker::client);
    subscriber.subscribe("x");
    await_interest(&mut publisher, &mut subscriber);
    pair.relay.set_flow(Direction::Out, Flow::Stall);
    (0..32).for_each(|_| publisher.publish("x", vec![b'x'; 500_000]));
    pair.servers[1].await_log("WriteDeadline of 500ms exceeded");
    pair.servers[1].await_log("Session given up");
    assert!(!pair.servers[1].log().contains("Slow Consumer State"));
}

#[test]
fn gateways_outlast_resets() {
    outlast_resets(|| Pair::gateways(""));
    with_tls(|tls| outlast_resets(|| Pair::gateways(tls)));
}

#[test]
fn leaf_nodes_outlast_resets() {
    outlast_resets(|| Pair::leaf("compression: off"));
    with_tls(|tls| outlast_resets(|| Pair::leaf(&format!("{tls}\ncompression: s2_fast"))));
}

#[test]
fn leaf_nodes_outlast_resets_of_a_websocket() {
    with_tls(|tls| outlast_resets(|| Pair::websocket_leaf(tls)));
}

#[test]
fn both_ends_of_a_link_have_a_low_retransmission_floor_also_after_a_reset() {
    if !netns::available("retransmission floors") || usual_floor().is_none() {
        return;
    }
    let check = |pair: Pair| {
        let [mut one, mut other] = pair.servers.each_ref().map(Broker::client);
        for _ in 0..2 {
            for server in &pair.servers {
                // A connection that is being set up has the usual floor for a moment.
                eventually("all links have a low floor, and no client", || {
                    let is_low = |floor: &Duration| *floor <= Duration::from_millis(20);
                    let all = floors(server);
                    all.iter().any(|(_, floor)| is_low(floor))
                        && all.iter().all(|(port, floor)| is_low(floor) == (*port != server.port))
                });
            }
            pair.relay.reset();
            await_interest(&mut other, &mut one);
        }
    };
    let space = Namespace::new();
    // The floor then does not depend on the round trip, which a busy machine can lengthen.
    space.set_sysctl("tcp_slow_start_after_idle", "0");
    space.enter(|| {
        [Pair::routes, Pair::gateways, Pair::leaf].into_iter().for_each(|start| check(start("")));
        with_tls(|tls| check(Pair::websocket_leaf(tls)));
    });
}

#[test]
#[ignore = "slow"]
fn a_link_that_cannot_resume_closes_and_delivers_nothing_later() {
    for pair in [Pair::gateways(""), Pair::leaf("")] {
        let [mut service, mut client] = pair.servers.each_ref().map(Broker::client);
        let commands = service.subscribe("command");
        await_interest(&mut client, &mut service);
        pair.relay.cut();
        client.publish("command", "stale");
        eventually("the session to end", || counter(&pair.servers[1], "sessions_abandoned") > 0);
        pair.relay.forward_to(&pair.servers[0].address(pair.listener));
        await_interest(&mut client, &mut service);
        client.publish("command", "fresh");
        assert_eq!(service.message_of(commands).text(), "fresh");
    }
}

/// The hub has no address at which to look for the leaf node.
#[test]
fn a_killed_leaf_node_disconnects_and_holds_up_no_import_or_consumer() {
    let hub = Broker::sharded(&format!(
        r#"{WINDOW}leafnodes {{ listen: {{leaf}} }}
           jetstream {{ store_dir: {{dir}}, domain: hub }}
           system_account: SYS
           accounts {{
             SYS {{ users: [{{ user: sys, password: pw }}] }}
             A {{ users: [{{ user: a, password: pw }}], exports: [{{ service: probe }}], jetstream: on }}
             B {{ users: [{{ user: b, password: pw }}]
                  imports: [{{ service: {{ account: A, subject: probe }} }}] }}
           }}"#
    ));
    let url = format!("nats://a:pw@{}", hub.address(Listener::Leaf));
    let mut leaf = Broker::new(&format!("{WINDOW}leafnodes {{ remotes: [{{ url: {url:?} }}] }}"));
    let [mut system, mut owner, mut importer] = ["sys", "a", "b"].map(|user| hub.login(user, "pw"));
    let disconnects = system.subscribe("$SYS.ACCOUNT.A.DISCONNECT");
    system.flush();
    owner.js_ok("STREAM.CREATE.S", json!({ "name": "S", "subjects": ["job"] }));
    let config =
        json!({ "durable_name": "C", "ack_policy": "explicit", "ack_wait": 600_000_000_000_u64 });
    owner.js_ok("CONSUMER.CREATE.S.C", json!({ "stream_name": "S", "config": config }));
    let mut worker = leaf.client();
    worker.subscribe("probe");
    worker.subscribe("pulled");
    await_interest(&mut owner, &mut worker);
    await_interest(&mut worker, &mut owner);
    worker.publish_with_reply("$JS.hub.API.CONSUMER.MSG.NEXT.S.C", "pulled", "10");
    eventually("the pull", || {
        owner.request("$JS.API.CONSUMER.INFO.S.C", "").json()["num_waiting"] == 1
    });

    leaf.kill();
    assert_eq!(system.message_of(disconnects).json()["client"]["kind"], "Leafnode");
    eventually("a refusal", || importer.has_no_responders("probe"));
    assert_eq!(hub.monitor("/varz")["leafnodes"], 0);
    eventually("the pull to end", || {
        owner.request("$JS.API.CONSUMER.INFO.S.C", "").json()["num_waiting"] == 0
    });
    owner.request("job", "first");
    assert_eq!(owner.request("$JS.API.CONSUMER.MSG.NEXT.S.C", "1").text(), "first");
    assert_eq!(counter(&hub, "sessions_abandoned"), 1);
}

/// One send takes many write deadlines, and the peer sends nothing meanwhile.
#[test]
#[ignore = "slow"]
fn a_slow_leaf_node_without_a_session_stays_while_it_reads() {
    let hub = Broker::new(&format!("write_deadline: \"2s\"\n{}", hub_config(&["ann"])));
    let mut script = Script::connect(&hub, "ann", "pw", "");
    script.send("LS+ x\r\nPING\r\n");
    script.line_with("PONG");
    let mut client = hub.client();
    (0..16).for_each(|_| client.publish("x", vec![b'x'; 500_000]));
    client.flush();
    for _ in 0..100 {
        script.0.read_exact(&mut [0; 16_000]).unwrap();
        std::thread::park_timeout(Duration::from_millis(50));
    }
    assert!(!has_no_session(&hub), "{}", hub.log());
    eventually("the write deadline", || has_no_session(&hub));
}

/// The relay stays, and accepts connections for the server that has gone, as a proxy would.
#[test]
#[ignore = "slow"]
fn a_silent_leaf_node_moves_at_its_ping_limit_or_after_the_window() {
    leave_silent_hub(&format!("{WINDOW}ping_interval: \"200ms\""));
    leave_silent_hub("failover_after: \"1s\"");
}

fn leave_silent_hub(settings: &str) {
    let hubs = ["main", "standby"].map(|name| {
        Broker::sharded(&format!("server_name: {name}\n{WINDOW}leafnodes {{ listen: {{leaf}} }}"))
    });
    let relay = Relay::new();
    relay.forward_to(&hubs[0].address(Listener::Leaf));
    let urls =
        format!(r#"["nats://{}", "nats://{}"]"#, relay.address, hubs[1].address(Listener::Leaf));
    let remote = format!("leafnodes {{ remotes: [{{ urls: {urls}, no_randomize: true }}] }}");
    let leaf = Broker::sharded(&format!("{settings}\n{remote}"));
    for _ in 0..2 {
        await_interest(&mut leaf.client(), &mut hubs[0].client());
    }
    relay.set_flow(Direction::Out, Flow::Drop);
    relay.set_flow(Direction::Back, Flow::Drop);
    await_interest(&mut leaf.client(), &mut hubs[1].client());
    assert_eq!(counter(&leaf, "sessions_abandoned"), 1);
}

#[test]
fn a_restarted_server_gets_a_new_session() {
    for mut pair in [Pair::routes(""), Pair::gateways(""), Pair::leaf("")] {
        pair.servers[0].restart();
        pair.servers[1].await_log("Session given up");
        let [mut one, mut other] = pair.servers.each_ref().map(Broker::client);
        await_interest(&mut other, &mut one);
    }
}

fn has_no_session(hub: &Broker) -> bool {
    hub.monitor("/leafz")["leafnodes"] == 0
}

fn hub_config(users: &[&str]) -> String {
    let users: Vec<_> =
        users.iter().map(|user| format!("{{ user: {user}, password: pw }}")).collect();
    let users = users.join(", ");
    format!("{WINDOW}leafnodes {{ listen: {{leaf}}, authorization {{ users: [{users}] }} }}")
}

/// A scripted leaf node.
struct Script(TcpStream);

impl Script {
    fn connect(hub: &Broker, user: &str, password: &str, request: &str) -> Self {
        let mut script = Self(hub.dial(Listener::Leaf));
        script.line_with("INFO");
        let login = format!(r#""user":"{user}","pass":"{password}""#);
        script.send(format!(
            "CONNECT {{\"name\":\"L\",{login},\"ringmesh_session\":\"{request}\"}}\r\n"
        ));
        script
    }

    /// Starts a session that has subscribed to `x`. Returns its ticket too.
    fn start(hub: &Broker) -> (Self, String) {
        let mut script = Self::connect(hub, "ann", "pw", "new");
        let ticket = script.line_with("+OK SESSION").rsplit(' ').next().unwrap().to_owned();
        script.send("+OK SESSION 600000\r\n");
        script.send_frame(0, "LS+ x\r\nPING\r\n");
        script.line_with("PONG");
        (script, ticket)
    }

    fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.write_all(bytes.as_ref()).unwrap();
    }

    fn send_frame(&mut self, received: u64, data: &str) {
        let header = [data.len() as u64, received].map(u64::to_be_bytes).concat();
        self.send([&header, data.as_bytes()].concat());
    }

    /// Reads up to the line that contains `text`, and returns the rest of that line.
    #[track_caller]
    fn line_with(&mut self, text: &str) -> String {
        let mut input = Vec::new();
        loop {
            let mut byte = [0];
            let read = self.0.read_exact(&mut byte);
            input.push(byte[0]);
            let all = String::from_utf8_lossy(&input);
            assert!(read.is_ok(), "no {text:?} in {all:?}");
            if let Some((_, rest)) = all.split_once(text).filter(|_| byte == *b"\n") {
                return rest.trim().to_owned();
            }
        }
    }
}

#[test]
fn a_session_needs_its_secret_and_the_same_login() {
    let hub = Broker::sharded(&hub_config(&["ann", "bob"]));
    // The old connections stay open, or the session would have only a second left.
    let (script, ticket) = Script::start(&hub);
    let mut open = vec![script];
    let mut client = hub.client();
    client.publish("x", "kept");
    client.flush();
    let (place, _secret) = ticket.rsplit_once('.').unwrap();
    for (user, password, claim, error) in [
        ("ann", "wrong", format!("{ticket}.1"), "'Authorization Violation'"),
        ("bob", "pw", format!("{ticket}.1"), "'Unknown Session'"),
        ("ann", "pw", format!("{place}.00.1"), "'Unknown Session'"),
        ("ann", "pw", "60000.4000000000.00.1".to_owned(), "'Unknown Session'"),
        ("ann", "pw", "0.4000000000.00.1".to_owned(), "'Unknown Session'"),
    ] {
        assert_eq!(Script::connect(&hub, user, password, &claim).line_with("-ERR"), error);
    }
    // Consecutive connections are on different shards.
    for attempt in 1..=2 {
        let mut script = Script::connect(&hub, "ann", "pw", &format!("{ticket}.{attempt}"));
        assert_eq!(script.line_with("+OK RESUMED"), "13");
        script.send_frame(0, "");
        // The length in a frame's header begins with a zero.
        let mut first = [1];
        script.0.read_exact(&mut first).unwrap();
        assert_eq!(first, [0], "output must wait for the offset, and be framed");
        script.line_with("kept");
        open.push(script);
    }
    assert!(!hub.log().contains(&ticket));
    drop(open);
}

#[test]
fn a_wrong_offset_ends_the_session() {
    let hub = Broker::sharded(&hub_config(&["ann"]));
    let (mut script, _) = Script::start(&hub);
    script.send_frame(1 << 40, "");
    assert_eq!(script.line_with("-ERR"), "'Invalid Session Offset'");
    let (_script, ticket) = Script::start(&hub);
    let mut script = Script::connect(&hub, "ann", "pw", &format!("{ticket}.1"));
    script.line_with("+OK RESUMED");
    script.send_frame(u64::MAX, "");
    hub.await_log("the peer reports offset 4611686018427387903");
    eventually("the session to end", || has_no_session(&hub));
}

#[test]
fn a_peer_that_acknowledges_nothing_is_bounded_and_stays_connected() {
    // A link may take half of the total.
    let limits = "max_pending: 4MB, max_pending_total: 8MB";
    let hub = Broker::sharded(&format!("{limits}\n{}", hub_config(&["ann"])));
    let (mut script, ticket) = Script::start(&hub);
    let mut client = hub.client();
    let mut payload = vec![b'x'; 500_000];
    for _ in 0..40 {
        client.publish("x", &payload);
        script.line_with("LMSG x");
        script.0.read_exact(&mut payload).unwrap();
        payload.fill(b'x');
    }
    let mut script = Script::connect(&hub, "ann", "pw", &format!("{ticket}.1"));
    script.line_with("+OK RESUMED");
    script.send_frame(0, "");
    hub.await_log("bytes that did not fit the backlog");
}

#[test]
fn a_reload_that_revokes_a_peer_ends_its_session() {
    let config = |user: &str| {
        format!(
            "{WINDOW}leafnodes {{ listen: {{leaf}} }}
             accounts {{ A {{ users: [{{ user: {user}, password: pw }}] }} }}"
        )
    };
    let hub = Broker::sharded(&config("ann"));
    let (_script, ticket) = Script::start(&hub);
    hub.reload(&config("bob"));
    eventually("the session to end", || has_no_session(&hub));
    hub.reload(&config("ann"));
    let mut script = Script::connect(&hub, "ann", "pw", &format!("{ticket}.1"));
    assert_eq!(script.line_with("-ERR"), "'Unknown Session'");
}
