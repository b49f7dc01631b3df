//! Process behaviour: flags, exit codes, files, signals, logging and the configuration check.
//!
//! Where output is compared, nats-server provides the expected text. Ringmesh then runs under the
//! name `nats-server`, which selects its compatible output.

mod addresses;
mod closing;
mod dashboard;
mod dedicated;
mod delays;
mod descriptors;
mod diagnostics;
mod doctor;
mod examples;
mod failures;
mod imitated_client;
mod logging;
mod packaging;
mod prometheus;
mod registered_buffers;
mod reload;
mod retransmission;
mod saved_files;
mod seccomp;
mod slowz;
mod syslog;
mod threads;
mod unix_socket;
mod zero_copy;

use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use ringmesh_test_support::Listener;
use ringmesh_test_support::{Broker, Kind, http, poll, send_signal};
use tempfile::TempDir;

const RINGMESH: Kind = Kind::Ringmesh { shards: 1 };

/// Runs a test on Ringmesh, and in a full run on nats-server first.
fn on_each_broker(test: impl Fn(Kind)) {
    let all = vec![Kind::NatsServer, RINGMESH, Kind::Ringmesh { shards: 4 }];
    for kind in ringmesh_test_support::scaled(vec![Kind::DEFAULT, Kind::SHARDED], all) {
        test(kind);
    }
}

// --- Output before startup ---

/// The output and exit code of a completed run.
#[derive(Debug, PartialEq, Eq)]
struct RunOutput {
    exit_code: Option<i32>,
    stderr: String,
    /// Usage texts name each program's own flags, so only their presence is compared.
    stdout: String,
}

fn run_to_exit(kind: Kind, args: &[&str], dir: &Path) -> RunOutput {
    let link = dir.join("nats-server");
    let _ = std::fs::remove_file(&link);
    symlink(kind.binary(), &link).unwrap();
    let output = ringmesh_test_support::run(&link, args, dir);
    let stdout = String::from_utf8_lossy(&output.stdout).replace(&kind.release(), "RELEASE");
    RunOutput {
        exit_code: output.status.code(),
        stderr: sorted_lines(&String::from_utf8_lossy(&output.stderr)),
        stdout: if stdout.contains("Usage: ") { "usage".to_owned() } else { stdout },
    }
}

/// nats-server reports multiple errors in arbitrary order.
fn sorted_lines(text: &str) -> String {
    let (prefix, rest) = text.split_once(": ").unwrap_or(("", text));
    let mut lines: Vec<_> = rest.split('\n').collect();
    lines.sort_unstable();
    format!("{prefix}: {}", lines.join("\n"))
}

