//! Differential tests of the JetStream API against nats-server.
//!
//! Each script in `tests/data/jetstream/` runs on both servers, configured by the `.conf` file of
//! the same name. Responses must be identical except for timestamps and generated names.
//!
//! - `> subject body`: a request with one response; `>3` expects three.
//! - `>? subject body`: repeated until the response is not an error.
//! - `>! subject body`: the response is awaited but not compared.
//! - `+ Name: value` adds a header to the next request, and `= suffix` extends its reply subject.

use std::path::Path;

use ringmesh_test_support::{Broker, Client, Kind, on_each_kind, root};
use serde_json::{Value, json};

on_each_kind! {
    #[ignore = "slow"]
    api_responses_match_nats_server
    limits_of_an_account_change_by_a_reload
    pending_pull_request_is_notified_of_shutdown
    inactive_push_consumer_expires_despite_pending_acks
    only_an_ephemeral_consumer_has_a_default_inactive_threshold
    disconnected_client_is_not_pinned
    pinning_and_unpinning_send_advisories
}

fn api_responses_match_nats_server(kind: Kind) {
    let mut files: Vec<_> = root().join("tests/data/jetstream").read_dir().unwrap().collect();
    assert!(!files.is_empty(), "there are conversations");
    let mut wrong = Vec::new();
    files.sort_by_key(|file| file.as_ref().unwrap().path());
    let paths = files.into_iter().map(|file| file.unwrap().path());
    for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "txt")) {
        let text = std::fs::read_to_string(&path).unwrap();
        let config = Some(path.with_extension("conf")).filter(|path| path.exists());
        let (theirs, own) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut peer = Fixture::configured(Kind::NatsServer, theirs.path(), config.as_deref());
        let mut ours = Fixture::configured(kind, own.path(), config.as_deref());
        for (number, request) in requests(&text) {
            let (mut expected, mut found) = (peer.request(&request), ours.request(&request));
            if found != expected && request.subject.contains(".INFO") && wrong.is_empty() {
                // nats-server updates pending counts lazily, so it is polled, while Ringmesh's
                // first response is the one compared. Both receive every request to keep the API
                // counters equal. After a timeout, the comparison below reports the difference.
                let _ = ringmesh_test_support::poll(|| {
                    expected = peer.request_once(&request);
                    let again = ours.request_once(&request);
                    if kind == Kind::NatsServer {
                        found = again;
                    }
                    (found == expected).then_some(())
                });
            }
            let name = path.file_name().unwrap().to_string_lossy();
            let Request { subject, body, .. } = &request;
            if subject.contains(".STREAM.CREATE.")
                && (body.contains("\"mirror\"") || body.contains("\"sources\""))
            {
                found.iter_mut().chain(&mut expected).for_each(drop_copy_progress);
            }
            if found != expected && !request.is_barrier {
                let request = format!("{kind}: {name}:{number}: {subject} {body}");
                wrong.push(format!("{request}\n  found {found:?}\n  not   {expected:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn only_an_ephemeral_consumer_has_a_default_inactive_threshold(kind: Kind) {
    if !kind.is_at_least("2.15.4") {
        return;
    }
    let broker = Broker::with_config(kind, "jetstream { store_dir: {dir} }");
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "storage": "memory"}));
    let mut threshold = |action: &str, config: Value| {
        let request = json!({"stream_name": "S", "action": action, "config": config});
        client.js_ok("CONSUMER.CREATE.S.C", request)["config"]["inactive_threshold"].as_u64()
    };
    for _ in 0..2 {
        assert_eq!(threshold("create", json!({"name": "C"})), Some(5_000_000_000));
    }
    assert_eq!(threshold("", json!({"durable_name": "C"})), None);
}

fn limits_of_an_account_change_by_a_reload(kind: Kind) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("x.conf");
    let write = |bytes: u32| {
        let account = format!("users: [{{user: u}}], jetstream: {{ max_mem: {bytes} }}");
        std::fs::write(
            &file,
            format!("server_name: one\nno_auth_user: u\naccounts {{ A {{ {account} }} }}"),
        )
        .unwrap();
    };
    write(50);
    let mut client = Fixture::configured(kind, directory.path(), Some(&file));
    let pid = client.broker.pid();
    client.request_all(r#"> $JS.API.STREAM.CREATE.S {"name":"S","storage":"memory"}"#);
    let mut stores =
        |seq: &str| client.request_all("> S 01234567890123456789").concat()[0].contains(seq);
    assert!(stores("\"seq\":1}"));
    assert!(stores("10002"));
    write(100);
    ringmesh_test_support::send_signal(pid, "HUP");
    assert!(ringmesh_test_support::poll(|| stores("\"seq\":2}").then_some(())).is_some());
}

fn pending_pull_request_is_notified_of_shutdown(kind: Kind) {
    let directory = tempfile::tempdir().unwrap();
    let mut client = Fixture::begin(kind, directory.path());
    client.request_all(
        r#"> $JS.API.STREAM.CREATE.S {"name":"S","storage":"memory"}
> $JS.API.CONSUMER.CREATE.S.C {"stream_name":"S","config":{"durable_name":"C","ack_policy":"explicit"}}"#,
    );
    client.send("PUB $JS.API.CONSUMER.MSG.NEXT.S.C in.pull 1\r\n5\r\n");
    client.await_info("\"num_waiting\":1");
    client.broker.signal("TERM");
    let rest = "Nats-Pending-Messages: 5\r\nNats-Pending-Bytes: 0";
    let expected = format!("MSG in.pull\nNATS/1.0 409 Server Shutdown\r\n{rest}\r\n\r\n\r\n");
    assert_eq!(client.message(), expected);
}

fn inactive_push_consumer_expires_despite_pending_acks(kind: Kind) {
    let directory = tempfile::tempdir().unwrap();
    let mut client = Fixture::begin(kind, directory.path());
    let mut listener = client.broker.client();
    listener.subscribe("to");
    listener.flush();
    client.request_all(
        r#"> $JS.API.STREAM.CREATE.S {"name":"S","storage":"memory"}
> S 1
> $JS.API.CONSUMER.CREATE.S.C {"stream_name":"S","config":{"name":"C","ack_policy":"explicit","deliver_subject":"to","inactive_threshold":100000000}}"#,
    );
    assert_eq!(listener.message().subject, "S");
    drop(listener);
    client.await_info("consumer not found");
}

fn pinning_and_unpinning_send_advisories(kind: Kind) {
    let broker = Broker::with_config(kind, "jetstream { store_dir: {dir} }");
    let mut client = broker.client();
    let [pinned, unpinned] = ["PINNED", "UNPINNED"]
        .map(|event| client.subscribe(&format!("$JS.EVENT.ADVISORY.CONSUMER.{event}.S.C")));
    client.js_ok("STREAM.CREATE.S", json!({ "name": "S" }));
    let config = json!({
        "durable_name": "C", "ack_policy": "explicit",
        "priority_policy": "pinned_client", "priority_groups": ["a"],
    });
    client.js_ok("CONSUMER.CREATE.S.C", json!({ "stream_name": "S", "config": config }));
    client.store("S", 1, "x");
    let pulled = client.subscribe("pulled");
    client.publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.S.C", "pulled", r#"{"group":"a"}"#);
    let (message, advisory) = (client.message_of(pulled), client.message_of(pinned).json());
    assert_eq!(advisory["type"], "io.nats.jetstream.advisory.v1.consumer_group_pinned");
    assert_eq!(advisory["pinned_id"], message.header("Nats-Pin-Id").unwrap());
    client.js_ok("CONSUMER.UNPIN.S.C", json!({ "group": "a" }));
    let advisory = client.message_of(unpinned).json();
    assert_eq!(advisory["type"], "io.nats.jetstream.advisory.v1.consumer_group_unpinned");
    assert_eq!([&advisory["group"], &advisory["reason"]], ["a", "admin"]);
}

fn disconnected_client_is_not_pinned(kind: Kind) {
    // The scenario needs a pull request and a later publish to be handled in order, which only
    // Ringmesh guarantees.
    if kind == Kind::NatsServer {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let mut client = Fixture::begin(kind, directory.path());
    client.request_all(
        r#"> $JS.API.STREAM.CREATE.S {"name":"S","storage":"memory"}
> $JS.API.CONSUMER.CREATE.S.C {"stream_name":"S","config":{"durable_name":"C","ack_policy":"explicit","priority_policy":"pinned_client","priority_groups":["a"]}}"#,
    );
    client.send("PUB $JS.API.CONSUMER.MSG.NEXT.S.C gone 13\r\n{\"group\":\"a\"}\r\n");
    let found = client.request_all("> S 1\n> $JS.API.CONSUMER.MSG.NEXT.S.C {\"group\":\"a\"}");
    assert!(found[1][0].contains("Nats-Pin-Id: "), "{found:?}");
}

#[test]
fn concurrent_pull_requests_are_served_by_priority() {
    let directory = tempfile::tempdir().unwrap();
    let mut client = Fixture::begin(Kind::SHARDED, directory.path());
    client.request_all(
        r#"> $JS.API.STREAM.CREATE.S {"name":"S","storage":"memory"}
> $JS.API.CONSUMER.CREATE.S.C {"stream_name":"S","config":{"durable_name":"C","ack_policy":"explicit","priority_policy":"prioritized","priority_groups":["a"]}}
> S 1"#,
    );
    let request = |to: &str, priority: u8| {
        let body = format!("{{\"group\":\"a\",\"priority\":{priority}}}");
        format!("PUB $JS.API.CONSUMER.MSG.NEXT.S.C {to} {}\r\n{body}\r\n", body.len())
    };
    let [first, _second] = ["first", "second"].map(|inbox| client.client.subscribe(inbox));
    client.send(&(request("second", 1) + &request("first", 0)));
    let found = client.client.message();
    assert_eq!((found.subject.as_str(), found.sid), ("S", first));
}

#[test]
fn a_push_consumer_waits_for_its_own_subscriber() {
    let directory = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::begin(Kind::SHARDED, directory.path());
    let mut client = fixture.broker.client();
    client.js_ok("STREAM.CREATE.S", r#"{"name":"S","storage":"memory"}"#);
    for (name, group) in [("C", ""), ("G", "g")] {
        let config = serde_json::json!({"deliver_subject": format!("out.{name}"), "deliver_group": group, "durable_name": name});
        let request = serde_json::json!({"stream_name": "S", "config": config});
        client.js_ok(&format!("CONSUMER.CREATE.S.{name}"), request);
    }
    // Wildcards and other groups do not count, even after the group has had a member.
    let mut bystander = fixture.broker.client();
    bystander.subscribe("out.>");
    bystander.subscribe("out.G");
    bystander.queue_subscribe("out.G", "other");
    bystander.flush();
    let member = client.queue_subscribe("out.G", "g");
    client.flush();
    fixture.request_all("> S first");
    assert_eq!(client.message_of(member).text(), "first");
    client.unsubscribe(member);
    // A PONG does not promise that an UNSUB has reached the other shard.
    let is_unbound = || {
        let info = fixture.request_all("> $JS.API.CONSUMER.INFO.S.G").concat().concat();
        (!info.contains("\"push_bound\":true")).then_some(())
    };
    assert!(ringmesh_test_support::poll(is_unbound).is_some());
    fixture.request_all("> S second\n> $JS.API.STREAM.INFO.S");

    let member = client.queue_subscribe("out.G", "g");
    assert_eq!(client.message_of(member).text(), "second");
    let owner = client.subscribe("out.C");
    assert_eq!(client.message_of(owner).text(), "first");
}

#[test]
fn acknowledged_writes_survive_a_kill() {
    let directory = tempfile::tempdir().unwrap();
    let kind = Kind::SHARDED;
    let mut before = Fixture::begin(kind, directory.path());
    before.request_all(STORED);
    let expected = before.request_all(QUERIES);
    assert!(expected[0][0].contains("\"messages\":4,"), "{expected:?}");
    before.broker.kill();
    for _ in 0..2 {
        let mut after = Fixture::begin(kind, directory.path());
        assert_eq!(after.request_all(QUERIES), expected);
        after.broker.kill();
    }
}

/// Large enough for a batch of its own in a segment.
fn body(name: &str, seq: u64) -> String {
    format!("body {seq} of {name}{}", " ".repeat(100_000))
}

/// A server whose streams `S` and `T` have `count` messages each. Message `corrupt` of `S` is
/// damaged.
fn corrupt_store(count: u64, corrupt: u64) -> Broker {
    let mut broker = Broker::new("jetstream { store_dir: {dir} }");
    let mut client = broker.client();
    for name in ["S", "T"] {
        client.js_ok(&format!("STREAM.CREATE.{name}"), format!(r#"{{"name":"{name}"}}"#));
        for seq in 1..=count {
            client.request(name, &body(name, seq));
        }
    }
    broker.stop();
    let mut files = ringmesh_test_support::files_containing(
        broker.dir(),
        format!("body {corrupt} of S").as_bytes(),
    );
    files.retain(|(path, _)| path.iter().any(|part| part == "segments"));
    assert!(!files.is_empty(), "a segment has the message");
    for (path, at) in files {
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[at] = b'B';
        std::fs::write(&path, bytes).unwrap();
    }
    broker.restart();
    broker
}

#[test]
fn a_checked_backup_fails_at_a_corrupt_message() {
    for jsck in [true, false] {
        let broker = corrupt_store(5, 5);
        let mut client = broker.client();
        let sid = client.subscribe("backup");
        let request = json!({"deliver_subject": "backup", "jsck": jsck});
        // The scrubber may have dropped the message already.
        let is_intact = client.js_ok("STREAM.SNAPSHOT.S", request)["state"]["messages"] == 5;
        let end = loop {
            let chunk = client.message_of(sid);
            if chunk.payload.is_empty() {
                break chunk.status();
            }
            chunk.reply.iter().for_each(|reply| client.publish(reply, ""));
        };
        assert_eq!(end == Some(500), jsck && is_intact, "jsck: {jsck}, status: {end:?}");
    }
}

#[test]
fn corrupt_messages_are_reported_as_lost() {
    let mut broker = corrupt_store(3, 2);
    let mut client = broker.client();
    assert_eq!(client.js("STREAM.MSG.GET.S", r#"{"seq":2}"#)["error"]["err_code"], 10037);
    // The neighbours survive, also once the loss has been checkpointed.
    for restarts in [true, false] {
        for (name, seq) in [("S", 1), ("S", 3), ("T", 1), ("T", 2), ("T", 3)] {
            let found =
                client.js_ok(&format!("STREAM.MSG.GET.{name}"), format!(r#"{{"seq":{seq}}}"#));
            let expected = data_encoding::BASE64.encode(body(name, seq).as_bytes());
            assert!(found["message"]["data"] == expected, "message {seq} of {name}");
        }
        let state = client.js_ok("STREAM.INFO.S", "")["state"].take();
        assert_eq!(
            serde_json::json!([state["messages"], state["lost"]["msgs"]]),
            serde_json::json!([2, [2]])
        );
        if restarts {
            broker.stop();
            broker.restart();
            client = broker.client();
        }
    }
    assert_eq!(client.request("S", "").json()["seq"], 4);
    let health = |stream: &str| broker.monitor(&format!("/healthz?account=$G&stream={stream}"));
    assert!(health("S").to_string().contains("has lost messages 2 to 2"), "{}", health("S"));
    assert_eq!([&health("T")["status"], &broker.monitor("/healthz")["status"]], ["ok"; 2]);
}

/// Requests that are made before the server is killed.
const STORED: &str = r#"> $JS.API.STREAM.CREATE.F {"name":"F","subjects":["f.*"]}
> $JS.API.STREAM.CREATE.GONE {"name":"GONE","subjects":["gone"]}
> $JS.API.STREAM.CREATE.MEM {"name":"MEM","storage":"memory"}
> gone 1
> MEM 1
> f.1 1
+ Nats-Msg-Id: two
> f.2 2
> f.3 3
> f.4 4
> f.5 5
> f.6 6
> $JS.API.CONSUMER.CREATE.F.C {"stream_name":"F","config":{"durable_name":"C","ack_policy":"explicit"}}
>3 $JS.API.CONSUMER.MSG.NEXT.F.C {"batch":3}
> $JS.ACK.F.C.1.1.1.1.0 +ACK
> $JS.API.STREAM.MSG.DELETE.F {"seq":4}
> $JS.API.STREAM.MSG.DELETE.F {"seq":6}
> $JS.API.STREAM.DELETE.GONE"#;

/// Requests whose responses must not change across the restart. The last one is a duplicate.
const QUERIES: &str = r#"> $JS.API.STREAM.INFO.F {"deleted_details":true,"subjects_filter":">"}
> $JS.API.STREAM.MSG.GET.F {"seq":2}
> $JS.API.CONSUMER.INFO.F.C
> $JS.API.STREAM.INFO.GONE
+ Nats-Msg-Id: two
> f.2 again"#;

#[derive(Default)]
struct Request {
    subject: String,
    body: String,
    headers: String,
    /// The suffix of the reply subject.
    reply: String,
    responses: usize,
    /// Repeat until the response is not an error.
    retries_on_error: bool,
    /// Its response is awaited but not compared.
    is_barrier: bool,
}

/// The requests of a file, each with the number of its line.
fn requests(text: &str) -> Vec<(usize, Request)> {
    let (mut requests, mut headers, mut reply) = (Vec::new(), String::new(), String::new());
    for (number, line) in (1..).zip(text.lines()) {
        if let Some(header) = line.strip_prefix("+ ") {
            headers += &format!("{header}\r\n");
        } else if let Some(rest) = line.strip_prefix("= ") {
            reply = format!(".{rest}");
        } else if let Some(rest) = line.strip_prefix('>') {
            let (count, rest) = rest.split_once(' ').expect("a subject");
            let (subject, body) = rest.split_once(' ').unwrap_or((rest, ""));
            let retries_on_error = count == "?";
            let is_barrier = count == "!";
            let responses = if retries_on_error || is_barrier || count.is_empty() {
                1
            } else {
                count.parse().unwrap()
            };
            let (subject, body) = (subject.to_owned(), body.to_owned());
            let (headers, reply) = (std::mem::take(&mut headers), std::mem::take(&mut reply));
            let request =
                Request { subject, body, headers, reply, responses, retries_on_error, is_barrier };
            requests.push((number, request));
        } else {
            assert!(line.is_empty() || line.starts_with('#'), "line {number}: {line}");
        }
    }
    requests
}

/// A server and one client.
struct Fixture {
    broker: Broker,
    client: Client,
    request_count: usize,
}

impl Fixture {
    fn begin(kind: Kind, directory: &Path) -> Self {
        Self::configured(kind, directory, None)
    }

    fn configured(kind: Kind, directory: &Path, config: Option<&Path>) -> Self {
        let mut args = vec!["-js", "-sd", directory.to_str().unwrap(), "-n", "one"];
        args.extend(config.iter().flat_map(|path| ["-c", path.to_str().unwrap()]));
        let broker = Broker::start(kind, &args);
        let mut client = broker.client();
        client.subscribe("in.>");
        client.flush();
        Self { broker, client, request_count: 0 }
    }

    fn send(&mut self, text: &str) {
        self.client.send(text);
    }

    /// Sends a script's requests in order.
    fn request_all(&mut self, text: &str) -> Vec<Vec<String>> {
        self.request_count = 0;
        requests(text).iter().map(|(_, request)| self.request(request)).collect()
    }

    /// Sends a request and returns its normalized responses.
    fn request(&mut self, request: &Request) -> Vec<String> {
        self.request_count += 1;
        if !request.retries_on_error {
            return self.request_once(request);
        }
        let found = ringmesh_test_support::poll(|| {
            let found = self.request_once(request);
            (!found[0].contains("\"error\"")).then_some(found)
        });
        found.unwrap_or_else(|| panic!("no response to {} {}", request.subject, request.body))
    }

    /// Waits until the info of consumer `C` on stream `S` contains `text`.
    fn await_info(&mut self, text: &str) {
        let request = requests("> $JS.API.CONSUMER.INFO.S.C").remove(0).1;
        let found = ringmesh_test_support::poll(|| {
            self.request_once(&request)[0].contains(text).then_some(())
        });
        assert!(found.is_some(), "no {text} in {:?}", self.request_once(&request));
    }

    fn request_once(&mut self, request: &Request) -> Vec<String> {
        let Request { subject, body, headers, responses, .. } = request;
        let reply = format!("in.{}{}", self.request_count, request.reply);
        if headers.is_empty() {
            self.send(&format!("PUB {subject} {reply} {}\r\n{body}\r\n", body.len()));
        } else {
            let block = format!("NATS/1.0\r\n{headers}\r\n");
            let (head, all) = (block.len(), block.len() + body.len());
            self.send(&format!("HPUB {subject} {reply} {head} {all}\r\n{block}{body}\r\n"));
        }
        let mut found = Vec::new();
        while found.len() < *responses {
            let message = self.message();
            // An earlier request may still be receiving responses.
            if !message.starts_with("MSG in.") || message.starts_with(&format!("MSG {reply}\n")) {
                found.push(normalize(&sort_sources(&message)));
            }
        }
        found
    }

    /// The next message as text: subject, reply subject, headers and payload.
    fn message(&mut self) -> String {
        let message = self.client.message();
        let reply = message.reply.map(|reply| format!(" {reply}")).unwrap_or_default();
        let headers = message.headers.unwrap_or_default();
        let payload = String::from_utf8(message.payload).unwrap();
        format!("MSG {}{reply}\n{headers}{payload}\r\n", message.subject)
    }
}

/// Removes from a new stream's info what races with its response: the progress of copying.
fn drop_copy_progress(response: &mut String) {
    let (head, body) = response.split_once('\n').unwrap();
    let mut info: Value = serde_json::from_str(&body.replace(":~", ":0")).unwrap();
    let retain = |object: &mut Value, keys: &[&str]| {
        object.as_object_mut().unwrap().retain(|key, _| keys.contains(&&**key));
    };
    info.get_mut("state").into_iter().for_each(|state| retain(state, &["consumer_count"]));
    // nats-server fills in the rest of an origin's entry when it connects.
    info.get_mut("mirror").into_iter().for_each(|mirror| retain(mirror, &["name", "external"]));
    let sources = info.get_mut("sources").and_then(Value::as_array_mut).into_iter().flatten();
    sources.for_each(|source| retain(source, &["name", "external"]));
    *response = format!("{head}\n{info}");
}

/// Sorts a stream's sources by name, since nats-server's order is arbitrary.
fn sort_sources(message: &str) -> String {
    let (begin, end) = ("\"sources\":[{\"name\":", "}],\"ts\":");
    let Some((head, rest)) = message.rsplit_once(begin) else { return message.to_owned() };
    let Some((list, tail)) = rest.split_once(end) else { return message.to_owned() };
    let mut sources: Vec<_> = list.split("},{\"name\":").collect();
    sources.sort_unstable();
    format!("{head}{begin}{}{end}{tail}", sources.join("},{\"name\":"))
}

/// Masks timestamps and generated names.
fn normalize(message: &str) -> String {
    let mut found = String::new();
    let mut rest = message;
    while let Some(character) = rest.chars().next() {
        let skipped = varying(&found, rest);
        if skipped > 0 {
            found.push('~');
            rest = &rest[skipped..];
        } else {
            found.push(character);
            rest = &rest[character.len_utf8()..];
        }
    }
    found
}

/// How many bytes at the beginning of `rest` may differ.
fn varying(before: &str, rest: &str) -> usize {
    let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
    let is_time = rest.starts_with("20") && rest.get(10..11) == Some("T");
    if is_time {
        return rest.find('Z').map_or(0, |end| end + 1);
    }
    // Nanoseconds of the wall clock, as in the subject of an acknowledgement.
    if digits == 19 {
        return digits;
    }
    // The pending count that follows, like the error count, is updated lazily by nats-server.
    let fields = ["~.", "\"errors\":", "\"pause_remaining\":"];
    if fields.iter().any(|field| before.ends_with(field)) {
        return digits;
    }
    // The reference can be another release than Ringmesh announces.
    if before.ends_with("\"_nats.ver\":\"") {
        return rest.find('"').unwrap_or(0);
    }
    // A source's idle time, and its stream identity.
    if before.ends_with("\"active\":") {
        return digits;
    }
    let header =
        before.rsplit('\n').next().and_then(|line| line.strip_prefix("Nats-Stream-Source: "));
    if header.is_some_and(|fields| fields.ends_with(' ') && fields.matches(' ').count() == 5) {
        return rest.find('\r').unwrap_or(0);
    }
    // Pin ids and stream identities.
    let generated = ["Nats-Pin-Id: ", "Nats-Stream-Identity: ", "\"pinned_client_id\":\""];
    if generated.iter().any(|field| before.ends_with(field)) {
        return rest.bytes().take_while(u8::is_ascii_alphanumeric).count();
    }
    // A generated consumer name of eight characters.
    let is_generated = before.ends_with("\"name\":\"") && rest.get(8..19) == Some("\",\"created\"");
    if is_generated { 8 } else { 0 }
}
