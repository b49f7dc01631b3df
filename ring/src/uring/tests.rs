//! Tests of what only the io_uring backend does.

use super::*;
use crate::Segment;

#[test]
fn user_data_holds_all_24_generation_bits() {
    let (kind, index, generation) = split_user_data(user_data(Kind::Send, u32::MAX, 0x00ff_ffff));
    assert!(kind == Some(Kind::Send));
    assert_eq!((index, generation), (u32::MAX, 0x00ff_ffff));
}

#[test]
fn more_sends_than_the_queue_holds_reach_the_right_sockets() {
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    let mut ring = Uring::new(UringOptions::default()).expect("a ring");
    let count = SQ_ENTRIES + 100;
    let pairs: Vec<_> = (0..count).map(|_| UnixStream::pair().expect("a pair")).collect();
    for (number, (ours, _)) in (0..).zip(&pairs) {
        let mut segments = vec![Segment::Own(format!("{number};").into_bytes())];
        if number % 2 == 0 {
            // Two slices use `sendmsg`; one uses `send`.
            segments.push(Segment::Static(b"!"));
        }
        let socket = Socket::current(ours.as_raw_fd());
        let batch = Batch::new(segments);
        let mode = SendMode::Try;
        ring.push(Token::new(number, 0), Op::Send { socket, batch, mode });
    }
    let mut done = Vec::new();
    ring.turn(Duration::ZERO, &mut done).expect("a turn");
    assert_eq!(done.len(), count as usize);
    for (number, (ours, mut theirs)) in (0_u32..).zip(pairs) {
        drop(ours);
        let mut received = String::new();
        theirs.read_to_string(&mut received).expect("what was sent");
        let end = if number % 2 == 0 { "!" } else { "" };
        assert_eq!(received, format!("{number};{end}"));
    }
}

#[test]
fn wakeup_costs_one_system_call() {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    let mut ring = Uring::new(UringOptions::default()).expect("a ring");
    let (ours, mut theirs) = UnixStream::pair().expect("a pair");
    let token = Token::new(1, 1);
    let socket = Socket::current(ours.as_raw_fd());
    let mut done = Vec::new();
    ring.push(token, Op::Receive { socket });
    ring.turn(Duration::ZERO, &mut done).expect("a turn");
    let rounds = 20;
    let before = ring.counters();
    let client = std::thread::spawn(move || {
        for _ in 0..rounds {
            theirs.write_all(b"?").expect("buffer space");
            theirs.read_exact(&mut [0]).expect("a response");
        }
        theirs
    });
    let mut received = 0;
    let mut sent = 0;
    while received < rounds {
        ring.turn(Duration::MAX, &mut done).expect("a turn");
        for Completion { outcome, .. } in done.drain(..) {
            match outcome {
                Outcome::Received { .. } => {
                    assert_eq!(received, sent, "the previous response did not complete first");
                    received += 1;
                    let batch = Batch::new(vec![Segment::Static(b"!")]);
                    ring.push(token, Op::Send { socket, batch, mode: SendMode::Try });
                }
                Outcome::Sent { bytes, .. } => sent += bytes as u64,
                other => panic!("{other:?}"),
            }
        }
    }
    ring.turn(Duration::ZERO, &mut done).expect("a turn");
    let _theirs = client.join().expect("the other end");
    for _ in 0..rounds {
        ring.turn(Duration::ZERO, &mut done).expect("a turn");
    }
    let after = ring.counters();
    // One call submits the response and sleeps. Occasionally there is a second, when a message
    // arrives during task work and is signalled twice.
    let enters = after.enters - before.enters;
    let polls = if ring.queues.sleeps_in_ppoll { rounds } else { 0 };
    assert!((rounds..rounds + polls + rounds / 2).contains(&enters), "{enters} calls");
    assert_eq!(done.len(), 1, "the last response");
}

#[test]
fn full_submission_queue_is_flushed_before_sleeping() {
    use std::os::unix::net::UnixStream;

    let mut ring = Uring::new(UringOptions::default()).expect("a ring");
    let mut done = Vec::new();
    // The next sleep must rearm the eventfd read, with the submission queue full.
    let bell = ring.doorbell();
    let other = std::thread::spawn(move || bell.ring());
    ring.turn(Duration::from_secs(3600), &mut done).expect("a turn");
    other.join().expect("the other thread");
    let pairs: Vec<_> = (0..SQ_ENTRIES).map(|_| UnixStream::pair().expect("a pair")).collect();
    for (number, (ours, _)) in (0..).zip(&pairs) {
        let batch = Batch::new(vec![Segment::Static(b"!")]);
        let socket = Socket::current(ours.as_raw_fd());
        ring.push(Token::new(number, 0), Op::Send { socket, batch, mode: SendMode::Try });
    }
    while done.len() < SQ_ENTRIES as usize {
        ring.turn(Duration::from_secs(3600), &mut done).expect("a turn");
    }
}

