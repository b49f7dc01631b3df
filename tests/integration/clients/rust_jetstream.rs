//! The stream, key-value and object store APIs of async-nats, across a crash of the server.

use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::context::ContextBuilder;
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::{AckKind, Context, kv, object_store, stream};
use futures_util::{StreamExt, TryStreamExt};
use ringmesh_test_support::{Broker, Kind, TIMEOUT};
use tokio::io::AsyncReadExt;

#[tokio::test]
async fn async_nats_uses_streams_key_value_and_object_stores() {
    let store = tempfile::tempdir().unwrap();
    let args = ["-js", "-sd", store.path().to_str().unwrap()];
    let mut broker = Broker::start(Kind::DEFAULT, &args);
    let context = connect(&broker).await;
    within(write_stream(&context)).await;
    within(write_keys(&context)).await;
    within(write_object(&context)).await;
    drop(context);
    broker.restart();
    let context = connect(&broker).await;
    within(read_stream(&context)).await;
    within(read_keys(&context)).await;
    within(read_object(&context)).await;
}

async fn write_stream(context: &Context) {
    let subjects = vec!["orders.*".into()];
    let config = stream::Config { name: "ORDERS".into(), subjects, ..stream::Config::default() };
    let stream = context.create_stream(config).await.unwrap();
    for (id, seq, is_duplicate) in
        [("a", 1, false), ("b", 2, false), ("a", 1, true), ("c", 3, false)]
    {
        let message = PublishMessage::build().message_id(id).payload(id.into());
        let ack = context.send_publish("orders.eu", message).await.unwrap().await.unwrap();
        assert_eq!((ack.sequence, ack.duplicate), (seq, is_duplicate));
    }
    let config = pull::Config { durable_name: Some("C".into()), ..pull::Config::default() };
    let consumer = stream.create_consumer(config).await.unwrap();
    for (payload, kind) in [("a", AckKind::Nak(None)), ("a", AckKind::Ack)] {
        let message = next_message(&consumer).await;
        assert_eq!(message.payload, payload);
        message.double_ack_with(kind).await.unwrap();
    }
    assert!(stream.delete_message(2).await.unwrap());
}

async fn read_stream(context: &Context) {
    let mut stream = context.get_stream("ORDERS").await.unwrap();
    assert_eq!(stream.get_raw_message(1).await.unwrap().payload, "a");
    assert!(stream.get_raw_message(2).await.is_err());
    let consumer: PullConsumer = stream.get_consumer("C").await.unwrap();
    assert_eq!(next_message(&consumer).await.payload, "c");
    assert_eq!(stream.purge().await.unwrap().purged, 2);
    assert_eq!(stream.info().await.unwrap().state.first_sequence, 4);
    assert!(context.delete_stream("ORDERS").await.unwrap().success);
}

async fn next_message(consumer: &PullConsumer) -> async_nats::jetstream::Message {
    let mut batch = consumer.batch().max_messages(1).expires(TIMEOUT).messages().await.unwrap();
    batch.next().await.unwrap().unwrap()
}

async fn write_keys(context: &Context) {
    let config = kv::Config { bucket: "settings".into(), history: 2, ..kv::Config::default() };
    let keys = context.create_key_value(config).await.unwrap();
    let revision = keys.create("color", "red".into()).await.unwrap();
    let mut watcher = keys.watch_with_history("color").await.unwrap();
    assert_eq!(watcher.next().await.unwrap().unwrap().value, "red");
    keys.update("color", "green".into(), revision).await.unwrap();
    assert_eq!(watcher.next().await.unwrap().unwrap().value, "green");
    assert!(keys.update("color", "black".into(), revision).await.is_err());
    keys.put("color", "blue".into()).await.unwrap();
    keys.put("size", "5".into()).await.unwrap();
    keys.purge("size").await.unwrap();
}

async fn read_keys(context: &Context) {
    let keys = context.get_key_value("settings").await.unwrap();
    assert_eq!(keys.get("color").await.unwrap().unwrap(), "blue");
    assert_eq!(keys.get("size").await.unwrap(), None);
    let names: Vec<_> = keys.keys().await.unwrap().try_collect().await.unwrap();
    assert_eq!(names, ["color"]);
    let history = keys.history("color").await.unwrap().map_ok(|entry| entry.value);
    assert_eq!(history.try_collect::<Vec<_>>().await.unwrap(), ["green", "blue"]);
}

/// Several chunks that differ.
fn object() -> Vec<u8> {
    (0..200_000_u32).flat_map(u32::to_le_bytes).collect()
}

async fn write_object(context: &Context) {
    let config = object_store::Config { bucket: "files".into(), ..object_store::Config::default() };
    let store = context.create_object_store(config).await.unwrap();
    store.put("file", &mut &b"replaced"[..]).await.unwrap();
    store.put("file", &mut &object()[..]).await.unwrap();
}

async fn read_object(context: &Context) {
    let store = context.get_object_store("files").await.unwrap();
    let mut read = Vec::new();
    store.get("file").await.unwrap().read_to_end(&mut read).await.unwrap();
    assert!(read == object());
    let names = store.list().await.unwrap().map_ok(|info| info.name);
    assert_eq!(names.try_collect::<Vec<_>>().await.unwrap(), ["file"]);
    store.delete("file").await.unwrap();
    assert!(store.get("file").await.is_err());
}

async fn connect(broker: &Broker) -> Context {
    // A reconnect could reach another test's server on the same port.
    let options =
        async_nats::ConnectOptions::new().request_timeout(Some(TIMEOUT)).max_reconnects(1);
    let client = within(options.connection_timeout(TIMEOUT).connect(broker.url())).await.unwrap();
    ContextBuilder::new().timeout(TIMEOUT).build(client)
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("a timeout")
}
