//! Official clients against a cluster: nats-py, including JetStream, and async-nats.

use async_nats::{ConnectOptions, Event};
use futures_util::StreamExt;
use tokio::runtime::Builder;
use tokio::time::timeout;

use ringmesh_test_support::layout::{kinds, on_each};
use ringmesh_test_support::{Plan, on_each_layout};
use ringmesh_test_support::{TIMEOUT, nats_cli, nats_server, run_nats_py};

/// Runs one class of `tests/python/test_cluster.py` with each kind as the client-facing
/// server.
#[track_caller]
fn nats_py(class: &str) {
    on_each(&kinds(), |kind| {
        let (peer, cli) = (nats_server(), nats_cli());
        let mut more = vec![("PEER", peer.as_os_str())];
        more.extend(cli.as_deref().map(|program| ("NATS_CLI", program.as_os_str())));
        run_nats_py(*kind, &[&format!("test_cluster.{class}")], &more);
    });
}

#[test]
#[ignore = "needs Go"]
fn nats_py_fails_over_to_another_node() {
    nats_py("Reconnect");
}

#[test]
#[ignore = "needs Go"]
fn nats_py_uses_jetstream_of_other_nodes() {
    nats_py("WithoutAccounts");
}

#[test]
#[ignore = "needs Go"]
fn nats_py_uses_jetstream_of_other_nodes_in_its_account() {
    nats_py("WithAccounts");
}

#[cfg(feature = "jetstream")]
#[test]
#[ignore = "needs Go"]
fn nats_py_uses_streams_key_value_and_object_stores_on_ringmesh_storage() {
    nats_py("OwnStorage");
}

#[test]
fn async_nats_fails_over_to_another_node() {
    on_each_layout(3, |layout| {
        let mut cluster = Plan::new(layout).start();
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
        let client = runtime.block_on(async {
            let options = ConnectOptions::new().event_callback(move |event| {
                let _ = sender.send(event);
                async {}
            });
            options.connect(cluster.client_address(0)).await.unwrap()
        });
        let mut received = runtime.block_on(client.subscribe("still.here")).unwrap();
        runtime.block_on(client.flush()).unwrap();
        cluster.kill(0);
        let back = async {
            let mut gone = false;
            while let Some(event) = events.recv().await {
                gone |= event == Event::Disconnected;
                if gone && event == Event::Connected {
                    return;
                }
            }
        };
        runtime.block_on(async { timeout(TIMEOUT, back).await }).expect("the client comes back");
        let mut publisher = cluster.client(1);
        let message = runtime.block_on(async {
            loop {
                publisher.publish("still.here", "yes");
                publisher.flush();
                let wait = std::time::Duration::from_millis(50);
                if let Ok(Some(message)) = timeout(wait, received.next()).await {
                    return message;
                }
            }
        });
        assert_eq!(&message.payload[..], b"yes");
    });
}
