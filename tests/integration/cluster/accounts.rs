//! Account isolation across pooled and dedicated routes.

use std::fmt;

use ringmesh_test_support::client::await_interest_all;
use ringmesh_test_support::layout::{layouts, on_each};
use ringmesh_test_support::{Client, Cluster, Layout, Plan, await_interest, on_each_layout};
use ringmesh_test_support::{Kind, NodePlan, eventually, poll};

/// These accounts hash to different routes for pool sizes 3 and 5.
const ACCOUNTS: [&str; 4] = ["A", "C", "ACC1", "D"];

/// Each has a user of its own name, in lower case.
fn accounts() -> String {
    let account = |name: &&str| {
        let user = name.to_lowercase();
        format!("{name}: {{ users: [{{ user: {user}, password: {user} }}] }}")
    };
    format!("accounts {{ {} }}", ACCOUNTS.iter().map(account).collect::<Vec<_>>().join("\n"))
}

fn login(cluster: &Cluster, node: usize, account: &str) -> Client {
    let user = account.to_lowercase();
    cluster.client_with(node, &format!("\"user\":\"{user}\",\"pass\":\"{user}\""))
}

/// Uses one subject in every account on every node; clients must receive only their own account's
/// messages.
#[track_caller]
fn assert_isolated(cluster: &Cluster) {
    let nodes = cluster.nodes.len();
    let mut clients: Vec<Vec<Client>> = ACCOUNTS
        .iter()
        .map(|account| (0..nodes).map(|node| login(cluster, node, account)).collect())
        .collect();
    for (clients, account) in clients.iter_mut().zip(ACCOUNTS) {
        for client in clients.iter_mut() {
            client.subscribe("same.*");
            client.queue_subscribe("same.subject", "group");
        }
        await_interest_all(clients);
        for (node, client) in clients.iter_mut().enumerate() {
            client.publish("same.subject", format!("{account} from {node}"));
        }
    }
    for (clients, account) in clients.iter_mut().zip(ACCOUNTS) {
        await_interest_all(clients);
        let mut queued = 0;
        for client in clients {
            let (plain, group): (Vec<_>, Vec<_>) =
                client.take_all().into_iter().partition(|message| message.sid == 1);
            let mut plain: Vec<_> = plain.iter().map(|message| message.text()).collect();
            plain.sort();
            let wanted: Vec<_> = (0..nodes).map(|node| format!("{account} from {node}")).collect();
            assert_eq!(plain, wanted);
            queued += group.len();
        }
        assert_eq!(queued, nodes, "{account}: for the queue group");
    }
}

/// A layout with a pool size for each node.
struct Pools(Layout, [i32; 3]);

impl fmt::Display for Pools {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} with pools {:?}", self.0, self.1)
    }
}

#[test]
#[ignore = "slow"]
fn pools_of_every_size_carry_every_account() {
    let sizes = [[3, 3, 3], [1, 1, 1], [1, 3, 5], [5, 3, 1], [-1, -1, -1], [3, -1, 5], [-1, 1, 3]];
    let cases: Vec<_> = layouts(3)
        .iter()
        .flat_map(|layout| sizes.map(|sizes| Pools(layout.clone(), sizes)))
        .collect();
    on_each(&cases, |Pools(layout, sizes)| {
        let plan = Plan::new(layout).top(&accounts());
        let plan = plan.each(|index, node| node.pool_size = Some(sizes[index]));
        assert_isolated(&plan.start());
    });
}

#[test]
fn pinned_account_gets_a_dedicated_route() {
    on_each_layout(3, |layout| {
        let plan = Plan::new(layout).top(&accounts());
        let plan = plan.each(|_, node| node.accounts = vec!["A".to_owned(), "D".to_owned()]);
        let cluster = plan.start();
        assert_isolated(&cluster);
        for node in 0..3 {
            let routez = cluster.routez(node);
            let routes = routez["routes"].as_array().unwrap();
            let mut own: Vec<_> =
                routes.iter().filter_map(|route| route["account"].as_str()).collect();
            own.sort_unstable();
            assert_eq!(own, ["$SYS", "$SYS", "A", "A", "D", "D"], "{routez}");
        }
    });
}

