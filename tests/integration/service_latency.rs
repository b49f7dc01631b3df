//! Latency tracking of exported services.

use nkeys::KeyPairType;
use serde_json::{Value, json};

use ringmesh_test_support::jwt::{Operator, jwt, key};
use ringmesh_test_support::{Broker, Client, Kind, Listener, await_interest, on_each_kind, poll};

on_each_kind! {
    a_metric_names_both_sides_of_a_request
    failed_requests_have_their_status
    tracing_headers_select_requests
    the_responder_is_measured_on_its_own_server
    an_account_jwt_enables_latency_tracking
}

const ACCOUNTS: &str = r#"accounts {
    E {
        users: [ { user: e, password: p } ]
        exports: [
            { service: all, latency: results }
            { service: shared, latency: results }
            { service: hasty, threshold: "50ms", latency { subject: results, sampling: "100%" } }
            { service: traced, latency { subject: results, sampling: headers } }
        ]
    }
    I {
        users: [ { user: i, password: p } ]
        imports: [
            { service: { account: E, subject: all } }
            { service: { account: E, subject: shared }, share: true }
            { service: { account: E, subject: hasty } }
            { service: { account: E, subject: traced } }
        ]
    }
}"#;

/// The clients of both accounts.
struct Parties {
    requester: Client,
    responder: Client,
    observer: Client,
}

impl Parties {
    fn new(requests: &Broker, responses: &Broker) -> Self {
        let mut observer = requests.login("e", "p");
        observer.subscribe("results");
        observer.flush();
        let responder = responses.client_with(r#""user":"e","pass":"p","name":"svc""#);
        Self { requester: requests.login("i", "p"), responder, observer }
    }

    fn serve(&mut self, subject: &str) {
        self.responder.subscribe(subject);
        await_interest(&mut self.observer, &mut self.responder);
    }

    fn round_trip(&mut self, subject: &str, headers: &[&str]) {
        let sid = self.requester.subscribe("inbox");
        self.requester.publish_message(subject, "inbox", headers, b"?");
        let request = self.responder.message();
        self.responder.publish(request.reply.as_deref().unwrap(), "!");
        assert_eq!(self.requester.message_of(sid).text(), "!");
        self.requester.unsubscribe(sid);
    }

    /// The report of the responder may be late, or overtake the interest in it.
    fn complete_metric(&mut self, subject: &str) -> Value {
        let complete = poll(|| {
            self.round_trip(subject, &[]);
            Some(self.observer.message().json()).filter(|metric| metric["responder"].is_object())
        });
        complete.expect("the responder is never reported")
    }
}

fn a_metric_names_both_sides_of_a_request(kind: Kind) {
    let broker = Broker::with_config(kind, ACCOUNTS);
    let mut parties = Parties::new(&broker, &broker);
    for (subject, user) in [("all", Value::Null), ("shared", json!("i"))] {
        parties.serve(subject);
        let metric = parties.complete_metric(subject);
        assert_eq!(metric["type"], "io.nats.server.metric.v1.service_latency");
        assert_eq!((&metric["status"], &metric["responder"]["name"]), (&json!(200), &json!("svc")));
        assert_eq!(
            (&metric["requestor"]["acc"], &metric["requestor"]["user"]),
            (&json!("I"), &user)
        );
        assert!(metric["total"].as_u64() >= metric["service"].as_u64(), "{metric}");
    }
}

fn failed_requests_have_their_status(kind: Kind) {
    let broker = Broker::with_config(kind, ACCOUNTS);
    let mut parties = Parties::new(&broker, &broker);
    assert!(parties.requester.request("all", "").is_no_responders());
    assert_eq!(parties.observer.message().json()["status"], 503);
    parties.serve("all");
    parties.serve("hasty");
    let Parties { requester, observer, .. } = &mut parties;
    requester.publish("all", "");
    assert_eq!(observer.message().json()["status"], 400);
    let sid = requester.subscribe("inbox");
    requester.publish_with_reply("hasty", "inbox", "");
    assert_eq!(observer.message().json()["status"], 504);
    requester.publish_with_reply("all", "inbox", "");
    requester.unsubscribe(sid);
    assert_eq!(observer.message().json()["description"], "Request Timeout");
}

fn tracing_headers_select_requests(kind: Kind) {
    let broker = Broker::with_config(kind, ACCOUNTS);
    let mut parties = Parties::new(&broker, &broker);
    parties.serve("traced");
    parties.round_trip("traced", &[]);
    parties.round_trip("traced", &["Traceparent: 00-a-b-00"]);
    parties.round_trip("traced", &["Traceparent: 00-a-b-01"]);
    assert_eq!(parties.observer.message().json()["header"], json!({"Traceparent": ["00-a-b-01"]}));
}

fn the_responder_is_measured_on_its_own_server(kind: Kind) {
    for kinds in [[kind, kind], [kind, Kind::NatsServer], [Kind::NatsServer, kind]] {
        let start = |kind, name: &str, routes: &str| {
            let cluster = format!("cluster {{ name: C, listen: {{route}}, routes: [{routes}] }}");
            Broker::with_config(kind, &format!("server_name: {name}\n{ACCOUNTS}\n{cluster}"))
        };
        let near = start(kinds[0], "near", "");
        let far = start(kinds[1], "far", &format!("\"nats://{}\"", near.address(Listener::Route)));
        let mut parties = Parties::new(&near, &far);
        parties.serve("all");
        // nats-server publishes nothing without the report, which may precede the system route.
        let mut received = Vec::new();
        let found = poll(|| {
            parties.round_trip("all", &[]);
            parties.observer.flush();
            received.extend(parties.observer.take_all());
            received
                .iter()
                .find(|metric| metric.json()["responder"]["server"] == "far")
                .map(|metric| metric.json())
        });
        assert_eq!(found.expect("no complete metric")["responder"]["name"], "svc");
    }
}

fn an_account_jwt_enables_latency_tracking(kind: Kind) {
    let (tree, importer) = (Operator::new(), key(KeyPairType::Account, 7));
    let latency = json!({"sampling": 100, "results": "results"});
    let export = json!({"subject": "all", "type": "service", "service_latency": latency});
    let import = json!({"subject": "all", "type": "service", "account": tree.account.public_key()});
    let config = tree.config(&[
        (&tree.account, tree.account_jwt(&tree.account, "E", &json!({"exports": [export]}))),
        (&importer, tree.account_jwt(&importer, "I", &json!({"imports": [import]}))),
    ]);
    let broker = Broker::with_config(kind, &config);
    let [mut observer, mut requester] = [&tree.account, &importer].map(|account| {
        let claims = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
        let user = jwt(account, &tree.user, "ann", &json!({}), &claims);
        broker.connect(Listener::Client).jwt_handshake(&user, &tree.user).unwrap()
    });
    observer.subscribe("results");
    observer.flush();
    assert!(requester.request("all", "").is_no_responders());
    assert_eq!(observer.message().json()["status"], 503);
}
