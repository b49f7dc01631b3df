//! Synchronous socket calls: listening, addresses and options.

use std::io;
use std::mem;
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;

use crate::generation::Generation;
use crate::{Direction, Errno, OwnedSocket, Socket};

/// The listen backlog. The kernel lowers it to `net.core.somaxconn`, which is what Go's listeners
/// use.
const BACKLOG: i32 = i32::MAX;

/// The address that stands for the peer of a Unix socket. It is on this host, like a loopback peer,
/// and has a port that no TCP peer has.
pub const UNIX_PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Listens on `address` and returns the bound address. Port 0 selects an ephemeral port.
///
/// Accepted connections inherit `TCP_NODELAY`, which saves a system call each.
///
/// # Errors
/// The OS error, such as `EADDRINUSE`.
pub fn listen(address: SocketAddr) -> io::Result<(OwnedSocket, SocketAddr)> {
    let (socket, bound) = bind(address)?;
    start_listening(socket.id())?;
    Ok((socket, bound))
}

/// Binds a socket. Connections are refused until [`start_listening`].
///
/// # Errors
/// The OS error, such as `EADDRINUSE`.
pub fn bind(address: SocketAddr) -> io::Result<(OwnedSocket, SocketAddr)> {
    let family = if address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let kind = libc::SOCK_STREAM | libc::SOCK_CLOEXEC;
    // SAFETY: the call takes no pointers.
    let fd = check(unsafe { libc::socket(family, kind, 0) })?;
    // SAFETY: the descriptor was just made, and nothing else owns it.
    let socket = unsafe { OwnedFd::from_raw_fd(fd) };
    set_option(fd, libc::SOL_SOCKET, libc::SO_REUSEADDR)?;
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_NODELAY)?;
    disable_loopback_pacing(fd, address);
    let (name, len) = encode_address(address);
    // SAFETY: `name` is a filled socket address of at least `len` bytes that outlives the call.
    check(unsafe { libc::bind(fd, (&raw const name).cast(), len) })?;
    let listener = TcpListener::from(socket);
    let bound = listener.local_addr()?;
    Ok((OwnedFd::from(listener).into(), bound))
}

/// Starts listening on a [bound](bind) socket.
///
/// # Errors
/// The OS error. Another process may have started listening on the address since the bind.
pub fn start_listening(socket: Socket) -> io::Result<()> {
    if !socket.is_open() {
        return Err(io::Error::from_raw_os_error(libc::EBADF));
    }
    // SAFETY: the call takes no pointers.
    check(unsafe { libc::listen(socket.fd, BACKLOG) }).map(drop)
}

/// `TCP_NOTSENT_LOWAT` for server connections: enough to saturate a fast network, and small enough
/// not to delay prioritized traffic.
const UNSENT_BYTES_MAX: i32 = 256 << 10;

/// Sets `TCP_NOTSENT_LOWAT`, best effort. Accepted connections inherit it.
pub fn set_notsent_lowat(listener: Socket) {
    if listener.is_open() {
        let _ =
            set_number(listener.fd, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX);
    }
}

/// The unsent and unacknowledged bytes in the send buffer.
pub(crate) fn queued_bytes(fd: i32) -> u64 {
    let mut bytes: i32 = 0;
    // SAFETY: the call writes one int to the address of one, which outlives it.
    let got = unsafe { libc::ioctl(fd, libc::TIOCOUTQ, &raw mut bytes) };
    check(got).ok().and_then(|_| u64::try_from(bytes).ok()).unwrap_or(0)
}

/// `TCP_INFO`, and how many bytes of it this kernel has filled.
pub(crate) fn tcp_info(fd: i32) -> Option<(libc::tcp_info, usize)> {
    // SAFETY: all zeros is a valid value of this C structure.
    let mut info: libc::tcp_info = unsafe { mem::zeroed() };
    #[expect(clippy::cast_possible_truncation, reason = "some two hundred")]
    let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
    let to = (&raw mut info).cast();
    // SAFETY: `to` is valid for `len` bytes, and both outlive the call.
    let got = unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, to, &raw mut len) };
    check(got).ok().map(|_| (info, len as usize))
}

/// The minimum RTT that the kernel has measured.
pub(crate) fn round_trip(fd: i32) -> Option<Duration> {
    let (info, _) = tcp_info(fd)?;
    // The kernel reports `u32::MAX` before the first sample.
    (info.tcpi_min_rtt < u32::MAX).then(|| Duration::from_micros(u64::from(info.tcpi_min_rtt)))
}

/// Controls which socket buffers are excluded from autotuning. Missing from `libc`.
const SO_BUF_LOCK: i32 = 72;
/// The send buffer size from which autotuning restarts.
const SEND_BUFFER_BYTES: u64 = 256 << 10;