/// Compares output with nats-server byte for byte and reports all differences.
fn assert_same_output(runs: &[&[&str]], prepare: impl Fn(&Path)) {
    let dir = tempfile::tempdir().unwrap();
    prepare(dir.path());
    let differences: Vec<String> = runs
        .iter()
        .filter_map(|args| {
            let (reference, ours) = (
                run_to_exit(Kind::NatsServer, args, dir.path()),
                run_to_exit(RINGMESH, args, dir.path()),
            );
            (reference != ours)
                .then(|| format!("{args:?}\n  nats-server: {reference:?}\n  ringmesh:    {ours:?}"))
        })
        .collect();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn flags_that_exit_behave_like_nats_server() {
    assert_same_output(
        &[
            &["-v"],
            &["--version"],
            &["version"],
            &["-version=true"],
            &["-h"],
            &["--help"],
            &["help"],
            &["bogus"],
            &["-p", "4222", "bogus"],
            &["-t"],
            &["-c", "missing.conf"],
            &["-t", "-c", "missing.conf"],
            &["-t", "--config=missing.conf"],
        ],
        |_| {},
    );
}

/// nats-server prints the same error, but adds its whole help and exits with 0.
#[test]
fn a_mistyped_flag_fails_with_the_error_of_nats_server() {
    let dir = tempfile::tempdir().unwrap();
    for args in [
        &["-nosuch"][..],
        &["--nosuch"],
        &["--nosuch=1"],
        &["---p"],
        &["-p"],
        &["-p", "abc"],
        &["--port=abc"],
        &["-p", "99999999999999999999"],
        &["-m", "x"],
        &["-T=maybe"],
        &["-D=2x"],
        &["--max_traced_msg_len", "x"],
        &["--log_size_limit", "x"],
        &["-c"],
        &["-signal"],
    ] {
        let reference =
            ringmesh_test_support::run(&Kind::NatsServer.binary(), args, dir.path()).stderr;
        let reference = String::from_utf8(reference).unwrap();
        let ours = ringmesh_test_support::run(&RINGMESH.binary(), args, dir.path());
        let line = format!("ringmesh: {} (see ringmesh --help)\n", reference.trim_end());
        assert_eq!(String::from_utf8(ours.stderr).unwrap(), line);
        assert_eq!((ours.status.code(), ours.stdout.len()), (Some(1), 0), "{args:?}");
    }
}

#[test]
fn signalling_a_missing_process_fails_like_nats_server() {
    assert_same_output(
        &[
            &["--signal", "foo=999999"],
            &["--signal", "reload=abc"],
            &["--signal", "reload=999999"],
            &["-sl", "stop=999999"],
            &["-sl=quit=999999"],
            &["--signal", "term=no/such.pid"],
            &["--signal", "stop=4000000000"],
            &["--signal", "stop=99999999999999999999"],
        ],
        |dir| std::fs::write(dir.join("empty.pid"), "").unwrap(),
    );
}

#[test]
fn help_and_manual_say_what_the_program_is() {
    let dir = tempfile::tempdir().unwrap();
    for flag in ["--help", "--man"] {
        let stdout = String::from_utf8(RINGMESH.run(&[flag], dir.path()).stdout).unwrap();
        assert!(stdout.contains("message broker"), "{flag}: {stdout}");
    }
}

#[test]
fn manual_and_completions_cover_the_migration() {
    let dir = tempfile::tempdir().unwrap();
    for args in [&["--man"][..], &["--completions", "bash"], &["--completions", "zsh"]] {
        let stdout = String::from_utf8(RINGMESH.run(args, dir.path()).stdout).unwrap();
        assert!(stdout.contains("cutover"), "{args:?}: {stdout}");
    }
}

#[test]
fn binary_named_ringmesh_prints_its_own_version() {
    let dir = tempfile::tempdir().unwrap();
    let output = RINGMESH.run(&["-v"], dir.path());
    let stdout = String::from_utf8(output.stdout).unwrap();
    // Sources that come from neither a checkout nor `git archive` have no commit.
    let commit = match env!("RINGMESH_COMMIT") {
        "" => String::new(),
        commit => format!(" ({commit})"),
    };
    assert_eq!(stdout, format!("ringmesh: v{}{commit}\n", env!("CARGO_PKG_VERSION")));
    assert_eq!(output.status.code(), Some(0));
}

#[test]
fn info_varz_and_the_log_name_the_commit() {
    let commit = match env!("RINGMESH_COMMIT") {
        "" => "unknown",
        commit => commit,
    };
    let broker = Broker::new("leafnodes { listen: {leaf} }");
    for listener in [Listener::Client, Listener::Leaf] {
        assert_eq!(broker.connect(listener).info["git_commit"], commit, "{listener:?}");
    }
    assert_eq!(broker.monitor("/varz")["git_commit"], commit);
    broker.await_log(&format!("Git:      [{commit}]"));
}

#[test]
fn help_about_tls_is_no_error() {
    for kind in [Kind::NatsServer, RINGMESH] {
        let dir = tempfile::tempdir().unwrap();
        let output = kind.run(&["--help_tls"], dir.path());
        assert_eq!(output.status.code(), Some(0), "{kind}");
        assert!(String::from_utf8_lossy(&output.stdout).contains("cert_file"), "{kind}");
    }
}

// --- The configuration language ---

/// Files that `-t` accepts, warns of, or refuses; each is checked under the name `x.conf`.
const CONFIGURATIONS: &[&str] = &[
    // Syntax.
    "port: 4222\n",
    "port = 4222",
    "port 4222",
    "{ port: 4222 }",
    "{\"port\": 4222, \"max_payload\": 1024}",
    "PORT: 4222; Max_Payload: 1k",
    "# comment\nport: 4222 // more\n",
    "port: 4222,\nmax_payload: 2048,\n",
    "\"port\": 4222\n'max_payload': 5\n",
    "listen: 127.0.0.1:4222",
    "listen: \"127.0.0.1:-1\"",
    "listen: 4222",
    "listen: \":4222\"",
    "listen: localhost",
    "listen: \"[::1]:4222\"",
    "host: 127.0.0.1\nport: 4222",
    "net: 127.0.0.1",
    "port: -1",
    "port: 4222\nport: 4223",
    "max_payload: 1MB",
    "max_payload: 1mib",
    "max_payload: 64k",
    "max_payload: 64kb",
    "max_payload: 1G, max_pending: 2G",
    "max_payload: 5ebb",
    "max_payload: 99999999999",
    "max_payload: 1.5",
    "max_payload: \"1024\"",
    "max_control_line: 2048",
    "max_pending: 64MB",
    "max_connections: 100\nmax_subscriptions: 10\nmax_sub_tokens: 16",
    "max_conn: 5\nmax_subs: 5",
    "max_sub_tokens: 300",
    "max_sub_tokens: -1",
    "max_closed_clients: 5",
    "ping_interval: \"20s\"\nping_max: 3",
    "ping_interval: 20s",
    "ping_interval: 20",
    "ping_interval: 2m",
    "ping_interval: \"2m\"",
    "ping_interval: nonsense",
    "write_deadline: \"5s\"",
    "write_deadline: 5",
    "write_deadline: \"1h30m\"",
    "lame_duck_duration: \"30s\"",
    "lame_duck_duration: \"10s\"",
    "lame_duck_grace_period: \"5s\"",
    "lame_duck_grace_period: \"-5s\"",
    "debug: true\ntrace: yes\nlogtime: off",
    "debug: \"true\"",
    "debug: TRUE\ntrace: No",
    "debug: 1",
    "log_file: \"a.log\"\nlog_size_limit: 1000\nlog_max_num: 3",
    "logtime_utc: true",
    "server_name: ring",
    "server_name: \"a b\"",
    "client_advertise: \"example.com:4222\"",
    "no_fast_producer_stall: true",
    "no_header_support: true",
    "pid_file: \"x.pid\"\nports_file_dir: \".\"",
    "http: 8222",
    "http: \"127.0.0.1:8222\"",
    "http_port: 8222\nhttp_base_path: \"/nats\"",
    "monitor_port: 8222",
    // Credentials.
    "authorization { user: a, password: b }",
    "authorization { user: a, pass: b, timeout: 0.5 }",
    "authorization { token: t }",
    "authorization: { users: [ {user: a, pass: b}, {user: c, password: d} ] }",
    "authorization { user: a, pass: b, token: t }",
    "authorization { user: a, pass: b, users: [ {user: c, pass: d} ] }",
    "authorization { token: t, users: [ {user: c, pass: d} ] }",
    "authorization { users: [ {user: a, pass: b}, {user: a, pass: c} ] }",
    "authorization { nonsense: 1 }",
    "authorization { users: [ {user: a, pass: b, nonsense: 1} ] }",
    "authorization { timeout: \"3s\" }",
    "authorization { user: a, pass: b, timeout: 100 }",
    // Variables, includes, strings.
    "P = 4222\nport: $P",
    "port: $NOWHERE",
    "P: $P\nport: $P",
    "name: \"$P\"\nserver_name: $name",
    "S = \"ring\"\nserver_name: $S",
    "include other.conf\nport: 4222",
    "include 'other.conf'",
    "include missing.conf",
    "include: other.conf",
    "server_name: 'ra\\w'",
    "server_name: \"a\\tb\"",
    "server_name: \"a\\qb\"",
    "server_name: \"\\x41\"",
    "server_name: (\nblock\n)\n",
    "authorization { user: a, pass: $2a$04$abcdefghijklmnopqrstuu369LYjJlegQeGD0CWsjs58fASePKjWq }",
    "jetstream { enabled: false, store_dir: nowhere }",
    // Invalid configurations.
    "",
    "\n\n# nothing\n",
    "nonsense: 1",
    "port: 4222\n  nonsense: 1\n",
    "nonsense: 1\nother: 2\nport: x\n",
    "port: \"x\"",
    "port: [1,]",
    "port: {}",
    "port:",
    "port: 4222 }",
    "{ port: 4222",
    "authorization { user: a",
    "authorization { users: [ {user: a, pass: b}",
    "authorization { users: [ {user: a, pass: b} {user: c, pass: d} ] }",
    "authorization { users: [ {user: a, pass: b},, ] }",
    "server_name: \"open",
    "server_name: 'open",
    "/* no */ port: 4222",
    "port: 4222 /* no */",
    ": 4222",
    "= 4222",
    "port: .5",
    "max_payload: 1e3",
    "server_name: 2026-01-02T03:04:05Z",
];

/// Keeps only the position of each error whose text begins with `start`. nats-server describes a
/// value of the wrong type in Go's terms, and Ringmesh in everyday words.
fn mask_type_errors(output: RunOutput, start: &str) -> RunOutput {
    let mask = |line: &str| match line.split_once(start) {
        Some((position, _)) => format!("{position}: wrong type"),
        None => line.to_owned(),
    };
    // nats-server has no warnings about differences from itself.
    let lines = output.stderr.split('\n').filter(|line| !line.contains(": warning: "));
    let lines: Vec<_> = lines.map(mask).collect();
    RunOutput { stderr: lines.join("\n"), ..output }
}

#[test]
#[ignore = "slow"]
fn config_check_matches_nats_server() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("other.conf"), "max_payload: 1024\n").unwrap();
    let check = |text: &&str| {
        std::fs::write(dir.path().join("x.conf"), text).unwrap();
        let args = ["-t", "-c", "x.conf"];
        let reference = run_to_exit(Kind::NatsServer, &args, dir.path());
        let reference = mask_type_errors(reference, ": interface conversion: ");
        let ours = mask_type_errors(run_to_exit(RINGMESH, &args, dir.path()), ": expected a ");
        (reference != ours)
            .then(|| format!("{text:?}\n  nats-server: {reference:?}\n  ringmesh:    {ours:?}"))
    };
    let differences: Vec<String> = CONFIGURATIONS.iter().filter_map(check).collect();
    let (count, all) = (differences.len(), CONFIGURATIONS.len());
    assert!(count == 0, "{count} of {all} differ:\n{}", differences.join("\n"));
}

