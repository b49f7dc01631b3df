//! The socket options of a connection between two servers: a route, a gateway or a leaf node.
//!
//! If no later packet reveals a loss, Linux waits for the round trip plus a *floor* of 200 ms before
//! it retransmits. A request between two zones then takes 400 round trips. Since Linux 6.15, a
//! socket can lower its floor, which also shortens its delayed ACKs. Clients keep the host's floor,
//! because their ACKs can take 40 ms, and each would look like a loss.
//!
//! A low floor has a price. By default, Linux halves the congestion window for each retransmission
//! timeout that a connection spends idle, down to ten segments. With a low floor, a pause of 100 ms
//! is enough, and a message of 100 kB then needs two or three more round trips. That is 1 to
//! 5 ms between zones, but 100 ms between regions, for every such message. Raising the floor
//! again does not raise the timeout, so the choice cannot follow the traffic. A link therefore gets
//! the low floor only if the link is [near](NEAR_ROUND_TRIP_MAX), or keeps its window while idle.
//!
//! The round trip is known only after the TCP handshake, so the floor is set then. It applies at once
//! to the tail loss probe, which repairs a single loss. The timeout for repeated losses approaches
//! the floor over the next fifteen round trips.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

use socket2::{Domain, SockRef, Type};

use crate::socket::{check, tcp_info};

/// The longest round trip of a *near* link, as the TCP handshake has measured it. The zones of one
/// region are near each other.
pub const NEAR_ROUND_TRIP_MAX: Duration = Duration::from_millis(3);

/// The floors to try, in microseconds. The kernel rounds up to its ticks, and refuses less than two
/// ticks, which are 20 ms at 100 Hz.
const FLOORS_MICROS: [u32; 2] = [5_000, 20_000];
/// From `linux/tcp.h`.
const TCP_RTO_MIN_US: i32 = 45;
const OPTION_LEN: libc::socklen_t = u32::BITS / 8;
/// `TCP_NOTSENT_LOWAT`: enough to saturate a fast network, and small enough not to delay
/// prioritized traffic.
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// How much output a link's socket takes before the network can carry that output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsent {
    /// 256 KiB. The rest waits in the server, where urgent output can overtake it.
    Limited,
    /// As much as fits into the send buffer. A hub uses this for its leaf nodes, so that the kernel
    /// holds the backlog of a site that has stalled, and goes on delivering after a shutdown.
    Unlimited,
}

/// What links get on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Floors {
    /// The floor of a near link.
    pub near: Duration,
    /// The floor of any other link that uses the host's default congestion control.
    pub distant: Duration,
}

/// Sets the options of a connected socket. The link works without them, so failures are ignored,
/// as on an older kernel or a Unix socket.
pub fn configure(fd: BorrowedFd<'_>, unsent: Unsent) {
    if unsent == Unsent::Limited {
        crate::hint(SockRef::from(&fd).set_tcp_notsent_lowat(UNSENT_BYTES_MAX));
    }
    let round_trip = tcp_info(fd).map(|(info, _)| Duration::from_micros(info.tcpi_min_rtt.into()));
    if round_trip.is_some_and(|time| time <= NEAR_ROUND_TRIP_MAX || keeps_window_while_idle(fd)) {
        crate::hint(lower_floor(fd));
    }
}

/// Tries a low floor on a new socket, and reads back what the kernel has granted.
///
/// # Errors
/// The OS error, which is `ENOPROTOOPT` before Linux 6.15.
pub fn probe() -> io::Result<Floors> {
    let socket = socket2::Socket::new(Domain::IPV4, Type::STREAM, None)?;
    let fd = socket.as_fd();
    let floor = || floor_micros(fd).map(|micros| Duration::from_micros(micros.into()));
    let usual = floor()?;
    lower_floor(fd)?;
    let near = floor()?;
    Ok(Floors { near, distant: if keeps_window_while_idle(fd) { near } else { usual } })
}

/// BBR manages its window by itself. For the other algorithms, a sysctl decides.
fn keeps_window_while_idle(fd: BorrowedFd<'_>) -> bool {
    const SYSCTL: &str = "/proc/sys/net/ipv4/tcp_slow_start_after_idle";
    SockRef::from(&fd).tcp_congestion().is_ok_and(|name| name.starts_with(b"bbr"))
        || std::fs::read(SYSCTL).is_ok_and(|value| value.trim_ascii() == b"0")
}

/// Sets the lowest floor that the kernel accepts, unless the host has set a floor that is as low.
fn lower_floor(fd: BorrowedFd<'_>) -> io::Result<()> {
    let usual = floor_micros(fd)?;
    let set = |micros: u32| {
        if usual <= micros {
            return Ok(());
        }
        let value = (&raw const micros).cast();
        // SAFETY: `value` is valid for `OPTION_LEN` bytes during the call.
        let result = unsafe {
            libc::setsockopt(fd.as_raw_fd(), libc::IPPROTO_TCP, TCP_RTO_MIN_US, value, OPTION_LEN)
        };
        check(result).map(drop)
    };
    let [preferred, fallback] = FLOORS_MICROS;
    set(preferred).or_else(|_| set(fallback))
}

fn floor_micros(fd: BorrowedFd<'_>) -> io::Result<u32> {
    let mut micros = 0_u32;
    let mut len = OPTION_LEN;
    let value = (&raw mut micros).cast();
    // SAFETY: `value` is valid for `len` bytes, and both outlive the call.
    let result = unsafe {
        libc::getsockopt(fd.as_raw_fd(), libc::IPPROTO_TCP, TCP_RTO_MIN_US, value, &raw mut len)
    };
    check(result).map(|_| micros)
}
