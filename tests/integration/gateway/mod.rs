//! Gateways between every combination of nats-server and Ringmesh clusters.

#[cfg(feature = "jetstream")]
mod jetstream;
mod peers;
mod supercluster;

use ringmesh_test_support::client::{Client, await_interest, credentials};
use ringmesh_test_support::{Broker, Kind, Listener, on_each_kind, poll};

on_each_kind! {
    messages_and_requests_cross_in_both_directions
    no_responders_is_reported
    queue_delivery_is_exactly_once_and_prefers_local_members
    a_large_message_crosses
    accounts_stay_apart
    cross_account_replies_cross_gateways
    gateway_reconnects_after_a_restart
    monitoring_shows_both_directions
}

/// A cluster, and the directory of its configuration.
struct Site {
    broker: Broker,
    _home: tempfile::TempDir,
}

impl Site {
    /// Starts one server with gateways to `others`; it discovers clusters that connect later.
    fn start(kind: Kind, name: &str, others: &[&Self], more: &str) -> Self {
        Self::start_with(kind, name, "listen: \"127.0.0.1:-1\"", others, more)
    }

    fn start_with(kind: Kind, name: &str, inside: &str, others: &[&Self], more: &str) -> Self {
        let urls: Vec<_> = others.iter().map(|other| other.remote("")).collect();
        let list = format!("gateways: [ {} ]", urls.join(", "));
        let mut text = format!("gateway {{ name: {name}\n{inside}\n{list} }}\n{more}\n");
        // Only JetStream requires a name.
        if more.contains("jetstream") {
            text += &format!("server_name: {name}1\n");
        }
        Self::run(kind, &text)
    }

    fn run(kind: Kind, text: &str) -> Self {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("server.conf");
        std::fs::write(&path, text.replace("{dir}", &format!("{:?}", home.path()))).unwrap();
        let broker = Broker::start(kind, &["-m", "-1", "-c", path.to_str().unwrap()]);
        Self { broker, _home: home }
    }

    /// The rest of the log line after `text`.
    fn logged(&self, text: &str) -> String {
        self.broker.await_log(text);
        let log = self.broker.log();
        let (_, rest) = log.split_once(text).unwrap();
        rest.lines().next().unwrap().trim().to_owned()
    }

    fn name(&self) -> String {
        self.logged("Gateway name is ")
    }

    fn address(&self) -> String {
        self.logged("Listening for gateways connections on ")
    }

    /// This cluster's entry in a `gateways` list; `login` is the URL's userinfo prefix.
    fn remote(&self, login: &str) -> String {
        format!("{{ name: {}, url: \"nats://{login}{}\" }}", self.name(), self.address())
    }

    fn client(&self) -> Client {
        self.client_as("")
    }

    fn client_as(&self, login: &str) -> Client {
        self.broker.client_with(login)
    }

    fn monitor_json(&self, path: &str) -> serde_json::Value {
        self.broker.monitor(path)
    }
}

/// The pairs of server kinds to test.
fn pairs(kind: Kind) -> [[Kind; 2]; 3] {
    [[kind, Kind::NatsServer], [Kind::NatsServer, kind], [kind, kind]]
}

fn two(kinds: [Kind; 2], more: &str) -> [Site; 2] {
    let first = Site::start(kinds[0], "A", &[], more);
    let second = Site::start(kinds[1], "B", &[&first], more);
    await_gateways(&first, &second);
    [first, second]
}

/// Waits until each has dialled the other.
fn await_gateways(one: &Site, other: &Site) {
    one.broker.await_log(&format!("Outbound gateway connection to \"{}\"", other.name()));
    other.broker.await_log(&format!("Outbound gateway connection to \"{}\"", one.name()));
}

fn messages_and_requests_cross_in_both_directions(kind: Kind) {
    for kinds in pairs(kind) {
        let [a, b] = two(kinds, "");
        let mut clients = [a.client(), b.client()];
        for (from, to) in [(0, 1), (1, 0)] {
            let [from, to] = clients.get_disjoint_mut([from, to]).unwrap();
            let sid = to.subscribe("greet.*");
            await_interest(from, to);
            from.publish("greet.you", "hello");
            from.publish_with_headers("greet.all", &["A: b"], "hi");
            let message = to.message_of(sid);
            assert_eq!((&*message.subject, &*message.text()), ("greet.you", "hello"));
            let message = to.message_of(sid);
            assert_eq!(message.headers.as_deref(), Some("NATS/1.0\r\nA: b\r\n\r\n"));
            to.unsubscribe(sid);
            let service = to.subscribe("service");
            await_interest(from, to);
            // The first reply can precede its inbox's interest; later ones may not.
            let inbox = from.subscribe("_INBOX.mine");
            for number in 0..20 {
                from.publish_with_reply("service", "_INBOX.mine", number.to_string());
                let question = to.message_of(service);
                assert_eq!(question.reply.as_deref(), Some("_INBOX.mine"), "{kinds:?}");
                to.publish("_INBOX.mine", question.payload);
                assert_eq!(from.message_of(inbox).text(), number.to_string(), "{kinds:?}");
            }
            from.unsubscribe(inbox);
            to.unsubscribe(service);
            to.flush();
        }
    }
}