// --- Files ---

#[test]
fn the_pid_file_is_private_has_no_newline_and_stays() {
    on_each_broker(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("broker.pid");
        let mut broker = Broker::start(kind, &[text("-P"), text(&path)]);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), broker.pid().to_string(), "{kind}");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600, "{kind}");
        broker.signal("TERM");
        broker.wait_exit();
        assert!(path.exists(), "{kind}");
    });
}

#[test]
fn ports_file_lists_listeners_and_is_removed_on_exit() {
    on_each_broker(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let mut broker = Broker::start(kind, &[text("--ports_file_dir"), text(dir.path())]);
        let exe = kind.binary().file_name().unwrap().to_string_lossy().into_owned();
        let path = dir.path().join(format!("{exe}_{}.ports", broker.pid()));
        let expected = format!("{{\"nats\":[\"{}\"]}}", broker.url());
        let read = || std::fs::read_to_string(&path).ok().filter(|text| text.ends_with('}'));
        assert_eq!(poll(read).as_deref(), Some(&expected[..]), "{kind}");
        broker.signal("INT");
        assert_eq!(broker.wait_exit().code(), Some(0), "{kind}");
        assert!(!path.exists(), "{kind}");
    });
}

#[test]
fn sigusr1_reopens_the_log_file() {
    on_each_broker(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let (log, moved) = (dir.path().join("broker.log"), dir.path().join("moved.log"));
        let mut broker = Quiet::start(kind, &[text("-l"), text(&log)]);
        await_in_file(&log, "Server is ready");
        std::fs::rename(&log, &moved).unwrap();
        send_signal(broker.child.id(), "USR1");
        await_in_file(&log, "[INF] File log re-opened");
        assert_eq!(broker.stop(), "", "{kind} writes to standard error beside its log file");
        await_in_file(&log, "Server Exiting..");
    });
}

