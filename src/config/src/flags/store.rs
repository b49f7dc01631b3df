//! The `store` subcommands, which work on the files of a stopped server.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

/// Work on the JetStream files of a stopped server
#[derive(Debug, Parser)]
pub(crate) struct StoreCli {
    #[command(subcommand)]
    pub(crate) command: StoreCommand,
    /// Take the encryption key from this configuration file, not from $JETSTREAM_KEY
    #[arg(short, long, global = true, value_name = "FILE")]
    pub(crate) config: Option<String>,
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
    },
    /// Check every checksum of a Ringmesh store
    Verify {
        /// The server's store_dir
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}
