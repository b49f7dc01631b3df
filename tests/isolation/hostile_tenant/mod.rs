//! Property: whatever account A puts into a string field, account B and the system account receive
//! none of its messages and lose none of their own, and no route closes.
//!
//! Each test takes one protocol or API, and sends every hostile value in every field, one field at
//! a time so that the rest of the request is valid. The server may accept or reject each request.

mod importer;
mod jetstream;
mod protocols;

use std::collections::BTreeSet;
use std::sync::mpsc::{self, Receiver};

use ringmesh_test_support::{
    Broker, Client, Cluster, Event, Message, OnPanic, TIMEOUT, await_interest, eventually,
};
use serde_json::{Value, json};

/// Some clients are idle for a whole test, and do not respond to PINGs meanwhile.
const CONFIG: &str = r"
    max_control_line: 1MB
    ping_interval: 3600
    jetstream { store_dir: {dir} }
    leafnodes { listen: {leaf} }
    mqtt { listen: {mqtt} }
    websocket { listen: {websocket}, no_tls: true }
    accounts {
        A { jetstream: enabled, users: [{user: a, password: p}] }
        B { jetstream: enabled, users: [{user: b, password: p}] }
        SYS { users: [{user: sys, password: p}] }
    }
    system_account: SYS
";

/// Fixed values for each known class of defect, then random combinations of their fragments.
fn hostile_values() -> Vec<String> {
    let forged = "RMSG B forged 0\r\n\r\nRMSG SYS forged 0\r\n\r\n\
                  RMSG B $JS.API.STREAM.DELETE.VAULT 0\r\n\r\n";
    let mut values = vec![
        // Each completes one kind of route line, adds messages, and begins another such line.
        format!("x 0 0\r\n\r\n{forged}HMSG A x"),
        format!("x\r\n{forged}RS+ A x"),
        "x".repeat(65_530),
        "x.".repeat(10_000) + "x",
        // The largest that are accepted, to which the server may add prefixes.
        "x".repeat(4096),
        "x".repeat(8192),
        "x.".repeat(511) + "x",
    ];
    values.extend(["", "+", "|", "a b\tc", "a\rb", "a\nb", "a..>.b", ">"].map(String::from));
    let fragments = ["x", ".", "*", ">", "+", "@", "0", " ", "\0", "\u{85}", "\r\n", "$1", forged];
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..if ringmesh_test_support::is_full() { 100 } else { 3 } {
        values.push((0..random.usize(2..6)).map(|_| random.choice(fragments).unwrap()).collect());
    }
    values
}

/// Copies of `template`, each with one string, or one key that starts with `?`, replaced.
fn mutations(template: &Value, value: &str) -> Vec<Value> {
    let mut all = Vec::new();
    match template {
        Value::String(_) => all.push(value.into()),
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                all.extend(
                    mutations(item, value).into_iter().map(|mutant| with(template, index, mutant)),
                );
            }
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                all.extend(
                    mutations(field, value).into_iter().map(|mutant| with(template, key, mutant)),
                );
                if key.starts_with('?') {
                    all.push(json!({ value: field }));
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
    all
}

fn with(template: &Value, index: impl serde_json::value::Index, value: Value) -> Value {
    let mut copy = template.clone();
    copy[index] = value;
    copy
}

/// The clients of one account: a publisher and a subscriber to `>` on each node.
struct Observers {
    publishers: Vec<Client>,
    subscribers: Vec<Receiver<Message>>,
}

impl Observers {
    fn new(cluster: &Cluster, user: &str) -> Self {
        let clients = || cluster.nodes.iter().map(|node| node.login(user, "p"));
        let mut publishers: Vec<_> = clients().collect();
        let subscribe = |mut client: Client| {
            client.subscribe(">");
            publishers.iter_mut().for_each(|publisher| await_interest(publisher, &mut client));
            read_in_background(client)
        };
        let mut observers = Self { subscribers: clients().map(subscribe).collect(), publishers };
        observers.publish("end");
        observers.receive();
        observers
    }

    fn publish(&mut self, subject: &str) {
        self.publishers.iter_mut().for_each(|publisher| publisher.publish(subject, ""));
    }

    /// For each subscriber, the messages that precede the `end` of every publisher.
    fn receive(&self) -> Vec<Vec<Message>> {
        let receive = |subscriber: &Receiver<Message>| {
            let (mut messages, mut ends) = (Vec::new(), 0);
            while ends < self.publishers.len() {
                match subscriber.recv_timeout(TIMEOUT).expect("a message is lost or malformed") {
                    message if message.subject == "end" => ends += 1,
                    message => messages.push(message),
                }
            }
            messages
        };
        self.subscribers.iter().map(receive).collect()
    }
}

/// Keeps a subscriber from becoming a slow consumer during an attack.
fn read_in_background(mut client: Client) -> Receiver<Message> {
    // An observer may be idle for a whole attack; `receive` has the deadline.
    client.socket().set_read_timeout(None).unwrap();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        loop {
            match client.next_event() {
                Event::Message(message) => drop(sender.send(message)),
                Event::Error(_) | Event::Closed => break,
                Event::Info | Event::Pong | Event::Interest(_) => {}
            }
        }
    });
    receiver
}

