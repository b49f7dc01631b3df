//! An ordered consumer, which reads a stream, or a mirror or source of it.
//!
//! Like the official clients, it recreates its consumer after a gap in the consumer sequence, a
//! heartbeat that shows one, a status, two missed heartbeats or a reconnect. What it hands to the
//! application must be the origin's messages: in order, once, and without a gap.

use std::time::Duration;

use ringmesh_ring::Time;
use serde_json::json;

use super::super::client::{Client, Message, Response};
use super::super::model::{Kind, Span};
use super::super::world::World;
use super::BACKOFF;

pub struct Watcher {
    stream: usize,
    /// The stream whose messages it must see.
    origin: usize,
    heartbeat: Duration,
    client: Option<Client>,
    /// The subscription of the current consumer. The request for that has the next number.
    number: Option<usize>,
    consumer_seq: u64,
    stream_seq: u64,
    origin_seq: u64,
    /// When to create a new consumer.
    deadline: Time,
    /// What it has read from a stream of dead letters, which its owner checks.
    pub letters: Vec<Response>,
}

impl Watcher {
    pub fn new(world: &World, stream: usize, heartbeat: Duration) -> Self {
        Self {
            stream,
            origin: world.streams[stream].spec.kind.origin().unwrap_or(stream),
            heartbeat,
            client: None,
            number: None,
            consumer_seq: 0,
            stream_seq: 0,
            origin_seq: 0,
            deadline: world.now(),
            letters: Vec::new(),
        }
    }

    pub fn needs(&self, is_available: impl Fn(usize) -> bool) -> bool {
        is_available(self.stream) && is_available(self.origin)
    }

    pub fn is_checked(&self, world: &World) -> bool {
        self.needs(|index| world.streams[index].is_strict() && !world.streams[index].is_in_doubt)
    }

    pub fn caught_up(&self, world: &World) -> Result<(), String> {
        let messages = &world.streams[self.origin].messages;
        let (name, last) = (&world.streams[self.stream].name, messages.last_seq.latest());
        let is_done = self.origin_seq >= last || messages.may_be_deleted(last);
        is_done
            .then_some(())
            .ok_or_else(|| format!("the watcher of {name} is at {} of {last}", self.origin_seq))
    }

    pub fn poll(&mut self, world: &mut World) {
        if world.reconnect(&mut self.client) {
            self.number = None;
            self.deadline = world.now();
        }
        let Some(client) = &mut self.client else { return };
        let mut responses = Vec::new();
        client.read(&mut responses);
        responses.iter().for_each(|response| self.on_response(world, response));
        if self.deadline <= world.now() {
            self.create(world);
        }
    }

    fn create(&mut self, world: &mut World) {
        self.stop(world.now() + 2 * self.heartbeat);
        let number = 2 * usize::try_from(world.next_tick()).unwrap();
        let (Some(client), stream) = (&self.client, &world.streams[self.stream].name) else {
            return;
        };
        let config = json!({
            "name": format!("W{number}"),
            "deliver_subject": format!("watch.{number}"),
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": self.stream_seq + 1,
            "ack_policy": "none",
            "max_deliver": 1,
            "flow_control": true,
            "idle_heartbeat": self.heartbeat.as_nanos(),
            "inactive_threshold": 3 * self.heartbeat.as_nanos(),
            "mem_storage": true,
            "num_replicas": 1,
        });
        let body = json!({ "stream_name": stream, "config": config });
        client.listen(number, &format!("watch.{number}"));
        let subject = format!("$JS.API.CONSUMER.CREATE.{stream}.W{number}");
        client.request(number + 1, &Message::new(subject, body.to_string()));
        self.number = Some(number);
        self.consumer_seq = 0;
        world.coverage.count("ordered consumers");
    }

    /// Leaves the current consumer, and creates the next one at `retry_at`.
    fn stop(&mut self, retry_at: Time) {
        if let (Some(client), Some(number)) = (&self.client, self.number.take()) {
            client.unsubscribe(number);
        }
        self.deadline = retry_at;
    }

    fn on_response(&mut self, world: &mut World, response: &Response) {
        let (Some(number), now) = (self.number, world.now()) else { return };
        if response.request == number + 1 && response.is_error() {
            self.stop(now + BACKOFF);
        }
        if response.request != number {
            return;
        }
        self.deadline = now + 2 * self.heartbeat;
        let last = response.header("Nats-Last-Consumer").map(|last| last.parse().unwrap());
        match (response.status, response.reply.as_deref()) {
            (None, Some(reply)) => {
                let token = |at| reply.split('.').nth(at).unwrap().parse::<u64>().unwrap();
                if token(6) != self.consumer_seq + 1 {
                    return self.stop(now);
                }
                self.consumer_seq += 1;
                self.on_message(world, token(5), response);
            }
            (Some(100), reply) if last.is_none_or(|last: u64| last == self.consumer_seq) => {
                let to = reply.or_else(|| response.header("Nats-Consumer-Stalled"));
                if let (Some(client), Some(to)) = (&self.client, to) {
                    client.publish("", &Message::new(to, ""));
                }
            }
            _ => self.stop(now),
        }
    }

    fn on_message(&mut self, world: &mut World, stream_seq: u64, response: &Response) {
        if world.streams[self.stream].spec.kind == Kind::DeadLetters {
            self.stream_seq = stream_seq;
            return self.letters.push(response.clone());
        }
        let name = world.streams[self.stream].name.clone();
        let source = response.header("Nats-Stream-Source");
        let seq =
            source.map_or(stream_seq, |text| text.split(' ').nth(1).unwrap().parse().unwrap());
        assert!(
            seq > self.origin_seq,
            "the watcher of {name} gets {seq} after {}",
            self.origin_seq
        );
        let span = Span { sent: 0, received: world.next_tick() };
        let origin = &mut world.streams[self.origin];
        for skipped in self.origin_seq + 1..seq {
            // Only its copy removes a message from an outbox.
            let is_removed =
                origin.spec.kind != Kind::Outbox && origin.messages.may_be_removed(skipped);
            assert!(is_removed, "the watcher of {name} has missed message {skipped}");
        }
        origin.messages.on_found(span, seq, &response.subject, &response.payload);
        self.stream_seq = stream_seq;
        self.origin_seq = seq;
        world.coverage.count(if self.stream == self.origin { "watched" } else { "copied" });
    }
}
