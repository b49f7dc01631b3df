//! Imports the store of a nats-server, at startup or by `ringmesh store import`.
//!
//! The conversion itself is in `convert`. This module resolves the command's paths and prints its
//! progress. If root runs the command, the new files are given to the user who owns the
//! `store_dir`, so that the server can open them.

mod owner;
mod store_users;

use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use ringmesh_base::jetstream::JetStreamOptions;
use ringmesh_base::store_dir::{home, refuse_misplaced};
use ringmesh_base::terminal::printable;
use ringmesh_config::Options;
use ringmesh_jetstream::convert::{self, Conversion, Progress};
use ringmesh_storage::Encryption;

use self::owner::Owner;
use super::commands::{advance, jetstream_directory, print};

/// Imports a nats-server store in the server's `store_dir`, unless that was done before.
pub(super) fn at_startup(
    options: &JetStreamOptions,
    encryption: Option<&Encryption>,
) -> Result<(), convert::Error> {
    convert::at_startup(&options.store_dir, options.is_replicated, encryption, store_users::find)
}

/// Tries the import that a start would make, without writing. Passes each warning and loss to
/// `warn`. Returns a summary if there is anything to import, or why the server would not start.
pub(crate) fn rehearse_import(
    options: &Options,
    directory: &Path,
    warn: &mut dyn FnMut(String),
) -> Result<Option<String>, String> {
    let mut report = |progress| match progress {
        Progress::Read(..) | Progress::Stream(_) => {}
        Progress::Warning(text) => warn(printable(&format!("The import warns: {text}."))),
        Progress::Loss(text) => warn(printable(&format!("Not carried over: {text}."))),
    };
    let is_clustered = options.has_replicated_jetstream();
    convert::rehearse(directory, is_clustered, options.encryption(), store_users::find, &mut report)
        .map_err(|error| printable(&error.to_string()))
}

/// Runs `ringmesh store import`. Returns its summary.
pub(super) fn run(
    sources: &[PathBuf],
    into: Option<&Path>,
    is_dry_run: bool,
    accepts_loss: bool,
    encryption: Option<&Encryption>,
    bar: &ProgressBar,
) -> Result<String, String> {
    let target = &match (into, sources) {
        (Some(target), _) => jetstream_directory(target),
        (None, [only]) => jetstream_directory(only),
        (None, _) => return Err("several directories require --into".into()),
    };
    let sources = &sources.iter().map(|source| jetstream_directory(source)).collect::<Vec<_>>();
    let conversion =
        Conversion { sources, target, encryption, accepts_loss, find_server: store_users::find };
    let mut report = |progress| match progress {
        Progress::Read(done, total) => advance(bar, done, total),
        Progress::Stream(text) => print(bar, &text),
        Progress::Warning(text) => print(bar, &format!("warning: {text}")),
        Progress::Loss(text) => print(bar, &format!("not carried over: {text}")),
    };
    let failed = |error: convert::Error| printable(&error.to_string());
    refuse_misplaced(target)?;
    if is_dry_run {
        let count = conversion.dry_run(&mut report).map_err(failed)?;
        return Ok(format!("{count} streams can be imported. Nothing was written"));
    }
    // There is no `Owner` if the new files need not be given to another user.
    let Some(owner) = Owner::of(target) else {
        let count = conversion.run(&mut report).map_err(failed)?;
        return Ok(format!("Imported {count} streams into {}", home(target).display()));
    };
    let user = owner.user;
    owner.create_store_dir(target).map_err(|error| {
        format!("cannot create the store_dir of {} for user {user}: {error}", target.display())
    })?;
    let count = conversion.run(&mut report).map_err(failed)?;
    let home = home(target);
    let summary = format!("Imported {count} streams into {}", home.display());
    match owner.give_store(target) {
        Ok(()) => Ok(format!("{summary}, for user {user}")),
        Err(error) => Err(format!(
            "{summary}, but cannot give them to user {user}: {error}. Run `chown -R {user}` on \
             that directory"
        )),
    }
}
