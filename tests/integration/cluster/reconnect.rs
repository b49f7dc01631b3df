//! A closed route's interest is dropped, and is resent when the route reconnects.
//!
//! The tests record route traffic to check how much is resent.

use std::net::TcpStream;
use std::time::Duration;

use ringmesh_test_support::client::await_interest_all;
use ringmesh_test_support::layout::on_each;
use ringmesh_test_support::relay::{Direction, Relay};
use ringmesh_test_support::{Client, Cluster, Layout, Plan, await_interest};
use ringmesh_test_support::{Kind, TIMEOUT, poll};

/// A route may reconnect to the same shard or to a different one.
fn shards() -> Vec<Layout> {
    let ours = |shards: u8| Kind::Ringmesh { shards };
    [(1, 1), (2, 2), (1, 2), (2, 1)].map(|(a, b)| Layout(vec![ours(a), ours(b)])).into()
}

/// Accounts with a user of the same name each.
const ACCOUNTS: &str = "accounts {
    calm { users: [ { user: calm, password: calm } ] }
    busy { users: [ { user: busy, password: busy } ] }
    group { users: [ { user: group, password: group } ] }
}";

/// Two nodes that reach each other by the relay only.
fn behind_relay(layout: &Layout, top: &str) -> (Cluster, Relay) {
    let relay = Relay::new();
    // The barrier ensures that the last unsubscribe propagates before the outage.
    let plan = Plan::new(layout).top("sub_barrier: cluster").top(top).each(|index, node| {
        if index == 1 {
            node.routes = vec![format!("nats://{}", relay.address)];
            // Advertise a dead address so that the first node cannot dial back.
            node.cluster = "advertise: \"127.0.0.1:1\"".to_owned();
        }
    });
    // These tests are about routes that are established anew.
    let cluster = plan.without_sessions().launch();
    relay.forward_to(cluster.route_address(0));
    cluster.await_full_mesh();
    (cluster, relay)
}

fn client(cluster: &Cluster, node: usize, user: &str) -> Client {
    cluster.client_with(node, &format!("\"user\":\"{user}\",\"pass\":\"{user}\""))
}

/// Closes all routes and waits until both nodes notice.
#[track_caller]
fn begin_outage(cluster: &Cluster, relay: &Relay) {
    relay.record();
    relay.cut();
    let alone = poll(|| (cluster.links(0).is_empty() && cluster.links(1).is_empty()).then_some(()));
    assert!(alone.is_some(), "{:?} {:?}", cluster.links(0), cluster.links(1));
}

#[track_caller]
fn end_outage(cluster: &Cluster, relay: &Relay) {
    relay.forward_to(cluster.route_address(0));
    cluster.await_full_mesh();
}

/// The recorded lines with this prefix, in both directions.
fn recorded_lines(relay: &Relay, prefix: &str) -> Vec<String> {
    let lines =
        [Direction::Out, Direction::Back].into_iter().flat_map(|direction| relay.lines(direction));
    lines.filter(|line| line.starts_with(prefix)).collect()
}

/// Polls until a request gets the no-responders status.
#[track_caller]
fn await_no_responders(client: &mut Client, subject: &str) {
    let gone = poll(|| client.has_no_responders(subject).then_some(()));
    assert!(gone.is_some(), "interest in {subject} remains");
}

#[test]
fn interest_is_dropped_in_an_outage_and_resent_after_it() {
    on_each(&shards(), |layout| {
        let (cluster, relay) = behind_relay(layout, "");
        let mut clients = cluster.clients();
        for (client, side) in clients.iter_mut().zip(["near", "far"]) {
            for number in 0..100 {
                client.subscribe(&format!("kept.{side}.{number}"));
                client.queue_subscribe(&format!("kept.{side}.job.{number}"), "workers");
            }
        }
        await_interest_all(&mut clients);
        begin_outage(&cluster, &relay);
        await_no_responders(&mut clients[0], "kept.far.1");
        await_no_responders(&mut clients[1], "kept.near.job.1");
        end_outage(&cluster, &relay);
        await_interest_all(&mut clients);
        assert_eq!(recorded_lines(&relay, "RS+ $G kept.").len(), 400, "{layout}");
        for (from, to, side) in [(0, 1, "far"), (1, 0, "near")] {
            for subject in [format!("kept.{side}.7"), format!("kept.{side}.job.7")] {
                clients[from].publish(&subject, "x");
                assert_eq!(clients[to].message().subject, subject, "{layout}");
            }
        }
    });
}

