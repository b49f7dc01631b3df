//! Deleted data leaves the disk.

use ringmesh_test_support::{Cluster, eventually, files_containing};
use serde_json::json;

#[test]
fn a_deleted_stream_leaves_the_files_of_every_replica() {
    const SECRET: &str = "personal-data-4711";
    let mut cluster = Cluster::new(3, "jetstream { store_dir: {dir} }");
    let stores: Vec<_> = (0..3).map(|node| cluster.nodes[node].dir().to_owned()).collect();
    let holds_secret = |node: usize| !files_containing(&stores[node], SECRET.as_bytes()).is_empty();
    let mut client = cluster.client(0);
    for name in ["kept", "deleted"] {
        let config = json!({"name": name, "subjects": [format!("{name}.*")], "num_replicas": 3});
        client.js_ok(&format!("STREAM.CREATE.{name}"), config);
    }
    client.store("kept.a", 1, "public");
    client.store(&format!("deleted.{SECRET}"), 1, SECRET);
    eventually("every replica has the message", || (0..3).all(holds_secret));
    cluster.kill(2);
    client.js_ok("STREAM.DELETE.deleted", "");
    eventually("the running servers erase the stream", || !(0..2).any(holds_secret));
    cluster.restart(2);
    eventually("the restarted server erases the stream", || !holds_secret(2));
}
