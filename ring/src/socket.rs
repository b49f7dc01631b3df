//! Synchronous socket calls: listening, addresses and options.

use std::io;
use std::mem;
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use rustix::event::EventfdFlags;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::{Domain, SockRef, Type};

use crate::generation::Generation;
use crate::{Direction, Errno, OwnedSocket, Socket, link};

/// The listen backlog. The kernel lowers it to `net.core.somaxconn`, which is what Go's listeners
/// use.
const BACKLOG: i32 = i32::MAX;

/// The address that stands for the peer of a Unix socket. It is on this host, like a loopback peer,
/// and has a port that no TCP peer has.
pub const UNIX_PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Listens on `address` and returns the bound address. Port 0 selects an ephemeral port.
///
/// # Errors
/// The OS error, such as `EADDRINUSE`.
pub fn listen(address: SocketAddr) -> io::Result<(OwnedSocket, SocketAddr)> {
    let (socket, bound) = bind(address)?;
    let socket = OwnedSocket::from(socket);
    start_listening(socket.id())?;
    Ok((socket, bound))
}

/// Binds a socket. Connections are refused until [`start_listening`].
///
/// Accepted connections inherit `TCP_NODELAY`, which saves a system call each.
///
/// # Errors
/// The OS error, such as `EADDRINUSE`.
pub fn bind(address: SocketAddr) -> io::Result<(OwnedFd, SocketAddr)> {
    let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_tcp_nodelay(true)?;
    if address.is_ipv6() {
        // Otherwise the sysctl `net.ipv6.bindv6only` decides whether the wildcard accepts IPv4.
        socket.set_only_v6(false)?;
    }
    disable_loopback_pacing(&socket, address);
    socket.bind(&address.into())?;
    let listener = TcpListener::from(socket);
    let bound = listener.local_addr()?;
    Ok((listener.into(), bound))
}

/// Starts listening on a [bound](bind) socket.
///
/// # Errors
/// The OS error. Another process may have started listening on the address since the bind.
pub fn start_listening(socket: Socket) -> io::Result<()> {
    let fd = socket.as_fd().map_err(|error| io::Error::from_raw_os_error(error.0))?;
    SockRef::from(&fd).listen(BACKLOG)
}

/// Runs [`Op::ConfigureLink`](crate::Op::ConfigureLink).
pub(crate) fn configure_link(socket: Socket, unsent: link::Unsent) {
    link::configure(socket.as_fd().expect("a ring refuses stale sockets"), unsent);
}

/// The unsent and unacknowledged bytes in the send buffer.
pub(crate) fn queued_bytes(fd: BorrowedFd<'_>) -> u64 {
    let mut bytes: i32 = 0;
    // SAFETY: the call writes one int to `bytes`, which is an int and outlives the call.
    let got = unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    check(got).ok().and_then(|_| u64::try_from(bytes).ok()).unwrap_or(0)
}

/// `TCP_INFO`, and how many bytes of it this kernel has filled.
pub(crate) fn tcp_info(fd: BorrowedFd<'_>) -> Option<(libc::tcp_info, usize)> {
    // SAFETY: all zeros is a valid value of this C structure.
    let mut info: libc::tcp_info = unsafe { mem::zeroed() };
    #[expect(clippy::cast_possible_truncation, reason = "some two hundred")]
    let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
    let (fd, to) = (fd.as_raw_fd(), (&raw mut info).cast());
    // SAFETY: `to` is valid for `len` bytes, and both outlive the call.
    let got = unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, to, &raw mut len) };
    check(got).ok().map(|_| (info, len as usize))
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
    if let Ok(fd) = socket.as_fd() {
        #[expect(clippy::let_underscore_must_use, reason = "fails only if already closed")]
        let _ = SockRef::from(&fd).shutdown(how);
    }
}

/// Resets the connection and purges its queues, but keeps the descriptor open.
pub(crate) fn reset(socket: Socket) {
    if let Ok(fd) = socket.as_fd() {
        #[expect(clippy::let_underscore_must_use, reason = "the close that follows ends it")]
        let _ = rustix::net::connect_unspec(fd);
    }
}

