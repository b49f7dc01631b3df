//! Client-visible effects of rate limit, replay and sourcing options, on nats-server and Ringmesh.

#![allow(clippy::disallowed_methods, reason = "real servers have the real time")]

use std::time::{Duration, Instant};

use async_nats::{Client, Subscriber};
use futures_util::StreamExt;
use ringmesh_test_support::{Broker, Kind, TIMEOUT, on_each_kind};
use serde_json::{Value, json};

on_each_kind! {
    rate_limit_throttles_delivery
    original_replay_preserves_message_timing
    other_subscribers_do_not_disturb_stream_sourcing
    a_source_takes_its_messages_from_a_work_queue
}

/// A JetStream server and one client.
struct Site {
    client: Client,
    broker: Broker,
    _store: tempfile::TempDir,
}

impl Site {
    async fn start(kind: Kind) -> Self {
        let store = tempfile::tempdir().unwrap();
        let broker = Broker::start(kind, &["-js", "-sd", store.path().to_str().unwrap()]);
        let client = connect(&broker).await;
        Self { client, broker, _store: store }
    }

    /// Starts a cluster member with its own JetStream domain; `peer` is another member's port.
    async fn start_member(domain: &str, peer: Option<u16>) -> Self {
        let store = tempfile::tempdir().unwrap();
        ringmesh_test_support::establish_store(store.path());
        let (file, path) = (store.path().join("server.conf"), store.path().display());
        let routes =
            peer.map_or(String::new(), |port| format!("routes: [nats://127.0.0.1:{port}]"));
        let config = format!(
            "server_name: {domain}\njetstream {{\nstore_dir: \"{path}\"\ndomain: {domain}\n}}\n\
             cluster {{\nname: c\nlisten: \"127.0.0.1:-1\"\n{routes}\n}}"
        );
        std::fs::write(&file, config).unwrap();
        let broker = Broker::start(Kind::SHARDED, &["-c", file.to_str().unwrap()]);
        let client = connect(&broker).await;
        Self { client, broker, _store: store }
    }

    async fn request(&self, subject: &str, body: impl Into<Vec<u8>>) -> Value {
        let body: Vec<u8> = body.into();
        let response = within(self.client.request(subject.to_owned(), body.into())).await.unwrap();
        serde_json::from_slice(&response.payload).unwrap()
    }

    /// Sends an API request and asserts success.
    async fn call(&self, call: &str, body: Value) -> Value {
        self.call_at("$JS.API", call, body).await
    }

    async fn call_domain(&self, domain: &str, call: &str, body: Value) -> Value {
        self.call_at(&format!("$JS.{domain}.API"), call, body).await
    }

    async fn call_at(&self, api: &str, call: &str, body: Value) -> Value {
        let subject = format!("{api}.{call}");
        let response = within(async {
            loop {
                let response = self.request(&subject, body.to_string()).await;
                // A cluster member may be without a metadata leader.
                if response["error"]["err_code"] != 10008 {
                    return response;
                }
            }
        })
        .await;
        assert!(response.get("error").is_none(), "{call} {body}: {response}");
        response
    }

    async fn publish(&self, subject: &str, body: &str) {
        let response = self.request(subject, body).await;
        assert!(response.get("error").is_none(), "{subject}: {response}");
    }