#[cfg(feature = "jetstream")]
#[test]
#[ignore = "slow"]
fn route_permissions_apply_to_single_consumers() {
    use serde_json::json;

    let pull = |name| format!("$JS.API.CONSUMER.MSG.NEXT.S.{name}");
    let allow = format!("allow: [{:?}, \"$JS.ACK.S.open.>\", \"_INBOX.>\"]", pull("open"));
    let deny = format!("deny: [{:?}]", pull("secret"));
    let rules = [(true, format!("import {{ {deny} }}")), (false, format!("export {{ {allow} }}"))];
    for (is_for_jetstream, rule) in rules {
        // The first two servers have JetStream, and the worker uses the third.
        let plan = Plan::new(&Layout(vec![Kind::Ringmesh { shards: 1 }; 3])).each(|index, node| {
            let has_jetstream = index < 2;
            if has_jetstream {
                node.top = "jetstream { store_dir: {dir} }".to_owned();
            }
            if has_jetstream == is_for_jetstream {
                node.cluster = format!("permissions {{ {rule} }}");
            }
        });
        let cluster = plan.start();
        let (mut owner, mut worker) = (cluster.client(0), cluster.client(2));
        owner.js_ok("STREAM.CREATE.S", r#"{"name":"S"}"#);
        for name in ["secret", "open"] {
            let config = json!({"durable_name": name, "ack_policy": "explicit"});
            let request = json!({"stream_name": "S", "config": config});
            owner.js_ok(&format!("CONSUMER.CREATE.S.{name}"), request);
        }
        owner.store("S", 1, "job");
        worker.subscribe("_INBOX.secret");
        let job = poll(|| {
            worker.publish_with_reply(&pull("secret"), "_INBOX.secret", "1");
            Some(worker.request(&pull("open"), "1")).filter(|job| !job.is_no_responders())
        });
        let ack = job.and_then(|job| job.reply).expect("a delivery");
        assert_eq!(worker.request(&ack, "").status(), None, "{rule}");
        let secret = owner.js_ok("CONSUMER.INFO.S.secret", "");
        assert_eq!(
            (&secret["num_pending"], &secret["num_waiting"]),
            (&json!(1), &json!(0)),
            "{rule}"
        );
    }
}

#[test]
fn route_permissions_filter_messages() {
    on_each_layout(2, |layout| {
        let plan = Plan::new(layout).each(|index, node| {
            if index == 0 {
                // Ignore remote interest in `private.>`; do not propagate local interest in
                // `silent.>`.
                node.cluster = "permissions {\n\
                    export: { deny: [\"private.>\"] }\n\
                    import: { deny: [\"silent.>\"] }\n}"
                    .to_owned();
            }
        });
        let cluster = plan.start();
        let mut clients = cluster.clients();
        for client in &mut clients {
            for subject in ["public.x", "private.x", "silent.x"] {
                client.subscribe(subject);
            }
        }
        await_interest_all(&mut clients);
        for (index, client) in clients.iter_mut().enumerate() {
            for subject in ["public.x", "private.x", "silent.x"] {
                client.publish(subject, index.to_string());
            }
        }
        await_interest_all(&mut clients);
        let received = |client: &mut Client| {
            let messages = client.take_all();
            let mut received: Vec<_> = messages
                .iter()
                .map(|message| format!("{} {}", message.subject, message.text()))
                .collect();
            received.sort();
            received
        };
        let [first, second] = &mut clients[..] else { unreachable!("two clients") };
        assert_eq!(
            received(first),
            ["private.x 0", "private.x 1", "public.x 0", "public.x 1", "silent.x 0"]
        );
        assert_eq!(
            received(second),
            ["private.x 1", "public.x 0", "public.x 1", "silent.x 0", "silent.x 1"]
        );
    });
}

/// A wildcard that overlaps a denied subject does not receive it: alone, among other subscriptions,
/// or in a queue group.
#[test]
fn export_deny_applies_to_wildcard_interest() {
    on_each_layout(2, |layout| {
        let denying = |subject: &str| {
            format!(
                "permissions {{ export: {{ allow: [\"no.>\", \">\"], deny: [\"{subject}\"] }} }}"
            )
        };
        let plan = Plan::new(layout).each(|index, node| {
            if index == 0 {
                node.cluster = denying("no.1");
            }
        });
        let mut cluster = plan.start();
        let received = |cluster: &Cluster, subjects: [&str; 2]| {
            let (mut here, mut there) = (cluster.client(0), cluster.client(1));
            for subject in [">", "no.*"] {
                there.subscribe(subject);
            }
            there.queue_subscribe("no.>", "group");
            await_interest(&mut here, &mut there);
            there.take_all();
            for subject in [subjects[0], subjects[0], subjects[0], subjects[1]] {
                here.publish(subject, "x");
            }
            assert!(here.has_no_responders(subjects[0]), "nobody gets what may not leave");
            await_interest(&mut here, &mut there);
            let messages = there.take_all();
            let count = |subject: &str| {
                messages.iter().filter(|message| message.subject == subject).count()
            };
            subjects.map(count)
        };
        assert_eq!(received(&cluster, ["no.1", "no.2"]), [0, 3]);
        cluster.reload(0, |node| node.cluster = denying("no.2"));
        cluster.nodes[0].await_log("Reloaded server configuration");
        assert_eq!(received(&cluster, ["no.2", "no.1"]), [0, 3]);
    });
}

/// A server discards denied interest, so it must be resent once it is allowed.
#[test]
fn interest_allowed_by_a_reload_is_propagated() {
    on_each_layout(2, |layout| {
        let export = |rules: &str| format!("permissions {{ export: {{ {rules} }} }}");
        for (before, after) in [
            ("allow: [foo, \"_INBOX.>\"]", "allow: [foo, bar, \"_INBOX.>\"]"),
            ("deny: [bar]", "deny: [other]"),
            ("deny: [bar]", ""),
        ] {
            for node in 0..2 {
                let plan = Plan::new(layout).each(|index, plan| {
                    if index == node {
                        plan.cluster = export(before);
                    }
                });
                let mut cluster = plan.start();
                let (mut here, mut there) = (cluster.client(node), cluster.client(1 - node));
                there.subscribe("bar");
                await_interest(&mut here, &mut there);
                assert!(here.has_no_responders("bar"), "{before}: nobody may be asked yet");
                cluster.reload(node, |plan| plan.cluster = export(after));
                cluster.nodes[node].await_log("Reloaded server configuration");
                let received = poll(|| {
                    here.publish("bar", "x");
                    await_interest(&mut here, &mut there);
                    (!there.take_all().is_empty()).then_some(())
                });
                assert!(received.is_some(), "{layout}: {before} to {after} at node {node}");
            }
        }
    });
}

/// Waits until both nodes have this many connections to the other.
#[track_caller]
fn await_both(cluster: &Cluster, links: usize) {
    let name = |node: usize| cluster.nodes[node].plan.name.clone();
    cluster.await_links(&[(0, [(name(1), links)].into()), (1, [(name(0), links)].into())]);
}

/// Routes per peer: a pool of three plus the system account's.
const DEFAULT_ROUTES: usize = 4;

#[test]
fn rolling_reload_pins_an_account() {
    on_each_layout(2, |layout| {
        for order in [[1, 0], [0, 1]] {
            if order[0] == 0 && layout.0 == [Kind::NatsServer; 2] {
                // Only the second node has a configured route, so nats-server does not dial and has
                // no route for the account until both are reloaded.
                continue;
            }
            let mut cluster = Plan::new(layout).top(&accounts()).start();
            for node in order {
                cluster.reload(node, |node| node.accounts = vec!["A".to_owned()]);
                await_both(&cluster, DEFAULT_ROUTES + 1);
                assert_isolated(&cluster);
            }
        }
    });
}

#[test]
fn dedicated_route_is_retried_quietly_until_both_sides_configure_it() {
    on_each_layout(2, |layout| {
        let plan = Plan::new(layout).top(&accounts()).each(|index, node| {
            let accounts = &["A", "D"][..=index];
            node.accounts = accounts.iter().map(ToString::to_string).collect();
        });
        let mut cluster = plan.start();
        cluster.nodes[1].await_log("No route for account \"D\"");
        if layout.0[1] != Kind::NatsServer {
            let missing = || cluster.routez(1)["missing_links"].as_u64();
            assert!(poll(|| (missing() == Some(1)).then_some(())).is_some(), "{:?}", missing());
            // The other node logs each attempt.
            let is_error = |line: &&str| line.contains("[ERR]") && line.contains("No route for");
            let count = |node: usize| cluster.nodes[node].log().lines().filter(is_error).count();
            assert!(poll(|| (count(0) >= 3).then_some(())).is_some(), "tried {} times", count(0));
            assert_eq!(count(1), 1, "a line for what has changed");
        }
        cluster.reload(0, |node| node.accounts.push("D".to_owned()));
        cluster.await_full_mesh();
        assert_isolated(&cluster);
    });
}

/// Exports and imports between two accounts. Inboxes are shared so that `await_interest` works
/// across them.
const SHARING: &str = "accounts {
    E: {
        users: [{ user: e, password: e }]
        exports: [{ stream: \"a.*\" }, { stream: \"_INBOX.>\" }, { service: \"sv.*\" }]
    }
    I: {
        users: [{ user: i, password: i }]
        imports: [
            { stream: { account: E, subject: \"a.*\" }, prefix: pre }
            { stream: { account: E, subject: \"_INBOX.>\" } }
            { service: { account: E, subject: \"sv.*\" }, to: \"ask.*\" }
        ]
    }
}";

#[test]
fn imported_streams_reach_clients_of_every_server() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).top(SHARING).start();
        for (here, there) in [(0, 1), (1, 2), (2, 0), (1, 1)] {
            let (mut exporter, mut importer) =
                (login(&cluster, here, "E"), login(&cluster, there, "I"));
            let plain = importer.subscribe("pre.a.*");
            // A server may still know the previous round's member. If it chose that one, a
            // nats-server would redirect the message, and repeat it to the other subscribers.
            let queued = importer.queue_subscribe("pre.a.1", &format!("group-{here}-{there}"));
            await_interest(&mut exporter, &mut importer);
            for number in ["a.1", "a.1", "a.2"] {
                exporter.publish(number, number);
            }
            await_interest(&mut exporter, &mut importer);
            let received = importer.take_all();
            let of = |sid: u32| {
                let messages = received.iter().filter(|message| message.sid == sid);
                messages.map(|message| message.subject.clone()).collect::<Vec<_>>()
            };
            assert_eq!(of(plain), ["pre.a.1", "pre.a.1", "pre.a.2"]);
            assert_eq!(of(queued), ["pre.a.1", "pre.a.1"]);
        }
    });
}

#[test]
fn service_imports_work_on_every_server() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).top(SHARING).start();
        for (here, there) in [(0, 1), (1, 2), (2, 0), (1, 1)] {
            let (mut service, mut requester) =
                (login(&cluster, here, "E"), login(&cluster, there, "I"));
            // Other servers may still see the previous service's interest.
            let is_alone = poll(|| requester.has_no_responders("ask.a").then_some(()));
            assert!(is_alone.is_some(), "nobody listens yet");
            let requests = service.subscribe("sv.*");
            let responses = requester.subscribe("answers.*");
            service.flush();
            let is_known = || (!requester.has_no_responders("ask.b")).then_some(());
            assert!(poll(is_known).is_some(), "the service's interest did not propagate");
            requester.publish_with_reply("ask.c", "answers.1", "?");
            let request = loop {
                let request = service.message_of(requests);
                if request.subject == "sv.c" {
                    break request;
                }
            };
            assert!(request.headers.unwrap().contains("{\"acc\":\"I\""));
            let reply = request.reply.expect("a reply subject");
            service.publish(&reply, "one");
            service.publish(&reply, "two");
            service.flush();
            assert_eq!(requester.message_of(responses).text(), "one");
            await_interest(&mut service, &mut requester);
            let more = requester.take_all();
            assert!(more.iter().all(|message| message.sid != responses), "{more:?}");
        }
    });
}

