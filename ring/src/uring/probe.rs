//! A startup self-test of io_uring.

use std::fmt;
use std::fs;
use std::io;

use crate::file::PAGE;
use crate::{PoolState, Ring, socket};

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

/// Creates a ring and passes data through it.
///
/// # Errors
/// If io_uring is unavailable. The error suggests a remedy.
pub fn probe() -> Result<(), StartError> {
    let mut ring = Uring::new(UringOptions::default())?;
    trial(&mut ring).map_err(|error| explain(&error))
}

/// Creates a ring with a pool of `pool_bytes`, registers the pool, and returns its state.
///
/// # Errors
/// If io_uring is unavailable. The error suggests a remedy.
pub fn probe_pool(pool_bytes: usize) -> Result<PoolState, StartError> {
    let mut ring = Uring::with_pool(UringOptions::default(), pool_bytes)?;
    let pool = ring.registered_pool();
    if let Ok(mut extent) = pool.allocate(PAGE) {
        extent.extend_from_slice(b"!");
        ring.registration.prepare_write(&mut ring.queues, &extent);
    }
    Ok(pool.usage().state)
}

/// A byte over a loopback connection: accept, send, receive, as the broker does.
fn trial(ring: &mut Uring) -> io::Result<()> {
    use crate::{Batch, Op, Outcome, Segment, SendMode, Token};
    use std::time::Duration;

    let (listener, address) = socket::listen(std::net::SocketAddr::from(([127, 0, 0, 1], 0)))?;
    let (accept, dial) = (Token::new(0, 0), Token::new(1, 0));
    ring.push(accept, Op::Accept { listener: listener.id() });
    ring.push(dial, Op::Connect { address });
    let (mut done, mut open, mut received) = (Vec::new(), vec![listener], false);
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
                | Outcome::Writable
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
             io_uring_register in the container's profile (--security-opt seccomp=...)"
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
    fn an_old_kernel_is_named_as_the_cause() {
        let text = explain(&io::Error::from_raw_os_error(libc::EINVAL)).to_string();
        assert!(text.contains("Linux 6.1"), "{text}");
    }
}