#[test]
fn changes_during_an_outage_take_effect_after_it() {
    on_each(&shards(), |layout| {
        let (cluster, relay) = behind_relay(layout, ACCOUNTS);
        let users = ["calm", "busy", "group"];
        let [mut near_calm, mut near_busy, mut near_group] =
            users.map(|user| client(&cluster, 0, user));
        let [mut calm, mut busy, mut group] = users.map(|user| client(&cluster, 1, user));
        calm.subscribe("kept.0");
        let _stays = busy.subscribe("kept.0");
        let ends = busy.subscribe("kept.1");
        group.queue_subscribe("jobs", "workers");
        for (near, far) in [
            (&mut near_calm, &mut calm),
            (&mut near_busy, &mut busy),
            (&mut near_group, &mut group),
        ] {
            await_interest(near, far);
        }
        begin_outage(&cluster, &relay);
        busy.unsubscribe(ends);
        let new = busy.subscribe("kept.2");
        group.queue_subscribe("jobs", "workers");
        busy.flush();
        group.flush();
        end_outage(&cluster, &relay);
        await_interest(&mut near_calm, &mut calm);
        await_interest(&mut near_group, &mut group);
        // Resynced interest can arrive after new interest, so probe it directly.
        let arrives = poll(|| (!near_busy.has_no_responders("kept.2")).then_some(()));
        assert!(arrives.is_some(), "{layout}");
        await_interest(&mut near_busy, &mut busy);
        assert_eq!(busy.message_of(new).subject, "kept.2");
        assert!(near_busy.request("kept.1", "?").is_no_responders(), "{layout}");
        assert!(recorded_lines(&relay, "RS+ busy kept.1").is_empty(), "{layout}");
        for line in
            ["RS+ calm kept.0", "RS+ busy kept.0", "RS+ busy kept.2", "RS+ group jobs workers 2"]
        {
            assert_eq!(recorded_lines(&relay, line).len(), 1, "{layout}: {line}");
        }
        near_calm.publish("kept.0", "x");
        assert_eq!(calm.message().subject, "kept.0");
        near_group.publish("jobs", "x");
        assert_eq!(group.message().subject, "jobs");
    });
}

#[test]
fn restarted_server_gets_a_full_sync_and_its_old_interest_is_dropped() {
    on_each(&shards(), |layout| {
        let (mut cluster, relay) = behind_relay(layout, "");
        let mut near = cluster.client(0);
        let mut old = cluster.client(1);
        near.subscribe("kept.near");
        old.subscribe("kept.far");
        await_interest(&mut near, &mut old);
        await_interest(&mut old, &mut near);
        relay.record();
        cluster.kill(1);
        cluster.restart(1);
        cluster.await_full_mesh();
        let mut new = cluster.client(1);
        await_interest(&mut new, &mut near);
        await_interest(&mut near, &mut new);
        assert_eq!(recorded_lines(&relay, "RS+ $G kept."), ["RS+ $G kept.near"], "{layout}");
        assert!(near.request("kept.far", "?").is_no_responders(), "{layout}");
        new.publish("kept.near", "x");
        assert_eq!(near.message().subject, "kept.near");
    });
}

/// Line-oriented assertions on a connection.
struct Wire(Client);

impl Wire {
    fn new(stream: TcpStream) -> Self {
        Self(Client::new(stream))
    }

    /// A peer without route pooling that adds `extension` to its INFO.
    fn peer(cluster: &Cluster, extension: &str) -> Self {
        let mut peer = Self::new(TcpStream::connect(cluster.route_address(0)).unwrap());
        let connect = "CONNECT {\"echo\":true,\"verbose\":false,\"pedantic\":false,\
            \"tls_required\":false,\"headers\":true,\"name\":\"PEER\",\"cluster\":\"mesh\"}\r\n";
        let info = "INFO {\"server_id\":\"PEER\",\"server_name\":\"peer\",\"version\":\"2.15.1\",\
            \"proto\":2,\"go\":\"rust\",\"host\":\"127.0.0.1\",\"port\":1,\"headers\":true,\
            \"max_payload\":1048576,\"cluster\":\"mesh\",\"compression\":\"off\"";
        peer.send(format!("{connect}{info}{extension}}} \r\n").as_bytes());
        peer
    }

