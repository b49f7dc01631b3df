//! Replaces the `import` module in a build without the `migrate` feature.
//!
//! Such a build cannot read a store of nats-server. If it started beside one, the server would have
//! no streams, which looks like data loss. It therefore refuses to start. It also refuses a store
//! that another build has imported, because it cannot check whether nats-server has written to the
//! original since.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use ringmesh_base::jetstream::JetStreamOptions;
use ringmesh_base::store_dir::{SOURCES, home};
use ringmesh_config::{Feature, Options};
use ringmesh_storage::Encryption;

/// Fails if the server would start without streams that nats-server has stored.
pub(super) fn at_startup(options: &JetStreamOptions, _: Option<&Encryption>) -> Result<(), String> {
    check(&options.store_dir)
}

/// Fails if [`at_startup`] would.
pub(crate) fn rehearse_import(
    _: &Options,
    directory: &Path,
    _warn: &mut dyn FnMut(String),
) -> Result<Option<String>, String> {
    check(directory).map(|()| None)
}

fn check(directory: &Path) -> Result<(), String> {
    let home = home(directory);
    // `home` differs from `store_dir` if a store was imported: Ringmesh's files are then in a
    // directory of their own, and its file `SOURCES` lists the original stores.
    if home != directory {
        // An operator who has removed this file has decided to ignore the originals.
        let sources = home.join(SOURCES);
        if matches!(sources.try_exists(), Ok(false)) {
            return Ok(());
        }
        return Err(format!(
            "{}. If nats-server has not run since the import, remove {} instead",
            Feature::Migrate.missing("checking an imported store for later writes of nats-server"),
            sources.display()
        ));
    }
    match find_foreign_file(directory) {
        Ok(None) => Ok(()),
        Ok(Some(file)) => Err(format!(
            "{} is a file of nats-server. {}, or use another store_dir",
            ringmesh_base::terminal::printable(&file.to_string_lossy()),
            Feature::Migrate.missing("Importing its store"),
        )),
        Err(error) => Err(format!("{}: {error}", directory.display())),
    }
}

/// Any configuration or message block of a nats-server stream or Raft group below `directory`.
fn find_foreign_file(directory: &Path) -> io::Result<Option<PathBuf>> {
    let entries = match directory.read_dir() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    for entry in entries {
        let path = entry?.path();
        if !path.is_dir() {
            if path.ends_with("meta.inf") || path.extension().is_some_and(|end| end == "blk") {
                return Ok(Some(path));
            }
        } else if !path.ends_with("lost+found")
            // Skip the directory of another Ringmesh server, which has a lock file.
            && !path.join(super::LOCK).is_file()
            && let Some(found) = find_foreign_file(&path)?
        {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

pub(super) fn run(
    _sources: &[PathBuf],
    _into: Option<&Path>,
    _is_dry_run: bool,
    _accepts_loss: bool,
    _: Option<&Encryption>,
    _: &ProgressBar,
) -> Result<String, String> {
    Err(Feature::Migrate.missing("`store import`"))
}
