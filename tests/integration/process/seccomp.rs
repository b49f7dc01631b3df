//! Blocked or missing system calls, as in containers and on older kernels.
//!
//! Each test installs a seccomp filter on its own thread, which child processes inherit.

use std::path::Path;

use ringmesh_test_support::{Broker, Kind};

const RINGMESH: Kind = Kind::Ringmesh { shards: 1 };
/// The three io_uring system calls.
const IO_URING: (u32, u32) = (425, 427);
/// System calls added after Linux 4.18.
const AFTER_4_18: (u32, u32) = (424, u32::MAX);

#[test]
#[ignore = "slow"]
fn every_transcript_passes_where_io_uring_is_forbidden() {
    refuse(IO_URING, libc::EPERM);
    crate::protocol::runner::play_all(RINGMESH, "");
}

#[test]
fn epoll_fallback_is_logged_once_with_its_cause() {
    refuse(IO_URING, libc::EPERM);
    let broker = Broker::start::<&str>(RINGMESH, &["-m", "-1"]);
    let log = broker.log();
    let lines: Vec<_> = log.lines().filter(|line| line.contains("epoll")).collect();
    assert_eq!(lines.len(), 1, "{log}");
    let why = "Using epoll for sockets: a seccomp profile forbids io_uring";
    assert!(lines[0].contains(why), "{log}");
    assert!(!log.contains("[WRN]") && !log.contains("[ERR]"), "{log}");
}

#[test]
fn a_broker_that_must_use_io_uring_does_not_start_without() {
    refuse(IO_URING, libc::EPERM);
    let ended = ringmesh_test_support::run(
        &RINGMESH.binary(),
        &["-p", "-1", "--io", "uring"],
        Path::new("."),
    );
    let log = String::from_utf8(ended.stderr).unwrap();
    assert_eq!(ended.status.code(), Some(1), "{log}");
    assert!(log.contains("io: uring does not work here: a seccomp profile forbids"), "{log}");
    let doctor = RINGMESH.run(&["--doctor", "--io", "uring"], Path::new("."));
    assert_eq!(doctor.status.code(), Some(1), "{doctor:?}");
}

#[test]
fn the_doctor_names_a_filter_and_its_remedy() {
    let examine = || {
        let ended = ringmesh_test_support::run(&RINGMESH.binary(), &["--doctor"], Path::new("."));
        assert_eq!(ended.status.code(), Some(0));
        String::from_utf8(ended.stdout).unwrap()
    };
    let free = examine();
    assert!(free.contains("allows io_uring") && free.ends_with("can serve here.\n"), "{free}");
    refuse(IO_URING, libc::EPERM);
    let filtered = examine();
    assert!(filtered.contains("so epoll serves") && filtered.contains("seccomp="), "{filtered}");
    assert!(!filtered.contains("Upgrade the kernel"), "{filtered}");
    assert!(filtered.ends_with("can serve here.\n"), "{filtered}");
}

#[test]
fn only_the_doctor_mentions_a_refused_time_slice() {
    let number = |call| u32::try_from(call).unwrap();
    refuse((number(libc::SYS_sched_setattr), number(libc::SYS_sched_getattr)), libc::EPERM);
    let broker = Broker::start::<&str>(RINGMESH, &[]);
    broker.client().flush();
    let log = broker.log();
    assert!(!log.contains("[WRN]") && !log.contains("[ERR]"), "{log}");
    let report = String::from_utf8(RINGMESH.run(&["--doctor"], Path::new(".")).stdout).unwrap();
    assert!(report.contains("sched_setattr") && report.ends_with("can serve here.\n"), "{report}");
}

#[test]
fn the_system_calls_of_linux_4_18_are_enough() {
    refuse(AFTER_4_18, libc::ENOSYS);
    crate::protocol::runner::play_all(RINGMESH, "queues");
    let ended = ringmesh_test_support::run(&RINGMESH.binary(), &["--doctor"], Path::new("."));
    assert_eq!(ended.status.code(), Some(0));
}

/// Makes this range of system calls fail for the current thread and its children.
fn refuse((first, last): (u32, u32), errno: i32) {
    let step = |code: u32, jt: u8, jf: u8, k: u32| libc::sock_filter {
        code: u16::try_from(code).unwrap(),
        jt,
        jf,
        k,
    };
    let mut steps = [
        // The number of the call is the first word.
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K, 0, 2, first),
        step(libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K, 1, 0, last),
        step(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ERRNO | errno.cast_unsigned()),
        step(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let len = u16::try_from(steps.len()).unwrap();
    let program = libc::sock_fprog { len, filter: steps.as_mut_ptr() };
    // SAFETY: all arguments are integers.
    let promised = unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) };
    assert_eq!(promised, 0);
    // SAFETY: the kernel copies the program, which outlives the call.
    let set =
        unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
    assert_eq!(set, 0, "{}", std::io::Error::last_os_error());
}
