//! The threads of a server.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::Duration;

use ringmesh_test_support::kernel::Scheduling;
use ringmesh_test_support::{Broker, Kind, eventually, skipped};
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

#[test]
fn only_shards_have_a_short_slice_and_they_keep_the_policy_and_the_nice_value() {
    if Scheduling::of_this_thread().slice.is_zero() {
        return skipped("time slices: they need Linux 6.12");
    }
    // Without the privilege for a negative value, `nice` runs the server as it is.
    for (wrapper, io, is_shortened) in [
        (["nice", "-n", "3"], "epoll", true),
        (["nice", "-n", "-3"], "auto", true),
        (["chrt", "--batch", "0"], "auto", false),
    ] {
        let mut command = Command::new(wrapper[0]);
        command.args(&wrapper[1..]).arg(Kind::SHARDED.binary());
        command.args(["-a", "127.0.0.1", "-p", "-1", "--shards", "2", "--io", io]);
        let mut broker = Broker::spawn(Kind::SHARDED, &mut command);
        broker.await_ready().unwrap();
        let chosen = Scheduling::of(broker.pid().cast_signed()).unwrap();
        let short = Scheduling { slice: Duration::from_micros(100), ..chosen };
        let mut changed = Vec::new();
        for id in threads(&broker) {
            // A thread that served only the start may have ended.
            let Some(found) = Scheduling::of(id.parse().unwrap()) else { continue };
            if found.slice != chosen.slice || found.policy != chosen.policy {
                assert_eq!(found, short, "{wrapper:?}");
                changed.push(fs::read_to_string(format!("/proc/{id}/comm")).unwrap());
            }
        }
        changed.sort();
        assert_eq!(changed.concat(), if is_shortened { "shard-0\nshard-1\n" } else { "" });
    }
}

#[test]
fn the_thread_that_writes_the_log_has_a_short_slice() {
    let usual = Scheduling::of_this_thread().slice;
    if usual.is_zero() {
        return skipped("time slices: they need Linux 6.12");
    }
    let broker = Broker::with_config(Kind::CONTAINER, "jetstream { store_dir: {dir} }");
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    let mut seq = 0;
    // The thread may have gone on to background work by the time that we look.
    eventually("some disk threads have a short slice, and not all", || {
        seq += 1;
        client.store("S", seq, "");
        let is_disk = |id: &String| {
            fs::read_to_string(format!("/proc/{id}/comm"))
                .is_ok_and(|name| name.starts_with("disk"))
        };
        let slice = |id: String| Scheduling::of(id.parse().unwrap()).unwrap().slice;
        let slices: BTreeSet<_> = threads(&broker).into_iter().filter(is_disk).map(slice).collect();
        slices == BTreeSet::from([Duration::from_micros(100), usual])
    });
}
