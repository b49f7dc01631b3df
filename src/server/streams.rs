//! The streams of a server at start: read again from the journal, before any client is served.

use std::fs::File;
use std::io::Write;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use ring::file::{Disk, FileOp, FileOutcome, LocalDisk};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::conn::EngineOptions;
use crate::jetstream::{JetStream, StoreDir};
use crate::server::mesh::BootstrapServer;
use crate::storage::JournalOptions;

/// The directory of the journal.
pub(super) const JOURNAL: &str = "journal";
/// The file with the name of the member that stores the streams of the cluster.
const MEMBER: &str = "member";

/// The file that only one server at a time can lock; it holds the domain of that server.
const LOCK: &str = "lock";
/// The directory with parts for servers of other domains.
const DOMAINS: &str = "domains";

/// Why a directory cannot be used for streams.
fn refused(path: &Path, error: &dyn std::fmt::Display) -> String {
    format!("JetStream cannot start: {}: {error}", path.display())
}

/// Keeps other servers out of a directory, as long as the file stays open. Tells the domain of the server that is there, if one is.
fn lock(directory: &Path, domain: &str) -> Result<Result<File, String>, String> {
    let path = directory.join(LOCK);
    let said = |error: std::io::Error| refused(&path, &error);
    std::fs::create_dir_all(directory)
        .map_err(|error| format!("could not create storage directory - {error}"))?;
    let mut options = File::options();
    let mut file =
        options.create(true).truncate(false).read(true).write(true).open(&path).map_err(said)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {
            file.set_len(0).and_then(|()| file.write_all(domain.as_bytes())).map_err(said)?;
            Ok(Ok(file))
        }
        Err(Errno::WOULDBLOCK) => Ok(Err(std::io::read_to_string(file).map_err(said)?)),
        Err(error) => Err(said(error.into())),
    }
}

/// The directory that this server has for itself, and the file that keeps others out.
///
/// Servers of different domains may be given the same `store_dir`, as nats-server allows it. The first has it all, the others a
/// part with the name of their domain, which is theirs at every later start.
fn take(store_dir: &Path, domain: &str) -> Result<(PathBuf, File), String> {
    let is_name = Path::new(domain).components().eq([Component::Normal(domain.as_ref())]);
    let part = is_name.then(|| store_dir.join(DOMAINS).join(domain));
    let other = match part.as_ref().filter(|part| part.exists()) {
        Some(_) => String::new(),
        None => match lock(store_dir, domain)? {
            Ok(file) => return Ok((store_dir.to_owned(), file)),
            Err(other) => other,
        },
    };
    let part = part.filter(|_| other != domain);
    if let Some(part) = part
        && let Ok(file) = lock(&part, domain)?
    {
        return Ok((part, file));
    }
    Err(refused(store_dir, &"another server stores there: give each its own store_dir"))
}

/// Servers of different domains may share a `store_dir`, so each domain has its own file.
fn member_file(store_dir: &Path, domain: &str) -> PathBuf {
    store_dir.join(MEMBER).with_extension(domain.replace('/', "%2F"))
}

/// Fails if nats-server keeps streams (`<account>/streams`) or Raft groups (`<account>/_js_`) here.
/// Runs before anything is written, so that nats-server can still use the directory.
fn reject_nats_server_store(store_dir: &Path) -> Result<(), String> {
    let entries = std::fs::read_dir(store_dir).into_iter().flatten().flatten();
    for account in entries.filter(|entry| entry.file_name() != "lost+found") {
        for path in ["streams", "_js_"].map(|name| account.path().join(name)) {
            let has_data = match std::fs::read_dir(&path) {
                // A domain may have such a name, too.
                Ok(mut entries) => entries.next().is_some() && !path.join(LOCK).is_file(),
                Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                    return Err(refused(&path, &error));
                }
                Err(_) => false,
            };
            if has_data {
                let remedy = "this is a nats-server store, which Ringmesh cannot read. Back up each \
                    stream from nats-server (`nats backup stream`), start Ringmesh with an empty \
                    store_dir, and restore there (`nats backup restore stream`)";
                return Err(refused(&path, &remedy));
            }
        }
    }
    Ok(())
}