    fn send(&mut self, bytes: &[u8]) {
        self.0.send(bytes);
    }

    /// Sends PING and returns the lines before the PONG.
    #[track_caller]
    fn flush(&mut self) -> Vec<String> {
        self.send(b"PING\r\n");
        self.lines_until("PONG")
    }

    /// Reads lines until one has this prefix.
    #[track_caller]
    fn lines_until(&mut self, prefix: &str) -> Vec<String> {
        let mut lines = Vec::new();
        while announced(&lines, prefix) == 0 {
            let line = self.0.line();
            lines.push(line.unwrap_or_else(|| panic!("the end after {lines:?}")));
        }
        lines
    }

    /// Whether more data arrives within a short timeout.
    fn receives_soon(&mut self) -> bool {
        self.0.socket().set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let has_data = self.0.socket().peek(&mut [0]).is_ok();
        self.0.socket().set_read_timeout(Some(TIMEOUT)).unwrap();
        has_data
    }

    /// Disconnects and waits until the server notices.
    #[track_caller]
    fn leave(self, cluster: &Cluster) {
        drop(self);
        let alone = poll(|| cluster.links(0).is_empty().then_some(()));
        assert!(alone.is_some(), "{:?}", cluster.links(0));
    }
}

/// A single-node cluster.
fn single_node(shards: u8) -> Cluster {
    Plan::new(&Layout(vec![Kind::Ringmesh { shards }])).launch()
}

fn announced(lines: &[String], prefix: &str) -> usize {
    lines.iter().filter(|line| line.starts_with(prefix)).count()
}

#[test]
fn every_new_route_gets_a_full_sync() {
    for shards in [1, 2] {
        for extension in ["", ",\"ringmesh\":{}"] {
            let cluster = single_node(shards);
            let mut client = cluster.client(0);
            client.subscribe("kept");
            client.flush();
            for _ in 0..2 {
                let mut peer = Wire::peer(&cluster, extension);
                peer.lines_until("RS+ $G kept");
                peer.leave(&cluster);
            }
        }
    }
}

#[test]
fn only_a_ringmesh_peer_joins_a_fence_group() {
    for (extension, expected) in [("", 0), (",\"ringmesh\":{}", 1)] {
        let cluster = single_node(1);
        let mut peer = Wire::peer(&cluster, extension);
        peer.send(b"RS+ $G fenced _js_fence_1 1\r\nRS+ $G last\r\n");
        peer.flush();
        let mut client = cluster.client(0);
        client.publish("fenced", "");
        client.publish("last", "");
        client.flush();
        let lines = peer.lines_until("RMSG $G last");
        assert_eq!(announced(&lines, "RMSG $G fenced"), expected, "{lines:?}");
    }
}

#[test]
fn cluster_barrier_waits_for_interest_resync() {
    for shards in [1, 2] {
        let layout = Layout(vec![Kind::Ringmesh { shards }]);
        let cluster = Plan::new(&layout).top("sub_barrier: cluster").launch();
        let mut other = cluster.client(0);
        other.subscribe("kept");
        other.flush();
        let mut peer = Wire::peer(&cluster, "");
        peer.lines_until("RS+ $G kept");
        peer.leave(&cluster);
        let node = &cluster.nodes[0];
        let mut client = Wire::new(node.dial_port(node.ports.client.number).unwrap());
        client.send(b"CONNECT {\"verbose\":false}\r\nPING\r\n");
        client.lines_until("PONG");
        client.send(b"SUB new 1\r\n");
        let mut peer = Wire::peer(&cluster, "");
        peer.lines_until("RS+ $G kept");
        client.send(b"PING\r\n");
        peer.lines_until("PING");
        assert!(!client.receives_soon(), "the client was answered too early");
        // One for each PING that may be in flight.
        peer.send(b"PONG\r\nPONG\r\nPONG\r\n");
        client.lines_until("PONG");
    }
}
