//! What measuring a system in production takes: its logins and listeners, and runs that end early.

use crate::server::{Server, check, check_fails, load, runs, tempfile};
use crate::workloads::has_io_uring;
use hdrhistogram::Histogram;
use hdrhistogram::serialization::Deserializer;
use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};
use ringmesh_test_support::jwt::Operator;
use ringmesh_test_support::ports::Port;
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

fn write(directory: &Path, name: &str, text: impl AsRef<[u8]>) -> String {
    let path = directory.join(name);
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

/// `storm` has a handshake of its own.
#[track_caller]
fn check_logs_in(server: &Server, login: &[&str]) {
    let request = [&["request", "--count", "10"], login].concat();
    check(&runs(server, &request)[0], &[("answered", 10.0)]);
    let storm = [&["storm", "--count", "10"], login].concat();
    check(&runs(server, &storm)[0], &[("connections", 10.0)]);
    check_fails(&["request", "--server", &server.url], 2, "Authorization Violation");
}

#[test]
fn credentials_nkeys_and_tokens_log_in() {
    let (directory, operator) = (tempfile(), Operator::new());
    let seed = operator.user.seed().unwrap();
    let jwt = operator.user_jwt(&operator.account, &json!({}), &json!({}));
    let creds = format!(
        "\u{feff}-----BEGIN NATS USER JWT-----\r\n{jwt}\r\n------END NATS USER JWT------\r\n\r\n\
         -----BEGIN USER NKEY SEED-----\r\n{seed}\r\n------END USER NKEY SEED------\r\n"
    );
    let creds = write(&directory, "user.creds", &creds);
    let utf16: Vec<u8> =
        format!("\u{feff}{seed}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let nkey = write(&directory, "user.nk", utf16);
    let account = operator.account_jwt(&operator.account, "A", &json!({}));
    let users = format!("users: [{{nkey: {}}}]", operator.user.public_key());
    for (config, login) in [
        (operator.config(&[(&operator.account, account)]), ["--creds", &creds]),
        (format!("authorization {{ timeout: 20, {users} }}"), ["--nkey", &nkey]),
        ("authorization { timeout: 20, token: \"a,b\" }".into(), ["--token", "a,b"]),
    ] {
        let config = write(&directory, "server.conf", &config);
        let Some(server) = Server::start(&["-c", &config]) else { return };
        check_logs_in(&server, &login);
    }
    check_fails(&["request", "--creds", &nkey], 2, "user.nk: no user JWT");
    let damaged = write(&directory, "damaged.nk", &seed[..seed.len() - 2]);
    check_fails(&["request", "--nkey", &damaged], 2, "damaged.nk: the seed is damaged");
    std::fs::remove_dir_all(directory).unwrap();
}

/// A run in the background, whose first messages have been sent.
struct Running(Child);

impl Running {
    fn start(line: &str) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_ringmesh-load"))
            .args(line.split(' ').chain(["--json", "--progress-lines"]))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
        let progress = |line: &str| line.split(' ').nth(1).unwrap().parse::<u64>().expect(line);
        assert!(lines.by_ref().filter(|line| progress(line) >= 20).nth(1).is_some(), "{line}");
        std::thread::spawn(move || lines.for_each(drop));
        Self(child)
    }

    fn signal(self, name: &str) -> Self {
        let kill = format!("kill -{name} {}", self.0.id());
        assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());
        self
    }

    /// The exit code and the report.
    fn finish(self) -> (i32, Value) {
        let done = self.0.wait_with_output().unwrap();
        (done.status.code().unwrap(), serde_json::from_slice(&done.stdout).unwrap())
    }
}

fn figure(report: &Value, key: &str) -> f64 {
    report["runs"][0]["figures"][key].as_f64().unwrap_or_else(|| panic!("no {key} in {report}"))
}

/// Modes that would run for an hour, each with a figure that it must report.
fn endless_modes() -> Vec<(&'static str, &'static str)> {
    let mut modes = vec![
        ("latency -d 60m --wait sleep", "p50_us"),
        ("request -n 1000m --wait sleep", "p50_us"),
        ("throughput -n 100000m", "out_per_s"),
        ("storm -n 1m -r 100", "p50_us"),
        ("workers -d 60m -r 100", "p50_us"),
    ];
    if has_io_uring() {
        modes.push(("service -k 2 -r 200 -d 60m", "p50_us"));
    }
    modes
}

#[test]
fn a_signal_or_the_loss_of_the_server_leaves_the_results_so_far() {
    for ((mode, key), signal) in endless_modes().into_iter().zip(["INT", "TERM"].iter().cycle()) {
        let Some(server) = Server::start(&[]) else { return };
        let line = format!("{mode} --server {}", server.url);
        let (code, report) = Running::start(&line).signal(signal).finish();
        assert_eq!((code, &report["fault"]), (130, &json!("interrupted")), "{mode}");
        assert!(figure(&report, key) > 0.0);

        let running = Running::start(&line);
        drop(server);
        let (code, report) = running.finish();
        assert!(code != 0 && report["fault"].is_string(), "{report}");
        assert!(figure(&report, key) > 0.0);
    }
}

