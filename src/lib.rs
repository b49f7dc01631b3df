//! Runs Ringmesh, a message broker that speaks the NATS protocols, inside your program.
//!
//! Use it to give a test a real server of its own, or to ship a service and its broker as one
//! executable. Clients connect over TCP, so any NATS client library works.
//!
//! ```
//! use futures_util::StreamExt;
//! use ringmesh::{Options, Server};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // With port -1, the system picks a free port.
//! let server = Server::start(Options::parse("listen: 127.0.0.1:-1")?)?;
//!
//! let client = async_nats::connect(server.url()).await?;
//! let mut greetings = client.subscribe("greet.*").await?;
//! client.publish("greet.you", "hello".into()).await?;
//! assert_eq!(greetings.next().await.unwrap().payload, "hello");
//!
//! server.shutdown();
//! # Ok(())
//! # }
//! ```
//!
//! # Cargo features
//!
//! All are on by default. Without them, the server has clients, routes, leaf nodes and gateways,
//! and needs neither Raft nor a database.
//!
//! | feature | adds |
//! |---|---|
//! | `jetstream` | streams, and with them key-value and object stores |
//! | `mqtt` | the MQTT listener. Enables `jetstream`, because sessions live in streams |
//! | `migrate` | the import of nats-server's stores, and `ringmesh migrate`. Enables `jetstream` |
//!
//! [`Options`] that need an absent feature are an error that names it.
//!
//! # Differences from the executable
//!
//! The server runs on threads of its own and needs no async runtime. It leaves the process to you:
//!
//! - It handles no signals, and does not raise the limit on file descriptors.
//! - It logs through [`tracing`](https://docs.rs/tracing), so your subscriber decides on the
//!   format, the level and the destination. `log_file` is an error, and `syslog` is ignored.
//! - It uses your global allocator. The executable uses mimalloc, which has shorter pauses.
//!
//! As in the executable, the process aborts if the server cannot go on: when one of its event loops
//! panics, when io_uring or epoll itself fails, or when a store that a reload has enabled turns out
//! to be unreadable.

#![forbid(unsafe_code)]

use std::fmt;
use std::path::Path;

/// A validated server configuration.
///
/// The syntax, the options and their defaults are those of nats-server's configuration files. In
/// particular, a server listens on port 4222 of all interfaces unless `listen` says otherwise.
#[derive(Clone)]
pub struct Options(ringmesh_config::Loaded);

impl Options {
    /// Parses the text of a configuration file.
    ///
    /// `$VARIABLES` come from the environment, and relative paths start at the working directory.
    ///
    /// # Errors
    /// The text is not a valid configuration. The error names each problem with its line and
    /// column.
    pub fn parse(text: &str) -> Result<Self, Error> {
        ringmesh_config::from_text(text).map(Self).map_err(Error::new)
    }

    /// Reads a configuration file, as the executable's `-c` does.
    ///
    /// # Errors
    /// The file cannot be read or is not a valid configuration, or its path is not UTF-8.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        let not_utf8 = || Error::new(format!("{}: the path is not UTF-8", path.display()));
        ringmesh_config::from_file(path.to_str().ok_or_else(not_utf8)?)
            .map(Self)
            .map_err(Error::new)
    }
}

impl fmt::Debug for Options {
    /// Omits the contents, which include passwords and keys.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Options").finish_non_exhaustive()
    }
}

/// A running server. Dropping it has the same effect as [`shutdown`](Self::shutdown).
///
/// A process can run any number of servers, and they can form a cluster.
#[derive(Debug)]
#[must_use = "dropping a server shuts it down"]
pub struct Server(ringmesh_server::Embedded);

impl Server {
    /// Starts a server, and blocks until it accepts clients.
    ///
    /// With JetStream, that includes opening the store.
    ///
    /// # Errors
    /// A port or the store is in use, a certificate cannot be read, or `log_file` is set.
    pub fn start(options: Options) -> Result<Self, Error> {
        ringmesh_server::Embedded::start(options.0).map(Self).map_err(Error::new)
    }

    /// The URL for clients on this host, such as `nats://127.0.0.1:4222`. The scheme is `tls` if
    /// the client port has a certificate.
    #[must_use]
    pub fn url(&self) -> &str {
        self.0.url()
    }

    /// Shuts the server down, as SIGINT does the executable.
    ///
    /// Blocks until all connections are closed and the store is released, so that another server
    /// can then use the same ports and directory.
    pub fn shutdown(self) {
        drop(self);
    }
}

/// Why a configuration is invalid, or why a server did not start. The text is meant for people.
#[derive(Clone, Debug)]
pub struct Error(String);

impl Error {
    fn new(mut text: String) -> Self {
        text.truncate(text.trim_end().len());
        Self(text)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for Error {}
