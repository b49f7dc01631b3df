//! Opens non-blocking sockets to a TCP port or a Unix socket.
//!
//! Both kinds are held as a [`TcpStream`], which keeps a branch off the measured path. Its reads,
//! writes and shutdown work on any stream socket, and only this module sets TCP options.

use crate::sys;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where a server listens.
#[derive(Clone, Debug)]
pub(crate) enum Address {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl Address {
    /// Waits until the connection is established.
    ///
    /// # Errors
    /// If the connection is refused, or a TCP connection takes longer than `timeout`.
    pub(crate) fn connect(&self, timeout: Duration) -> io::Result<TcpStream> {
        match self {
            Self::Tcp(address) => {
                let socket = TcpStream::connect_timeout(address, timeout)?;
                socket.set_nodelay(true)?;
                socket.set_nonblocking(true)?;
                Ok(socket)
            }
            Self::Unix(path) => connect_unix(path),
        }
    }

    /// Starts to connect. The socket becomes writable when the attempt has ended.
    ///
    /// # Errors
    /// If the kernel refuses at once.
    pub(crate) fn begin_connect(&self) -> io::Result<TcpStream> {
        match self {
            Self::Tcp(address) => {
                let socket = sys::connect_nonblocking(*address)?;
                socket.set_nodelay(true)?;
                Ok(socket)
            }
            Self::Unix(path) => connect_unix(path),
        }
    }
}

/// A Unix socket has no handshake, so this waits only while the listener's backlog is full.
fn connect_unix(path: &Path) -> io::Result<TcpStream> {
    let socket = UnixStream::connect(path)?;
    socket.set_nonblocking(true)?;
    Ok(OwnedFd::from(socket).into())
}
