//! The definition of every flag. Validation, `--help`, the shell completions and the man page are
//! derived from it.
//!
//! The comment of a field is its help text. A field of type `bool` is a switch, and one of type
//! `i64` takes Go's integer syntax; see [`go_syntax`](super::go_syntax).

use clap::{Args, Parser, ValueHint};
use clap_complete::Shell;

use super::go_syntax::client_auth;
use crate::io::Io;
use crate::log_format::LogFormat;
use crate::options::{BusyPoll, Shards};
use crate::{ClientAuth, Feature};

const SERVER: &str = "Server";
const LOGGING: &str = "Logging";
const AUTHORIZATION: &str = "Authorization";
const TLS: &str = "TLS";
const CLUSTER: &str = "Cluster";
const JETSTREAM: &str = "JetStream";
const COMMANDS: &str = "Commands that exit";

const SYNTAX: &str = "\
Flags follow nats-server's syntax: one dash or two (-js, --js), and a value after a space or '='.
A switch takes a value only after '=' (--logtime=false). Flags override the configuration file.";

/// The end of `--help`, which names the subcommands that this build has.
fn after_help() -> String {
    let commands = if Feature::Migrate.is_built() {
        "`ringmesh store --help` lists the commands that import and verify JetStream's files.\n\
         `ringmesh migrate --help` explains how to move streams between running systems."
    } else if Feature::JetStream.is_built() {
        "`ringmesh store --help` lists the commands that work on JetStream's files."
    } else {
        "This build has no JetStream."
    };
    format!("{SYNTAX}\n\n{commands}")
}

/// The whole command line.
#[derive(Debug, Parser)]
#[command(version, about = "An io_uring-based, low-latency message broker that speaks the NATS protocols", long_about = None, after_help = after_help())]
#[command(disable_help_flag = true, disable_version_flag = true, args_override_self = true)]
pub(super) struct Cli {
    /// Read this configuration file
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = SERVER)]
    pub(super) config: Option<String>,
    #[command(flatten)]
    pub(super) flags: Flags,

    /// Check the configuration file
    #[arg(short = 't', help_heading = COMMANDS)]
    pub(super) check: bool,
    /// Signal a running server: ldm, stop, quit, term, reopen or
    /// reload. PID is a number, a pid file, or a prefix
    /// followed by '*'
    #[arg(long, visible_alias = "sl", value_name = "SIGNAL[=PID]", help_heading = COMMANDS)]
    #[arg(verbatim_doc_comment)]
    pub(super) signal: Option<String>,
    /// Check kernel support and system limits
    #[arg(long, help_heading = COMMANDS)]
    pub(super) doctor: bool,
    /// Print completions for bash, elvish, fish, powershell or zsh
    #[arg(long, value_name = "SHELL", hide_possible_values = true, help_heading = COMMANDS)]
    pub(super) completions: Option<Shell>,
    /// Print the man page
    #[arg(long, help_heading = COMMANDS)]
    pub(super) man: bool,
    /// Show this message
    #[arg(short, long, help_heading = COMMANDS)]
    pub(super) help: bool,
    /// Show how TLS is configured
    #[arg(long = "help_tls", help_heading = COMMANDS)]
    pub(super) help_tls: bool,
    /// Show the version
    #[arg(short, long, help_heading = COMMANDS)]
    pub(super) version: bool,

    // Unsupported flags of nats-server, accepted only with a value that disables the feature.
    #[arg(long, hide = true)]
    pub(super) profile: Option<i64>,
    #[arg(long = "test_reload", hide = true)]
    pub(super) test_reload: Option<String>,
}

