//! The `ringmesh store` subcommands.
//!
//! `import` converts the store of a nats-server. `verify` reads a stopped server's store and
//! reports damage by partition. `list`, `restore` and `discard` handle abandoned replicas.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use ringmesh_base::store_dir::{STORE, home, locate, refuse_misplaced};
use ringmesh_base::terminal::printable;
use ringmesh_config::StoreCommand;
use ringmesh_ring::file::LocalDisk;
use ringmesh_storage::{Encryption, Verification};

use super::abandoned_replicas::StoppedStore;
use super::import;

/// The directory of JetStream below a `store_dir`.
const JETSTREAM: &str = "jetstream";

/// Runs a `store` subcommand. Its results go to standard output, its progress bar to a terminal.
///
/// # Errors
/// The text to print before exiting with 1.
pub fn run_store_command(
    command: &StoreCommand,
    encryption: Option<Encryption>,
) -> Result<(), String> {
    let style = ProgressStyle::with_template("{wide_bar} {bytes}/{total_bytes}, {eta} left");
    let bar = ProgressBar::new(0).with_style(style.expect("the template is valid"));
    let bar = bar.with_finish(ProgressFinish::AndClear);
    let summary = match command {
        StoreCommand::Import { sources, into, dry_run, accept_loss } => import::run(
            sources,
            into.as_deref(),
            *dry_run,
            *accept_loss,
            encryption.as_ref(),
            &bar,
        )?,
        StoreCommand::Verify { directory } => verify(directory, encryption, &bar)?,
        StoreCommand::List { directory } => {
            let lines = StoppedStore::open(&find_home(directory)?, encryption)?.list()?;
            lines.iter().for_each(|line| print(&bar, line));
            format!("Abandoned replicas: {}", lines.len())
        }
        StoreCommand::Restore { directory, id } => {
            StoppedStore::open(&find_home(directory)?, encryption)?.restore(*id)?
        }
        StoreCommand::Discard { directory, id } => {
            StoppedStore::open(&find_home(directory)?, encryption)?.discard(*id)?
        }
    };
    bar.finish_and_clear();
    print(&bar, &summary);
    Ok(())
}

fn verify(
    directory: &Path,
    encryption: Option<Encryption>,
    bar: &ProgressBar,
) -> Result<String, String> {
    let home = find_home(directory)?;
    let _lock = super::lock_stopped(&home)?;
    let options = ringmesh_storage::Options {
        encryption,
        ..ringmesh_storage::Options::new(home.join(STORE), 0)
    };
    let mut on_progress = |done, total| advance(bar, done, total);
    let Verification { partitions, segment_bytes, errors, vacant_manifests, lost, damaged_logs } =
        ringmesh_storage::verify(Arc::new(LocalDisk), &options, &mut on_progress)
            .map_err(|error| error.to_string())?;
    errors.iter().for_each(|error| print(bar, &error.to_string()));
    for path in &vacant_manifests {
        let path = path.display();
        print(bar, &format!("{path}: this copy is empty or outdated, as after a full disk"));
    }
    for (id, lost) in &lost {
        print(bar, &format!("partition {:x}: lost messages {} to {}", id.0, lost.first, lost.last));
    }
    for id in &damaged_logs {
        print(bar, &format!("partition {:x}: its latest changes may be lost", id.0));
    }
    if !errors.is_empty() || !lost.is_empty() || !damaged_logs.is_empty() {
        return Err(format!("{} is damaged", home.display()));
    }
    let bytes = HumanBytes(segment_bytes);
    Ok(format!("{} is intact: {partitions} partitions, {bytes} of segments", home.display()))
}

/// The directory with Ringmesh's files. The argument is either a `store_dir` or the path that the
/// server logs as its store directory.
fn find_home(directory: &Path) -> Result<PathBuf, String> {
    let jetstream = jetstream_directory(directory);
    refuse_misplaced(&jetstream)?;
    let homes = [home(&jetstream), directory.into()];
    let home = homes.into_iter().find(|home| home.join(STORE).is_dir());
    home.ok_or_else(|| format!("{} has no Ringmesh store", directory.display()))
}

/// Returns `<store_dir>/jetstream`. `path` is either the `store_dir`, or already that directory,
/// which is what nats-server logs as its store directory.
pub(super) fn jetstream_directory(path: &Path) -> PathBuf {
    let inner = path.join(JETSTREAM);
    // A `store_dir` may itself be named `jetstream`. It then has a home inside it.
    let is_inner = path.ends_with(JETSTREAM) && path.is_dir() && !home(&inner).exists();
    if is_inner { path.into() } else { locate(path) }
}

pub(super) fn advance(bar: &ProgressBar, done: u64, total: u64) {
    bar.set_length(total);
    bar.set_position(done);
}

/// Prints a line above the progress bar, ignoring errors such as a closed pipe.
pub(super) fn print(bar: &ProgressBar, line: &str) {
    bar.suspend(|| drop(writeln!(std::io::stdout(), "{}", printable(line))));
}
