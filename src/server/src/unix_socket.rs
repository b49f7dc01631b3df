//! Unix sockets: the files of listeners, and the dial of a leaf node remote.
//!
//! A server that is killed leaves its socket file behind, and the next server must replace that
//! file. A file counts as stale if connecting to it is refused. But a server that has bound its
//! socket and does not listen yet refuses connections too, and a second server must not remove that
//! socket. So a server holds a lock on `PATH.lock` from before it binds until it listens.

use std::fs::{self, File, Metadata, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::time::Duration;

use ringmesh_base::files::os_error;
use ringmesh_config::{Options, UnixSocket};
use ringmesh_ring::OwnedSocket;
use ringmesh_routing::mailbox::ListenerKind;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use super::listener::Bound;

/// The socket files of this server. Dropping them removes them.
#[derive(Default)]
pub(super) struct SocketFiles {
    files: Vec<(String, FileId)>,
    locks: Vec<File>,
}

/// The device, inode and modification time. The inode alone may be reused at once.
type FileId = (u64, u64, i64, i64);

fn file_id(metadata: &Metadata) -> FileId {
    (metadata.dev(), metadata.ino(), metadata.mtime(), metadata.mtime_nsec())
}

impl SocketFiles {
    /// Binds the configured sockets, which do not listen yet.
    ///
    /// # Errors
    /// A path is in use, or cannot be created.
    pub(super) fn bind(options: &Options) -> Result<(Self, Vec<(Bound, ListenerKind)>), String> {
        let leafnodes =
            options.leafnodes.as_ref().and_then(|leafnodes| leafnodes.unix_socket.as_ref());
        let mut files = Self::default();
        let mut listeners = Vec::new();
        for (socket, kind) in [
            (options.unix_socket.as_ref(), ListenerKind::Clients),
            (leafnodes, ListenerKind::Leafnodes),
        ] {
            let Some(socket) = socket else { continue };
            let bound = files.bind_one(socket).map_err(|error| {
                format!("Error listening on Unix socket {:?}: {}", socket.path, os_error(&error))
            })?;
            listeners.push((bound.into(), kind));
        }
        Ok((files, listeners))
    }

    fn bind_one(&mut self, UnixSocket { path, mode }: &UnixSocket) -> io::Result<OwnedFd> {
        self.locks.push(lock(path)?);
        remove_if_stale(path)?;
        let socket = new_socket(SocketFlags::empty())?;
        net::bind(&socket, &SocketAddrUnix::new(path.as_str())?)?;
        self.files.push((path.clone(), file_id(&fs::symlink_metadata(path)?)));
        // Until this call, the file has the mode that the umask gave it. That is safe, because the
        // socket does not listen yet.
        fs::set_permissions(path, Permissions::from_mode(*mode))?;
        Ok(socket)
    }

    /// Releases the locks once the sockets listen. A successor can then take over a path as soon as
    /// lame duck mode has closed its listener.
    pub(super) fn unlock(&mut self) {
        self.locks.clear();
    }
}

impl Drop for SocketFiles {
    fn drop(&mut self) {
        self.unlock();
        for (path, id) in &self.files {
            // Remove the file only if it is still ours. A new server may be replacing it, or may
            // already have done so.
            if let Ok(_lock) = lock(path)
                && fs::symlink_metadata(path).is_ok_and(|metadata| file_id(&metadata) == *id)
            {
                #[expect(clippy::let_underscore_must_use, reason = "the next server replaces it")]
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// Locks `PATH.lock`. That file is never removed, or two servers could lock two different files.
fn lock(path: &str) -> io::Result<File> {
    let flags = OFlags::CREATE | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(format!("{path}.lock"), flags, Mode::RUSR)?);
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(io::Error::other("another server is starting on it")),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Removes a socket that nobody listens on. Fails for anything else at the path.
fn remove_if_stale(path: &str) -> io::Result<()> {
    /// The pause between tries. A killed server's socket may still accept connections, because the
    /// kernel releases io_uring sockets some milliseconds after the process has exited.
    const STEP: Duration = Duration::from_millis(25);
    const TRIES: u32 = 20;
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.file_type().is_socket() => {}
        Ok(_) => return Err(io::Error::other("it is not a socket: move it, or use another path")),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    }
    for _ in 0..TRIES {
        match connect(path) {
            Err(Errno::CONNREFUSED) => {
                tracing::info!("Replacing the stale Unix socket {path:?}");
                return fs::remove_file(path);
            }
            // `AGAIN` is the answer of a listener whose backlog is full.
            Ok(_) | Err(Errno::AGAIN) => std::thread::park_timeout(STEP),
            Err(error) => return Err(error.into()),
        }
    }
    Err(io::Error::other("another process listens on it"))
}

/// Connects to a hub. A Unix socket connects or fails at once, so the ring is not needed for that.
pub(super) fn dial(path: &str) -> Result<OwnedSocket, String> {
    let socket = connect(path).map_err(io::Error::from);
    let socket =
        socket.map_err(|error| format!("dial unix {path}: connect: {}", os_error(&error)))?;
    Ok(socket.into())
}

/// Connects without waiting, and returns a blocking socket like those that a ring accepts.
fn connect(path: &str) -> Result<OwnedFd, Errno> {
    let socket = new_socket(SocketFlags::NONBLOCK)?;
    net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    rustix::io::ioctl_fionbio(&socket, false)?;
    Ok(socket)
}

fn new_socket(flags: SocketFlags) -> Result<OwnedFd, Errno> {
    net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags | SocketFlags::CLOEXEC, None)
}