/// The account `S` with JetStream, which imports `in.NUMBER` from the account `T<NUMBER>`.
#[cfg(feature = "jetstream")]
fn with_tenant(number: usize) -> String {
    let import = format!("{{ stream: {{ account: T{number}, subject: \"in.{number}\" }} }}");
    format!(
        "jetstream {{ store_dir: {{dir}} }}
        accounts {{
            S {{ jetstream: enabled, users: [{{ user: s, password: s }}], imports: [{import}] }}
            T{number} {{ users: [{{ user: t, password: t }}], exports: [{{ stream: \"in.*\" }}] }}
        }}"
    )
}

/// Each round replaces an account, on one server after the other. In one of the two orders, the
/// stream's server announces its interest before the other server has the account.
#[cfg(feature = "jetstream")]
#[test]
fn rolling_reloads_that_replace_an_account_lose_no_interest_and_leave_none_behind() {
    let mut cluster = Cluster::new(2, &with_tenant(0));
    let mut owner = login(&cluster, 0, "S");
    owner.js_ok("STREAM.CREATE.IN", r#"{"name":"IN","subjects":["in.*"]}"#);
    for (number, order) in (1..).zip([[0, 1], [1, 0]]) {
        for node in order {
            let reloads = |cluster: &Cluster| {
                cluster.nodes[node].log().matches("Reloaded server configuration").count()
            };
            cluster.reload(node, |plan| plan.top = with_tenant(number));
            assert!(poll(|| (reloads(&cluster) == number).then_some(())).is_some());
        }
        for node in 0..2 {
            let mut tenant = login(&cluster, node, "T");
            let stored = poll(|| {
                tenant.publish_with_headers(
                    &format!("in.{number}"),
                    &[&format!("Nats-Msg-Id: {number}.{node}")],
                    "x",
                );
                tenant.flush();
                let info = owner.js_ok("STREAM.INFO.IN", "");
                (info["state"]["messages"] == 2 * number + node - 1).then_some(())
            });
            assert!(stored.is_some(), "round {number}, from node {node}");
        }
    }
    for node in &cluster.nodes[..2] {
        let of_removed_accounts = || {
            let routez = node.monitor("/routez?subs=detail").to_string();
            ["T0", "T1"].iter().any(|name| routez.contains(&format!("\"account\":\"{name}\"")))
        };
        assert!(poll(|| (!of_removed_accounts()).then_some(())).is_some());
    }
}

/// A reload moves each account to a route on another shard, which has not heard of its subscribers.
#[test]
fn earlier_subscriptions_follow_their_account_to_another_route() {
    let plan = Plan::new(&Layout(vec![Kind::Ringmesh { shards: 8 }; 2])).top(&accounts());
    let mut cluster = plan.start();
    let mut pairs = ACCOUNTS.map(|account| [0, 1].map(|node| login(&cluster, node, account)));
    let changes: [fn(&mut NodePlan); 4] = [
        |node| node.accounts = vec!["A".to_owned(), "D".to_owned()],
        |node| node.accounts.clear(),
        |node| node.pool_size = Some(5),
        |node| node.pool_size = Some(2),
    ];
    for change in changes {
        let subscribe = |[server, client]: &mut [Client; 2]| {
            let sid = server.subscribe("early");
            await_interest(client, server);
            sid
        };
        let sids = pairs.each_mut().map(subscribe);
        (0..2).for_each(|node| cluster.reload(node, change));
        cluster.await_full_mesh();
        for ([server, client], sid) in pairs.iter_mut().zip(sids) {
            await_interest(client, server);
            eventually("the interest has moved", || !client.has_no_responders("early"));
            server.unsubscribe(sid);
            eventually("it was counted once", || client.has_no_responders("early"));
        }
    }
}
