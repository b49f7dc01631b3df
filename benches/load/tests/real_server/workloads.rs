//! The workloads that run on io_uring.

use crate::server::{Server, check, check_fails, load, runs, tempfile};
use std::path::PathBuf;

#[test]
fn every_operation_on_many_connections_completes() {
    let Some((server, _directory)) = start("") else { return };
    let found = runs(&server, &words("connections -k 300 -r 3k,6k -d 100ms"));
    check(&found[0], &[("sent", 300.0), ("completed", 300.0)]);
    check(&found[1], &[("sent", 600.0), ("completed", 600.0)]);
    assert!(found[1]["figures"]["cpu_per_delivery_us"].as_f64().unwrap() > 0.0);
    let large = "service -k 7 --responders 3 -r 500 -d 100ms -b 100000 --random";
    check(&runs(&server, &words(large))[0], &[("sent", 50.0), ("completed", 50.0)]);
}

#[test]
fn requests_to_a_frozen_worker_time_out() {
    let Some((server, _directory)) = start("") else { return };
    let found = runs(&server, &words("workers --responders 1 -r 100 -d 100ms --timeout 300ms"));
    assert_eq!(found.len(), 3);
    check(&found[1], &[("timeouts_percent", 100.0)]);
}

#[test]
fn the_teardown_of_a_ring_does_not_fail_the_next_handshakes() {
    let Some((server, _directory)) = start("") else { return };
    let found = runs(&server, &words("connections -k 200 -r 1k,2k,3k,4k,5k -d 10ms"));
    assert_eq!(found.len(), 5);
}

#[test]
fn jetstream_workloads_complete_and_delete_their_streams() {
    // With one stream allowed, each run succeeds only if the previous one cleaned up.
    let config = "accounts { A { jetstream { max_streams: 1 }, users: [{ user: a }] } }
        no_auth_user: a";
    let Some((server, directory)) = start(config) else { return };
    for line in ["js-publish", "js-pull --workers 3 --batch 5 --storage memory"] {
        let found = runs(&server, &words(&format!("{line} -k 4 -r 1k -d 100ms")));
        check(&found[0], &[("sent", 100.0), ("completed", 100.0)]);
    }
    let path = |name: &str| directory.0.join(name).to_str().unwrap().to_owned();
    let (hgrm, svg) = (path("kv.hgrm"), path("kv.svg"));
    let line = words("kv -k 4 --keys 70 -r 1k -d 100ms");
    runs(&server, &[&line[..], &["--hgrm", &hgrm, "--svg", &svg]].concat());
    let picture = std::fs::read_to_string(svg).unwrap();
    // 90 operations remain after the warm-up.
    for (kind, count) in [("get", 72), ("put", 18)] {
        let text = std::fs::read_to_string(path(&format!("kv.{kind}-1000-s.hgrm"))).unwrap();
        assert!(text.contains(&format!("Total count    = {count:12}]")), "{kind}: {text}");
        assert!(picture.contains(&format!("{kind} 1,000/s")), "{kind}");
    }
}

#[test]
fn closed_loops_and_backlogs_complete() {
    let Some((server, _directory)) = start("") else { return };
    for line in [
        "js-publish -k 1 -n 300 --in-flight 50 --wait spin",
        "js-publish -k 1 -r 3k -d 100ms --in-flight 50 --wait sleep",
        "kv -k 1 --keys 4100 -r 3k -d 100ms --burst 100 --in-flight 10",
        "js-backlog -n 150 --batch 40 --passes 2",
    ] {
        check(&runs(&server, &words(line))[0], &[("completed", 300.0)]);
    }
}

#[test]
fn a_sleeping_closed_loop_starts_operations_once_per_tick() {
    let Some((server, _directory)) = start("") else { return };
    let found = runs(&server, &words("connections -k 2 -r 100k -d 3ms --in-flight 1 --wait sleep"));
    check(&found[0], &[("completed", 300.0)]);
    // A sleep of at least 1 ms follows each operation, so the bound holds on any machine.
    let rate = found[0]["figures"]["completed_per_s"].as_f64().unwrap();
    assert!(rate <= 1000.0, "{rate} operations per second");
}

#[test]
fn a_sleeping_closed_loop_refuses_counts_and_bursts() {
    for option in ["--count", "--burst"] {
        let line = format!("js-publish --in-flight 1 --wait sleep {option} 5");
        check_fails(&words(&line), 2, "--wait sleep cannot be used with");
    }
}

#[test]
fn a_server_that_loses_messages_or_acknowledgements_fails_the_run() {
    let config = r#"mappings { "lose.>": "void.>", "$JS.ACK.>": "void.>" }"#;
    let Some((server, _directory)) = start(config) else { return };
    let fails = |line: &str, why| {
        check_fails(&words(&format!("{line} -k 2 -r 100 -d 100ms -s {}", server.url)), 1, why);
    };
    fails("connections -u lose --lost-after 100ms", "lost: 0 of 10");
    fails("service -u lose", "no responders");
    let line = format!("js-pull -r 100 -d 100ms --lost-after 1s -s {}", server.url);
    let done = load(&words(&line));
    let stderr = String::from_utf8_lossy(&done.stderr);
    // A stalled machine may run into the short timeout before the counts are verified.
    assert!(stderr.contains("reports 0 for /ack_floor") || stderr.contains("lost:"), "{stderr}");
    assert_eq!(done.status.code(), Some(1));
}

#[test]
fn missing_jetstream_and_forbidden_io_uring_are_explained() {
    let Some(server) = Server::start(&[]) else { return };
    if has_io_uring() {
        check_fails(&["kv", "-s", &server.url], 2, "cannot create a JetStream stream");
    }
    forbid_io_uring();
    check_fails(&["connections", "-s", &server.url], 2, "this mode needs io_uring");
    check(&runs(&server, &["request", "-n", "10"])[0], &[("answered", 10.0)]);
}

pub(crate) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Prints a notice if io_uring is unavailable.
pub(crate) fn has_io_uring() -> bool {
    let available = tokio_uring::uring_builder().build(2).is_ok();
    if !available {
        ringmesh_test_support::skipped("the load generator's workloads: no io_uring");
    }
    available
}

struct Directory(PathBuf);

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A server with JetStream, or `None` if the test must be skipped.
fn start(config: &str) -> Option<(Server, Directory)> {
    let directory = Directory(tempfile());
    let file = directory.0.join("server.conf");
    std::fs::write(&file, format!("jetstream {{ store_dir: {:?} }}\n{config}\n", directory.0))
        .unwrap();
    let server = has_io_uring().then(|| Server::start(&["-c", file.to_str().unwrap()]))??;
    Some((server, directory))
}

/// Makes `io_uring_setup` fail for this thread and its children, as container runtimes do.
fn forbid_io_uring() {
    let step =
        |code: u32, jf, k| libc::sock_filter { code: code.try_into().unwrap(), jt: 0, jf, k };
    let mut steps = [
        // The number of the system call is the first word.
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ, 1, libc::SYS_io_uring_setup.try_into().unwrap()),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::EPERM.cast_unsigned()),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: 4, filter: steps.as_mut_ptr() };
    // SAFETY: all arguments are integers.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) }, 0);
    // SAFETY: the kernel copies the program, which outlives the call.
    let set =
        unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
    assert_eq!(set, 0, "{}", std::io::Error::last_os_error());
}
