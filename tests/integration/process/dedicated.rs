//! `shard_cpus` and `busy_poll`: the affinities of the server's threads, and whether they poll.

use std::fs;
use std::path::Path;

use ringmesh_test_support::{Broker, Kind, Listener, OnPanic, eventually, http, root};
use serde_json::json;

/// The CPUs on which a thread may run; `None` if it has ended.
fn allowed_cpus(task: &Path) -> Option<Vec<usize>> {
    let status = fs::read_to_string(task.join("status")).ok()?;
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?;
    let ranges =
        list.trim().split(',').map(|range| range.split_once('-').unwrap_or((range, range)));
    let number = |text: &str| text.parse::<usize>().unwrap();
    Some(ranges.flat_map(|(first, last)| number(first)..=number(last)).collect())
}

/// The name and the CPUs of each thread.
fn threads(broker: &Broker) -> Vec<(String, Vec<usize>)> {
    let tasks = fs::read_dir(format!("/proc/{}/task", broker.pid())).unwrap().flatten();
    let describe = |task: &Path| fs::read_to_string(task.join("comm")).ok().zip(allowed_cpus(task));
    tasks.filter_map(|task| describe(&task.path())).collect()
}

#[test]
fn a_shard_has_its_cpu_to_itself() {
    let mut others = allowed_cpus(Path::new("/proc/thread-self")).unwrap();
    if others.len() < 2 {
        return ringmesh_test_support::skipped("shard_cpus: there is only one CPU");
    }
    let cpu = others.pop().unwrap();
    for io in ["auto", "epoll"] {
        let config = format!("shard_cpus: {cpu}\nio: {io}\njetstream {{ store_dir: {{dir}} }}");
        let broker = Broker::with_config(Kind::Ringmesh { shards: 1 }, &config);
        // A durable publish starts the threads that work for the shard.
        let mut client = broker.client();
        client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
        client.store("S", 1, "");

        let _threads = OnPanic(|| format!("{:?}", threads(&broker)));
        // A new thread has its parent's name and CPU for a moment.
        eventually("only the shard is pinned", || {
            let mut pinned = threads(&broker);
            pinned.retain(|(_, cpus)| *cpus != others);
            matches!(&pinned[..], [(name, cpus)] if name.starts_with("shard") && *cpus == [cpu])
        });
    }
}

#[test]
fn the_server_polls_only_when_told_to() {
    for (config, polls) in [("", false), ("busy_poll: always", true)] {
        let config = format!("http: \"127.0.0.1:-1\"\n{config}");
        let broker = Broker::with_config(Kind::Ringmesh { shards: 1 }, &config);
        assert_eq!(broker.log().contains("Busy polling: always"), polls);
        let mut client = broker.client();
        for _ in 0..200 {
            client.flush();
        }
        let metrics = http::text(broker.dial(Listener::Monitor), "/metrics").unwrap();
        let metrics = String::from_utf8(metrics).unwrap();
        assert_eq!(!metrics.contains("ringmesh_spins_total{shard=\"0\"} 0\n"), polls, "{config}");
    }
}

#[test]
fn the_busy_time_of_each_shard_leaves_out_polling() {
    for io in ["auto", "epoll"] {
        let config = format!("http: \"127.0.0.1:-1\"\nio: {io}\nbusy_poll: always");
        let broker = Broker::with_config(Kind::Ringmesh { shards: 2 }, &config);
        // The scheduler's own account of the shards' CPU time, in nanoseconds.
        let cpu_time = || -> f64 {
            let tasks = fs::read_dir(format!("/proc/{}/task", broker.pid())).unwrap();
            let read = |task: &Path, name| fs::read_to_string(task.join(name));
            let paths = tasks.map(|task| task.unwrap().path());
            let shards =
                paths.filter(|task| read(task, "comm").is_ok_and(|name| name.starts_with("shard")));
            let stats = shards.map(|task| read(&task, "schedstat").unwrap());
            stats.map(|stat| stat.split(' ').next().unwrap().parse::<f64>().unwrap()).sum()
        };
        let busy = || {
            let metrics = http::text(broker.dial(Listener::Monitor), "/metrics").unwrap();
            let metrics = String::from_utf8(metrics).unwrap();
            [0, 1].map(|shard| {
                let label = format!("ringmesh_shard_busy_seconds_total{{shard=\"{shard}\"}} ");
                let value = metrics.lines().find_map(|line| line.strip_prefix(&label));
                value.unwrap().parse::<f64>().unwrap()
            })
        };
        eventually("the shards poll", || cpu_time() > 2e8);
        // A sample counts no work if the shard was preempted while it polled.
        eventually("both shards count work", || busy().iter().all(|seconds| *seconds > 0.0));
        let seconds = busy();
        assert!(seconds.iter().sum::<f64>() * 1e9 < cpu_time() / 2.0, "{io}: {seconds:?}");
    }
}

#[test]
fn cpus_that_cannot_be_used_fail_the_start() {
    for (config, error) in [
        ("shard_cpus: \"1022-1023\"", "cannot run on CPU"),
        ("shard_cpus: [0, 0,]", "lists CPU 0 twice"),
        ("shard_cpus: 0", "shards is 2, but shard_cpus lists 1"),
    ] {
        let log = Broker::try_with_args(Kind::SHARDED, config, &[]).err().unwrap();
        assert!(log.contains(error), "{log}");
    }
}

#[test]
fn the_documented_configuration_is_valid() {
    let text = fs::read_to_string(root().join("docs/operate/latency-tuning.md")).unwrap();
    let (_, section) = text.split_once("## Dedicated cores").unwrap();
    let (example, _) = section.split("```conf\n").nth(1).unwrap().split_once("```").unwrap();
    assert!(example.contains("shard_cpus"), "{example}");
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("server.conf"), example).unwrap();
    let output = Kind::DEFAULT.run(&["-t", "-c", "server.conf"], home.path());
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
