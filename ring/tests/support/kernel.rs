//! The test environment for the kernel backends, with standard library sockets as peers.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use ringmesh_ring::epoll::Epoll;
use ringmesh_ring::file::{LocalDisk, ThreadPool};
use ringmesh_ring::uring::{Uring, UringOptions};
use ringmesh_ring::{BusyPoll, Doorbell, OwnedSocket, Ring, socket};

use super::{Peer, Reading, World};

pub(crate) struct Kernel<R, const FORCE_PPOLL: bool = false> {
    ring: R,
    directory: tempfile::TempDir,
    /// A listener with a full backlog.
    full: Option<(TcpListener, Vec<TcpStream>)>,
}

/// A kernel-backed ring.
pub(crate) trait KernelRing: Ring {
    const HAS_ZERO_COPY: bool;

    fn open(options: UringOptions) -> Self;
}

fn threads() -> ThreadPool {
    let pool = ThreadPool::default();
    pool.start(1).unwrap();
    pool
}

impl KernelRing for Uring {
    const HAS_ZERO_COPY: bool = true;

    fn open(options: UringOptions) -> Self {
        let mut ring = Self::with_pool(options, super::registered::POOL_BYTES).unwrap();
        ring.set_thread_pool(&threads());
        ring
    }
}

impl KernelRing for Epoll {
    const HAS_ZERO_COPY: bool = false;

    fn open(options: UringOptions) -> Self {
        let mut ring = Self::new(options.busy_poll).unwrap();
        ring.set_thread_pool(&threads());
        ring
    }
}

impl<R, const FORCE_PPOLL: bool> Kernel<R, FORCE_PPOLL> {
    const OPTIONS: UringOptions =
        UringOptions { busy_poll: BusyPoll::Off, force_ppoll: FORCE_PPOLL };
}

impl<R: KernelRing, const FORCE_PPOLL: bool> World for Kernel<R, FORCE_PPOLL> {
    type Ring = R;
    type Peer = TcpPeer;
    type Disk = LocalDisk;

    const RUNS: u64 = 1;
    const BUFFERS: usize = 256;
    const HAS_ZERO_COPY: bool = R::HAS_ZERO_COPY;

    fn new(_run: u64) -> Self {
        Self { ring: R::open(Self::OPTIONS), directory: tempfile::tempdir().unwrap(), full: None }
    }

    fn ring(&mut self) -> &mut R {
        &mut self.ring
    }

    fn sibling(&mut self) -> R {
        R::open(Self::OPTIONS)
    }

    fn listen(&mut self) -> (OwnedSocket, SocketAddr) {
        socket::listen(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap()
    }

    fn closed_port(&mut self) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.local_addr().unwrap()
    }

    /// A listener with a full backlog drops SYNs.
    fn black_hole(&mut self) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        // SAFETY: the descriptor is open; to listen once more only changes the backlog.
        assert_eq!(unsafe { libc::listen(listener.as_raw_fd(), 0) }, 0);
        let address = listener.local_addr().unwrap();
        let dial = || TcpStream::connect_timeout(&address, Duration::from_millis(300)).ok();
        let waiting = std::iter::from_fn(dial).collect();
        self.full = Some((listener, waiting));
        address
    }

    fn dial(&mut self, to: SocketAddr) -> TcpPeer {
        let stream = TcpStream::connect(to).unwrap();
        stream.set_nonblocking(true).unwrap();
        TcpPeer(stream)
    }

    fn pass(&mut self) {}

    /// Zero-copy sends over loopback are always copied.
    fn copies(&self) -> Option<bool> {
        Some(true)
    }

    fn directory(&self) -> PathBuf {
        self.directory.path().join("files")
    }

    fn disk(&self) -> LocalDisk {
        LocalDisk
    }

    fn ring_bell(&mut self, bell: Doorbell) {
        thread::spawn(move || bell.ring());
    }
}

pub(crate) struct TcpPeer(TcpStream);

impl Peer for TcpPeer {
    fn write(&mut self, bytes: &[u8]) -> usize {
        match self.0.write(bytes) {
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
            Err(error) => panic!("a peer cannot write: {error}"),
        }
    }

    fn read(&mut self, into: &mut Vec<u8>) -> Reading {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            match self.0.read(&mut buffer) {
                Ok(0) => return Reading::Eof,
                Ok(count) => into.extend(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Reading::Open,
                Err(_) => return Reading::Broken,
            }
        }
    }

    fn finish(&mut self) {
        self.0.shutdown(Shutdown::Write).unwrap();
    }

    fn close(self) {}

    fn reset(self) {
        let linger = libc::linger { l_onoff: 1, l_linger: 0 };
        let size = libc::socklen_t::try_from(size_of_val(&linger)).unwrap();
        // SAFETY: the descriptor is open, and the option's value is a `linger` of the size given.
        let result = unsafe {
            libc::setsockopt(
                self.0.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_LINGER,
                (&raw const linger).cast(),
                size,
            )
        };
        assert_eq!(result, 0);
    }
}
