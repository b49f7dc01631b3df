//! Every client reaches every other, wherever it is connected.

use std::collections::BTreeSet;

use ringmesh_test_support::client::await_interest_all;
use ringmesh_test_support::{Message, Plan, await_interest, on_each_layout};

/// Payloads that have arrived, in order.
fn texts(messages: &[Message]) -> Vec<String> {
    messages.iter().map(Message::text).collect()
}

#[test]
fn every_client_reaches_every_other() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).start();
        let mut clients = cluster.clients();
        for (index, client) in clients.iter_mut().enumerate() {
            client.subscribe(&format!("to.{index}"));
            client.subscribe("all.>");
            client.subscribe("all.*.now");
        }
        await_interest_all(&mut clients);
        for (index, client) in clients.iter_mut().enumerate() {
            for other in 0..3 {
                client.publish(&format!("to.{other}"), format!("{index} to {other}"));
            }
            client.publish("all.of.you", format!("{index} to all"));
            client.publish("all.of.now", format!("{index} to all, twice"));
            client.publish("all", "to nobody");
        }
        await_interest_all(&mut clients);
        for (index, client) in clients.iter_mut().enumerate() {
            let mut received = texts(&client.take_all());
            // There is no order between publishers.
            received.sort();
            let wanted = |from| {
                // `all.of.now` matches two subscriptions of each client.
                let twice = format!("{from} to all, twice");
                [format!("{from} to {index}"), format!("{from} to all"), twice.clone(), twice]
            };
            let mut wanted: Vec<_> = (0..3).flat_map(wanted).collect();
            wanted.sort();
            assert_eq!(received, wanted, "client {index}");
        }
    });
}

#[test]
fn request_reply_works_between_all_nodes() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).start();
        for responder_node in 0..3 {
            let mut server = cluster.client(responder_node);
            server.subscribe("service.add");
            for requester_node in 0..3 {
                let mut client = cluster.client(requester_node);
                let inbox = client.subscribe("answers.*");
                await_interest(&mut client, &mut server);
                for number in 0..20 {
                    client.publish_with_reply("service.add", &format!("answers.{number}"), "1");
                    client.flush();
                    let question = server.message();
                    server.publish(&question.reply.unwrap(), format!("{number}+1"));
                    let response = client.message_of(inbox);
                    assert_eq!(response.text(), format!("{number}+1"));
                    assert_eq!(response.subject, format!("answers.{number}"));
                }
            }
        }
    });
}

#[test]
fn no_responders_is_reported_on_every_node() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).start();
        for mut client in cluster.clients() {
            let response = client.request("nobody", "?");
            assert!(response.is_no_responders(), "{response:?}");
        }
    });
}

#[test]
fn headers_are_delivered_intact_only_to_clients_that_support_them() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).start();
        let mut publisher = cluster.client(0);
        for node in 0..3 {
            let mut modern = cluster.client(node);
            let mut legacy = cluster.client_with(node, "\"headers\":false,\"no_responders\":false");
            for client in [&mut modern, &mut legacy] {
                client.subscribe("headed");
                await_interest(&mut publisher, client);
            }
            publisher.publish_with_headers("headed", &["One: 1", "Two: two  words"], "body");
            publisher.publish_with_headers("headed", &["Empty:"], "");
            publisher.flush();
            let received = modern.messages(2);
            let blocks: Vec<_> = received.iter().map(|message| message.headers.clone()).collect();
            assert_eq!(blocks[0].as_deref(), Some("NATS/1.0\r\nOne: 1\r\nTwo: two  words\r\n\r\n"));
            assert_eq!(blocks[1].as_deref(), Some("NATS/1.0\r\nEmpty:\r\n\r\n"));
            assert_eq!(texts(&received), ["body", ""]);
            let received = legacy.messages(2);
            assert!(received.iter().all(|message| message.headers.is_none()), "{received:?}");
            assert_eq!(texts(&received), ["body", ""]);
        }
    });
}

#[test]
fn no_echo_suppresses_only_own_messages() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).start();
        let mut clients: Vec<_> =
            (0..3).map(|node| cluster.client_with(node, "\"echo\":false")).collect();
        for client in &mut clients {
            client.subscribe("talk");
        }
        // Without echo, the barrier only works between different clients, which is enough.
        await_interest_all(&mut clients);
        for (index, client) in clients.iter_mut().enumerate() {
            client.publish("talk", index.to_string());
        }
        await_interest_all(&mut clients);
        for (index, client) in clients.iter_mut().enumerate() {
            let received: BTreeSet<_> = texts(&client.take_all()).into_iter().collect();
            let others: BTreeSet<_> =
                (0..3).filter(|other| *other != index).map(|other| other.to_string()).collect();
            assert_eq!(received, others, "client {index}");
        }
    });
}

#[test]
fn messages_of_every_size_arrive_intact() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).start();
        let mut random = fastrand::Rng::with_seed(5);
        let sizes = [0, 1, 511, 512, 4096, 65_535, 65_536, 65_537, 1_000_000, 1_048_576];
        let bodies: Vec<Vec<u8>> =
            sizes.iter().map(|size| (0..*size).map(|_| random.u8(..)).collect()).collect();
        for (from, to) in [(0, 1), (1, 2), (2, 0), (2, 1), (1, 0), (0, 2)] {
            let (mut publisher, mut subscriber) = (cluster.client(from), cluster.client(to));
            subscriber.subscribe("size");
            await_interest(&mut publisher, &mut subscriber);
            for body in &bodies {
                publisher.publish("size", body);
            }
            publisher.flush();
            for body in &bodies {
                let received = subscriber.message().payload;
                assert!(received == *body, "{from} to {to}: {} bytes differ", body.len());
            }
        }
    });
}
