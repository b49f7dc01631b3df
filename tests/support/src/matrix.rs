//! The test matrix: which servers a scenario runs on, and how many iterations it gets.

use std::fmt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;

use crate::{nats_server, run};

/// Whether `RINGMESH_TEST_FULL` is set, as by `scripts/test --full`.
pub fn is_full() -> bool {
    std::env::var_os("RINGMESH_TEST_FULL").is_some()
}

/// `full` in a full run, otherwise `default`.
pub fn scaled<T>(default: T, full: T) -> T {
    if is_full() { full } else { default }
}

/// The line for a `cluster` or `leafnodes` block that the Helm chart adds to the defaults, if
/// `RINGMESH_TEST_CHART` is set, as by `.ci/nightly older`. Otherwise it is empty.
pub fn chart_options() -> &'static str {
    if std::env::var_os("RINGMESH_TEST_CHART").is_some() { "no_advertise: true" } else { "" }
}

/// A server implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The reference implementation.
    NatsServer,
    /// The server under test.
    Ringmesh {
        /// The value of `--shards`.
        shards: u8,
    },
    /// The server under test on epoll, which it falls back to under Docker's seccomp profile.
    RingmeshOnEpoll {
        /// The value of `--shards`.
        shards: u8,
    },
}

impl Kind {
    /// What a user gets without `--shards`, on up to three CPUs. The count is given all the same,
    /// so that a test does the same on every machine.
    pub const DEFAULT: Self = Self::Ringmesh { shards: 1 };

    /// The smallest server that exercises cross-shard paths.
    pub const SHARDED: Self = Self::Ringmesh { shards: 2 };

    /// What a user gets in a container on a large host.
    pub const CONTAINER: Self = Self::RingmeshOnEpoll { shards: 2 };

    /// Moves a server with several shards to epoll for half of all names. Both backends are then
    /// tested without running any test twice, and a test always gets the same backend.
    #[must_use]
    pub fn with_backend_for(self, name: &str) -> Self {
        let is_odd = name.bytes().fold(0, |sum, byte| sum ^ byte) & 1 == 1;
        match self {
            Self::Ringmesh { shards } if shards > 1 && is_odd => Self::RingmeshOnEpoll { shards },
            Self::NatsServer | Self::Ringmesh { .. } | Self::RingmeshOnEpoll { .. } => self,
        }
    }

    /// The kind for a test that names none: [`Self::DEFAULT`], or [`Self::SHARDED`] in a full run.
    pub(crate) fn unspecified() -> Self {
        scaled(Self::DEFAULT, Self::SHARDED)
    }

    /// Whether a test may expect what nats-server does since `release`, such as `"2.15.4"`.
    ///
    /// Ringmesh follows the newest release, so a test may always expect that of Ringmesh. The
    /// nats-server that the tests install can be older.
    pub fn is_at_least(self, release: &str) -> bool {
        static REFERENCE: LazyLock<[u32; 3]> =
            LazyLock::new(|| parse_release(&Kind::NatsServer.release()));
        let release = parse_release(release);
        self != Self::NatsServer || *REFERENCE >= release
    }

    /// The release of nats-server that this server announces, such as `2.15.4`.
    pub fn release(self) -> String {
        // Under its own name, Ringmesh would print its own version.
        let output = Command::new(self.binary()).arg0("nats-server").arg("-v").output().unwrap();
        let banner = String::from_utf8(output.stdout).unwrap();
        let (_, rest) = banner.split_once("nats-server: v").expect("a version");
        rest.split_whitespace().next().unwrap().to_owned()
    }

    /// The executable. `RINGMESH_BIN` overrides the one that Cargo built with the test.
    pub fn binary(self) -> PathBuf {
        if self == Self::NatsServer {
            return nats_server();
        }
        let named = ["RINGMESH_BIN", "CARGO_BIN_EXE_ringmesh"].iter().find_map(std::env::var_os);
        named.map(PathBuf::from).unwrap_or_else(|| {
            let test = std::env::current_exe().unwrap();
            let mut candidates = test.ancestors().map(|dir| dir.join("ringmesh"));
            candidates.find(|path| path.is_file()).expect("no ringmesh binary: set RINGMESH_BIN")
        })
    }

    /// A command that runs this server. `RINGMESH_IO` selects Ringmesh's I/O backend.
    pub fn command(self) -> Command {
        self.command_of(self.binary())
    }

    pub(crate) fn command_of(self, binary: PathBuf) -> Command {
        let mut command = Command::new(binary);
        command.stdin(Stdio::null()).args(self.flags());
        if let (Self::Ringmesh { .. }, Some(io)) = (self, std::env::var_os("RINGMESH_IO")) {
            command.arg("--io").arg(io);
        }
        command
    }

    /// The flags that select this kind.
    pub(crate) fn flags(self) -> Vec<String> {
        match self {
            Self::NatsServer => Vec::new(),
            Self::Ringmesh { shards } => vec!["--shards".into(), shards.to_string()],
            Self::RingmeshOnEpoll { shards } => {
                vec!["--shards".into(), shards.to_string(), "--io".into(), "epoll".into()]
            }
        }
    }

    /// Runs the executable to completion (`-t`, `-v`, invalid flags).
    pub fn run(self, args: &[&str], dir: &Path) -> Output {
        run(&self.binary(), args, dir)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NatsServer => write!(f, "nats-server"),
            Self::Ringmesh { shards } => write!(f, "ringmesh with {shards} shards"),
            Self::RingmeshOnEpoll { shards } => write!(f, "ringmesh with {shards} shards on epoll"),
        }
    }
}

/// The numbers of `2.15.4`, or of a pre-release such as `2.16.0-RC.1`.
fn parse_release(text: &str) -> [u32; 3] {
    let numbers: Vec<_> = text.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
    numbers.try_into().unwrap_or_else(|_| panic!("{text:?} is not a release"))
}

/// Turns each `fn(Kind)` into one test per kind. The second is among the slow tests, and only a
/// full run has the last two.
///
/// An attribute before a name, such as `#[ignore = "slow"]`, goes to the first test.
#[macro_export]
macro_rules! on_each_kind {
    ($($(#[$attribute:meta])? $test:ident)*) => {$(
        mod $test {
            #[test]
            $(#[$attribute])?
            fn one_shard() {
                super::$test($crate::Kind::DEFAULT);
            }

            #[test]
            #[ignore = "slow"]
            fn two_shards() {
                super::$test($crate::Kind::SHARDED.with_backend_for(stringify!($test)));
            }

            #[test]
            #[ignore = "validates the test, not Ringmesh"]
            fn nightly_nats_server() {
                super::$test($crate::Kind::NatsServer);
            }

            #[test]
            #[ignore = "repeats the test with another number of shards"]
            fn nightly_four_shards() {
                super::$test($crate::Kind::Ringmesh { shards: 4 });
            }
        }
    )*};
}