fn no_responders_is_reported(kind: Kind) {
    for kinds in pairs(kind) {
        let [a, b] = two(kinds, "");
        let (mut here, mut there) = (a.client(), b.client());
        await_interest(&mut here, &mut there);
        assert!(here.request("nobody", "?").is_no_responders());
        assert!(there.request("nobody", "?").is_no_responders());
    }
}

fn queue_delivery_is_exactly_once_and_prefers_local_members(kind: Kind) {
    for kinds in pairs(kind) {
        let [a, b] = two(kinds, "");
        let (mut requester, mut far, mut plain) = (a.client(), b.client(), b.client());
        far.queue_subscribe("work", "q");
        plain.subscribe("work");
        await_interest(&mut requester, &mut far);
        await_interest(&mut requester, &mut plain);
        (0..10).for_each(|_| requester.publish("work", "far"));
        assert!(far.messages(10).iter().all(|message| message.text() == "far"));
        assert_eq!(plain.messages(10).len(), 10);
        let mut near = a.client();
        near.queue_subscribe("work", "q");
        await_interest(&mut requester, &mut near);
        (0..10).for_each(|_| requester.publish("work", "near"));
        assert!(near.messages(10).iter().all(|message| message.text() == "near"));
        assert_eq!(plain.messages(10).len(), 10);
        await_interest(&mut requester, &mut far);
        assert!(far.take_all().is_empty(), "{kinds:?}: the group was served where it was asked");
    }
}

#[test]
fn member_that_leaves_beside_a_nats_server_causes_no_loss_and_no_duplicate() {
    let [a, b] = two([Kind::Ringmesh { shards: 4 }, Kind::NatsServer], "");
    crate::cluster::queues::check_members_that_leave(|| a.client(), b.client());
}

fn a_large_message_crosses(kind: Kind) {
    for kinds in pairs(kind) {
        let [a, b] = two(kinds, "");
        let (mut here, mut there) = (a.client(), b.client());
        here.subscribe("up");
        there.subscribe("down");
        await_interest(&mut here, &mut there);
        await_interest(&mut there, &mut here);
        let body = "x".repeat(900_000);
        here.publish("down", &body);
        there.publish("up", &body);
        assert!(here.message().text() == body && there.message().text() == body);
    }
}

const ACCOUNTS: &str = "accounts {
  A { users: [{ user: a, password: pa }], imports: [{ service: { account: B, subject: stock }, to: shop }] }
  B { users: [{ user: b, password: pb }], exports: [{ service: stock }] }
}";

