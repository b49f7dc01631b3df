//! async-nats, the Rust client, as applications use it.

use std::time::Duration;

use async_nats::{Client, ConnectErrorKind, ConnectOptions, Event, HeaderMap, RequestErrorKind};
use futures_util::StreamExt;
use futures_util::future::join_all;
use ringmesh_test_support::jwt::Operator;
use ringmesh_test_support::ports::Port;
use ringmesh_test_support::{Broker, Kind, TIMEOUT};

ringmesh_test_support::on_each_kind! { async_nats_works }

#[tokio::main(flavor = "current_thread")]
async fn async_nats_works(kind: Kind) {
    let broker = Broker::start(kind, &[] as &[&str]);
    messages_arrive_in_order(&broker).await;
    requests_are_answered(&broker).await;
    no_responders_is_reported(&broker).await;
    a_queue_group_delivers_each_message_to_one_member(&broker).await;
    headers_arrive(&broker).await;
    large_messages_arrive_intact(&broker).await;
    many_subscriptions_live_on_one_connection(&broker).await;
    draining_loses_nothing(&broker).await;
    info_reports_server_limits(&broker).await;
    clients_reconnect_after_a_restart(kind).await;
    only_valid_credentials_are_accepted(kind).await;
    a_user_jwt_logs_in(kind).await;
    lame_duck_notifies_clients(kind).await;
}

async fn messages_arrive_in_order(broker: &Broker) {
    let (publisher, subscriber) = (connect(broker).await, connect(broker).await);
    let mut subscription = subscriber.subscribe("order.*").await.unwrap();
    await_interest(&publisher, &subscriber).await;
    publish_numbers(&publisher, "order.eu", 2000).await;
    assert_eq!(numbers(&mut subscription, 2000).await, (0..2000).collect::<Vec<_>>());
}

async fn requests_are_answered(broker: &Broker) {
    let (server, client) = (connect(broker).await, connect(broker).await);
    let mut requests = server.queue_subscribe("ask", "workers".to_owned()).await.unwrap();
    await_interest(&client, &server).await;
    let responder = tokio::spawn(async move {
        while let Some(message) = requests.next().await {
            server.publish(message.reply.unwrap(), message.payload).await.unwrap();
        }
    });
    let request = |number: usize| client.request("ask", number.to_string().into());
    for number in 0..200 {
        assert_eq!(within(request(number)).await.unwrap().payload, number.to_string());
    }
    let replies = within(join_all((0..200).map(request))).await;
    for (number, reply) in replies.into_iter().enumerate() {
        assert_eq!(reply.unwrap().payload, number.to_string());
    }
    responder.abort();
}

async fn no_responders_is_reported(broker: &Broker) {
    let client = connect(broker).await;
    let error = within(client.request("nobody", "?".into())).await.unwrap_err();
    assert_eq!(error.kind(), RequestErrorKind::NoResponders);
}

async fn a_queue_group_delivers_each_message_to_one_member(broker: &Broker) {
    const MESSAGES: usize = 300;
    let publisher = connect(broker).await;
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let mut members = Vec::new();
    for index in 0..4 {
        let member = connect(broker).await;
        let mut queue = member.queue_subscribe("work", "group".to_owned()).await.unwrap();
        await_interest(&publisher, &member).await;
        let sender = sender.clone();
        let counting = tokio::spawn(async move {
            while let Some(message) = queue.next().await {
                sender.send((index, number(&message))).unwrap();
            }
        });
        members.push((member, counting));
    }
    publish_numbers(&publisher, "work", MESSAGES).await;
    let mut messages = Vec::new();
    let mut counts = [0; 4];
    for _ in 0..MESSAGES {
        let (index, number) = within(received.recv()).await.unwrap();
        counts[index] += 1;
        messages.push(number);
    }
    messages.sort_unstable();
    assert_eq!(messages, (0..MESSAGES).collect::<Vec<_>>());
    assert!(counts.iter().all(|&count| count > 0), "a member got nothing: {counts:?}");
}