/// Sets the send buffer size. `None` restores autotuning.
pub(crate) fn set_send_buffer(fd: i32, bytes: Option<u64>) -> io::Result<()> {
    // The kernel doubles the value to allow for its bookkeeping.
    let half = bytes.unwrap_or(SEND_BUFFER_BYTES) / 2;
    set_number(fd, libc::SOL_SOCKET, libc::SO_SNDBUF, i32::try_from(half).unwrap_or(i32::MAX))?;
    if bytes.is_none() {
        set_number(fd, libc::SOL_SOCKET, SO_BUF_LOCK, 0)?;
    }
    Ok(())
}

/// Closes a socket that has no operations in flight. Does nothing for a simulated socket.
pub fn close(socket: OwnedSocket) {
    let fd = socket.id().fd;
    if fd >= 0 {
        Generation::retire(fd);
        // SAFETY: the socket was made from an owned descriptor, cannot be copied, and is gone after
        // this.
        drop(unsafe { OwnedFd::from_raw_fd(fd) });
    }
}

/// Calls `shutdown` directly. It does not block, and io_uring would defer it to a worker thread.
pub(crate) fn shutdown(socket: Socket, how: Direction) {
    let how = match how {
        Direction::Write => Shutdown::Write,
        Direction::Both => Shutdown::Both,
    };
    // Fails only if the connection is already closed.
    let _ = borrow(socket).shutdown(how);
}

/// Resets the connection and purges its queues, but keeps the descriptor open.
pub(crate) fn reset(socket: Socket) {
    // SAFETY: all zeros is a valid value of this C structure. Its family is `AF_UNSPEC`.
    let nowhere: libc::sockaddr = unsafe { mem::zeroed() };
    #[expect(clippy::cast_possible_truncation, reason = "16 bytes")]
    let len = size_of::<libc::sockaddr>() as libc::socklen_t;
    // SAFETY: the address is valid for `len` bytes and outlives the call, which does not block.
    unsafe { libc::connect(socket.fd, &raw const nowhere, len) };
}

/// Takes `SO_ERROR`, the result of a non-blocking connect.
pub(crate) fn take_error(socket: Socket) -> Result<(), Errno> {
    match borrow(socket).take_error() {
        Ok(None) => Ok(()),
        Ok(Some(error)) | Err(error) => Err(Errno(error.raw_os_error().unwrap_or(libc::EIO))),
    }
}

/// Configures an accepted connection and returns the peer's address.
///
/// # Errors
/// When the connection is already gone.
pub(crate) fn setup_accepted(socket: Socket) -> io::Result<SocketAddr> {
    let peer = match borrow(socket).peer_addr() {
        Ok(peer) => canonical(peer),
        Err(_) if is_unix(socket) => return Ok(UNIX_PEER),
        Err(error) => return Err(error),
    };
    disable_loopback_pacing(socket.fd, peer);
    Ok(peer)
}

fn is_unix(socket: Socket) -> bool {
    let mut domain: i32 = 0;
    let mut len: libc::socklen_t = 4;
    let to = (&raw mut domain).cast();
    // SAFETY: `to` is valid for `len` bytes, and both outlive the call.
    let got =
        unsafe { libc::getsockopt(socket.fd, libc::SOL_SOCKET, libc::SO_DOMAIN, to, &raw mut len) };
    got == 0 && domain == libc::AF_UNIX
}

/// A congestion control algorithm without pacing. Always built in, and allowed for unprivileged
/// users by default.
const UNPACED: &[u8] = b"reno";

/// Disables pacing on loopback, where algorithms such as BBR only add timers and delay. Connections
/// inherit the setting from a loopback listener. Those from other listeners may start paced, but
/// their rate soon stops being a limit.
fn disable_loopback_pacing(fd: i32, peer: SocketAddr) {
    if peer.ip().is_loopback() {
        // A connection without the option works, only slower.
        let _ = set_bytes(fd, libc::IPPROTO_TCP, libc::TCP_CONGESTION, UNPACED);
    }
}

/// Creates a socket for an outbound connection, with `TCP_NODELAY` and close-on-exec.
pub(crate) fn new_outbound(address: SocketAddr) -> Result<OwnedSocket, Errno> {
    let family = if address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    // SAFETY: the call takes no pointers.
    let fd = unsafe { libc::socket(family, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0) };
    if fd < 0 {
        return Err(Errno(io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO)));
    }
    // SAFETY: the descriptor was just made, and nothing else owns it.
    let socket = OwnedSocket::from(unsafe { OwnedFd::from_raw_fd(fd) });
    // A socket without the option works, only slower.
    let _ = set_option(fd, libc::IPPROTO_TCP, libc::TCP_NODELAY);
    set_notsent_lowat(socket.id());
    disable_loopback_pacing(fd, address);
    Ok(socket)
}