fn accounts_stay_apart(kind: Kind) {
    for kinds in pairs(kind) {
        let [a, b] = two(kinds, ACCOUNTS);
        let mut from = a.client_as(r#""user":"a","pass":"pa""#);
        let mut to = b.client_as(r#""user":"a","pass":"pa""#);
        let mut other_account = b.client_as(r#""user":"b","pass":"pb""#);
        other_account.subscribe("x");
        to.subscribe("x");
        await_interest(&mut from, &mut to);
        from.publish("x", "for a");
        assert_eq!(to.message().text(), "for a");
        await_interest(&mut from, &mut to);
        other_account.flush();
        assert!(other_account.take_all().is_empty());
    }
}

/// The service and the requester are in different accounts and clusters.
fn cross_account_replies_cross_gateways(kind: Kind) {
    for kinds in pairs(kind) {
        let [a, b] = two(kinds, ACCOUNTS);
        let mut requester = a.client_as(r#""user":"a","pass":"pa""#);
        let mut service = b.client_as(r#""user":"b","pass":"pb""#);
        service.subscribe("stock");
        await_interest(&mut a.client_as(r#""user":"b","pass":"pb""#), &mut service);
        for response in ["seven", "eight"] {
            let inbox = ringmesh_test_support::client::new_inbox();
            let sid = requester.subscribe(&inbox);
            requester.publish_with_reply("shop", &inbox, "?");
            let question = service.message();
            service.publish(question.reply.as_deref().unwrap(), response);
            assert_eq!(requester.message_of(sid).text(), response, "{kinds:?}");
        }
    }
}

/// The cluster restarts on the same address and leaves no stale interest. It knows no other
/// cluster, so the link returns only if the other cluster dials again.
fn gateway_reconnects_after_a_restart(kind: Kind) {
    for kinds in pairs(kind) {
        let mut b = Broker::with_config(kinds[1], "gateway { name: B, listen: {gateway} }");
        let remote = format!("{{ name: B, url: \"nats://{}\" }}", b.address(Listener::Gateway));
        let config = format!("gateway {{ name: A, listen: {{gateway}}, gateways: [{remote}] }}");
        let a = Broker::with_config(kinds[0], &config);
        let (mut here, mut there) = (a.client(), b.client());
        there.subscribe("x");
        await_interest(&mut here, &mut there);
        b.kill();
        let gone = poll(|| here.has_no_responders("x").then_some(()));
        assert!(gone.is_some(), "{kinds:?}");
        b.restart();
        let mut there = b.client();
        await_interest(&mut here, &mut there);
        await_interest(&mut there, &mut here);
        assert!(here.has_no_responders("x"), "{kinds:?}");
    }
}

fn monitoring_shows_both_directions(kind: Kind) {
    let [a, b] = two([kind, Kind::NatsServer], "");
    let (mut here, mut there) = (a.client(), b.client());
    there.subscribe("x");
    there.queue_subscribe("x", "q");
    await_interest(&mut here, &mut there);
    await_interest(&mut there, &mut here);
    let all = a.monitor_json("/gatewayz?accs=1");
    assert_eq!((&all["name"], &all["host"]), (&"A".into(), &"127.0.0.1".into()), "{all}");
    assert!(a.address().ends_with(&format!(":{}", all["port"])), "{all}");
    let (out, inbound) = (&all["outbound_gateways"]["B"], &all["inbound_gateways"]["B"][0]);
    assert_eq!((&out["configured"], &inbound["configured"]), (&false.into(), &false.into()));
    for end in [out, inbound] {
        assert_eq!(end["connection"]["kind"], "Gateway", "{all}");
        assert!(end["connection"]["cid"].as_u64() > Some(0), "{all}");
        let accounts = end["accounts"].as_array().unwrap();
        let global = accounts.iter().find(|account| account["name"] == "$G").unwrap();
        assert_eq!(global["interest_mode"], "Interest-Only", "{all}");
    }
    let accounts = out["accounts"].as_array().unwrap();
    let global = accounts.iter().find(|account| account["name"] == "$G").unwrap();
    assert_eq!((&global["num_subs"], &global["num_queue_subs"]), (&2.into(), &1.into()), "{all}");
    for (subs, list) in [("1", "subscriptions_list"), ("detail", "subscriptions_list_detail")] {
        let all = a.monitor_json(&format!("/gatewayz?acc_name=$G&subs={subs}"));
        let listed = all["outbound_gateways"]["B"]["accounts"][0][list].as_array().unwrap();
        assert_eq!(
            listed.iter().filter(|entry| **entry == "x" || entry["subject"] == "x").count(),
            2,
            "{all}"
        );
    }
    let sent = &a.monitor_json("/accstatz")["account_statz"][0]["sent"];
    assert!(sent["gateways"]["msgs"].as_u64() > Some(0) && sent["routes"]["msgs"] == 0, "{sent}");
    assert!(a.monitor_json("/gatewayz")["outbound_gateways"]["B"]["accounts"].is_null());
    let none = a.monitor_json("/gatewayz?gw_name=X");
    assert!(none["outbound_gateways"]["B"].is_null() && none["inbound_gateways"]["B"].is_null());
    let gateway = &a.monitor_json("/varz")["gateway"];
    assert_eq!((&gateway["name"], &gateway["host"]), (&"A".into(), &"127.0.0.1".into()));
    assert_eq!(b.monitor_json("/varz")["gateway"]["gateways"][0]["name"], "A");
}

/// A shard whose members refuse a job would pass it to its gateway, whose members may refuse it too.
#[test]
fn job_stays_in_the_cluster_if_one_shard_has_a_member_that_may_have_it() {
    const JOBS: usize = 200;
    let users = "authorization { users: [
        {user: all, password: p}, {user: some, password: p, permissions: {subscribe: {deny: work.one}}}
    ] }";
    let [a, b] = two([Kind::Ringmesh { shards: 4 }; 2], users);
    let join = |mut member: Client| {
        member.queue_subscribe("work.*", "group");
        member.flush();
        member
    };
    let mut far = join(b.client_as(&credentials("some", "p")));
    let _denied: Vec<Client> =
        (0..4).map(|_| join(a.client_as(&credentials("some", "p")))).collect();
    let mut member = join(a.client_as(&credentials("all", "p")));
    for _ in 0..4 {
        let mut publisher = a.client_as(&credentials("all", "p"));
        await_interest(&mut publisher, &mut far);
        (0..JOBS).for_each(|_| publisher.publish("work.one", ""));
        publisher.flush();
        member.flush();
        assert_eq!(member.take_all().len(), JOBS);
    }
}
