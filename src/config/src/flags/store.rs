//! The `store` subcommands, which work on the files of a stopped server.
//!
//! The doc comments of the types below are their help texts.

use std::path::PathBuf;

use clap::{Command, CommandFactory as _, Parser, Subcommand};

use crate::Feature;

/// Work on the JetStream files of a stopped server
#[derive(Debug, Parser)]
pub(crate) struct StoreCli {
    #[command(subcommand)]
    pub(crate) command: StoreCommand,
    /// Take the encryption keys from this configuration file, not from $JETSTREAM_KEY
    #[arg(short, long, global = true, value_name = "FILE")]
    pub(crate) config: Option<String>,
}

impl StoreCli {
    /// The command, whose help omits a subcommand that this build can only refuse.
    pub(crate) fn documented() -> Command {
        Self::command().mut_subcommand("import", |import| import.hide(!Feature::Migrate.is_built()))
    }
}

/// A `store` subcommand.
#[derive(Clone, Debug, PartialEq, Eq, Subcommand)]
pub enum StoreCommand {
    /// Convert the store of a nats-server, or those of a cluster
    Import {
        /// The store_dir of each server. Its files are not changed
        #[arg(required = true, value_name = "DIR")]
        sources: Vec<PathBuf>,
        /// The store_dir of the result; by default that of the only server
        #[arg(long, value_name = "DIR")]
        into: Option<PathBuf>,
        /// Read and check everything, but write nothing
        #[arg(long)]
        dry_run: bool,
        /// Go on even if something cannot be carried over. Losses are listed either way
        #[arg(long)]
        accept_loss: bool,
    },
    /// Check every checksum of a Ringmesh store
    Verify {
        /// The server's store_dir
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// List the abandoned replicas: those that are kept, but not served
    List {
        /// The server's store_dir
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Serve an abandoned replica from the next start on, and abandon the present ones
    Restore {
        /// The server's store_dir
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// The replica, as `store list` prints it
        #[arg(value_parser = replica_id)]
        id: u64,
    },
    /// Delete an abandoned replica for good
    Discard {
        /// The server's store_dir
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// The replica, as `store list` prints it
        #[arg(value_parser = replica_id)]
        id: u64,
    },
}

fn replica_id(text: &str) -> Result<u64, &'static str> {
    u64::from_str_radix(text, 16).map_err(|_| "expected 16 hexadecimal digits")
}