async fn headers_arrive(broker: &Broker) {
    let client = connect(broker).await;
    let mut subscription = client.subscribe("headed").await.unwrap();
    let mut headers = HeaderMap::new();
    headers.append("Key", "one");
    headers.append("Key", "two");
    client.publish_with_headers("headed", headers.clone(), "body".into()).await.unwrap();
    let message = within(subscription.next()).await.unwrap();
    assert_eq!(message.headers, Some(headers));
    assert_eq!(message.payload, "body");
}

async fn large_messages_arrive_intact(broker: &Broker) {
    const SIZE: usize = 1024 * 1024;
    let (publisher, subscriber) = (connect(broker).await, connect(broker).await);
    let mut subscription = subscriber.subscribe("large").await.unwrap();
    await_interest(&publisher, &subscriber).await;
    for fill in b'a'..=b'h' {
        publisher.publish("large", vec![fill; SIZE].into()).await.unwrap();
    }
    for fill in b'a'..=b'h' {
        let message = within(subscription.next()).await.unwrap();
        assert!(message.payload.len() == SIZE && message.payload.iter().all(|&b| b == fill));
    }
}

async fn many_subscriptions_live_on_one_connection(broker: &Broker) {
    const COUNT: usize = 2000;
    let client = connect(broker).await;
    let mut subscriptions = Vec::new();
    for number in 0..COUNT {
        subscriptions.push(client.subscribe(format!("many.{number}")).await.unwrap());
    }
    for number in 0..COUNT {
        client.publish(format!("many.{number}"), number.to_string().into()).await.unwrap();
    }
    for (number, subscription) in subscriptions.iter_mut().enumerate() {
        assert_eq!(numbers(subscription, 1).await, [number]);
    }
}

async fn draining_loses_nothing(broker: &Broker) {
    let (publisher, subscriber) = (connect(broker).await, connect(broker).await);
    let mut subscription = subscriber.subscribe("drained").await.unwrap();
    await_interest(&publisher, &subscriber).await;
    publish_numbers(&publisher, "drained", 500).await;
    await_interest(&publisher, &subscriber).await;
    subscriber.drain().await.unwrap();
    assert_eq!(numbers(&mut subscription, 500).await, (0..500).collect::<Vec<_>>());
    assert!(within(subscription.next()).await.is_none());
}

async fn info_reports_server_limits(broker: &Broker) {
    let client = connect(broker).await;
    let info = client.server_info();
    assert_eq!(info.max_payload, 1024 * 1024);
    assert!(info.headers && !info.auth_required);
    assert!(client.is_server_compatible(2, 15, 0));
    assert!(client.publish("too.large", vec![0; 1024 * 1024 + 1].into()).await.is_err());
}

async fn clients_reconnect_after_a_restart(kind: Kind) {
    let port = Port::reserve();
    let start = || Broker::start_on(kind, port.number.into(), &[] as &[&str]);
    let mut broker = start();
    let (options, mut events) = with_events(ConnectOptions::new());
    let client = options
        .reconnect_delay_callback(|_| Duration::from_millis(20))
        .connect(broker.url())
        .await
        .unwrap();
    let mut subscription = client.subscribe("still.here").await.unwrap();
    client.flush().await.unwrap();
    await_event(&mut events, &Event::Connected).await;
    broker.kill();
    await_event(&mut events, &Event::Disconnected).await;
    let _broker = start();
    await_event(&mut events, &Event::Connected).await;
    barrier(&client).await;
    client.publish("still.here", "7".into()).await.unwrap();
    assert_eq!(numbers(&mut subscription, 1).await, [7]);
}

async fn only_valid_credentials_are_accepted(kind: Kind) {
    let broker = Broker::start(kind, &["--user", "ann", "--pass", "secret"]);
    let with = |password: &str| {
        ConnectOptions::with_user_and_password("ann".to_owned(), password.to_owned())
    };
    let client = within(with("secret").connect(broker.url())).await.unwrap();
    barrier(&client).await;
    for options in [with("wrong"), ConnectOptions::new(), with("")] {
        let error = within(options.connect(broker.url())).await.unwrap_err();
        assert_eq!(error.kind(), ConnectErrorKind::AuthorizationViolation, "{kind}");
    }
}

