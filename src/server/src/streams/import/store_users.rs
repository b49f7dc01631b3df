//! Finds a running nats-server that uses a store, so that the store is not imported while it
//! changes.
//!
//! nats-server locks nothing, and closes the files of an idle stream, so there is no single sign to
//! look for. A process counts if it has a message block of the store open for writing, or if it is
//! a nats-server whose flags and configuration name the store.
//!
//! A nats-server in another container or on another host is not visible in `/proc`. The import
//! notices such a server only when the store's files change.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const JETSTREAM: &str = "jetstream";

/// The id of a process that uses `directory`, which is the `jetstream` below a `store_dir`.
pub(super) fn find(directory: &Path) -> Option<u32> {
    let store = Some(identity(directory)?);
    let is_store = |path: &Path| identity(path) == store;
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let own = identity(Path::new("/proc/self/exe"));
    pids.find(|pid| {
        let process = PathBuf::from(format!("/proc/{pid}"));
        // Skip the processes of this very executable. Ringmesh may be installed under the name
        // nats-server, but it never writes to the files of a nats-server store.
        identity(&process.join("exe")) != own
            && (configured_store(&process).is_some_and(|path| is_store(&path))
                || written_stores(&process).any(|path| is_store(&path)))
    })
}

/// The device and inode, which are the same in every mount namespace.
fn identity(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// A path of `process`, as this process can open it.
fn resolve(process: &Path, path: &Path) -> PathBuf {
    match path.strip_prefix("/") {
        Ok(relative) => process.join("root").join(relative),
        Err(_) => process.join("cwd").join(path),
    }
}

fn configured_store(process: &Path) -> Option<PathBuf> {
    let read_list = |name: &str| {
        let text = fs::read(process.join(name)).unwrap_or_default();
        String::from_utf8_lossy(&text).split_terminator('\0').map(String::from).collect::<Vec<_>>()
    };
    let command_line = read_list("cmdline");
    let (program, args) = command_line.split_first()?;
    if !program.rsplit('/').next()?.contains("nats-server") {
        return None;
    }
    let environment = read_list("environ");
    let variable = |name: &str| {
        let mut entries = environment.iter();
        entries.find_map(|entry| Some(entry.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
    };
    let store_dir =
        ringmesh_config::store_dir_of(args, &|path| resolve(process, path.as_ref()), &variable)?;
    Some(store_dir.join(JETSTREAM))
}

/// The directories named `jetstream` above the message blocks that `process` may write to.
fn written_stores(process: &Path) -> impl Iterator<Item = PathBuf> {
    const OWNER_MAY_WRITE: u32 = 0o200;
    let descriptors = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    let blocks = descriptors.filter_map(|descriptor| {
        let path = fs::read_link(descriptor.path()).ok()?;
        // The permission bits of a link in `/proc/PID/fd` show whether the file was opened for
        // writing.
        let is_writable =
            || descriptor.metadata().is_ok_and(|link| link.mode() & OWNER_MAY_WRITE != 0);
        (path.extension()? == "blk" && is_writable()).then_some(path)
    });
    blocks.flat_map(move |block| {
        let stores = block.ancestors().filter(|path| path.ends_with(JETSTREAM));
        stores.map(|path| resolve(process, path)).collect::<Vec<_>>()
    })
}
