//! Reads back from the kernel how a running server's threads and sockets are set up.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};

use crate::{Broker, skipped};

/// How the kernel schedules a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scheduling {
    pub policy: u32,
    pub nice: i32,
    /// Zero before Linux 6.12.
    pub slice: Duration,
}

impl Scheduling {
    pub fn of_this_thread() -> Self {
        Self::of(0).unwrap()
    }

    /// `None` if the thread has ended.
    pub fn of(thread: i32) -> Option<Self> {
        // SAFETY: all zeros is a valid value of this C structure.
        let mut found: libc::sched_attr = unsafe { std::mem::zeroed() };
        let size = size_of_val(&found);
        // SAFETY: the kernel writes at most `size` bytes to `found`.
        let result =
            unsafe { libc::syscall(libc::SYS_sched_getattr, thread, &raw mut found, size, 0) };
        let slice = Duration::from_nanos(found.sched_runtime);
        (result == 0).then_some(Self { policy: found.sched_policy, nice: found.sched_nice, slice })
    }
}

/// The retransmission floor of a new socket. Reports a skip if [`floors`] cannot work here.
pub fn usual_floor() -> Option<Duration> {
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let usual = duplicate(getpid(), socket.as_raw_fd()).as_ref().and_then(floor);
    if usual.is_none() {
        skipped("retransmission floors: they need Linux 6.15, and pidfd_getfd");
    }
    usual
}

/// The local port and the retransmission floor of each TCP connection of a server.
pub fn floors(broker: &Broker) -> Vec<(u16, Duration)> {
    let pid = Pid::from_raw(broker.pid().cast_signed()).unwrap();
    let describe = |entry: fs::DirEntry| {
        let socket = duplicate(pid, entry.file_name().to_str()?.parse().ok()?)?;
        // This fails for a listener, and for whatever is no TCP socket.
        socket.peer_addr().ok()?;
        Some((socket.local_addr().ok()?.port(), floor(&socket)?))
    };
    let descriptors = fs::read_dir(format!("/proc/{}/fd", broker.pid())).unwrap();
    descriptors.flatten().filter_map(describe).collect()
}

fn duplicate(pid: Pid, fd: i32) -> Option<TcpStream> {
    let process = pidfd_open(pid, PidfdFlags::empty()).ok()?;
    pidfd_getfd(process, fd, PidfdGetfdFlags::empty()).ok().map(TcpStream::from)
}

fn floor(socket: &TcpStream) -> Option<Duration> {
    const TCP_RTO_MIN_US: i32 = 45;
    let mut micros = 0_u32;
    let mut len = u32::BITS / 8;
    let value = (&raw mut micros).cast();
    // SAFETY: `value` is valid for `len` bytes, and both outlive the call.
    let result = unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, TCP_RTO_MIN_US, value, &raw mut len)
    };
    (result == 0).then(|| Duration::from_micros(micros.into()))
}
