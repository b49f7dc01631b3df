//! `ringmesh.redeliver_on_disconnect`. The ack wait is an hour, so only a disconnect redelivers.

use ringmesh_test_support::client::new_inbox;
use ringmesh_test_support::{Broker, Client, Listener, Message, await_interest, eventually};
use serde_json::json;

use super::JETSTREAM;

/// Creates the consumer `JOBS.workers`, with the jobs "1" to `count`.
fn create_jobs(client: &mut Client, count: u64) {
    client.js_ok("STREAM.CREATE.JOBS", json!({"name": "JOBS", "subjects": ["jobs"]}));
    let config = json!({
        "durable_name": "workers", "ack_policy": "explicit", "ack_wait": 3_600_000_000_000_u64,
        "metadata": {"ringmesh.redeliver_on_disconnect": "0s"},
    });
    client.js_ok("CONSUMER.CREATE.JOBS.workers", json!({"stream_name": "JOBS", "config": config}));
    for seq in 1..=count {
        client.store("jobs", seq, &seq.to_string());
    }
}

/// Waits for the next job, and unsubscribes like the Go client's `Fetch`.
fn fetch(worker: &mut Client, api: &str) -> Message {
    let inbox = new_inbox();
    let sid = worker.subscribe(&inbox);
    worker.publish_with_reply(&format!("{api}.CONSUMER.MSG.NEXT.JOBS.workers"), &inbox, "1");
    let job = worker.message_of(sid);
    worker.unsubscribe(sid);
    assert_eq!(job.header("Ringmesh-Holder"), Some("pull"), "{job:?}");
    job
}

#[test]
fn only_the_jobs_that_a_closed_connection_still_holds_are_redelivered() {
    let broker = Broker::sharded(JETSTREAM);
    let [mut survivor, mut crashing] = [(); 2].map(|()| broker.client());
    create_jobs(&mut survivor, 5);
    fetch(&mut survivor, "$JS.API");
    let [done, passed_on, in_progress, _] =
        [(); 4].map(|()| fetch(&mut crashing, "$JS.API").reply.unwrap());
    crashing.request(&done, "+ACK");
    crashing.request(&in_progress, "+WPI");
    // The closing connection still remembers this job, but has a successor.
    survivor.request(&passed_on, "-NAK");
    assert_eq!(fetch(&mut survivor, "$JS.API").text(), "3");
    drop(crashing);

    let mut redelivered = [(); 2].map(|()| fetch(&mut survivor, "$JS.API").text());
    redelivered.sort();
    assert_eq!(redelivered, ["4", "5"]);
    let rest = survivor.request("$JS.API.CONSUMER.MSG.NEXT.JOBS.workers", r#"{"no_wait":true}"#);
    assert!(matches!(rest.status(), Some(404 | 408)), "{rest:?}");
    assert_eq!(survivor.js_ok("CONSUMER.INFO.JOBS.workers", "")["num_ack_pending"], 4);
}

#[test]
fn an_observer_holds_no_job() {
    for (deliver_subject, group) in [("", ""), ("work", ""), ("work", "g")] {
        let broker = Broker::new(JETSTREAM);
        let [mut admin, mut worker, mut observer] = [(); 3].map(|()| broker.client());
        create_jobs(&mut admin, 0);
        let config = json!({
            "durable_name": "C", "ack_policy": "explicit", "ack_wait": 3_600_000_000_000_u64,
            "deliver_subject": deliver_subject, "deliver_group": group,
            "metadata": {"ringmesh.redeliver_on_disconnect": "0s"},
        });
        admin.js_ok("CONSUMER.CREATE.JOBS.C", json!({"stream_name": "JOBS", "config": config}));
        // The observer is a worker of another consumer, and a second subscriber outside a queue
        // group would be a worker of this one.
        observer.publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.JOBS.workers", "own", "1");
        observer.send("SUB * 1\r\n");
        if deliver_subject.is_empty() || !group.is_empty() {
            observer.send("SUB work 2\r\nSUB work other 3\r\n");
        }
        observer.flush();
        let sid = if group.is_empty() {
            worker.subscribe("work")
        } else {
            worker.queue_subscribe("work", group)
        };
        if deliver_subject.is_empty() {
            worker.publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.JOBS.C", "work", "2");
        }
        worker.flush();
        // A stored header of that name must not decide.
        admin.request_with_headers("jobs", &["Ringmesh-Holder: push other"], "job");
        worker.message_of(sid);
        while observer.message().reply.is_none_or(|ack| !ack.starts_with("$JS.ACK.JOBS.workers.")) {
        }
        // The redelivery of the observer's own job shows that its disconnect has been reported.
        drop(observer);
        assert_eq!(admin.request("$JS.API.CONSUMER.MSG.NEXT.JOBS.workers", "1").text(), "job");
        let deliveries = |admin: &mut Client| {
            admin.js_ok("CONSUMER.INFO.JOBS.C", "")["delivered"]["consumer_seq"].clone()
        };
        assert_eq!(deliveries(&mut admin), 1, "{deliver_subject} {group}");

        drop(worker);
        admin.send(format!("SUB work {group} 99\r\n"));
        admin.publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.JOBS.C", "work", "1");
        eventually("the worker's job is redelivered", || deliveries(&mut admin) == 2);
    }
}

#[test]
fn a_worker_in_an_importing_account_is_noticed() {
    let broker = Broker::sharded(&format!(
        "{JETSTREAM}
        accounts {{
          A {{ jetstream: enabled, users: [{{ user: a, password: p }}]
               exports: [{{ service: \"$JS.API.>\", response_type: stream }},
                         {{ service: \"$JS.ACK.>\" }}] }}
          B {{ users: [{{ user: b, password: p }}]
               imports: [{{ service: {{ account: A, subject: \"$JS.API.>\" }}, to: \"a.>\" }},
                         {{ service: {{ account: A, subject: \"$JS.ACK.>\" }} }}] }}
        }}"
    ));
    let mut survivor = broker.login("a", "p");
    create_jobs(&mut survivor, 1);
    fetch(&mut broker.login("b", "p"), "a");
    assert_eq!(fetch(&mut survivor, "$JS.API").text(), "1");
}

#[test]
fn a_worker_on_a_leaf_node_is_noticed() {
    let hub = Broker::sharded(
        "jetstream { store_dir: {dir}, domain: hub }\nleafnodes { listen: {leaf} }",
    );
    let url = format!("nats://{}", hub.address(Listener::Leaf));
    let edge = Broker::sharded(&format!("leafnodes {{ remotes: [{{ url: {url:?} }}] }}"));
    let mut survivor = hub.client();
    create_jobs(&mut survivor, 1);
    let mut crashing = edge.client();
    await_interest(&mut crashing, &mut survivor);
    eventually("the hub's API is known", || !crashing.has_no_responders("$JS.hub.API.INFO"));
    fetch(&mut crashing, "$JS.hub.API");
    drop(crashing);
    assert_eq!(fetch(&mut survivor, "$JS.API").text(), "1");

    // With the header, the largest message would exceed the leaf node's `max_payload`.
    let largest = "x".repeat(1 << 20);
    assert_eq!(survivor.request("jobs", &largest).json()["seq"], 2);
    let job = edge.client().request("$JS.hub.API.CONSUMER.MSG.NEXT.JOBS.workers", "1");
    assert_eq!((job.headers, job.payload.len()), (None, largest.len()));
}