/// Command-line settings. They override the file at startup and on every reload.
#[derive(Args, Clone, Debug, Default, PartialEq)]
#[command(rename_all = "verbatim")]
pub struct Flags {
    /// Listen address (default: 0.0.0.0)
    #[arg(short, long, visible_alias = "net", value_name = "HOST", help_heading = SERVER)]
    pub(super) addr: Option<String>,
    /// Listen port (default: 4222; -1: any free port)
    #[arg(short, long, value_name = "PORT", help_heading = SERVER)]
    pub(super) port: Option<i64>,
    /// Server name (default: its id)
    #[arg(short = 'n', long, visible_alias = "name", value_name = "NAME", help_heading = SERVER)]
    pub(super) server_name: Option<String>,
    /// Write the process id to this file
    #[arg(short = 'P', long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    #[arg(help_heading = SERVER)]
    pub(super) pid: Option<String>,
    /// Serve monitoring over HTTP on this port
    #[arg(short = 'm', long, value_name = "PORT", help_heading = SERVER)]
    pub(super) http_port: Option<i64>,
    /// Serve monitoring over HTTPS on this port
    #[arg(long, visible_alias = "ms", value_name = "PORT", help_heading = SERVER)]
    pub(super) https_port: Option<i64>,
    /// Address to advertise to clients
    #[arg(long, value_name = "ADDRESS", help_heading = SERVER)]
    pub(super) client_advertise: Option<String>,
    /// Write PROGRAM_PID.ports into this directory
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, help_heading = SERVER)]
    pub(super) ports_file_dir: Option<String>,
    /// Event loop threads: auto (default), or 1 to 64
    #[arg(long, value_name = "N", value_parser = Shards::parse, help_heading = SERVER)]
    pub(super) shards: Option<Shards>,
    /// Busy polling: off (default), always or a duration
    #[arg(long, value_name = "WHEN", value_parser = BusyPoll::parse, help_heading = SERVER)]
    pub(super) busy_poll: Option<BusyPoll>,
    /// Dedicate each of these CPUs to one shard, such as 2-3
    #[arg(long, value_name = "CPUS", value_parser = crate::CpuList::parse, help_heading = SERVER)]
    pub(super) shard_cpus: Option<crate::CpuList>,
    /// Also accept clients on this Unix socket
    #[arg(long, value_name = "PATH", value_parser = crate::UnixSocket::parse)]
    #[arg(value_hint = ValueHint::FilePath, help_heading = SERVER)]
    pub(super) unix_socket: Option<crate::UnixSocket>,
    /// I/O backend: auto (default), uring or epoll
    #[arg(long, value_name = "BACKEND", value_parser = Io::parse, help_heading = SERVER)]
    pub(super) io: Option<Io>,

    /// Log to this file (default: standard error)
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    #[arg(help_heading = LOGGING)]
    pub(super) log: Option<String>,
    /// Log to this host's syslog daemon
    #[arg(short, long, help_heading = LOGGING)]
    pub(super) syslog: Option<bool>,
    /// Log to a syslog receiver, such as udp://host:514
    #[arg(short, long, value_name = "URL", help_heading = LOGGING)]
    pub(super) remote_syslog: Option<String>,
    /// Format of log lines: text (default) or json
    #[arg(long, value_name = "FORMAT", value_parser = LogFormat::parse, help_heading = LOGGING)]
    pub(super) log_format: Option<LogFormat>,
    /// Begin log lines with the time (default: true)
    #[arg(short = 'T', long, help_heading = LOGGING)]
    pub(super) logtime: Option<bool>,
    /// Log the time in UTC, not in local time
    #[arg(long, help_heading = LOGGING)]
    pub(super) logtime_utc: Option<bool>,
    /// Enable debug logging
    #[arg(short = 'D', long, help_heading = LOGGING)]
    pub(super) debug: Option<bool>,
    /// Log every protocol line
    #[arg(short = 'V', long, help_heading = LOGGING)]
    pub(super) trace: Option<bool>,
    /// Like -V, including system account traffic
    #[arg(long = "VV", help_heading = LOGGING)]
    pub(super) trace_verbose: Option<bool>,
    /// -D with -V
    #[arg(long = "DV", help_heading = LOGGING)]
    pub(super) debug_trace: Option<bool>,
    /// -D with -VV
    #[arg(long = "DVV", help_heading = LOGGING)]
    pub(super) debug_trace_verbose: Option<bool>,
    /// Rotate the log file above this size
    #[arg(long, value_name = "BYTES", help_heading = LOGGING)]
    pub(super) log_size_limit: Option<i64>,
    /// Truncate traced messages to this length
    #[arg(long, value_name = "BYTES", help_heading = LOGGING)]
    pub(super) max_traced_msg_len: Option<i64>,

    /// User required of clients
    #[arg(long, value_name = "USER", help_heading = AUTHORIZATION)]
    pub(super) user: Option<String>,
    /// Password required of clients
    #[arg(long, value_name = "PASSWORD", help_heading = AUTHORIZATION)]
    pub(super) pass: Option<String>,
    /// Token required of clients
    #[arg(long, value_name = "TOKEN", help_heading = AUTHORIZATION)]
    pub(super) auth: Option<String>,

    /// Clients must use TLS; with =false they must not
    #[arg(long, help_heading = TLS)]
    pub(super) tls: Option<bool>,
    /// The server's certificate
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = TLS)]
    pub(super) tlscert: Option<String>,
    /// The certificate's private key
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = TLS)]
    pub(super) tlskey: Option<String>,
    /// Require client certificates; =optional: verify if given
    #[arg(long, value_parser = client_auth, help_heading = TLS)]
    pub(super) tlsverify: Option<ClientAuth>,
    /// CA for verifying client certificates
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = TLS)]
    pub(super) tlscacert: Option<String>,

    #[arg(long, visible_alias = "cluster_listen", value_name = "URL", help_heading = CLUSTER)]
    #[arg(help = "Accept routes at nats://[user:password@]host:port\n(port -1: any); empty: none")]
    pub(super) cluster: Option<String>,
    /// Servers to connect to: comma-separated route URLs
    #[arg(long, value_name = "URLS", help_heading = CLUSTER)]
    pub(super) routes: Option<String>,
    /// Cluster name (default: a generated one)
    #[arg(long, value_name = "NAME", help_heading = CLUSTER)]
    pub(super) cluster_name: Option<String>,
    /// Address to advertise to servers: host, host:port or URL
    #[arg(long, value_name = "ADDRESS", help_heading = CLUSTER)]
    pub(super) cluster_advertise: Option<String>,
    /// Do not advertise other servers to clients
    #[arg(long, help_heading = CLUSTER)]
    pub(super) no_advertise: Option<bool>,
    /// Connection retries for discovered routes (default: 0)
    #[arg(long, value_name = "N", help_heading = CLUSTER)]
    pub(super) connect_retries: Option<i64>,

    /// Enable JetStream
    #[arg(long, visible_alias = "js", help_heading = JETSTREAM)]
    #[arg(hide = !Feature::JetStream.is_built())]
    pub(super) jetstream: Option<bool>,
    /// Storage directory (default: $TMPDIR/nats)
    #[arg(long, visible_alias = "sd", value_name = "DIR", value_hint = ValueHint::DirPath)]
    #[arg(help_heading = JETSTREAM, hide = !Feature::JetStream.is_built())]
    pub(super) store_dir: Option<String>,
}