#[test]
fn pending_wakeup_does_not_delay_sends() {
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    let mut ring = Uring::new(UringOptions::default()).expect("a ring");
    let (ours, mut theirs) = UnixStream::pair().expect("a pair");
    let token = Token::new(1, 1);
    let socket = Socket::current(ours.as_raw_fd());
    let batch = Batch::new(vec![Segment::Static(b"!")]);
    ring.push(token, Op::Send { socket, batch, mode: SendMode::Try });
    ring.doorbell().ring();
    let mut done = Vec::new();
    ring.turn(Duration::from_secs(3600), &mut done).expect("a turn");
    assert!(matches!(done[..], [Completion { outcome: Outcome::Sent { bytes: 1, .. }, .. }]));
    theirs.read_exact(&mut [0]).expect("what was sent");
}

#[test]
fn doorbell_wakes_the_ring_from_another_thread() {
    let mut ring = Uring::new(UringOptions::default()).expect("a ring");
    let bell = ring.doorbell();
    let other = std::thread::spawn(move || bell.ring());
    // Far longer than the suite may run: only the bell ends it.
    ring.turn(Duration::from_secs(3600), &mut Vec::new()).expect("a turn");
    other.join().expect("the other thread");
}

/// Whether the thread is blocked in a system call with this number.
fn is_blocked_in(thread: rustix::thread::Pid, call: libc::c_long) -> bool {
    let path = format!("/proc/self/task/{}/syscall", thread.as_raw_nonzero());
    std::fs::read_to_string(path).expect("the thread's state").starts_with(&format!("{call} "))
}

#[test]
fn received_data_ends_a_sleep_in_ppoll() {
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    let options = UringOptions { force_ppoll: true, ..UringOptions::default() };
    let mut ring = Uring::new(options).expect("a ring");
    let (ours, theirs) = UnixStream::pair().expect("a pair");
    ring.push(Token::new(1, 1), Op::Receive { socket: Socket::current(ours.as_raw_fd()) });
    let sleeper = rustix::thread::gettid();
    for _ in 0..3 {
        let mut done = Vec::new();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_blocked_in(sleeper, libc::SYS_ppoll) {
                    std::thread::yield_now();
                }
                (&theirs).write_all(b"!").expect("buffer space");
            });
            ring.turn(Duration::MAX, &mut done).expect("a turn");
        });
        assert!(matches!(done[..], [Completion { outcome: Outcome::Received { .. }, .. }]));
    }
}

/// Makes `io_uring_enter` fail with `EIO` in the calling thread.
fn break_enter() {
    let instruction =
        |code: u32, jf, k| libc::sock_filter { code: code.try_into().unwrap(), jt: 0, jf, k };
    let enter = libc::SYS_io_uring_enter.try_into().unwrap();
    let mut filter = [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, enter),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::EIO.cast_unsigned()),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: 4, filter: filter.as_mut_ptr() };
    // SAFETY: the call takes no pointers.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64) }, 0);
    let mode = u64::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: the program and its instructions outlive the call, which copies them.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) }, 0);
}

#[test]
fn a_broken_ring_reports_its_error_instead_of_spinning() {
    let ops: [fn(i32) -> Op; 3] = [
        |fd| Op::Receive { socket: Socket::current(fd) },
        |fd| Op::Send {
            socket: Socket::current(fd),
            batch: Batch::new(vec![Segment::Static(b"!")]),
            mode: SendMode::Try,
        },
        |fd| Op::File(FileOp::Flush { file: crate::File::current(fd) }),
    ];
    for op in ops {
        // A seccomp filter cannot be removed, so each case gets a thread.
        let case = std::thread::spawn(move || {
            let (ours, _theirs) = std::os::unix::net::UnixStream::pair().expect("a pair");
            let mut ring = Uring::new(UringOptions::default()).expect("a ring");
            break_enter();
            for number in 0..2 * SQ_ENTRIES {
                ring.push(Token::new(number, 0), op(ours.as_raw_fd()));
            }
            let error = ring.turn(Duration::ZERO, &mut Vec::new()).expect_err("a broken ring");
            assert_eq!(error.raw_os_error(), Some(libc::EIO));
        });
        case.join().expect("the case passes");
    }
}
