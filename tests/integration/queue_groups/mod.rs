//! Load-aware queue groups, and the examples of `docs/queue-groups.md`. The choices themselves are
//! tested by the simulations in `ringmesh_routing::balance`.

mod rust_example;

use std::process::Command;
use std::time::Duration;

use ringmesh_test_support::client::await_interest_all;
use ringmesh_test_support::{
    Broker, Cluster, Listener, cli_home, eventually, nats_cli, python, root,
};

/// Of the 60 requests of an example, random choice would give 15 to the frozen member.
const TIMEOUTS_MAX: usize = 7;

/// The page's code block in this language.
fn example(language: &str) -> String {
    let text = std::fs::read_to_string(root().join("docs/queue-groups.md")).unwrap();
    let (_, rest) = text.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn python_example_avoids_the_frozen_member() {
    let broker = Broker::new("");
    let script = example("python").replace("nats://localhost:4222", &broker.url());
    let output = output_of(Command::new(python()).args(["-c", &script]));
    let timeouts: usize = output.split(' ').next().unwrap().parse().unwrap();
    assert!(timeouts <= TIMEOUTS_MAX, "{output}");
}

#[test]
fn cli_example_shows_the_service() {
    if !ringmesh_test_support::has_program("curl") {
        return;
    }
    let Some(cli) = nats_cli() else { return };
    let broker = Broker::new("");
    let script = example("sh").replace("localhost:8222", &broker.monitor_address());
    let path = format!("{}:{}", cli.parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut shell = Command::new("sh");
    shell.args(["-c", &script]).env_clear().env("PATH", path).envs(cli_home(broker.dir()));
    let output = output_of(shell.env("NATS_URL", broker.url()));
    assert!(output.contains(r#""queue": "workers""#), "{output}");
}

#[test]
fn imported_service_avoids_a_hung_member_until_balancing_is_turned_off() {
    let config = "accounts {
        A { users: [{ user: a, password: p }], exports: [{ service: resize }] }
        B { users: [{ user: b, password: p }]
            imports: [{ service: { account: A, subject: resize } }] }
    }\n";
    let broker = Broker::new(config);
    // The members share a connection, so that the test can wait for each request.
    let mut members = broker.login("a", "p");
    let mut requester = broker.login("b", "p");
    let [hung, _working] = [(); 2].map(|()| members.queue_subscribe("resize", "workers"));
    members.flush();
    requester.subscribe("inbox.*");
    // Returns the number of requests that the hung member gets.
    let mut offer = |count: usize| {
        let mut lost = 0_usize;
        for number in 0..count {
            requester.publish_with_reply("resize", &format!("inbox.{number}"), "");
            let request = members.message();
            if request.sid == hung {
                lost += 1;
            } else {
                members.publish(&request.reply.unwrap(), "done");
                requester.message();
            }
        }
        lost
    };
    let lost = offer(100);
    let service = || broker.monitor("/servicez")["services"][0].clone();
    eventually("the unanswered requests are counted", || service()["unanswered"] == lost);
    assert_eq!(
        (&service()["account"], &service()["responses"]),
        (&"A".into(), &(100 - lost).into())
    );
    let metrics =
        ringmesh_test_support::http::text(broker.dial(Listener::Monitor), "/metrics").unwrap();
    let labels = r#"{account="A",subject="resize",queue="workers"}"#;
    let series = format!("ringmesh_service_unanswered_total{labels} {lost}\n");
    assert!(String::from_utf8(metrics).unwrap().contains(&series));
    let lost = offer(100);
    assert!(lost <= 15, "{lost}");

    broker.reload(&format!("{config}{}", example("conf")));
    eventually("the statistics are discarded", || service().is_null());
    let lost = offer(100);
    assert!(lost >= 20, "{lost}");
}

#[test]
fn member_that_responds_through_another_server_keeps_its_share() {
    let cluster = Cluster::new(3, "");
    let mut clients = cluster.clients();
    // The members share a connection, so that the test can wait for each request.
    let [bypassing, _direct] = [(); 2].map(|()| clients[1].queue_subscribe("resize", "workers"));
    clients[0].subscribe("inbox.*");
    await_interest_all(&mut clients);
    let [requester, members, other] = &mut clients[..] else { unreachable!() };
    let mut sent = 0;
    // Returns how many of 100 requests the bypassing member gets.
    let mut offer = || {
        let mut bypassed = 0;
        for _ in 0..100 {
            sent += 1;
            requester.publish_with_reply("resize", &format!("inbox.{sent}"), "");
            let request = members.message();
            bypassed += usize::from(request.sid == bypassing);
            let responder = if request.sid == bypassing { &mut *other } else { &mut *members };
            responder.publish(&request.reply.unwrap(), "done");
            requester.message();
        }
        bypassed
    };
    // A member counts as hung after 250 ms, and then gets no requests beyond its saved credit.
    let started = ringmesh_test_support::now();
    eventually("a spent credit", || offer() >= 40 && started.elapsed() > Duration::from_secs(1));
    // A busy machine can make either member look slow for a while.
    eventually("an even share", || (0..5).map(|_| offer()).sum::<usize>() >= 200);
}