#[test]
fn lines_that_the_log_file_refuses_go_to_standard_error() {
    let broker = Broker::start(Kind::Ringmesh { shards: 1 }, &["-l", "/dev/full"]);
    broker.await_log("Server is ready");
}

#[test]
fn unwritable_files_are_reported() {
    on_each_broker(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let nowhere = dir.path().join("no/such");
        let missing = format!("open {}: no such file or directory", text(&nowhere));
        let fails = |flag, expected: &str| {
            let output =
                kind.run(&["-a", "127.0.0.1", "-p", "-1", flag, &text(&nowhere)], dir.path());
            let printed = String::from_utf8_lossy(&output.stderr);
            assert!(printed.ends_with(&format!("{expected}{missing}\n")), "{kind}: {printed}");
            assert_eq!(output.status.code(), Some(1), "{kind}");
        };
        fails("-l", "error opening file: ");
        fails("-P", "[FTL] Could not write pidfile: ");

        let broker = Broker::start(kind, &[text("--ports_file_dir"), text(&nowhere)]);
        broker.await_log(&format!("[ERR] Error writing ports file ({}/", text(&nowhere)));
        broker.await_log(".ports: no such file or directory");
    });
}

#[test]
fn reload_tolerates_unwritable_files() {
    on_each_broker(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let (path, nowhere) = (dir.path().join("x.conf"), dir.path().join("no/such"));
        std::fs::write(&path, "max_payload: 100\n").unwrap();
        let broker = Broker::start(kind, &[text("-c"), text(&path)]);
        let nowhere = text(&nowhere);
        let files = format!("pid_file: \"{nowhere}\"\nports_file_dir: \"{nowhere}\"\n");
        std::fs::write(&path, format!("max_payload: 100\n{files}")).unwrap();
        broker.signal("HUP");
        let missing = format!("open {nowhere}: no such file or directory");
        broker.await_log(&format!("[ERR] Failed to write pidfile: {missing}"));
        broker.await_log(&format!("[ERR] Error writing ports file ({nowhere}/"));
        broker.await_log("[INF] Reloaded server configuration (sha256:");
    });
}

