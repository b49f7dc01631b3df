//! Helpers that run nats-server and the load generator.

use serde_json::Value;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

/// A real server on a port of its own, stopped at the end of the test.
pub(crate) struct Server {
    process: Child,
    pub(crate) url: String,
}

impl Server {
    /// Starts nats-server with extra `arguments`. Prints a notice and returns `None` if it is
    /// missing.
    pub(crate) fn start(arguments: &[&str]) -> Option<Self> {
        let program = ringmesh_test_support::installed_nats_server()?;
        let process = Command::new(program)
            .args(["-a", "127.0.0.1", "-p", "-1"])
            .args(arguments)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut server = Self { process, url: String::new() };
        server.await_port();
        Some(server)
    }

    /// Reads the port from the server's log, and discards the rest of the log.
    fn await_port(&mut self) {
        let log = BufReader::new(self.process.stderr.take().unwrap());
        let mut lines = log.lines().map_while(Result::ok);
        for line in &mut lines {
            if let Some((_, address)) = line.split_once("Listening for client connections on ") {
                self.url = format!("nats://{address}");
            }
            if line.ends_with("Server is ready") {
                break;
            }
        }
        assert!(!self.url.is_empty(), "the server does not listen");
        std::thread::spawn(move || lines.for_each(drop));
    }

    pub(crate) fn pid(&self) -> String {
        self.process.id().to_string()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(crate) fn load(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_ringmesh-load")).args(arguments).output().unwrap()
}

/// Runs a mode against `server`, asserts success and returns its runs.
#[track_caller]
pub(crate) fn runs(server: &Server, arguments: &[&str]) -> Vec<Value> {
    let target = ["--json", "--server", &server.url, "--server-pid", &server.pid()];
    let done = load(&[arguments, &target[..]].concat());
    let stderr = String::from_utf8_lossy(&done.stderr);
    assert_eq!(done.status.code(), Some(0), "{arguments:?}: {stderr}");
    let report: Value = serde_json::from_slice(&done.stdout).unwrap();
    assert_eq!(report["server"], "nats-server 2.15.1");
    report["runs"].as_array().unwrap().clone()
}

#[track_caller]
pub(crate) fn check(run: &Value, counts: &[(&str, f64)]) {
    for (key, count) in counts {
        assert_eq!(run["figures"][key].as_f64(), Some(*count), "{key} in {run}");
    }
}

#[track_caller]
pub(crate) fn check_fails(arguments: &[&str], code: i32, why: &str) {
    let done = load(arguments);
    let stderr = String::from_utf8_lossy(&done.stderr);
    assert_eq!(done.status.code(), Some(code), "{arguments:?}: {stderr}");
    assert!(stderr.contains(why), "{arguments:?}: {stderr}");
}

/// A directory of the test's own.
pub(crate) fn tempfile() -> PathBuf {
    static NEXT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
    // Only the number must be unique.
    let number = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    let name = format!("load-{}-{number}", std::process::id());
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    std::fs::create_dir_all(&path).unwrap();
    path
}