/// Converts an address to a `sockaddr` and its length.
pub(crate) fn encode_address(address: SocketAddr) -> (libc::sockaddr_storage, libc::socklen_t) {
    // SAFETY: all zeros is a valid value of this C structure.
    let mut storage: libc::sockaddr_storage = unsafe { mem::zeroed() };
    let len = match address {
        SocketAddr::V4(v4) => {
            let name = libc::sockaddr_in {
                sin_family: family(libc::AF_INET),
                sin_port: v4.port().to_be(),
                sin_addr: libc::in_addr { s_addr: u32::from_ne_bytes(v4.ip().octets()) },
                sin_zero: [0; 8],
            };
            // SAFETY: the storage is large enough and aligned for every kind of address.
            unsafe { (&raw mut storage).cast::<libc::sockaddr_in>().write(name) };
            size_of::<libc::sockaddr_in>()
        }
        SocketAddr::V6(v6) => {
            let name = libc::sockaddr_in6 {
                sin6_family: family(libc::AF_INET6),
                sin6_port: v6.port().to_be(),
                sin6_flowinfo: v6.flowinfo(),
                sin6_addr: libc::in6_addr { s6_addr: v6.ip().octets() },
                sin6_scope_id: v6.scope_id(),
            };
            // SAFETY: as above.
            unsafe { (&raw mut storage).cast::<libc::sockaddr_in6>().write(name) };
            size_of::<libc::sockaddr_in6>()
        }
    };
    #[expect(clippy::cast_possible_truncation, reason = "an address has a few dozen bytes")]
    (storage, len as libc::socklen_t)
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "2 or 10")]
const fn family(number: i32) -> libc::sa_family_t {
    number as libc::sa_family_t
}

fn borrow(socket: Socket) -> mem::ManuallyDrop<TcpStream> {
    // SAFETY: the descriptor is open, as its holder promises, and is not closed here.
    mem::ManuallyDrop::new(unsafe { TcpStream::from_raw_fd(socket.fd) })
}

/// Unmaps the IPv4-mapped addresses of a dual-stack listener.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn set_option(fd: i32, level: i32, option: i32) -> io::Result<()> {
    set_number(fd, level, option, 1)
}

fn set_number(fd: i32, level: i32, option: i32, number: i32) -> io::Result<()> {
    set_bytes(fd, level, option, &number.to_ne_bytes())
}

fn set_bytes(fd: i32, level: i32, option: i32, value: &[u8]) -> io::Result<()> {
    #[expect(clippy::cast_possible_truncation, reason = "a few")]
    let len = value.len() as libc::socklen_t;
    // SAFETY: reads `len` bytes of `value`, which outlives the call.
    check(unsafe { libc::setsockopt(fd, level, option, value.as_ptr().cast(), len) })?;
    Ok(())
}

fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Raises the soft file descriptor limit to the hard limit, and returns it.
#[must_use]
pub fn raise_descriptor_limit() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: writes the structure passed, which outlives the call.
    unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) };
    limit.rlim_cur = limit.rlim_max;
    // SAFETY: reads the structure passed, which outlives the call.
    unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) };
    limit.rlim_cur
}

/// An eventfd, for a doorbell.
pub(crate) fn eventfd() -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointers.
    let fd = check(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) })?;
    // SAFETY: the descriptor was just made, and nothing else owns it.
    let owned = unsafe { OwnedFd::from_raw_fd(fd) };
    debug_assert!(owned.as_raw_fd() == fd);
    Ok(owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn congestion_control(socket: &OwnedSocket) -> String {
        let fd = socket.id().fd;
        let mut name = [0_u8; 16];
        #[expect(clippy::cast_possible_truncation, reason = "sixteen")]
        let mut len = name.len() as libc::socklen_t;
        let to = name.as_mut_ptr().cast();
        let level = libc::IPPROTO_TCP;
        let option = libc::TCP_CONGESTION;
        // SAFETY: `to` is valid for `len` bytes, and both outlive the call.
        check(unsafe { libc::getsockopt(fd, level, option, to, &raw mut len) })
            .expect("a response");
        name.iter().take_while(|byte| **byte != 0).map(|byte| char::from(*byte)).collect()
    }

    #[test]
    fn a_bound_socket_refuses_connections_until_it_listens() {
        let (socket, address) = bind(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a port");
        let refused = TcpStream::connect(address).expect_err("nobody listens");
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        start_listening(socket.id()).expect("the address is free");
        drop(TcpStream::connect(address).expect("a connection"));
        close(socket);
    }

    #[test]
    fn pacing_is_disabled_only_on_loopback() {
        let (inherits, _) = listen(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a port");
        assert_eq!(congestion_control(&inherits), "reno");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let _peer = TcpStream::connect(address).expect("a connection");
        let (accepted, _) = listener.accept().expect("a connection");
        let accepted = OwnedSocket::from(OwnedFd::from(accepted));
        assert!(setup_accepted(accepted.id()).expect("a peer").ip().is_loopback());
        assert_eq!(congestion_control(&accepted), "reno");
        let near = new_outbound(address).expect("a socket");
        assert_eq!(congestion_control(&near), "reno");
        let far = new_outbound(SocketAddr::from(([192, 0, 2, 1], 4222))).expect("a socket");
        let system = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control");
        assert_eq!(congestion_control(&far), system.expect("a setting").trim());
        [inherits, accepted, near, far].into_iter().for_each(close);
    }
}