// --- The log ---

#[test]
fn the_log_has_the_lines_that_tools_look_for() {
    on_each_broker(|kind| {
        let cluster = ["--cluster", "nats://127.0.0.1:-1", "--cluster_name", "ring"];
        let mut broker = Broker::start(kind, &[&["--name", "ring-one"], &cluster[..]].concat());
        broker.signal("TERM");
        assert_eq!(broker.wait_exit().code(), Some(0), "{kind}");
        broker.await_log("Server Exiting..");
        let log = broker.log();
        let markers = [
            "[INF] Starting nats-server".to_owned(),
            format!("[INF]   Version:  {}", kind.release()),
            "[INF]   Cluster:  ring".to_owned(),
            "[INF]   Name:     ring-one".to_owned(),
            "[INF]   ID:       N".to_owned(),
            format!("[INF] Listening for client connections on 127.0.0.1:{}", broker.port),
            "[INF] Server is ready".to_owned(),
            "[INF] Trapped \"terminated\" signal".to_owned(),
            "[INF] Initiating Shutdown...".to_owned(),
            "[INF] Server Exiting..".to_owned(),
        ];
        let mut rest = &log[..];
        for marker in markers {
            let (_, after) = rest.split_once(&marker[..]).unwrap_or_else(|| {
                panic!("{kind}: no {marker:?} at its place in\n{log}");
            });
            rest = after;
        }
        for line in log.lines() {
            assert!(is_log_line(line, broker.pid()), "{kind}: {line:?}");
        }
        for marker in ["Cluster name is ring", "Listening for route connections on 127.0.0.1:"] {
            assert!(log.contains(&format!("[INF] {marker}")), "{kind}: no {marker:?} in\n{log}");
        }
    });
}

