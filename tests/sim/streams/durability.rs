//! Scenarios for volumes, deposed leaders, watchers, mirrors and MQTT sessions.

use std::time::Duration;

use ringmesh_ring::sim::Faults;
use serde_json::{Value, json};

use super::actors::{Device, Exchange, MQTT_STREAMS, Watcher};
use super::model::{Ack, Consumer, Kind, Spec, Stream};
use super::nemesis::{self, Fault};
use super::plan::Plan;
use super::request::Request;
use super::scenarios::{depose, start};
use super::world::World;
use super::{audit, episodes, workload};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

pub fn add_stream(world: &mut World, kind: Kind, replicas: usize, is_memory: bool) -> usize {
    let index = add_to_model(world, kind, replicas, is_memory);
    audit::create(world, index);
    index
}

pub fn add_to_model(world: &mut World, kind: Kind, replicas: usize, is_memory: bool) -> usize {
    let index = world.streams.len();
    let spec = Spec { kind, max_msgs: None, is_memory, is_compressed: false, replicas };
    world.streams.push(Stream::new(format!("S{index}"), spec));
    index
}

pub fn store(world: &mut World, index: usize, count: usize) {
    for _ in 0..count {
        let messages = &mut world.streams[index].messages;
        messages.new_write(0, 0, &mut world.rng).has_id = true;
        let request = Request::Publish(messages.writes.len() - 1);
        audit::insist(world, index, &request);
    }
}

pub fn leader_of(world: &mut World, index: usize) -> usize {
    let info = audit::insist(world, index, &Request::Info);
    info["cluster"]["leader"].as_str().unwrap()[1..].parse().unwrap()
}

fn api(world: &mut World, subject: String, body: Value) -> Value {
    audit::insist(world, 0, &Request::Api(subject, body))
}

/// Moves the leader of a stream that the model does not have.
fn lead(world: &mut World, stream: &str, server: usize) {
    let name = world.machines[server].name.clone();
    while api(world, format!("STREAM.INFO.{stream}"), Value::Null)["cluster"]["leader"] != name {
        let body = json!({ "placement": { "preferred": name } });
        world.call(0, Request::Api(format!("STREAM.LEADER.STEPDOWN.{stream}"), body));
        world.run_for(300 * MILLISECOND);
    }
}

pub fn await_actors(world: &mut World, timeout: Duration) {
    audit::within(world, timeout, |world| world.actors.caught_up(world, |_| true));
}

/// Restarts a server with an empty volume, or with its own again.
fn swap_volume(world: &mut World, server: usize, is_mounted: bool) {
    world.kill(server, false);
    world.machines[server].set_mounted(is_mounted);
    world.machines[server].start(&mut world.sim);
}

#[test]
#[ignore = "slow"]
fn a_delayed_publish_is_not_stored_in_a_namesake() {
    let (mut world, _) = start();
    let index = add_stream(&mut world, Kind::Log, 1, false);
    let holder = leader_of(&mut world, index);
    let config = audit::insist(&mut world, index, &Request::Info)["config"].clone();
    // An election during the stall would take so long that the route is closed.
    let placement = json!({ "placement": { "preferred": world.machines[holder].name } });
    world.call(0, Request::System("META.LEADER.STEPDOWN", placement));
    let origin = (holder + 1) % 3;
    world.send_to(origin, index, Request::Info);
    world.run_for(SECOND);
    let (from, to) = (world.machines[origin].ip, world.machines[holder].ip);
    world.sim.world().partition_one_way(from, to);
    world.streams[index].messages.new_write(0, 0, &mut world.rng);
    world.send_to(origin, index, Request::Publish(0));
    world.run_for(50 * MILLISECOND);
    let call = |world: &mut World, operation: &str, body: &Value| {
        let request = Request::Api(format!("STREAM.{operation}.S{index}"), body.clone());
        let call = world.send_to(holder, 0, request);
        world.await_response(call);
        world.calls[call].outcome.clone().unwrap().unwrap()
    };
    call(&mut world, "DELETE", &Value::Null);
    let created = call(&mut world, "CREATE", &config);
    assert_eq!(created["cluster"]["leader"], world.machines[holder].name);
    world.sim.world().heal(from, to);
    world.run_for(2 * SECOND);
    let info = call(&mut world, "INFO", &Value::Null);
    assert_eq!(info["state"]["last_seq"], 0, "the new stream has the old one's message");
}

