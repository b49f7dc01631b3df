//! `ringmesh migrate`: copies an account's streams and consumers between two running systems.
//!
//! The tool is an ordinary client of both the *origin* and the *destination*. The operator runs it
//! once or more while the applications work, then stops the applications and runs the *cutover*. It
//! writes only with the requests that Ringmesh and nats-server 2.15 have in common, and reads from
//! nats-server 2.10 too. Two facts about that API shape it:
//!
//! - Only a restore sets sequences, timestamps and consumer state, and it always creates a new
//!   stream. A *whole copy* is therefore exact, but must wait until the applications have stopped.
//! - Only a mirror appends messages with given sequences and timestamps. A *live copy* is restored
//!   as a mirror while the applications run, and later messages reach it through a temporary
//!   stream. A live copy that turns out to differ from its origin is replaced by a whole copy.
//!
//! The tool keeps no files. An unfinished copy has a mark in its metadata and none of its origin's
//! subjects or sources, so it holds nothing but copied data and may be replaced. The last step
//! *opens* each copy: one update removes the mark and applies the origin's configuration.
//!
//! A stream's *upstreams* are the streams that it mirrors or sources. A *link* is the entry for its
//! mirror, or for one source, in the stream's info.
//!
//! Two kinds of unfinished copy are exceptions. The copy of a stream with message schedules has its
//! subjects from the start. The copy of a mirror, and on nats-server a whole copy with sources,
//! reads its upstream streams even before it is opened; see `whole::is_idle`.
//!
//! | module | responsibility |
//! |---|---|
//! | `cli`, `connect` | the options, and the contexts and credentials of the `nats` CLI |
//! | `client`, `dial`, `wire` | a NATS client that leaves stored bytes as they are |
//! | `budget` | the limit on the bytes in flight |
//! | `api`, `info` | requests to one system, and their responses |
//! | `message`, `archive`, `transfer` | messages, the backup format, snapshots and restores |
//! | `scan`, `direct` | read a range of messages without a snapshot |
//! | `legacy` | the consumers of nats-server before 2.15 |
//! | `plan` | which streams move, how, in what order, and what is lost |
//! | `dry_run` | finds what the destination would refuse |
//! | `staging` | the configuration and the mark of an unfinished copy |
//! | `scale_up` | adds replicas after a restore, where nats-server needs that |
//! | `whole`, `live` | the two kinds of copy |
//! | `consumers`, `replay` | reading consumer state; establishing it without a restore |
//! | `pending` | finds the pending deliveries that nats-server does not report |
//! | `sources` | the positions of sources |
//! | `verify` | the comparison of a copy with its origin |
//! | `phases`, `quiet` | the two runs, and the check that the origin stands still |
//! | `report` | the output and the progress bar |

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod api;
mod archive;
mod budget;
mod cli;
mod client;
mod connect;
mod consumers;
mod dial;
mod direct;
mod dry_run;
mod error;
mod info;
mod legacy;
mod live;
mod message;
mod pending;
mod phases;
mod plan;
mod quiet;
mod replay;
mod report;
mod scale_up;
mod scan;
mod sources;
mod staging;
mod transfer;
mod verify;
mod whole;
mod wire;

use std::ffi::OsString;
use std::io::Write;

use clap::{CommandFactory, Parser};
use ringmesh_base::terminal::printable;

use crate::api::System;
use crate::cli::Options;
use crate::error::{Error, Kind, Result};
use crate::report::Report;

/// What every step of a run needs.
struct Migration {
    origin: System,
    destination: System,
    options: Options,
    report: Report,
}

/// The definition of the command line, for the man page and the shell completions.
pub fn command() -> clap::Command {
    Options::command().name("migrate")
}

/// Runs the command with the arguments that follow `migrate`, and returns its exit code.
///
/// This starts an async runtime on the calling thread, and blocks until the run has ended.
// Not generic over the arguments: the caller's crate would then compile all the async code below,
// again after every change to the server.
pub fn run(program: &str, args: Vec<OsString>) -> u8 {
    let name = format!("{program} migrate");
    let options = match Options::try_parse_from(std::iter::once((&name).into()).chain(args)) {
        Ok(options) => options,
        Err(error) => {
            #[expect(clippy::let_underscore_must_use, reason = "there is nowhere to report it")]
            let _ = error.print();
            return if error.use_stderr() { 2 } else { 0 };
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime.map_err(Error::failed).and_then(|runtime| {
        tokio::task::LocalSet::new().block_on(&runtime, async {
            let origin = connect::connect("origin", &options.origin()).await?;
            let destination = connect::connect("destination", &options.destination()).await?;
            if destination.is_legacy() {
                let text = "the destination must run Ringmesh, or nats-server 2.15 or later";
                return Err(Error::failed(text));
            }
            let report = Report::new(options.accept_loss);
            phases::run(&Migration { origin, destination, options, report }).await
        })
    });
    exit_code(&name, result)
}

fn exit_code(name: &str, result: Result<()>) -> u8 {
    let Err(error) = result else { return 0 };
    #[expect(clippy::let_underscore_must_use, reason = "the exit code tells of the failure")]
    let _ = writeln!(std::io::stderr(), "{name}: {}", printable(&error.to_string()));
    match error.kind {
        Kind::OriginChanged => 3,
        Kind::NeedsConsent => 4,
        Kind::Api(_) | Kind::Unavailable | Kind::Diverged | Kind::Failed => 1,
    }
}

/// Nanoseconds since the Unix epoch.
fn now() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(0)
}
