//! The threads of a server.

use std::collections::BTreeSet;
use std::fs;

use ringmesh_test_support::{Broker, Kind};
use serde_json::json;

/// The ids of the server's threads, without the kernel's workers.
fn threads(broker: &Broker) -> BTreeSet<String> {
    let tasks = fs::read_dir(format!("/proc/{}/task", broker.pid())).unwrap().flatten();
    let stats = tasks.filter_map(|task| fs::read_to_string(task.path().join("stat")).ok());
    let own_id = |stat: String| {
        /// `PF_IO_WORKER`. The name would not do: a new worker has its parent's for a moment.
        const IO_WORKER: u32 = 0x10;
        let flags: u32 = stat.rsplit_once(") ")?.1.split(' ').nth(6)?.parse().ok()?;
        let (id, _) = stat.split_once(' ')?;
        (flags & IO_WORKER == 0).then(|| id.to_owned())
    };
    stats.filter_map(own_id).collect()
}

#[test]
fn storage_starts_no_thread_after_the_server_has() {
    for (io, sync) in [("auto", "always"), ("auto", "1m"), ("epoll", "1m")] {
        let config =
            format!("io: {io}\njetstream {{ store_dir: {{dir}}, sync_interval: \"{sync}\" }}");
        let broker = Broker::with_config(Kind::Ringmesh { shards: 4 }, &config);
        let mut client = broker.client();
        let before = threads(&broker);
        for name in ["A", "B", "C", "D", "E", "F"] {
            client.js_ok(&format!("STREAM.CREATE.{name}"), json!({"name": name}));
            client.store(name, 1, "small");
            client.store(name, 2, &"x".repeat(300_000));
        }
        assert_eq!(threads(&broker), before, "{config}");
    }
}