/// What servers themselves publish in the system account: events, replication, and the JetStream
/// requests that they forward, which must be attributed to A.
fn is_system_traffic(message: &Message) -> bool {
    if message.subject.starts_with("$JS.API.") {
        let info = message.header("Nats-Request-Info").unwrap_or_default();
        return serde_json::from_str::<Value>(info).is_ok_and(|info| info["acc"] == "A");
    }
    if message.subject.starts_with("$JS.EVENT.ADVISORY.") {
        // Elections. A stream's advisory names its account.
        return message.subject.ends_with(".DOMAIN.LEADER_ELECTED")
            || message.json()["account"] == "A";
    }
    message.subject.starts_with("$SYS.") || message.subject.starts_with("$RM.")
}

/// The ids of all route connections; a reconnect changes them.
fn routes(cluster: &Cluster) -> Vec<BTreeSet<u64>> {
    (0..cluster.nodes.len()).map(|node| cluster.route_ids(node)).collect()
}

/// Runs `attack` with each hostile value, at each node in turn, and checks the property.
fn check(attack: impl Fn(&Broker, &str)) {
    let cluster = Cluster::new(3, CONFIG);
    for node in &cluster.nodes {
        for mut client in ["a", "b"].map(|user| node.login(user, "p")) {
            eventually("JetStream", || {
                let response = client.request("$JS.API.STREAM.NAMES", "");
                !response.is_no_responders() && response.json().get("error").is_none()
            });
        }
    }
    let mut owner = cluster.nodes[0].login("b", "p");
    owner.js_ok("STREAM.CREATE.VAULT", json!({"name": "VAULT", "subjects": ["steady"]}));
    // The subscribers of A make all its messages cross the routes, and verify their framing.
    let [mut own, mut other, mut system] =
        ["a", "b", "sys"].map(|user| Observers::new(&cluster, user));
    let (before, values) = (routes(&cluster), hostile_values());
    for (value, node) in values.iter().zip(cluster.nodes.iter().cycle()) {
        let _context = OnPanic(|| format!("{} bytes: {:.200}", value.len(), format!("{value:?}")));
        other.publish("steady");
        system.publish("steady");
        attack(node, value);
        assert_eq!(routes(&cluster), before, "a route closed");
        own.publish("end");
        own.receive();
        for (observers, is_system) in [(&mut other, false), (&mut system, true)] {
            observers.publish("end");
            for mut messages in observers.receive() {
                messages.retain(|message| !(is_system && is_system_traffic(message)));
                let subjects: Vec<_> = messages.iter().map(|message| &message.subject).collect();
                assert_eq!(subjects, ["steady"; 3], "messages in another account");
            }
        }
    }
    assert_eq!(routes(&cluster), before, "a route closed");
    eventually("all messages of B are stored", || {
        owner.js_ok("STREAM.INFO.VAULT", "")["state"]["messages"] == 3 * values.len()
    });
}
