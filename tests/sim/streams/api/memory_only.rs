//! A cluster without volumes, as the Helm chart deploys it with `fileStore.enabled=false`.

use serde_json::json;

use super::Cluster;

#[test]
#[ignore = "slow"]
fn streams_and_consumers_continue_whichever_two_servers_restart() {
    let mut cluster = Cluster::start(3, "max_file_store: 0");
    cluster.create("M", json!({ "storage": "memory", "num_replicas": 3 }));
    cluster.put_durable("M", "C", json!({}));
    // A client that forgets the storage type gets a file stream, which must not block a recovery.
    cluster.create("F", json!({ "num_replicas": 3 }));
    for (seq, restarted) in (1..).zip([[1, 2], [0, 1], [0, 2]]) {
        cluster.store("M", seq, "x");
        cluster.await_messages(&[seq; 3]);
        for server in restarted {
            cluster.kill(server);
            cluster.world.machines[server].wipe();
        }
        // This starts the other server too.
        cluster.restart(restarted[0]);
        assert_eq!(cluster.consumer_info("M", "C")["num_pending"], seq);
    }
    cluster.create("N", json!({ "storage": "memory", "num_replicas": 3 }));
}