/// Takes `SO_ERROR`, the result of a non-blocking connect.
pub(crate) fn take_error(socket: Socket) -> Result<(), Errno> {
    match SockRef::from(&socket.as_fd()?).take_error() {
        Ok(None) => Ok(()),
        Ok(Some(error)) | Err(error) => Err(errno(&error)),
    }
}

/// Configures an accepted connection and returns the peer's address.
///
/// `peer` must come from `accept`, and is `None` for a Unix socket. `getpeername` would fail if the
/// peer has already reset the connection, although its input can still be read.
pub(crate) fn setup_accepted(socket: &socket2::Socket, peer: Option<SocketAddr>) -> SocketAddr {
    let Some(peer) = peer else { return UNIX_PEER };
    let peer = canonical(peer);
    disable_loopback_pacing(socket, peer);
    peer
}

/// A congestion control algorithm without pacing. Always built in, and allowed for unprivileged
/// users by default.
const UNPACED: &[u8] = b"reno";

/// Disables pacing on loopback, where algorithms such as BBR only add timers and delay. Connections
/// inherit the setting from a loopback listener. Those from other listeners may start paced, but
/// their rate soon stops being a limit.
fn disable_loopback_pacing(socket: &socket2::Socket, peer: SocketAddr) {
    if peer.ip().is_loopback() {
        crate::hint(socket.set_tcp_congestion(UNPACED));
    }
}

/// Creates a socket for an outbound connection, with `TCP_NODELAY` and close-on-exec.
pub(crate) fn new_outbound(address: SocketAddr) -> Result<OwnedSocket, Errno> {
    let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM, None);
    let socket = socket.map_err(|error| errno(&error))?;
    crate::hint(socket.set_tcp_nodelay(true));
    disable_loopback_pacing(&socket, address);
    Ok(OwnedFd::from(socket).into())
}

pub(crate) fn errno(error: &io::Error) -> Errno {
    Errno(error.raw_os_error().unwrap_or(libc::EIO))
}

/// Unmaps the IPv4-mapped addresses of a dual-stack listener.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

pub(crate) fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Raises the soft file descriptor limit to the hard limit, and returns it.
///
/// # Errors
/// If the system refuses. The soft limit then stays.
pub fn raise_descriptor_limit() -> io::Result<u64> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    Ok(maximum.unwrap_or(u64::MAX))
}

/// Creates the eventfd of a doorbell, with which another thread wakes a sleeping ring.
pub(crate) fn eventfd() -> io::Result<OwnedFd> {
    Ok(rustix::event::eventfd(0, EventfdFlags::CLOEXEC)?)
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    fn congestion_control(socket: &OwnedSocket) -> String {
        let socket = socket.id();
        let fd = socket.as_fd().expect("an open socket");
        let name = SockRef::from(&fd).tcp_congestion().expect("a response");
        name.iter().take_while(|byte| **byte != 0).map(|byte| char::from(*byte)).collect()
    }

    #[test]
    fn a_bound_socket_refuses_connections_until_it_listens() {
        let (socket, address) = bind(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a port");
        let socket = OwnedSocket::from(socket);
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
        let (accepted, peer) = listener.accept().expect("a connection");
        assert_eq!(setup_accepted(&SockRef::from(&accepted), Some(peer)), peer);
        let accepted = OwnedSocket::from(OwnedFd::from(accepted));
        assert_eq!(congestion_control(&accepted), "reno");
        let near = new_outbound(address).expect("a socket");
        assert_eq!(congestion_control(&near), "reno");
        let far = new_outbound(SocketAddr::from(([192, 0, 2, 1], 4222))).expect("a socket");
        let system = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control");
        assert_eq!(congestion_control(&far), system.expect("a setting").trim());
        [inherits, accepted, near, far].into_iter().for_each(close);
    }
}
