//! Interest propagation and withdrawal.

use ringmesh_test_support::layout::{on_each, ringmesh};
use ringmesh_test_support::poll;
use ringmesh_test_support::{Client, Layout, Message, Plan, await_interest, on_each_layout};

/// Polls until a request gets the no-responders status.
#[track_caller]
fn await_no_responders(client: &mut Client, subject: &str) {
    let gone = poll(|| client.has_no_responders(subject).then_some(()));
    assert!(gone.is_some(), "interest in {subject} remains");
}

#[test]
fn unsubscribing_withdraws_interest_from_every_node() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).start();
        let mut server = cluster.client(1);
        let mut clients = [cluster.client(0), cluster.client(2), cluster.client(1)];
        let plain = server.subscribe("service");
        let queued = server.queue_subscribe("service", "group");
        for client in &mut clients {
            await_interest(client, &mut server);
            client.publish_with_reply("service", "answers", "?");
            await_interest(client, &mut server);
            assert_eq!(server.take_all().len(), 2);
        }
        server.unsubscribe(plain);
        for client in &mut clients {
            await_interest(client, &mut server);
            client.publish_with_reply("service", "answers", "?");
            await_interest(client, &mut server);
            assert_eq!(server.take_all().len(), 1);
        }
        server.unsubscribe(queued);
        for client in &mut clients {
            await_interest(client, &mut server);
            assert!(client.request("service", "?").is_no_responders());
        }
    });
}

#[test]
fn auto_unsubscribe_withdraws_interest() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).start();
        for node in 0..3 {
            let (mut client, mut server) = (cluster.client(0), cluster.client(node));
            let sid = server.subscribe("few");
            server.unsubscribe_after(sid, 3);
            await_interest(&mut client, &mut server);
            for number in 0..5 {
                client.publish("few", number.to_string());
            }
            await_interest(&mut client, &mut server);
            let received: Vec<_> = server.take_all().iter().map(|message| message.text()).collect();
            assert_eq!(received, ["0", "1", "2"]);
            // The third message withdrew the interest, after the previous barrier.
            await_interest(&mut client, &mut server);
            assert!(client.request("few", "?").is_no_responders());
        }
    });
}

#[test]
fn disconnect_withdraws_interest() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).start();
        let mut client = cluster.client(0);
        for node in 0..3 {
            let mut server = cluster.client(node);
            server.subscribe("service");
            server.queue_subscribe("service", "group");
            await_interest(&mut client, &mut server);
            drop(server);
            await_no_responders(&mut client, "service");
        }
    });
}

#[test]
fn the_last_of_many_subscribers_withdraws_the_interest() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).start();
        let mut client = cluster.client(2);
        let mut servers = [cluster.client(0), cluster.client(0)];
        let sids = servers.each_mut().map(|server| server.subscribe("shared"));
        servers.iter_mut().for_each(|server| await_interest(&mut client, server));
        let [first, last] = &mut servers;
        first.unsubscribe(sids[0]);
        await_interest(&mut client, first);
        client.publish("shared", "x");
        await_interest(&mut client, last);
        assert_eq!(last.take_all().len(), 1);
        last.unsubscribe(sids[1]);
        await_interest(&mut client, last);
        assert!(client.request("shared", "?").is_no_responders());
    });
}

#[test]
#[ignore = "slow"]
fn a_request_is_served_or_refused_while_the_last_responder_of_its_node_leaves() {
    const ROUNDS: usize = 300;
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).start();
        for node in 0..3 {
            // Connections are assigned to shards round-robin.
            let (mut requester, mut responder) = (cluster.client(node), cluster.client(node));
            requester.subscribe("answers");
            // The previous node's interest may not have been withdrawn here yet. On a shared
            // subject it would attract the first request, which then gets no response at all.
            let subject = format!("fleeting.{node}");
            for round in 0..ROUNDS {
                let sid = if round % 2 == 0 {
                    responder.subscribe(&subject)
                } else {
                    responder.queue_subscribe(&subject, "group")
                };
                responder.flush();
                responder.unsubscribe(sid);
                requester.publish_with_reply(&subject, "answers", "?");
                requester.flush();
                responder.flush();
                let refused = requester.take_all();
                assert!(refused.iter().all(Message::is_no_responders), "{layout}: {refused:?}");
                let served = responder.take_all().len();
                assert_eq!((refused.len() + served, round), (1, round), "{layout}, node {node}");
            }
        }
    });
}

#[test]
fn a_node_that_joins_learns_every_one_of_many_subscriptions() {
    // Ringmesh only: nats-server is slow at this on a loaded machine.
    on_each(&[Layout(vec![ringmesh(0), ringmesh(1)])], |layout| {
        const SUBJECTS: usize = 50_000;
        let mut cluster = Plan::new(layout).start();
        cluster.kill(1);
        let mut subscriber = cluster.client(0);
        let lines = |line: fn(usize) -> String| (0..SUBJECTS).map(line).collect::<String>();
        // Use sids that do not collide with the client's other subscriptions.
        subscriber
            .send(lines(|n| format!("SUB orders.{n}.created {}\r\n", n + SUBJECTS)).as_bytes());
        subscriber.flush();
        cluster.restart(1);
        cluster.await_full_mesh();
        let mut publisher = cluster.client(1);
        let all_known = poll(|| {
            let subsz = cluster.nodes[1].try_monitor("/subsz")?;
            (subsz["num_subscriptions"].as_u64()? >= SUBJECTS as u64).then_some(())
        });
        assert!(all_known.is_some(), "{layout}: subscriptions are missing");
        await_interest(&mut publisher, &mut subscriber);
        let publications = lines(|n| format!("PUB orders.{n}.created 0\r\n\r\n"));
        std::thread::scope(|scope| {
            // Borrowed, because a close with an unread PING resets the connection and loses data.
            scope.spawn(|| publisher.send(publications.as_bytes()));
            for number in 0..SUBJECTS {
                assert_eq!(subscriber.message().subject, format!("orders.{number}.created"));
            }
        });
    });
}
