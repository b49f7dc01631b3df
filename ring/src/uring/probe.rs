//! A startup self-test of io_uring.
//!
//! A kernel, a sysctl or a seccomp profile may forbid io_uring, or lack a behaviour that the
//! backend relies on. The test finds that out before any client connects, so that the server can
//! fall back to epoll or tell the operator what to change.

use std::fmt;
use std::fs;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crate::file::PAGE;
use crate::{
    Batch, Op, Outcome, OwnedSocket, PoolState, Ring, Segment, SendMode, Socket, Token, socket,
};

use super::{Uring, UringOptions};

/// Why io_uring cannot start, with a remedy, in one line.
#[derive(Debug)]
pub struct StartError(String);

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for StartError {}

impl From<StartError> for io::Error {
    fn from(error: StartError) -> Self {
        Self::other(error)
    }
}

/// Creates a ring, passes data through it, and checks that [`SendMode::Try`] never waits.
///
/// # Errors
/// If io_uring is unavailable. The error suggests a remedy.
pub fn probe() -> Result<(), StartError> {
    let mut ring = Uring::new(UringOptions::default())?;
    overfill(&mut ring, SendMode::Try)
        .and_then(|()| trial(&mut ring))
        .map_err(|error| explain(&error))
}

/// Tests whether the kernel lets a ring register a buffer pool of `pool_bytes` as a fixed buffer.
/// Returns the state of the pool after the attempt.
///
/// # Errors
/// If io_uring is unavailable. The error suggests a remedy.
pub fn probe_pool(pool_bytes: usize) -> Result<PoolState, StartError> {
    let mut ring = Uring::with_pool(UringOptions::default(), pool_bytes)?;
    let pool = ring.registered_pool();
    // The ring registers its pool only at the first use, so prepare a write from the pool.
    if let Ok(mut extent) = pool.allocate(PAGE) {
        extent.extend_from_slice(b"!");
        ring.registration.prepare_write(&mut ring.queues, &extent);
    }
    Ok(pool.usage().state)
}

/// Checks that the kernel reports a short send and a send to a full socket during submission.
///
/// A `Try` send posts no completion on success, so the ring releases its buffers right after the
/// submission. A kernel that retried such a send later would read freed memory, and the ring would
/// have reported bytes that were not sent.
fn overfill(ring: &mut Uring, mode: SendMode) -> io::Result<()> {
    // One slice uses `send`, and two use `sendmsg`.
    for slices in [1, 2] {
        // Unlike TCP, a Unix socket stays full until its peer reads.
        let (ours, mut theirs) = UnixStream::pair()?;
        theirs.set_nonblocking(true)?;
        // The kernel rounds this up to its minimum, which is well below the filler's size.
        socket2::SockRef::from(&ours).set_send_buffer_size(0)?;
        let ours = OwnedSocket::from(OwnedFd::from(ours));
        let short = send_filler(ring, ours.id(), slices, mode);
        let full = send_filler(ring, ours.id(), slices, mode);
        socket::close(ours);
        let mut received = Vec::new();
        // The read ends in `WouldBlock` if a pending send keeps the socket open.
        #[expect(clippy::let_underscore_must_use, reason = "the length is checked")]
        let _ = theirs.read_to_end(&mut received);
        if short? != Some(received.len()) || full? != Some(0) {
            return Err(io::Error::other("the kernel defers non-blocking sends to a full socket"));
        }
    }
    Ok(())
}

/// Returns the bytes sent, or `None` if the send failed or did not complete within the call that
/// submitted it.
fn send_filler(
    ring: &mut Uring,
    socket: Socket,
    slices: usize,
    mode: SendMode,
) -> io::Result<Option<usize>> {
    // Static, so that even a kernel that fails the probe reads valid memory.
    static FILLER: [u8; 16 << 10] = [0; 16 << 10];
    let batch = Batch::new((0..slices).map(|_| Segment::Static(&FILLER)).collect());
    ring.push(Token::new(0, 0), Op::Send { socket, batch, mode });
    let mut done = Vec::new();
    ring.turn(Duration::ZERO, &mut done)?;
    let Some(Outcome::Sent { bytes, error: None, .. }) = done.pop().map(|last| last.outcome) else {
        return Ok(None);
    };
    Ok(Some(bytes))
}