/// The name of the member that stored the streams of the cluster when this server ran last; empty for none. A server that
/// had streams for itself alone goes on with them.
pub(super) fn member_before(store_dir: &Path, domain: &str, own: &str) -> String {
    match std::fs::read_to_string(member_file(store_dir, domain)) {
        Ok(name) if !name.trim().is_empty() => name.trim().to_owned(),
        _ if store_dir.join(JOURNAL).exists() => own.to_owned(),
        _ => String::new(),
    }
}

/// Notes which member began to store the streams of the cluster, and tells the operator if this server has no part in that.
pub(super) fn note_member(store_dir: &Path, domain: &str, place: &BootstrapServer, own: &str) {
    let name = match place {
        BootstrapServer::Unknown => return,
        BootstrapServer::Here => own,
        BootstrapServer::Member(name) => name,
        BootstrapServer::Foreign(name) => {
            tracing::warn!(
                "JetStream is off here: \"{name}\" stores the streams of the cluster. To store others here, give this server a \
                 different domain"
            );
            name
        }
    };
    let path = member_file(store_dir, domain);
    let replace = FileOp::Replace { path: path.clone(), bytes: name.into() };
    if let FileOutcome::Done { result: Err(error) } = LocalDisk.run(replace) {
        tracing::error!("open {}: {error}", path.display());
    }
}

/// Reads what was stored; nothing where JetStream is off.
///
/// # Errors
/// Why files cannot be read or made.
pub(super) fn open(options: &EngineOptions) -> Result<Option<JetStream>, String> {
    let Some(jetstream) = &options.jetstream else { return Ok(None) };
    tracing::info!("Starting JetStream");
    reject_nats_server_store(&jetstream.store_dir)?;
    let (directory, lock) = take(&jetstream.store_dir, &jetstream.domain)?;
    tracing::info!("  Store Directory: \"{}\"", directory.display());
    if let Some(encryption) = &jetstream.encryption {
        tracing::info!("  Encryption:      {}", encryption.algorithm);
    }
    let seed = fastrand::u64(..);
    let accounts = Arc::clone(&options.accounts);
    let now = super::control::wall_clock();
    let home = StoreDir {
        disk: Box::new(LocalDisk),
        journal: JournalOptions {
            encryption: jetstream.encryption.clone(),
            ..JournalOptions::new(directory.join(JOURNAL), seed)
        },
        lock: Some(lock),
    };
    let (jetstream, found) = JetStream::open(Arc::clone(jetstream), accounts, Rc::new(home), now)
        .map_err(|error| format!("JetStream cannot start: {error}"))?;
    tracing::info!("  Changes read again: {}", found.records);
    Ok(Some(jetstream))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_server_stores_in_a_directory() {
        let home = tempfile::tempdir().unwrap();
        for domain in ["", "hub", "a/b"] {
            let first = take(home.path(), domain).unwrap();
            let error = take(home.path(), domain).unwrap_err();
            assert!(error.contains("another server stores there"), "{error}");
            drop(first);
        }
        assert_eq!(take(home.path(), "hub").unwrap().0, home.path());
    }

    #[test]
    fn servers_of_different_domains_have_parts_of_a_directory() {
        let home = tempfile::tempdir().unwrap();
        let hub = take(home.path(), "hub").unwrap();
        let leaf = take(home.path(), "leaf").unwrap();
        assert_eq!((hub.0.as_path(), &leaf.0), (home.path(), &home.path().join("domains/leaf")));
        take(home.path(), "leaf").unwrap_err();
        take(home.path(), "").unwrap_err();
        // Each finds its own again, whichever starts first.
        let places = [hub.0.clone(), leaf.0.clone()];
        drop((hub, leaf));
        let leaf = take(home.path(), "leaf").unwrap();
        let hub = take(home.path(), "hub").unwrap();
        assert_eq!([hub.0, leaf.0], places);
    }

    #[test]
    fn a_file_that_lost_its_text_names_no_other_member() {
        let home = tempfile::tempdir().unwrap();
        let store_dir = home.path().join("new");
        assert_eq!(member_before(&store_dir, "", "A"), "");
        note_member(&store_dir, "", &BootstrapServer::Member("B".into()), "A");
        assert_eq!(member_before(&store_dir, "", "A"), "B");
        std::fs::create_dir(store_dir.join(JOURNAL)).unwrap();
        std::fs::write(store_dir.join(MEMBER), "").unwrap();
        assert_eq!(
            member_before(&store_dir, "", "A"),
            "A",
            "its journal is the one of the cluster"
        );
    }
}