/// Until then, clients fail over to another server.
#[test]
fn clients_are_accepted_after_stream_recovery() {
    on_each_broker(|kind| {
        let home = tempfile::tempdir().unwrap();
        let log = Broker::start(kind, &["-js", "-sd", home.path().to_str().unwrap()]).log();
        let (before, _) = log.split_once("Listening for client connections on ").unwrap();
        assert!(before.contains("Store Directory: "), "{kind}:\n{log}");
    });
}

/// `[pid] YYYY/MM/DD HH:MM:SS.micros [INF] text`
fn is_log_line(line: &str, pid: u32) -> bool {
    let Some(rest) = line.strip_prefix(&format!("[{pid}] ")) else { return false };
    let shape: String =
        rest.chars().take(26).map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
    let level = rest.get(26..33);
    let levels = [" [INF] ", " [WRN] ", " [ERR] ", " [DBG] ", " [TRC] ", " [FTL] "];
    shape == "0000/00/00 00:00:00.000000" && level.is_some_and(|level| levels.contains(&level))
}

#[test]
fn log_timestamps_can_be_disabled() {
    on_each_broker(|kind| {
        let broker = Broker::start(kind, &["-T=false"]);
        let prefix = format!("[{}] [INF] ", broker.pid());
        for line in broker.log().lines() {
            assert!(line.starts_with(&prefix), "{kind}: {line:?}");
        }
    });
}

#[test]
fn port_in_use_is_fatal() {
    on_each_broker(|kind| {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port().to_string();
        let dir = tempfile::tempdir().unwrap();
        let output = kind.run(&["-a", "127.0.0.1", "-p", &port], dir.path());
        let log = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{kind}: {log}");
        let reason = format!(
            "[FTL] Error listening on port: 127.0.0.1:{port}, \
             \"listen tcp 127.0.0.1:{port}: bind: address already in use\"\n"
        );
        assert!(log.contains(&reason), "{kind}: {log}");
    });
}

#[test]
fn ipv6_addresses_are_bracketed() {
    if TcpListener::bind("[::1]:0").is_err() {
        return;
    }
    on_each_broker(|kind| {
        let args = ["-a", "::1", "-m", "-1", "--cluster", "nats://[::1]:-1"];
        let broker = Broker::start(kind, &args);
        broker.await_log("Listening for client connections on [::1]:");
        broker.await_log("Starting http monitor on [::1]:");
        broker.await_log("Listening for route connections on [::1]:");
    });
}

#[test]
fn startup_logs_large_max_payload_and_the_system_account() {
    on_each_broker(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.conf");
        std::fs::write(&path, "max_payload: 10MB\n").unwrap();
        let broker = Broker::start(kind, &[text("-D"), text("-c"), text(&path)]);
        broker.await_log("[WRN] Maximum payloads over 8.00 MB are generally discouraged");
        broker.await_log("[DBG] Created system account: \"$SYS\"");
    });
}

#[test]
fn log_rotation_reports_the_backup_file() {
    on_each_broker(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("broker.log");
        let args = [text("-l"), text(&log), text("--log_size_limit"), text("300")];
        let mut broker = Quiet::start(kind, &args);
        let prefix = format!("[INF] Rotated log, backup saved as \"{}.", text(&log));
        let printed = || {
            let files = std::fs::read_dir(dir.path()).unwrap();
            let read = |file: std::io::Result<std::fs::DirEntry>| {
                std::fs::read_to_string(file.unwrap().path()).unwrap_or_default()
            };
            files.map(read).any(|text| text.contains(&prefix)).then_some(())
        };
        assert!(poll(printed).is_some(), "{kind}");
        assert_eq!(broker.stop(), "", "{kind}");
    });
}

#[test]
fn logfile_max_num_limits_the_backups() {
    let (home, logs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, log) = (home.path().join("server.conf"), logs.path().join("log"));
    // Every line causes a rotation.
    let config = format!("logfile: {log:?}, logfile_size_limit: 1, logfile_max_num: 3");
    std::fs::write(&path, config).unwrap();
    let mut broker = Quiet::start(RINGMESH, &[text("-c"), text(&path)]);
    let files = || logs.path().read_dir().unwrap().map(|file| file.unwrap().path());
    let is_ready = |path| std::fs::read_to_string(path).is_ok_and(|log| log.contains("is ready"));
    assert!(poll(|| files().any(is_ready).then_some(())).is_some());
    broker.stop();
    assert_eq!(files().count(), 3);
}