    /// Waits until a stream's last sequence reaches `seq`.
    async fn await_last(&self, stream: &str, seq: u64) {
        let arrives = async {
            let call = format!("STREAM.INFO.{stream}");
            while self.call(&call, json!({})).await["state"]["last_seq"] != seq {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        if tokio::time::timeout(TIMEOUT, arrives).await.is_err() {
            panic!("no {seq} in {}", self.call(&format!("STREAM.INFO.{stream}"), json!({})).await);
        }
    }

    /// The bodies of a stream's messages up to a sequence.
    async fn bodies(&self, stream: &str, last: u64) -> Vec<String> {
        let mut subscriber = self.listen("look").await;
        let config = json!({"deliver_subject": "look"});
        let body = json!({"stream_name": stream, "config": config});
        self.call(&format!("CONSUMER.CREATE.{stream}"), body).await;
        read(&mut subscriber, usize::try_from(last).unwrap()).await
    }

    async fn listen(&self, subject: &str) -> Subscriber {
        let subscriber = self.client.subscribe(subject.to_owned()).await.unwrap();
        self.client.flush().await.unwrap();
        subscriber
    }
}

async fn connect(broker: &Broker) -> Client {
    let options = async_nats::ConnectOptions::new().request_timeout(Some(TIMEOUT));
    within(options.connection_timeout(TIMEOUT).connect(broker.url())).await.unwrap()
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(test);
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("a response")
}

/// The next payloads, skipping empty control messages such as heartbeats.
async fn read(subscriber: &mut Subscriber, count: usize) -> Vec<String> {
    let mut found = Vec::new();
    while found.len() < count {
        let message = within(subscriber.next()).await.unwrap();
        if !message.payload.is_empty() {
            found.push(String::from_utf8(message.payload.to_vec()).unwrap());
        }
    }
    found
}

fn rate_limit_throttles_delivery(kind: Kind) {
    run(async {
        let site = Site::start(kind).await;
        // This size is the burst allowance, which must fit one message with its subjects.
        let config =
            json!({"name": "S", "subjects": ["s"], "storage": "memory", "max_msg_size": 1100});
        site.call("STREAM.CREATE.S", config).await;
        let expected: Vec<_> = (0..11).map(|number| format!("{number:0>1000}")).collect();
        for body in &expected {
            site.publish("s", body).await;
        }
        let mut subscriber = site.listen("out").await;
        let begin = Instant::now();
        let config = json!({"deliver_subject": "out", "rate_limit_bps": 80_000});
        site.call("CONSUMER.CREATE.S", json!({"stream_name": "S", "config": config})).await;
        assert_eq!(read(&mut subscriber, 11).await, expected);
        let taken = begin.elapsed();
        assert!(taken >= Duration::from_millis(900), "10,000 bytes at 10,000 a second: {taken:?}");
    });
}

#[test]
fn removing_a_rate_limit_takes_effect() {
    run(async {
        let site = Site::start(Kind::Ringmesh { shards: 1 }).await;
        let config = json!({"name": "S", "subjects": ["s"], "storage": "memory"});
        site.call("STREAM.CREATE.S", config).await;
        site.publish("s", "1").await;
        site.publish("s", "2").await;
        let mut subscriber = site.listen("out").await;
        // The second message would come after minutes.
        for (rate, expected) in [(1, "1"), (0, "2")] {
            let config =
                json!({"durable_name": "C", "deliver_subject": "out", "rate_limit_bps": rate});
            let body = json!({"stream_name": "S", "config": config});
            site.call("CONSUMER.CREATE.S.C", body).await;
            assert_eq!(read(&mut subscriber, 1).await, [expected]);
        }
    });
}

fn original_replay_preserves_message_timing(kind: Kind) {
    const PAUSE: Duration = Duration::from_millis(300);
    run(async {
        let site = Site::start(kind).await;
        let config = json!({"name": "S", "subjects": ["s"], "storage": "memory"});
        site.call("STREAM.CREATE.S", config).await;
        for body in ["1", "2", "3"] {
            site.publish("s", body).await;
            tokio::time::sleep(PAUSE).await;
        }
        let mut subscriber = site.listen("out").await;
        let begin = Instant::now();
        let config = json!({"deliver_subject": "out", "replay_policy": "original"});
        site.call("CONSUMER.CREATE.S", json!({"stream_name": "S", "config": config})).await;
        assert_eq!(read(&mut subscriber, 3).await, ["1", "2", "3"]);
        let taken = begin.elapsed();
        assert!(taken >= PAUSE * 2 - Duration::from_millis(10), "two pauses: {taken:?}");
        site.publish("s", "4").await;
        assert_eq!(read(&mut subscriber, 1).await, ["4"]);
    });
}

/// Not run on nats-server: 2.15.1 delivered nothing from one of the two sources.
#[test]
fn sources_honour_their_start_times() {
    run(async {
        let site = Site::start(Kind::SHARDED).await;
        for name in ["A", "B"] {
            let config = json!({"name": name, "subjects": [format!("{name}.*")]});
            site.call(&format!("STREAM.CREATE.{name}"), config).await;
        }
        for subject in ["A.1", "B.1", "A.2", "B.2", "A.3", "B.3", "B.4"] {
            site.publish(subject, subject).await;
        }
        let mut sources = Vec::new();
        for (name, seq) in [("A", 2), ("B", 3)] {
            let found = site.call(&format!("STREAM.MSG.GET.{name}"), json!({"seq": seq})).await;
            sources.push(json!({"name": name, "opt_start_time": found["message"]["time"]}));
        }
        site.call("STREAM.CREATE.S", json!({"name": "S", "sources": sources})).await;
        site.await_last("S", 4).await;
        site.publish("A.4", "A.4").await;
        site.await_last("S", 5).await;
        site.publish("B.5", "B.5").await;
        site.await_last("S", 6).await;
        let bodies = site.bodies("S", 6).await;
        let of =
            |name| bodies.iter().filter(|body| body.starts_with(name)).cloned().collect::<Vec<_>>();
        assert_eq!(
            (of("A"), of("B")),
            (texts(&["A.2", "A.3", "A.4"]), texts(&["B.3", "B.4", "B.5"]))
        );
    });
}

fn other_subscribers_do_not_disturb_stream_sourcing(kind: Kind) {
    run(async {
        let site = Site::start(kind).await;
        let mut all = site.listen("$JS.S.>").await;
        site.call("STREAM.CREATE.A", json!({"name": "A", "subjects": ["a"]})).await;
        site.publish("a", "1").await;
        site.call("STREAM.CREATE.S", json!({"name": "S", "sources": [{"name": "A"}]})).await;
        assert_eq!(read(&mut all, 1).await, ["1"]);
        site.await_last("S", 1).await;
        assert_eq!(site.bodies("S", 1).await, ["1"]);
    });
}

fn a_source_takes_its_messages_from_a_work_queue(kind: Kind) {
    run(async {
        let site = Site::start(kind).await;
        let config = json!({"name": "Q", "subjects": ["q"], "retention": "workqueue"});
        site.call("STREAM.CREATE.Q", config).await;
        for body in ["1", "2", "3"] {
            site.publish("q", body).await;
        }
        site.call("STREAM.CREATE.S", json!({"name": "S", "sources": [{"name": "Q"}]})).await;
        site.await_last("S", 3).await;
        site.publish("q", "4").await;
        site.await_last("S", 4).await;
        let leave = async {
            while site.call("STREAM.INFO.Q", json!({})).await["state"]["messages"] != 0 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        within(leave).await;
        assert_eq!(site.bodies("S", 4).await, ["1", "2", "3", "4"]);
    });
}

/// A cluster member reaches the streams of another domain through `external`.
#[test]
fn streams_are_replicated_across_domains() {
    run(async {
        let hub = Site::start_member("hub", None).await;
        let log = hub.broker.log();
        let (_, rest) = log.split_once("Listening for route connections on ").unwrap();
        let port = rest.lines().next().unwrap().rsplit(':').next().unwrap().trim().parse().unwrap();
        let edge = Site::start_member("edge", Some(port)).await;
        let config = json!({"name": "A", "subjects": ["a"]});
        hub.call_domain("hub", "STREAM.CREATE.A", config).await;
        for body in ["1", "2", "3"] {
            hub.publish("a", body).await;
        }
        let external = json!({"api": "$JS.hub.API", "deliver": "to.edge"});
        let source = json!({"name": "A", "external": external});
        for (name, config) in [
            ("M", json!({"name": "M", "mirror": source})),
            ("S", json!({"name": "S", "sources": [source]})),
        ] {
            let mut delivered = edge.listen(&format!("to.edge.{name}.>")).await;
            edge.call_domain("edge", &format!("STREAM.CREATE.{name}"), config).await;
            assert_eq!(read(&mut delivered, 3).await, ["1", "2", "3"]);
            let arrives = async {
                let call = format!("STREAM.INFO.{name}");
                while edge.call_domain("edge", &call, json!({})).await["state"]["messages"] != 3 {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            };
            within(arrives).await;
        }
    });
}

fn texts(all: &[&str]) -> Vec<String> {
    all.iter().map(|text| (*text).to_owned()).collect()
}
