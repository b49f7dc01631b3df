//! The embedding API. This is a binary of its own, because it counts the process's threads and
//! descriptors.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use async_nats::jetstream::{self, stream};
use ringmesh::{Options, Server};
use ringmesh_test_support::kernel::Scheduling;

const ANY_PORT: &str = "listen: 127.0.0.1:-1";
/// How the names of the harness's threads begin. The main thread is named after the binary.
const HARNESS_THREAD: &str = env!("CARGO_CRATE_NAME");

#[test]
fn a_second_server_takes_over_the_port_and_the_store() {
    let _alone = alone();
    let directory = tempfile::tempdir().unwrap();
    let store = format!("shards: 2, jetstream {{ store_dir: {:?} }}", directory.path());
    let first = start(&format!("{ANY_PORT}, {store}"));
    let url = first.url().to_owned();
    block_on(async {
        let jetstream = jetstream::new(async_nats::connect(&url).await.unwrap());
        let config = stream::Config { name: "S".into(), ..stream::Config::default() };
        jetstream.create_stream(config).await.unwrap();
        jetstream.publish("S", "kept".into()).await.unwrap().await.unwrap();
    });
    let busy = Server::start(Options::parse(&format!("{ANY_PORT}, {store}")).unwrap());
    assert!(busy.unwrap_err().to_string().contains("another server stores there"));
    first.shutdown();

    let second = start(&format!("listen: {}, {store}", url.strip_prefix("nats://").unwrap()));
    assert_eq!(second.url(), url);
    block_on(async {
        let jetstream = jetstream::new(async_nats::connect(&url).await.unwrap());
        let message = jetstream.get_stream("S").await.unwrap().get_raw_message(1).await.unwrap();
        assert_eq!(message.payload, "kept");
    });
}

#[test]
fn the_calling_thread_keeps_its_scheduling() {
    let _alone = alone();
    let before = Scheduling::of_this_thread();
    let _server = start(ANY_PORT);
    assert_eq!(Scheduling::of_this_thread(), before);
}

#[test]
fn a_server_leaves_no_thread_descriptor_or_signal_handler() {
    let _alone = alone();
    let directory = tempfile::tempdir().unwrap();
    let store = format!("shards: 2, jetstream {{ store_dir: {:?} }}", directory.path());
    // The C library installs handlers of its own with the first thread.
    std::thread::spawn(|| ()).join().unwrap();
    let handlers = status("SigCgt");
    let descriptors = open_descriptors();
    for (config, clients) in
        [("", 0), ("", 3), ("io: epoll", 3), ("http: 127.0.0.1:-1", 0), (&store, 3)]
    {
        let server = start(&format!("{ANY_PORT}\n{config}"));
        assert_eq!(status("SigCgt"), handlers);
        let clients: Vec<_> = (0..clients).map(|_| connect(&server)).collect();
        server.shutdown();
        drop(clients);
        assert_nothing_is_left(descriptors, config);
    }
}

#[test]
fn a_failed_start_leaves_nothing_behind() {
    let _alone = alone();
    let directory = tempfile::tempdir().unwrap();
    let store = format!("shards: 2, jetstream {{ store_dir: {:?} }}", directory.path());
    let descriptors = open_descriptors();
    start(&format!("{ANY_PORT}, {store}")).shutdown();
    // Only the shards notice this damage, when the client port already listens.
    assert!(replace_manifests(directory.path()) > 0);
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let route_port = format!("cluster {{ name: c, listen: {} }}", taken.local_addr().unwrap());
    for config in [&store, &route_port] {
        Server::start(Options::parse(&format!("{ANY_PORT}, {config}")).unwrap()).unwrap_err();
        assert_nothing_is_left(descriptors + 1, config);
    }
}

#[test]
fn errors_say_what_is_wrong() {
    let _alone = alone();
    let running = start(ANY_PORT);
    let taken = format!("listen: {}", running.url().strip_prefix("nats://").unwrap());
    for (config, expected) in [
        ("port: 1\nprot: 2", "<config>:2:1: unknown field \"prot\""),
        ("port: -1, log_file: /dev/null", "remove `log_file`"),
        (&taken, "address already in use"),
    ] {
        let error = Options::parse(config).and_then(Server::start).unwrap_err().to_string();
        assert!(error.contains(expected), "{config}: {error}");
    }
    let error = Options::from_file("/no/such.conf").unwrap_err().to_string();
    assert!(error.contains("/no/such.conf"), "{error}");
}

fn start(config: &str) -> Server {
    Server::start(Options::parse(config).unwrap()).unwrap()
}

/// Opens a connection, and waits until the server has accepted it.
fn connect(server: &Server) -> TcpStream {
    let mut client = TcpStream::connect(server.url().strip_prefix("nats://").unwrap()).unwrap();
    client.read_exact(&mut [0; 4]).unwrap();
    client
}

/// Replaces the manifests below `directory` by directories, which cannot be read. Returns their
/// number.
fn replace_manifests(directory: &Path) -> usize {
    let mut count = 0;
    let entries: Vec<_> = std::fs::read_dir(directory).unwrap().collect();
    for path in entries.into_iter().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            count += replace_manifests(&path);
        } else if path.file_name().unwrap().to_string_lossy().starts_with("manifest") {
            std::fs::remove_file(&path).unwrap();
            std::fs::create_dir(&path).unwrap();
            count += 1;
        }
    }
    count
}

fn assert_nothing_is_left(descriptors: usize, config: &str) {
    // Worker threads end when their queue closes, which `shutdown` does not wait for.
    ringmesh_test_support::eventually(
        &format!("no thread or descriptor is left of {config:?}"),
        || server_threads().is_empty() && open_descriptors() <= descriptors,
    );
}

/// Keeps the other tests from running, so that their resources are not counted.
fn alone() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    // A test that waits for the lock has a thread too, which must not pass for a server's.
    std::fs::write("/proc/thread-self/comm", HARNESS_THREAD).unwrap();
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

fn block_on(future: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future);
}

/// A line of `/proc/self/status`.
fn status(key: &str) -> String {
    let text = std::fs::read_to_string("/proc/self/status").unwrap();
    text.lines().find(|line| line.starts_with(key)).unwrap().to_owned()
}

fn open_descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

/// The names of all threads but the test harness's.
fn server_threads() -> Vec<String> {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap().flatten();
    let names = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("comm")).ok());
    names.filter(|name| !name.starts_with(HARNESS_THREAD)).collect()
}