#[test]
fn a_run_fails_over_to_the_next_server_of_its_list() {
    let nobody = Port::reserve();
    let mut modes = vec![("latency -r 200 -d 4s --wait sleep", "delivered", 2.0)];
    if has_io_uring() {
        modes.push(("connections -k 4 -r 200 -d 4s", "completed", 4.0));
        modes.push(("service -k 2 --responders 1 -r 200 -d 4s", "completed", 3.0));
    }
    let list = |first: &Server, second: &Server| {
        format!("--lost-after 3s --server {},{},{}", nobody.address(), first.url, second.url)
    };
    let Some(second) = Server::start(&[]) else { return };
    for (mode, key, connections) in modes {
        let first = Server::start(&[]).unwrap();
        let running = Running::start(&format!("{mode} {}", list(&first, &second)));
        let url = first.url.clone();
        drop(first);
        let (code, report) = running.finish();
        assert_eq!(report["url"], url);
        assert_eq!(figure(&report, "reconnects"), connections, "{report}");
        assert_eq!(figure(&report, "sent"), 800.0, "{report}");
        assert!(figure(&report, key) > 400.0, "{report}");
        assert_eq!(code, i32::from(figure(&report, key) < 800.0), "{report}");
    }

    let first = Server::start(&[]).unwrap();
    let running = Running::start(&format!("request -n 1000m -w sleep {}", list(&first, &second)));
    drop(first);
    // Without any server, the run ends with the reason of each.
    let mut watcher = std::net::TcpStream::connect(&second.url["nats://".len()..]).unwrap();
    std::io::Write::write_all(&mut watcher, b"CONNECT {}\r\nSUB _INBOX.> 1\r\n").unwrap();
    let lines = BufReader::new(watcher).split(b'\n').map(Result::unwrap);
    assert!(lines.filter(|line| line.starts_with(b"MSG")).nth(5).is_some());
    drop(second);
    let (code, report) = running.finish();
    assert_eq!((code, figure(&report, "reconnects")), (1, 2.0), "{report}");
    assert!(report["fault"].as_str().unwrap().contains("cannot connect to any server"), "{report}");
}

#[test]
fn the_interval_log_holds_every_message_second_by_second() {
    let directory = tempfile();
    let Some(server) = Server::start(&[]) else { return };
    let path = write(&directory, "a.hlog", "");
    runs(&server, &["latency", "-r", "100", "-d", "2500ms", "-w", "sleep", "--hlog", &path]);
    let log = std::fs::read(&path).unwrap();
    let (mut counts, mut has_start) = (Vec::new(), false);
    for entry in IntervalLogIterator::new(&log) {
        match entry.unwrap() {
            LogEntry::Interval(interval) => {
                let text = interval.encoded_histogram().as_bytes();
                let bytes = data_encoding::BASE64.decode(text).unwrap();
                let histogram: Histogram<u64> =
                    Deserializer::new().deserialize(&mut &bytes[..]).unwrap();
                assert!(interval.tag().is_none() && interval.duration().as_millis() <= 1000);
                counts.push(histogram.len());
            }
            LogEntry::StartTime(_) => has_start = true,
            LogEntry::BaseTime(_) => {}
        }
    }
    assert!(has_start && counts.len() >= 3, "{counts:?}");
    assert_eq!(counts.iter().sum::<u64>(), 250);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn saved_runs_are_compared_in_their_own_units() {
    let directory = tempfile();
    let Some(server) = Server::start(&[]) else { return };
    let ours = write(&directory, "ours.hgrm", "");
    let done = load(&["request", "-n", "50", "--json", "--hgrm", &ours, "--server", &server.url]);
    let report = write(&directory, "ours.json", str::from_utf8(&done.stdout).unwrap());
    assert_eq!(load(&["compare", &report, &report]).status.code(), Some(0));
    check_fails(&["compare", &report, &ours], 2, "cannot compare a run of request with a");

    // The layout of `nats latency --histogram`, whose values are milliseconds: here, a minute.
    let rows = "Value    Percentile    TotalCount    1/(1-Percentile)\n\n60000.0 1.0 9 inf\n";
    let theirs = write(&directory, "theirs.histogram", rows);
    let (in_ms, svg) = (format!("{theirs}:ms"), write(&directory, "both.svg", ""));
    check_fails(&["plot", &ours, &theirs, "-o", &svg], 2, "does not state its unit");
    assert_eq!(load(&["plot", &ours, &in_ms, "-o", &svg]).status.code(), Some(0));
    assert!(std::fs::read_to_string(&svg).unwrap().contains("100 s"));
    assert_eq!(load(&["compare", &in_ms, &ours]).status.code(), Some(0));
    check_fails(&["compare", &ours, &in_ms], 1, "to 60,000,000");
    std::fs::remove_dir_all(directory).unwrap();
}
