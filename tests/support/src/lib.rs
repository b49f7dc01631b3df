//! Test support: server processes, clusters, protocol clients, certificates and JWTs.
//!
//! Start a [`Broker`] or a [`Cluster`] from configuration text and talk to it through a [`Client`].
//! Helpers panic on failure. They wait for events (a log line, bytes, process exit) rather than for
//! time; [`TIMEOUT`] only turns a hang into a failure.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(missing_docs, reason = "accessors and fields of fixtures are self-explanatory")]

mod broker;
pub mod certificates;
pub mod client;
mod cluster;
mod config;
pub mod http;
mod jetstream;
pub mod jwt;
pub mod kernel;
pub mod layout;
mod matrix;
pub mod mqtt;
mod mutate;
pub mod netns;
pub mod node;
pub mod ports;
mod process;
pub mod relay;
pub mod soak;
pub mod tls;
mod tools;
pub mod websocket;

use std::io::{ErrorKind, Read, Write};
use std::time::{Duration, Instant};

// Only for the features that it enables; see Cargo.toml.
use async_nats as _;

pub use broker::{Broker, Listener};
pub use client::{Client, Event, Message, await_interest, credentials};
pub use cluster::{Cluster, Plan};
pub use jetstream::establish_store;
pub use layout::{Layout, on_each_layout};
pub use matrix::{Kind, chart_options, is_full, scaled};
pub use mutate::mutate;
pub use node::NodePlan;
pub use process::{Log, run, send_signal, wait_exit};
pub use tools::{
    cli_home, has_program, installed_nats_server, nats_cli, nats_server, oldest_nats_server,
    python, root, run_nats_py,
};

/// Deadline for an event that must occur. Generous, so that a loaded machine does not reach it.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Calls `probe` until it returns `Some`; `None` after [`TIMEOUT`].
#[must_use = "a wait that has timed out must fail the test; see `eventually`"]
pub fn poll<T>(mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    const INTERVAL: Duration = Duration::from_millis(5);
    let start = now();
    loop {
        if let Some(value) = probe() {
            return Some(value);
        }
        if now().duration_since(start) > TIMEOUT {
            return None;
        }
        std::thread::park_timeout(INTERVAL);
    }
}

/// Polls until `condition` holds; panics with `what` after [`TIMEOUT`].
#[track_caller]
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    assert!(poll(|| condition().then_some(())).is_some(), "timed out waiting for: {what}");
}

/// Reads until the peer closes or resets the connection; panics at the stream's read timeout.
#[track_caller]
pub fn read_until_closed(stream: &mut impl Read) -> Vec<u8> {
    let mut received = Vec::new();
    if let Err(error) = stream.read_to_end(&mut received) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "the connection stays open");
    }
    received
}

/// Prepares a scenario that needs something to be valid still, such as a JWT at the login.
///
/// `attempt` gets the second since 1970 at which that expires, and returns `None` if it has come
/// too late. On a machine that is so slow, the next attempt gets twice the time.
#[track_caller]
pub fn before_expiry<T>(mut attempt: impl FnMut(i64) -> Option<T>) -> T {
    let prepared = [2, 4, 8, 16, 32].into_iter().find_map(|seconds| {
        let expiry = jwt::now() + seconds;
        let prepared = attempt(expiry);
        assert!(prepared.is_some() || jwt::now() >= expiry, "it failed before the expiry");
        prepared
    });
    prepared.expect("every attempt came too late")
}

/// The monotonic clock.
#[expect(clippy::disallowed_methods, reason = "tests wait for real processes, in real time")]
pub fn now() -> Instant {
    Instant::now()
}

/// Reports what this machine cannot test, for lack of privileges or of a kernel feature.
///
/// A running test cannot mark itself as ignored, so this bypasses output capture to be seen. With
/// `RINGMESH_FORBID_SKIPS` set, the test fails instead.
pub fn skipped(what: &str) {
    assert!(std::env::var_os("RINGMESH_FORBID_SKIPS").is_none(), "skipped {what}");
    std::io::stderr().write_all(format!("\nSKIPPED {what}\n").as_bytes()).unwrap();
}

/// Prints a message, such as the seed to replay, if it is dropped during a panic.
pub struct OnPanic<F: Fn() -> String>(pub F);

impl<F: Fn() -> String> Drop for OnPanic<F> {
    #[expect(clippy::print_stderr, reason = "context for a failed test")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", (self.0)());
        }
    }
}

/// The files below `directory` that contain `text`, each with the offset of its first occurrence.
pub fn files_containing(
    directory: &std::path::Path,
    text: &[u8],
) -> Vec<(std::path::PathBuf, usize)> {
    let mut found = Vec::new();
    // A running server may remove files meanwhile.
    for path in
        std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
    {
        if path.is_dir() {
            found.extend(files_containing(&path, text));
        } else if let Ok(bytes) = std::fs::read(&path) {
            found.extend(memchr::memmem::find(&bytes, text).map(|at| (path, at)));
        }
    }
    found
}