/// Passes one byte over a loopback connection, with the accept, send and receive operations that
/// the broker uses.
fn trial(ring: &mut Uring) -> io::Result<()> {
    let (listener, address) = socket::listen(std::net::SocketAddr::from(([127, 0, 0, 1], 0)))?;
    let accept = Token::new(0, 0);
    let dial = Token::new(1, 0);
    ring.push(accept, Op::Accept { listener: listener.id() });
    ring.push(dial, Op::Connect { address });
    let mut done = Vec::new();
    let mut open = vec![listener];
    let mut received = false;
    for _ in 0..100 {
        ring.turn(Duration::from_millis(100), &mut done)?;
        for completion in done.drain(..) {
            match completion.outcome {
                Outcome::Accepted { socket, .. } => {
                    ring.push(Token::new(2, 0), Op::Receive { socket: socket.id() });
                    open.push(socket);
                }
                Outcome::Connected { socket } => {
                    let batch = Batch::new(vec![Segment::Static(b"!")]);
                    let id = socket.id();
                    ring.push(dial, Op::Send { socket: id, batch, mode: SendMode::Try });
                    open.push(socket);
                }
                Outcome::Received { .. } => received = true,
                Outcome::ReceiveEnded { reason: crate::EndReason::Error(error) }
                | Outcome::ConnectFailed { error }
                | Outcome::AcceptEnded { error: Some(error) } => {
                    return Err(io::Error::from_raw_os_error(error.0));
                }
                Outcome::ReceiveEnded { .. }
                | Outcome::AcceptEnded { .. }
                | Outcome::Sent { .. }
                | Outcome::Released { .. }
                | Outcome::Detached { .. }
                | Outcome::File(_) => {}
            }
        }
        if received {
            break;
        }
    }
    // The ring may still reference the listener, so shut it down to release the port.
    socket::shutdown(open[0].id(), crate::Direction::Both);
    open.into_iter().for_each(socket::close);
    if received { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::ETIMEDOUT)) }
}

/// Maps a startup error to its likely cause and remedy.
pub(super) fn explain(error: &io::Error) -> StartError {
    let sysctl = fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
    let filtered = fs::read_to_string("/proc/self/status")
        .is_ok_and(|status| status.lines().any(|line| line.starts_with("Seccomp:\t2")));
    let remedy = match error.raw_os_error() {
        Some(libc::EPERM) if matches!(sysctl.trim(), "1" | "2") => {
            "io_uring is switched off on this host; run `sysctl -w kernel.io_uring_disabled=0`"
        }
        Some(libc::EPERM | libc::ENOSYS) if filtered => {
            "a seccomp profile forbids io_uring; allow io_uring_setup, io_uring_enter and \
             io_uring_register in the container's profile (--security-opt seccomp=FILE; \
             docs/operate/deployment.md has the command that makes the file)"
        }
        Some(libc::ENOSYS | libc::EINVAL) => "this kernel is too old; Linux 6.1 or later is needed",
        Some(libc::ENOMEM) => {
            "the limit of locked memory is too small; raise it (LimitMEMLOCK=, `ulimit -l`)"
        }
        Some(libc::EMFILE | libc::ENFILE) => {
            "no descriptor is left; raise the limit of open files (LimitNOFILE=, `ulimit -n`)"
        }
        _ => "io_uring could not be started",
    };
    StartError(format!("{remedy} ({error})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_passes_the_probe() {
        probe().expect("io_uring works here");
    }

    #[test]
    fn a_send_that_waits_for_a_full_socket_fails_the_probe() {
        let mut ring = Uring::new(UringOptions::default()).expect("a ring");
        let error = overfill(&mut ring, SendMode::Wait).expect_err("the second send is deferred");
        assert!(error.to_string().contains("full socket"), "{error}");
    }

    #[test]
    fn an_old_kernel_is_named_as_the_cause() {
        let text = explain(&io::Error::from_raw_os_error(libc::EINVAL)).to_string();
        assert!(text.contains("Linux 6.1"), "{text}");
    }
}