async fn a_user_jwt_logs_in(kind: Kind) {
    let (tree, none) = (Operator::new(), serde_json::json!({}));
    let config = tree.config(&[(&tree.account, tree.usual_account(&none))]);
    let broker = Broker::with_config(kind, &config);
    let user = tree.user_jwt(&tree.account, &none, &none);
    let seed = tree.user.seed().unwrap();
    let credentials = format!(
        "-----BEGIN NATS USER JWT-----\n{user}\n------END NATS USER JWT------\n\n\
         -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
    );
    let options = ConnectOptions::with_credentials(&credentials).unwrap();
    barrier(&within(options.connect(broker.url())).await.unwrap()).await;
}

async fn lame_duck_notifies_clients(kind: Kind) {
    let broker = Broker::start(kind, &[] as &[&str]);
    let (options, mut events) = with_events(ConnectOptions::new());
    let client = options.connect(broker.url()).await.unwrap();
    barrier(&client).await;
    broker.signal("USR2");
    await_event(&mut events, &Event::LameDuckMode).await;
    barrier(&client).await;
}

async fn connect(broker: &Broker) -> Client {
    within(async_nats::connect(broker.url())).await.unwrap()
}

type Events = tokio::sync::mpsc::UnboundedReceiver<Event>;

fn with_events(options: ConnectOptions) -> (ConnectOptions, Events) {
    let (sender, events) = tokio::sync::mpsc::unbounded_channel();
    let options = options.event_callback(move |event| {
        let _ = sender.send(event);
        async {}
    });
    (options, events)
}

async fn await_event(events: &mut Events, wanted: &Event) {
    while within(events.recv()).await.as_ref() != Some(wanted) {}
}

/// A barrier: the subscriber's earlier subscriptions are active, and the publisher's earlier
/// messages are queued for it.
///
/// async-nats cannot await a PONG, so this sends a marker message along the same path.
async fn await_interest(publisher: &Client, subscriber: &Client) {
    let inbox = subscriber.new_inbox();
    let mut subscription = subscriber.subscribe(inbox.clone()).await.unwrap();
    subscriber.flush().await.unwrap();
    let arrives = async {
        loop {
            publisher.publish(inbox.clone(), "".into()).await.unwrap();
            publisher.flush().await.unwrap();
            let timeout = Duration::from_millis(20);
            if let Ok(Some(_)) = tokio::time::timeout(timeout, subscription.next()).await {
                return;
            }
        }
    };
    within(arrives).await;
}

/// A round trip through the server, using a message to the client itself.
async fn barrier(client: &Client) {
    let inbox = client.new_inbox();
    let mut subscription = client.subscribe(inbox.clone()).await.unwrap();
    client.publish(inbox, "".into()).await.unwrap();
    within(subscription.next()).await.unwrap();
}

async fn publish_numbers(client: &Client, subject: &'static str, count: usize) {
    for number in 0..count {
        client.publish(subject, number.to_string().into()).await.unwrap();
    }
    client.flush().await.unwrap();
}

async fn numbers(subscription: &mut async_nats::Subscriber, count: usize) -> Vec<usize> {
    let mut received = Vec::new();
    for _ in 0..count {
        received.push(number(&within(subscription.next()).await.unwrap()));
    }
    received
}

fn number(message: &async_nats::Message) -> usize {
    std::str::from_utf8(&message.payload).unwrap().parse().unwrap()
}

/// Awaits a future with a timeout.
#[track_caller]
fn within<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    let location = std::panic::Location::caller();
    async move {
        let response = tokio::time::timeout(TIMEOUT, future).await;
        response.unwrap_or_else(|_| panic!("nothing has come at {location}"))
    }
}
