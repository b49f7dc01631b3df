//! Queue groups, and the examples of `docs/guides/queue-groups.md`. The choices themselves are
//! tested by the simulations in `ringmesh_routing::balance`.

mod killed_site;
mod rust_example;

use std::process::Command;

use ringmesh_test_support::{
    Broker, Kind, Listener, await_interest, cli_home, eventually, nats_cli, python, root,
};

/// Of the 60 requests of an example, random choice would give 15 to the frozen member.
const TIMEOUTS_MAX: usize = 7;

/// The page's code block in this language.
fn example(language: &str) -> String {
    let text = std::fs::read_to_string(root().join("docs/guides/queue-groups.md")).unwrap();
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
#[ignore = "needs Go"]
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
fn requests_stay_on_their_server_beside_members_on_nats_server() {
    let cluster =
        |routes: &str| format!("cluster {{ name: C, listen: {{route}}, routes: [{routes}] }}");
    let far = Broker::with_config(Kind::NatsServer, &cluster(""));
    let route = format!("\"nats://{}\"", far.address(Listener::Route));
    let near = Broker::new(&format!("queue_balance: nearest\n{}", cluster(&route)));
    let [mut requester, mut near_member] = [(); 2].map(|()| near.client());
    let mut far_member = far.client();
    for member in [&mut near_member, &mut far_member] {
        member.queue_subscribe("resize", "workers");
        await_interest(&mut requester, member);
    }
    requester.subscribe("inbox.*");
    requester.flush();
    // Nobody has responded yet, so the second request does not wait behind the first.
    for reply in ["inbox.1", "inbox.2"] {
        requester.publish_with_reply("resize", reply, "");
    }
    let replies = [&mut near_member, &mut far_member].map(|member| member.message().reply.unwrap());
    assert_eq!(replies, ["inbox.1", "inbox.2"]);

    let service = near.monitor("/servicez")["services"][0].clone();
    let counts = ["local_requests", "remote_requests", "local_percent"].map(|name| &service[name]);
    assert_eq!(counts, [1, 1, 50]);
    let metrics =
        ringmesh_test_support::http::text(near.dial(Listener::Monitor), "/metrics").unwrap();
    let metrics = String::from_utf8(metrics).unwrap();
    for side in ["local", "remote"] {
        let labels = r#"{account="$G",subject="resize",queue="workers"}"#;
        assert!(metrics.contains(&format!("ringmesh_service_{side}_requests_total{labels} 1\n")));
    }
}

#[test]
fn responses_to_a_shared_reply_subject_are_counted() {
    let broker = Broker::new("");
    let [mut requester, mut member] = [(); 2].map(|()| broker.client());
    member.queue_subscribe("resize", "workers");
    member.flush();
    requester.subscribe("inbox");
    for _ in 0..5 {
        (0..10).for_each(|_| requester.publish_with_reply("resize", "inbox", ""));
        (0..10).for_each(|_| drop(member.message()));
        member.send("PUB inbox 0\r\n\r\n".repeat(10));
        (0..10).for_each(|_| drop(requester.message()));
    }
    let service = broker.monitor("/servicez?members=1")["services"][0].clone();
    assert_eq!([&service["responses"], &service["members"][0]["responses"]], [50, 50]);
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
    let [hung, ..] = [(); 3].map(|()| members.queue_subscribe("resize", "workers"));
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
    // On a busy machine, a probe may be due each time the member has been skipped 16 times.
    let lost = offer(200);
    assert!(lost <= 200 / 16, "{lost}");

    broker.reload(&format!("{config}{}", example("conf")));
    eventually("the statistics are discarded", || service().is_null());
    let lost = offer(200);
    assert!(lost >= 30, "{lost}");
}