#[test]
fn plaintext_passwords_cause_a_warning() {
    on_each_broker(|kind| {
        for args in [
            &["--user", "ann", "--pass", "secret"][..],
            &["--user", "ann", "--pass", "secret", "--auth", "token"],
        ] {
            let broker = Broker::start(kind, args);
            broker.await_log("[WRN] Plaintext passwords detected, use nkeys or bcrypt");
        }
    });
}

#[test]
fn user_and_token_flags_conflict_with_accounts() {
    let config = "accounts { A: { users: [ {user: a, password: b} ] } }\n";
    assert_same_output(
        &[
            &["-c", "x.conf", "--user", "u", "--pass", "p"],
            &["-c", "x.conf", "--auth", "t"],
            &["-c", "x.conf", "--user", "u", "--pass", "p", "--auth", "t"],
            &["-t", "-c", "x.conf", "--user", "u"],
        ],
        |dir| std::fs::write(dir.join("x.conf"), config).unwrap(),
    );
}

// --- Signals ---

#[test]
fn sigterm_and_sigint_exit_with_status_zero() {
    on_each_broker(|kind| {
        for (signal, name) in [("TERM", "terminated"), ("INT", "interrupt")] {
            let mut broker = Broker::start(kind, &[] as &[&str]);
            broker.signal(signal);
            assert_eq!(broker.wait_exit().code(), Some(0), "{kind} on {signal}");
            broker.await_log(&format!("Trapped \"{name}\" signal"));
            broker.await_log("Server Exiting..");
        }
    });
}

#[test]
fn the_program_signals_a_running_broker_by_pid_and_by_pid_file() {
    on_each_broker(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("broker.pid");
        let mut broker = Broker::start(kind, &[text("-P"), text(&path)]);
        let by_number = kind.run(&["--signal", &format!("reload={}", broker.pid())], dir.path());
        assert_eq!(by_number.status.code(), Some(0), "{kind}: {by_number:?}");
        assert!(by_number.stderr.is_empty(), "{kind}: {by_number:?}");
        broker.await_log("Trapped \"hangup\" signal");
        let by_file = kind.run(&["-sl", &format!("term={}", text(&path))], dir.path());
        assert_eq!(by_file.status.code(), Some(0), "{kind}: {by_file:?}");
        assert_eq!(broker.wait_exit().code(), Some(0), "{kind}");
    });
}

#[test]
fn anonymous_clients_are_accepted_if_only_the_system_account_has_users() {
    on_each_broker(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.conf");
        std::fs::write(&path, "accounts { \"$SYS\": { users: [ {user: s, password: p} ] } }\n")
            .unwrap();
        let broker = Broker::start(kind, &[text("-c"), text(&path)]);
        for first in ["PING\r\n", "SUB a 1\r\nPING\r\n"] {
            let mut client = broker.connect(Listener::Client);
            client.send(first);
            client.await_text("PONG\r\n");
        }
    });
}

#[test]
fn lame_duck_stops_listening_and_ignores_sigterm() {
    on_each_broker(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.conf");
        std::fs::write(&path, "lame_duck_grace_period: \"1s\"\nlame_duck_duration: \"30s\"\n")
            .unwrap();
        let mut broker = Broker::start(kind, &[text("-c"), text(&path)]);
        let mut client = broker.connect(Listener::Client);
        client.send("CONNECT {\"verbose\":false,\"protocol\":1}\r\nPING\r\n");
        client.await_text("PONG\r\n");
        broker.signal("USR2");
        client.await_text("\"ldm\":true");
        assert!(TcpStream::connect(("127.0.0.1", broker.port)).is_err(), "{kind} still listens");
        broker.signal("TERM");
        broker.await_log("Trapped \"terminated\" signal");
        client.send("PING\r\n");
        client.await_text("PONG\r\n");
        client.read_to_eof();
        assert_eq!(broker.wait_exit().code(), Some(0), "{kind}");
    });
}

