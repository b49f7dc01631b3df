//! JetStream on both sides of a leaf connection, with separate streams.

use serde_json::Value;

use super::hubs::HUBS;
use super::{Hub, Leaf};
use ringmesh_test_support::client::{Client, await_interest};
use ringmesh_test_support::mqtt::{Client as Device, Options};
use ringmesh_test_support::{Kind, on_each_kind};

on_each_kind! {
    an_object_is_stored_once
    an_object_reaches_the_only_store
    a_session_of_mqtt_belongs_to_one_side
}

/// A hub and a leaf node with JetStream.
struct Pair {
    hub: Hub,
    leaf: Leaf,
    _homes: [tempfile::TempDir; 2],
}

impl Pair {
    fn start(hub: Kind, leaf: Kind) -> Self {
        let homes = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let [far, near] = homes.each_ref().map(|home| {
            let mqtt = "mqtt { listen: \"127.0.0.1:-1\" }";
            format!("jetstream {{ store_dir: {:?} }}\n{mqtt}", home.path())
        });
        let hub = Hub::start(hub, "", &far);
        let leaf = hub.leaf_of(leaf, "SP", "", "", &format!("{near}\n"));
        Self { hub, leaf, _homes: homes }
    }
}

const STORE: &str = r#"{"name":"OBJ_b","subjects":["$O.b.C.>","$O.b.M.>"]}"#;

fn make_store(client: &mut Client) {
    let made = client.request("$JS.API.STREAM.CREATE.OBJ_b", STORE).text();
    assert!(made.contains("\"created\""), "{made}");
}

fn stored(client: &mut Client) -> u64 {
    let info = client.request("$JS.API.STREAM.INFO.OBJ_b", "").text();
    serde_json::from_str::<Value>(&info).unwrap()["state"]["messages"].as_u64().unwrap()
}

/// nats-server stores it on both sides.
fn an_object_is_stored_once(kind: Kind) {
    if kind == Kind::NatsServer {
        return;
    }
    for hub in HUBS {
        let pair = Pair::start(hub, kind);
        let (mut here, mut there) = (pair.hub.client(), pair.leaf.client());
        make_store(&mut here);
        make_store(&mut there);
        await_interest(&mut here, &mut there);
        assert!(there.request("$O.b.C.x", "one").text().contains("\"seq\":1"));
        await_interest(&mut there, &mut here);
        assert_eq!((stored(&mut here), stored(&mut there)), (0, 1));
        if hub != Kind::NatsServer {
            assert!(here.request("$O.b.C.x", "two").text().contains("\"seq\":1"));
            await_interest(&mut here, &mut there);
            assert_eq!((stored(&mut here), stored(&mut there)), (1, 1));
        }
    }
}

/// Clients publish objects without a domain prefix.
fn an_object_reaches_the_only_store(kind: Kind) {
    for hub in HUBS {
        let pair = Pair::start(hub, kind);
        let (mut here, mut there) = (pair.hub.client(), pair.leaf.client());
        make_store(&mut here);
        await_interest(&mut here, &mut there);
        assert!(there.request("$O.b.C.x", "one").text().contains("\"seq\":1"));
        assert_eq!(stored(&mut here), 1);
    }
}

/// nats-server differs: the same client id takes over the connection on the other side.
fn a_session_of_mqtt_belongs_to_one_side(kind: Kind) {
    if kind == Kind::NatsServer {
        return;
    }
    for hub in HUBS {
        let pair = Pair::start(hub, kind);
        let (mut here, mut there) = (pair.hub.client(), pair.leaf.client());
        if hub != Kind::NatsServer {
            // Create interest in every subject.
            here.subscribe(">");
            there.subscribe(">");
        }
        await_interest(&mut here, &mut there);
        let options = Options::persistent("same");
        let mut far = Device::connect(&pair.hub.broker, &options);
        far.subscribe("far", 1);
        let mut near = Device::connect(&pair.leaf.broker, &options);
        near.subscribe("near", 1);
        await_interest(&mut there, &mut here);
        await_interest(&mut here, &mut there);
        far.expect_nothing();
        near.publish("far", "x", (1, 1));
        near.expect("PUBACK 1");
        near.expect_nothing();
        far.expect("PUBLISH far x qos 1 id 1");
        far.acknowledge(0x40, 1);
        far.disconnect();
        near.disconnect();
        // Each session resumes its own subscriptions.
        let (mut far, far_was_there) = Device::resume(&pair.hub.broker, &options);
        let (mut near, near_was_there) = Device::resume(&pair.leaf.broker, &options);
        assert!(far_was_there && near_was_there);
        far.publish("near", "y", (1, 2));
        far.expect("PUBACK 2");
        far.expect_nothing();
        near.expect("PUBLISH near y qos 1 id 1");
    }
}