#[test]
#[ignore = "slow"]
fn requests_are_answered_after_a_restart_with_fewer_shards() {
    let (mut world, _) = start();
    let restart = |world: &mut World, shards: usize| {
        world.kill(0, false);
        world.machines[0].start_with_shards(&mut world.sim, shards);
    };
    restart(&mut world, 4);
    world.run_for(5 * SECOND);
    let streams: Vec<_> = (0..9).map(|_| add_stream(&mut world, Kind::Log, 1, false)).collect();
    restart(&mut world, 1);
    // Some of these requests leave when the server is back, but before the catalog has its new
    // number of shards.
    let mut calls = Vec::new();
    for round in 0..16 {
        calls.extend(streams.iter().map(|index| world.send_to(1, *index, Request::Info)));
        world.run_for(round * round * MILLISECOND);
    }
    world.run_for(5 * SECOND);
    for call in calls {
        let outcome = &world.calls[call].outcome;
        assert!(matches!(outcome, Some(Ok(_))), "request {call} gets no response, but {outcome:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_replica_whose_last_block_is_corrupt_elects_no_leader() {
    let (mut world, _) = start();
    let index = add_stream(&mut world, Kind::Log, 3, false);
    store(&mut world, index, 3);
    let leader = leader_of(&mut world, index);
    let (corrupt, behind) = ((leader + 1) % 3, (leader + 2) % 3);
    world.kill(behind, false);
    world.run_for(2 * SECOND);
    let before = world.machines[corrupt].wal_files();
    store(&mut world, index, 1);
    [leader, corrupt].into_iter().for_each(|server| world.kill(server, false));
    // The first byte that has changed is in the block with that write.
    for ((path, old), (_, new)) in before.iter().zip(world.machines[corrupt].wal_files()) {
        if let Some(at) = old.iter().zip(new).position(|(old, new)| *old != new) {
            world.machines[corrupt].disk.damage(path, at + 60);
        }
    }
    world.machines[corrupt].faults.is_corrupt = true;
    world.machines.iter_mut().for_each(|machine| machine.faults.has_corrupt_peer = true);
    [corrupt, behind].into_iter().for_each(|server| world.machines[server].start(&mut world.sim));
    world.run_for(10 * SECOND);
    let call = world.send_to(behind, 0, Request::Api(format!("STREAM.INFO.S{index}"), Value::Null));
    world.await_response(call);
    let outcome = &world.calls[call].outcome;
    let last_seq = outcome.iter().flatten().map(|info| &info["state"]["last_seq"]).next();
    assert_ne!(last_seq, Some(&json!(3)), "the stream continues without the last write");
    audit::await_health(&mut world);
    assert_eq!(audit::insist(&mut world, index, &Request::Info)["state"]["last_seq"], 4);
}

#[test]
#[ignore = "slow"]
fn a_returning_volume_wins() {
    let (mut world, _) = start();
    let index = add_stream(&mut world, Kind::Log, 1, false);
    store(&mut world, index, 5);
    let server = leader_of(&mut world, index);
    for is_mounted in [false, true] {
        swap_volume(&mut world, server, is_mounted);
        audit::await_health(&mut world);
        world.run_for(2 * SECOND);
    }
    audit::check(&mut world, server);
}

#[test]
#[ignore = "slow"]
fn two_histories_wait_for_the_operator() {
    let (mut world, _) = start();
    let index = add_stream(&mut world, Kind::Log, 1, false);
    store(&mut world, index, 5);
    let server = leader_of(&mut world, index);
    world.streams[index].relax();
    swap_volume(&mut world, server, false);
    audit::await_health(&mut world);
    store(&mut world, index, 1);
    world.run_for(SECOND);
    swap_volume(&mut world, server, true);
    world.run_for(5 * SECOND);
    let problem = audit::healthy_reports(&mut world).err().unwrap();
    assert!(problem.contains("two histories"), "{problem}");
    audit::insist(&mut world, index, &Request::RemovePeer(format!("n{server}")));
    audit::await_health(&mut world);
    assert_eq!(audit::insist(&mut world, index, &Request::Info)["state"]["messages"], 5);
}

#[test]
#[ignore = "slow"]
fn a_majority_of_absent_volumes_loses_nothing() {
    let (mut world, leader) = start();
    let (behind, other) = ((leader + 1) % 3, (leader + 2) % 3);
    world.kill(behind, false);
    store(&mut world, 0, 5);
    for is_mounted in [false, true] {
        swap_volume(&mut world, leader, is_mounted);
        swap_volume(&mut world, other, is_mounted);
        world.machines[behind].start(&mut world.sim);
        world.run_for(8 * SECOND);
    }
    audit::check(&mut world, leader);
}

#[test]
#[ignore = "slow"]
fn a_majority_serves_beside_a_hung_disk() {
    let (mut world, leader) = start();
    world.actors.watchers.push(Watcher::new(&world, 0, SECOND));
    world.machines[leader].disk.set_stalled(true);
    for _ in 0..3 {
        episodes::expect_progress(&mut world);
        world.run_for(2 * SECOND);
    }
    assert_ne!(leader_of(&mut world, 0), leader);
}

/// The leader has a request that outlasts its pause, during which its successor confirms the ack.
fn pause_the_leader(is_push: bool) {
    let (mut world, leader) = start();
    let mut consumer = Consumer::new("B".into(), None, None);
    consumer.is_push = is_push;
    world.streams[0].consumers.push(consumer);
    audit::insist(&mut world, 0, &Request::CreateConsumer(1));
    let request = if is_push { Request::Listen(1) } else { Request::LongPull(1) };
    world.send_to(leader, 0, request);
    world.run_for(100 * MILLISECOND);
    let (.., delivery) = world.deliveries.pop_front().unwrap();
    world.pause(leader);
    depose(
        &mut world,
        leader,
        &Request::Ack { consumer: 1, delivery, ack: Ack::Done, removal: None },
    );
    world.send_to((leader + 1) % 3, 0, Request::ConsumerInfo(1));
    world.run_for(2 * SECOND);
    world.resume(leader);
    world.run_for(SECOND);
    assert!(world.deliveries.is_empty(), "a message is delivered after its ack");
}

#[test]
#[ignore = "slow"]
fn a_paused_leader_redelivers_to_no_long_pull() {
    pause_the_leader(false);
}

#[test]
#[ignore = "slow"]
fn a_paused_leader_redelivers_to_no_push_subscriber() {
    pause_the_leader(true);
}

#[test]
#[ignore = "slow"]
fn a_failed_store_delivers_new_messages_but_redelivers_none() {
    let (mut world, _) = start();
    let index = add_stream(&mut world, Kind::Log, 1, false);
    world.streams[index].consumers.push(Consumer::new("B".into(), None, Some(3)));
    audit::insist(&mut world, index, &Request::CreateConsumer(0));
    store(&mut world, index, 2);
    let server = leader_of(&mut world, index);
    // Returns the sequences and the delivery counts, and leaves the messages to their ack waits.
    let pull = |world: &mut World, batch| -> Vec<_> {
        world.send_to(server, index, Request::Pull { consumer: 0, batch });
        world.run_for(2 * SECOND);
        world.deliveries.drain(..).map(|(.., delivery)| (delivery.seq, delivery.count)).collect()
    };
    assert_eq!(pull(&mut world, 1), [(1, 1)]);

    world.machines[server].faults.has_failed = true;
    world.machines[server].disk.set_error_rate(10_000);
    workload::publish(&mut world, 0);
    world.run_for(SECOND);
    world.machines[server].disk.set_error_rate(0);
    let while_failed = [pull(&mut world, 2), pull(&mut world, 2)];

    world.kill(server, false);
    audit::await_health(&mut world);
    assert_eq!(pull(&mut world, 2), [(1, 2), (2, 1)]);
    assert_eq!(while_failed, [vec![(2, 1)], vec![]]);
}

#[test]
fn a_standalone_server_with_a_failed_store_refuses_to_change_its_catalog_and_sleeps() {
    let mut plan = Plan { shards_max: 1, ..Plan::standalone(0) };
    plan.world.faults = Faults::NONE;
    let mut world = World::start(&plan);
    let index = add_stream(&mut world, Kind::Log, 1, false);
    // The catalog's copy of this consumer is still due when the store fails.
    world.streams[index].consumers.push(Consumer::new("A".into(), None, None));
    audit::insist(&mut world, index, &Request::CreateConsumer(0));
    world.machines[0].faults.has_failed = true;
    world.machines[0].disk.set_error_rate(10_000);
    workload::publish(&mut world, index);
    world.run_for(3 * SECOND);

    let outcome = world.call(index, Request::Api("STREAM.DELETE.S0".into(), Value::Null));
    assert_eq!(outcome, Some(Err(10_047)));
    world.run_for(SECOND);
    assert_eq!(api(&mut world, "STREAM.NAMES".into(), Value::Null)["streams"], json!(["S0"]));
}

#[test]
fn a_follower_that_is_cut_off_does_not_go_back() {
    let (mut world, leader) = start();
    let follower = (leader + 1) % 3;
    world.run_for(2 * SECOND);
    nemesis::partition(&mut world, Fault::Isolate, follower);
    world.avoided = Some(follower);
    store(&mut world, 0, 3);
    world.send_to(follower, 0, Request::DirectGet(0));
    world.run_for(2 * SECOND);
}

#[test]
#[ignore = "slow"]
fn a_restarted_follower_does_not_go_back() {
    let (mut world, leader) = start();
    let follower = (leader + 1) % 3;
    world.run_for(SECOND);
    world.kill(follower, false);
    store(&mut world, 0, 3);
    nemesis::partition(&mut world, Fault::Isolate, follower);
    world.machines[follower].start(&mut world.sim);
    for _ in 0..16 {
        world.run_for(500 * MILLISECOND);
        world.send_to(follower, 0, Request::DirectGet(0));
    }
}

#[test]
fn a_watcher_continues_at_once_after_a_step_down() {
    let (mut world, _) = start();
    world.actors.watchers.push(Watcher::new(&world, 0, 5 * SECOND));
    await_actors(&mut world, SECOND);
    audit::insist(&mut world, 0, &Request::StepDown);
    world.run_for(300 * MILLISECOND);
    store(&mut world, 0, 1);
    await_actors(&mut world, SECOND);
}

/// No protocol can tell whether a crashed leader has sent a delivery. With `max_deliver: 1` it is
/// not repeated, so the message must stay in the stream, and below the ack floor.
#[test]
#[ignore = "slow"]
fn a_single_delivery_that_a_crash_interrupts_is_not_repeated_and_not_acknowledged() {
    for micros in [300, 900, 1_500, 2_100] {
        let (mut world, leader) = start();
        world.streams[0].consumers.push(Consumer::new("B".into(), None, Some(1)));
        audit::insist(&mut world, 0, &Request::CreateConsumer(1));
        world.send_to(leader, 0, Request::LongPull(1));
        world.run_for(Duration::from_micros(micros));
        world.kill(leader, false);
        audit::insist(&mut world, 0, &Request::Get(1));
        world.send(0, Request::LongPull(1));
        world.run_for(2 * SECOND);
        let info = audit::insist(&mut world, 0, &Request::ConsumerInfo(1));
        assert!(world.deliveries.len() <= 1);
        assert_eq!(
            (&info["delivered"]["stream_seq"], &info["ack_floor"]["stream_seq"]),
            (&json!(1), &json!(0))
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_mirror_stops_at_sequences_that_its_origin_has_reused() {
    let (mut world, _) = start();
    let origin = add_stream(&mut world, Kind::Log, 1, true);
    let mirror = add_stream(&mut world, Kind::Mirror(origin), 3, false);
    world.actors.watchers.push(Watcher::new(&world, mirror, SECOND));
    store(&mut world, origin, 3);
    await_actors(&mut world, 5 * SECOND);
    let server = leader_of(&mut world, origin);
    world.kill(server, false);
    audit::await_health(&mut world);
    store(&mut world, origin, 5);
    world.run_for(12 * SECOND);
    let info = audit::insist(&mut world, mirror, &Request::Info);
    assert_eq!(info["state"]["last_seq"], 3);
    assert_eq!(info["mirror"]["error"]["err_code"], 10029);
}

/// Runs until all devices are idle.
fn run_until_idle(world: &mut World, devices: &mut [&mut Device]) {
    for round in 0.. {
        assert!(round < 2_000, "an MQTT client keeps waiting");
        world.run_for(10 * MILLISECOND);
        devices.iter_mut().for_each(|device| device.poll(world));
        if round > 20 && devices.iter().all(|device| device.is_idle()) {
            return;
        }
    }
}

/// A cluster whose MQTT streams are all led by `n0`.
fn start_mqtt() -> World {
    let (mut world, _) = start();
    // A server's first client waits for the metadata leader and for all routes.
    for server in 0..3 {
        run_until_idle(
            &mut world,
            &mut [&mut Device::new(["a", "b", "c"][server], Some(server), None)],
        );
    }
    for stream in MQTT_STREAMS {
        lead(&mut world, stream, 0);
    }
    world
}

fn exchange(world: &mut World) -> &mut Exchange {
    world.actors.mqtt.as_mut().unwrap()
}

/// Holds what `n1` sends to `n0`, or lets it pass.
fn delay(world: &World, is_held: bool) {
    let (from, to) = (world.machines[1].ip, world.machines[0].ip);
    if is_held {
        world.sim.world().partition_one_way(from, to)
    } else {
        world.sim.world().heal(from, to)
    }
}

#[test]
#[ignore = "slow"]
fn an_mqtt_subscription_survives_a_failover_during_subscribe() {
    let mut world = start_mqtt();
    lead(&mut world, "$MQTT_sess", 1);
    let mut mqtt = Exchange::new();
    mqtt.subscriber.home = Some(1);
    let filter = mqtt.subscriber.wanted.take();
    run_until_idle(&mut world, &mut [&mut mqtt.subscriber]);
    // The record is saved, and the request for the consumer is lost with both servers.
    world.pause(0);
    mqtt.subscriber.wanted = filter;
    mqtt.subscriber.subscribe();
    world.run_for(200 * MILLISECOND);
    (0..2).for_each(|server| world.kill(server, false));
    audit::await_health(&mut world);
    run_until_idle(&mut world, &mut [&mut mqtt.subscriber]);
    mqtt.publish(1);
    world.actors.mqtt = Some(mqtt);
    await_actors(&mut world, 5 * SECOND);
}

#[test]
#[ignore = "slow"]
fn a_delayed_qos_2_message_does_not_take_the_place_of_the_next() {
    let mut world = start_mqtt();
    let mut mqtt = Exchange::new();
    mqtt.subscriber.home = Some(0);
    mqtt.publisher.home = Some(1);
    world.actors.mqtt = Some(mqtt);
    await_actors(&mut world, 5 * SECOND);
    delay(&world, true);
    exchange(&mut world).publish(2);
    world.run_for(50 * MILLISECOND);
    exchange(&mut world).publisher.home = Some(2);
    exchange(&mut world).publisher.drop_connection();
    await_actors(&mut world, 3 * SECOND);
    delay(&world, false);
    world.run_for(2 * SECOND);
    let staged = api(&mut world, "STREAM.INFO.$MQTT_qos2in".into(), Value::Null);
    assert_eq!(staged["state"]["messages"], 1, "the first write arrives late");
    exchange(&mut world).publish(2);
    await_actors(&mut world, 5 * SECOND);
}

/// A route holds the first delivery of a QoS 2 message to a subscriber on `n0`, and the leader of
/// its stream changes.
fn hold_a_qos_2_delivery() -> World {
    let mut world = start_mqtt();
    for stream in ["sess", "rmsgs", "qos2in", "out"] {
        lead(&mut world, &format!("$MQTT_{stream}"), 2);
    }
    lead(&mut world, "$MQTT_msgs", 1);
    let mut mqtt = Exchange::new();
    mqtt.subscriber.home = Some(0);
    mqtt.publisher.home = Some(2);
    world.actors.mqtt = Some(mqtt);
    await_actors(&mut world, 5 * SECOND);
    delay(&world, true);
    exchange(&mut world).publish(2);
    world.run_for(100 * MILLISECOND);
    let body = json!({ "placement": { "preferred": "n2" } });
    world.send_to(2, 0, Request::Api("STREAM.LEADER.STEPDOWN.$MQTT_msgs".into(), body));
    world
}

/// The subscriber gets the held message from `server`, before the first delivery arrives.
fn overtake_a_qos_2_delivery(server: usize) {
    let mut world = hold_a_qos_2_delivery();
    let move_to = |world: &mut World, server| {
        let subscriber = &mut exchange(world).subscriber;
        if subscriber.home.replace(server) != Some(server) {
            subscriber.drop_connection();
        }
        await_actors(world, 5 * SECOND);
        world.run_for(200 * MILLISECOND);
    };
    move_to(&mut world, server);
    move_to(&mut world, 0);
    delay(&world, false);
    world.run_for(2 * SECOND);
    exchange(&mut world).publish(2);
    await_actors(&mut world, SECOND);
}

#[test]
#[ignore = "slow"]
fn an_overtaken_qos_2_delivery_is_dropped() {
    overtake_a_qos_2_delivery(0);
}

#[test]
#[ignore = "slow"]
fn a_qos_2_delivery_for_an_earlier_connection_is_dropped() {
    overtake_a_qos_2_delivery(2);
}

#[test]
#[ignore = "slow"]
fn a_stale_qos_2_delivery_that_was_the_only_one_is_repeated_at_once() {
    let mut world = hold_a_qos_2_delivery();
    world.run_for(200 * MILLISECOND);
    exchange(&mut world).publish(2);
    world.run_for(200 * MILLISECOND);
    let waiting = exchange(&mut world).caught_up();
    assert_eq!(waiting.unwrap_err(), "MQTT message 0 does not arrive");
    delay(&world, false);
    await_actors(&mut world, 200 * MILLISECOND);
}

/// A subscriber on `n0` and a publisher on `publisher`, who have exchanged two messages. `n1` leads
/// `$MQTT_msgs`, and `n2` the other streams. Only the caller polls the exchange.
fn start_exchange(publisher: usize) -> (World, Exchange) {
    let mut world = start_mqtt();
    for stream in ["sess", "rmsgs", "qos2in", "out"] {
        lead(&mut world, &format!("$MQTT_{stream}"), 2);
    }
    lead(&mut world, "$MQTT_msgs", 1);
    let mut mqtt = Exchange::new();
    mqtt.subscriber.home = Some(0);
    mqtt.publisher.home = Some(publisher);
    run_until_idle(&mut world, &mut [&mut mqtt.subscriber, &mut mqtt.publisher]);
    (0..2).for_each(|_| mqtt.publish(2));
    run_until_idle(&mut world, &mut [&mut mqtt.subscriber, &mut mqtt.publisher]);
    (world, mqtt)
}

/// Lets the devices finish, and checks that every message has arrived once.
fn finish_exchange(mut world: World, mqtt: Exchange) {
    world.actors.mqtt = Some(mqtt);
    audit::await_health(&mut world);
    world.run_for(5 * SECOND);
    exchange(&mut world).publish(2);
    await_actors(&mut world, 5 * SECOND);
}

#[test]
#[ignore = "slow"]
fn a_qos_2_redelivery_that_its_pubrel_has_overtaken_is_dropped() {
    let (mut world, mut mqtt) = start_exchange(2);
    mqtt.publish(2);
    run_until_idle(&mut world, &mut [&mut mqtt.publisher]);
    // The subscriber takes longer than `ack_wait`, and the route holds the redelivery.
    world.run_for(1600 * MILLISECOND);
    delay(&world, true);
    world.run_for(400 * MILLISECOND);
    let body = json!({ "placement": { "preferred": "n2" } });
    world.send_to(2, 0, Request::Api("STREAM.LEADER.STEPDOWN.$MQTT_msgs".into(), body));
    world.run_for(100 * MILLISECOND);
    run_until_idle(&mut world, &mut [&mut mqtt.subscriber]);
    delay(&world, false);
    finish_exchange(world, mqtt);
}

#[test]
#[ignore = "slow"]
fn a_qos_2_message_keeps_its_packet_id_on_another_server() {
    let (mut world, mut mqtt) = start_exchange(2);
    mqtt.publish(2);
    run_until_idle(&mut world, &mut [&mut mqtt.publisher]);
    // The server never reads the PUBREC.
    world.pause(0);
    mqtt.poll(&mut world);
    world.kill(0, false);
    mqtt.subscriber.home = Some(2);
    finish_exchange(world, mqtt);
}

#[test]
#[ignore = "slow"]
fn a_pubrel_that_is_repeated_after_the_duplicate_window_stores_nothing() {
    let (mut world, mut mqtt) = start_exchange(0);
    mqtt.subscriber.home = Some(2);
    mqtt.subscriber.drop_connection();
    run_until_idle(&mut world, &mut [&mut mqtt.subscriber]);
    // The message is stored, but its publisher's server does not learn that, and leaves it staged.
    delay(&world, true);
    mqtt.publish(2);
    for _ in 0..20 {
        world.run_for(10 * MILLISECOND);
        mqtt.poll(&mut world);
    }
    assert_eq!(mqtt.caught_up().unwrap_err(), "the MQTT publisher waits");
    world.kill(0, false);
    delay(&world, false);
    world.run_for(130 * SECOND);
    lead(&mut world, "$MQTT_msgs", 2);
    finish_exchange(world, mqtt);
}

#[test]
#[ignore = "slow"]
fn a_repeated_retained_write_does_not_revive_a_cleared_topic() {
    let mut world = start_mqtt();
    let mut early = Device::new("early", Some(1), None);
    let mut late = Device::new("late", Some(2), None);
    run_until_idle(&mut world, &mut [&mut early, &mut late]);
    // The write is lost with the leader, and its server is too busy to repeat it in time.
    world.pause(0);
    early.publish("r", "old", 0, true);
    world.run_for(50 * MILLISECOND);
    world.pause(1);
    world.kill(0, false);
    world.machines[0].start(&mut world.sim);
    late.publish("r", "", 1, true);
    run_until_idle(&mut world, &mut [&mut late]);
    world.run_for(3 * SECOND);
    world.resume(1);
    audit::await_health(&mut world);
    world.run_for(4 * SECOND);
    let mut reader = Device::new("reader", Some(2), Some("r"));
    run_until_idle(&mut world, &mut [&mut reader]);
    run_until_idle(&mut world, &mut [&mut reader]);
    assert_eq!(reader.received, [""; 0]);
}

#[test]
#[ignore = "slow"]
fn a_source_of_a_work_queue_loses_nothing_when_either_leader_fails() {
    let (mut world, _) = start();
    let origin = add_stream(&mut world, Kind::Outbox, 3, false);
    let copy = add_stream(&mut world, Kind::Source(origin), 3, false);
    world.actors.watchers.push(Watcher::new(&world, copy, SECOND));
    for index in [origin, copy] {
        let leader = leader_of(&mut world, index);
        (0..5).for_each(|_| _ = workload::publish(&mut world, origin));
        world.run_for(3 * MILLISECOND);
        world.kill(leader, true);
        episodes::expect_progress(&mut world);
        audit::await_health(&mut world);
    }
}