#[test]
fn delivery_updates_last_activity() {
    on_each_broker(|kind| {
        let broker = Broker::start(kind, &["-m", "-1"]);
        let mut clients = [(); 2].map(|()| broker.connect(Listener::Client));
        for (client, sub) in clients.iter_mut().zip(["SUB x 1\r\n", ""]) {
            client.send(format!("CONNECT {{\"verbose\":false}}\r\n{sub}PING\r\n"));
            client.await_text("PONG\r\n");
        }
        let [listener, talker] = &mut clients;
        talker.send("PUB x 2\r\nhi\r\n");
        listener.await_text("MSG x 1 2\r\nhi\r\n");
        let stream = TcpStream::connect(broker.monitor_address()).unwrap();
        let connz = http::get(stream, "/connz").expect("/connz responds");
        let active = |at: usize| connz["connections"][at]["last_activity"].as_str().unwrap();
        // Without the zone suffix, timestamps sort lexicographically.
        let [listener, talker] = [0, 1].map(|at| active(at).trim_end_matches('Z'));
        assert!(listener >= talker, "{kind}: {connz:#}");
    });
}

// --- Helpers ---

fn text(path: impl AsRef<Path>) -> String {
    path.as_ref().to_str().unwrap().to_owned()
}

fn await_in_file(path: &Path, wanted: &str) {
    let read = || std::fs::read_to_string(path).ok().filter(|text| text.contains(wanted));
    assert!(poll(read).is_some(), "no {wanted:?} in {}", path.display());
}

/// A broker that logs to a file instead of stderr.
struct Quiet {
    child: std::process::Child,
    dir: TempDir,
}

impl Quiet {
    fn start(kind: Kind, args: &[String]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let stderr = std::fs::File::create(dir.path().join("stderr")).unwrap();
        let mut command: Command = kind.command();
        command.args(["-a", "127.0.0.1", "-p", "-1"]).args(args).stderr(stderr);
        Self { child: command.spawn().unwrap(), dir }
    }

    /// Stops the broker and returns its stderr.
    fn stop(&mut self) -> String {
        send_signal(self.child.id(), "TERM");
        self.child.wait().unwrap();
        std::fs::read_to_string(self.dir.path().join("stderr")).unwrap()
    }
}

impl Drop for Quiet {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_trace_shows_both_directions_and_no_secret() {
    on_each_broker(|kind| {
        let broker = Broker::start(kind, &["-V"]);
        let mut client = broker.connect(Listener::Client);
        client.send("CONNECT {\"verbose\":false,\"pass\":\"hush\"}\r\nSUB t 1\r\n");
        client.send("PUB t r 2\r\nhi\r\nPING\r\n");
        client.await_text("PONG\r\n");
        for text in [
            "\"pass\":\"[REDACTED]\"",
            "<<- [SUB t 1]",
            "<<- [PUB t r 2]",
            "<<- MSG_PAYLOAD: [\"hi\"]",
            "->> [MSG t 1 r 2]",
            "->> [PONG]",
        ] {
            broker.await_log(text);
        }
        assert!(!broker.log().contains("hush"), "{kind} logs a secret");
    });
}

#[test]
fn no_fast_producer_stall_drops_messages_for_a_slow_consumer() {
    const COUNT: usize = 60;
    const SIZE: usize = 500_000;
    on_each_broker(|kind| {
        for (max_pending, misses) in [("64MB", false), ("4MB", true)] {
            let dir = TempDir::new().unwrap();
            let config = dir.path().join("x.conf");
            let text = format!("no_fast_producer_stall: true\nmax_pending: {max_pending}\n");
            std::fs::write(&config, text).unwrap();
            let broker = Broker::start(kind, &["-c".as_ref(), config.as_os_str()]);
            let (mut slow, mut publisher) = (broker.client(), broker.client());
            slow.subscribe("a");
            slow.flush();
            for _ in 0..COUNT {
                publisher.publish("a", vec![b'x'; SIZE]);
            }
            publisher.flush();
            slow.flush();
            let got = slow.take_all().len();
            assert!(got >= 6 && (got < COUNT) == misses, "{kind:?}, {max_pending}: {got}");
        }
    });
}
