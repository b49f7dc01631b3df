//! Loads validated [`Options`] from the command line and the configuration file, both in
//! nats-server's syntax.
//!
//! The executable calls [`command_line`], and a program that embeds the server calls [`from_file`]
//! or [`from_text`]. `server` runs the resulting [`Loaded`] and calls [`reload()`] to learn what
//! has changed, and `monitor` reports the accounts. The options use value types of `base`, `proto`,
//! `auth` and `transport`. Shards never see them: `server` derives the shards' own options.
//!
//! # Modules
//!
//! A configuration is loaded in four steps:
//!
//! 1. `syntax` parses the file into a tree of values.
//! 2. `keys` reads the tree into *settings*: the values as the user wrote them, not yet validated.
//!    Before that, `repeats` settles the keys that a block has more than once.
//! 3. `flags` overrides settings from the command line.
//! 4. `settings` applies defaults and validates. The result is the *options*, whose types are in
//!    `options`.
//!
//! The other modules:
//!
//! - `accounts`, `authorization`, `cluster`, `gateway`, `jetstream`, `leafnodes`, `mqtt`, `tls` and
//!   `websocket` each hold the keys, the validation and the options of one block.
//! - `operator` and `resolver` implement operator mode, where JWTs define the accounts
//!   ([`OperatorOptions`], [`Resolver`]).
//! - `reload` compares two configurations and lists each [`Change`].
//! - `unsupported` lists the keys of nats-server that are rejected or ignored, each with a remedy.
//! - `differences` finds the settings that behave differently than in nats-server, for `-t`.
//! - `suspicious` warns of values that are valid but hardly meant, such as a bare `1m`.
//! - `walk` applies the checks of `repeats`, `suspicious` and `unsupported` to every value.
//! - `feature` tells which optional parts the build has ([`Feature`]).
//! - `signal` parses `--signal`, and `redact` hides the password of a URL that a message quotes.
//!
//! # Invariants
//!
//! - Flags override the file, and the file overrides the defaults, at startup and at every reload.
//! - Loaded options are fully validated, including the constraints between them.
//! - A listener for which the file or a flag names a login is never open (`authorization::lost`).
//! - A reload is atomic: one change that needs a restart rejects all of them.
//! - This crate reads files and the environment, but leaves printing and exiting to the caller.

#![forbid(unsafe_code)]

mod accounts;
mod authorization;
mod cluster;
mod compression;
mod dedicated;
mod default_js_domain;
mod differences;
mod feature;
mod flags;
mod foreign;
mod gateway;
mod io;
mod jetstream;
mod keys;
mod leafnodes;
mod listen_address;
mod log_format;
mod memory;
mod monitoring;
mod mqtt;
mod ocsp;
mod operator;
mod options;
mod pings;
mod rate_limit;
mod redact;
mod reload;
mod repeats;
mod resolver;
mod settings;
mod signal;
mod suspicious;
mod syntax;
mod syslog;
#[cfg(test)]
mod tests;
mod tls;
mod unix_socket;
mod unsupported;
mod walk;
mod websocket;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

pub use accounts::imports::{Export, Import, Kind as ShareKind};
pub use accounts::{AccountOptions, GLOBAL_ACCOUNT};
pub use authorization::callout::CalloutOptions;
pub use authorization::listener::{ListenerAuth, ListenerCredentials};
pub use cluster::permissions::{RoutePermissions, SubjectRules};
pub use cluster::route_url::RouteUrl;
pub use cluster::{ClusterOptions, PING_INTERVAL_MAX, RouteAuthorization};
pub use dedicated::CpuList;
pub use default_js_domain::domain_mappings;
pub use feature::Feature;
pub use flags::{Flags, Manual, StoreCommand};
pub use gateway::{GATEWAY_PING_INTERVAL_MAX, GatewayLogin, GatewayOptions, GatewayRemote};
pub use io::Io;
pub use jetstream::JetStreamConfig;
pub use leafnodes::proxy::LeafProxy;
pub use leafnodes::remotes::{LeafRemote, RemoteCredentials};
pub use leafnodes::{LeafWriteOptions, LeafnodeOptions, LeafnodeUser};
pub use log_format::LogFormat;
pub use memory::usable_bytes as usable_memory_bytes;
pub use monitoring::{HttpUser, MonitoringOptions};
pub use mqtt::MqttOptions;
pub use ocsp::{OcspCacheOptions, StaplingMode, StaplingOptions};
pub use operator::{CheckedAccount, OperatorOptions, ResolvedAccounts};
pub use options::{
    Advertise, Authorization, BusyPoll, Options, QueueBalance, Shards, SubBarrier, User,
    WriteTimeout, join_host_port,
};
pub use pings::PingOptions;
pub use reload::{Reloaded, reload};
pub use resolver::{AccountDeletion, AccountDirectory, Resolver};
pub use signal::{ServerSignal, SignalRequest, SignalTarget};
pub use syslog::SyslogReceiver;
pub use tls::{
    CertificateFiles, ClientAuth, HandshakeFirst, TLS_TIMEOUT_DEFAULT, TlsOptions, TlsVersion,
};
pub use unix_socket::UnixSocket;
pub use websocket::WebSocketOptions;

use clap::FromArgMatches as _;
use ringmesh_base::encryption::{Algorithm, Encryption};

use cluster::exposure::{self, DefaultPort};
use flags::{CommandLine, StoreCli};
pub use foreign::store_dir_of;
use settings::{Environment, Settings};
use syntax::parser::Inputs;

/// The action that the command line selects.
#[derive(Clone, Debug)]
pub enum Invocation {
    /// Run a server. Each of the warnings must be printed on standard error first.
    Run(Box<Loaded>),
    /// `-t`: print the warnings, and run those checks of a start that need more than the options.
    Check(Box<Loaded>),
    /// Print and exit.
    Exit {
        /// The text for standard output.
        stdout: String,
        /// The text for standard error.
        stderr: String,
        /// The exit code.
        code: u8,
    },
    /// Print the version and the commit, which only the executable knows.
    Version,
    /// Print the man page or shell completions. Only the executable knows all commands.
    Manual(Manual),
    /// Run the system checks of `--doctor`, for a server with these options.
    Doctor(Box<Options>),
    /// Send a signal to a running server.
    Signal(SignalRequest),
    /// Run a `store` subcommand, with the key of the Ringmesh store.
    Store(StoreCommand, Option<Encryption>),
}

/// A configuration that passed all checks.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The effective options.
    pub options: Options,
    /// The flags, which are applied again at each reload.
    pub flags: Flags,
    /// Warnings about the file, one line each, without a newline.
    pub warnings: Vec<String>,
    /// Notices to log at startup.
    pub notices: Vec<String>,
    /// `sha256:` and the hash of the parsed file.
    pub digest: Option<String>,
    /// The file, as named on the command line.
    pub config_file: Option<PathBuf>,
    environment: Environment,
    /// Whether a `cluster` block that has a host or routes, but no port, got the default port.
    /// `None` if there is no such block.
    default_port: Option<DefaultPort>,
}

impl Loaded {
    /// The warning to log if the server runs standalone in spite of its `cluster` block.
    ///
    /// That happens if the block has no port, and routes would need no credentials although clients
    /// do. The default port is then withheld.
    #[must_use]
    pub fn standalone_warning(&self) -> Option<&'static str> {
        (self.default_port == Some(DefaultPort::Withheld)).then_some(exposure::WITHHELD)
    }

    /// The warning about a route listener that is more open than the client listener, or that stays
    /// closed for that reason. For example, clients need credentials and routes do not. Also the
    /// warning about a route listener on the default port, which nats-server would not open.
    fn exposure(&self) -> Vec<&'static str> {
        let exposed = self.standalone_warning().or_else(|| exposure::warning(&self.options));
        let default_port = (self.default_port == Some(DefaultPort::Open)).then_some(
            "the cluster block has no port, so nats-server would run standalone, but Ringmesh \
             listens for routes on port 6222, and JetStream then waits for a cluster: set the \
             port, or remove the block",
        );
        exposed.into_iter().chain(default_port).collect()
    }

    /// Options that come from no file and no flag.
    #[must_use]
    pub(crate) fn with_options(options: Options) -> Self {
        Self {
            options,
            flags: Flags::default(),
            warnings: Vec::new(),
            notices: Vec::new(),
            digest: None,
            config_file: None,
            environment: Environment::default(),
            default_port: None,
        }
    }
}

/// Parses the arguments, starting with the program name, and loads the configuration file.
pub fn command_line(args: impl Iterator<Item = OsString>) -> Invocation {
    let mut args = args.map(|arg| arg.to_string_lossy().into_owned());
    let program = program_name(args.next().as_deref());
    let mut args: Vec<String> = args.collect();
    // The official image accepts the program's name before the flags, as in
    // `docker run nats nats-server -js`.
    if program == NATS_SERVER && args.first().is_some_and(|arg| arg == NATS_SERVER) {
        args.remove(0);
    }
    if let Some((_, rest)) = args.split_first().filter(|(word, _)| *word == "store") {
        return store(program, rest);
    }
    match flags::parse(program, &args) {
        CommandLine::Run { flags, config, check: is_check, warnings } => {
            let mut invocation = if is_check {
                let checked = check(program, &flags, config).map(Box::new);
                checked.map_or_else(|text| failed(program, &text), Invocation::Check)
            } else {
                run(program, &flags, config)
            };
            if let Invocation::Run(loaded) | Invocation::Check(loaded) = &mut invocation {
                loaded.warnings.extend(warnings);
            }
            invocation
        }
        CommandLine::Signal(request) => Invocation::Signal(request),
        // Client test suites run `nats-server -v`, and parse exactly nats-server's line.
        CommandLine::Version if program == NATS_SERVER => {
            printed(format!("{NATS_SERVER}: v{}\n", ringmesh_proto::info::COMPATIBLE_VERSION))
        }
        CommandLine::Version => Invocation::Version,
        CommandLine::Help => printed(flags::usage(program)),
        CommandLine::Print(stdout) => printed(stdout),
        CommandLine::Manual(manual) => Invocation::Manual(manual),
        CommandLine::Doctor(flags, config) => match run(program, &flags, config) {
            Invocation::Run(loaded) => Invocation::Doctor(Box::new(loaded.options)),
            failed => failed,
        },
        CommandLine::Failed(text) => failed(program, &text),
    }
}

/// Parses the arguments that follow `store`, and finds the encryption key.
fn store(program: &str, args: &[String]) -> Invocation {
    if !Feature::JetStream.is_built() {
        return failed(program, &Feature::JetStream.missing("`store`"));
    }
    let args = std::iter::once(format!("{program} store")).chain(args.iter().cloned());
    let matches = StoreCli::documented().try_get_matches_from(args);
    let StoreCli { command, config } = match matches.and_then(|it| StoreCli::from_arg_matches(&it))
    {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => {
            return Invocation::Exit { stdout: String::new(), stderr: error.to_string(), code: 2 };
        }
        // clap reports `--help` as an error too.
        Err(help) => return printed(help.to_string()),
    };
    // Without a configuration file, only the environment can provide the key.
    if config.is_none() {
        let key = std::env::var("JETSTREAM_KEY").ok().filter(|key| !key.is_empty());
        let encryption = key.map(|key| Encryption {
            algorithm: Algorithm::default(),
            key: key.into(),
            previous: None,
        });
        return Invocation::Store(command, encryption);
    }
    let invocation = run(program, &Flags::default(), config);
    let Invocation::Run(loaded) = invocation else { return invocation };
    Invocation::Store(command, loaded.options.jetstream.and_then(|jetstream| jetstream.encryption))
}

/// Loads the options for a server run.
fn run(program: &str, flags: &Flags, config: Option<String>) -> Invocation {
    let environment = this_machine(program == NATS_SERVER);
    let loaded = match config {
        Some(path) => read_file(&path, flags.credentials())
            .and_then(|file| finish_file(&path, file, flags, environment)),
        None => finish(Settings::default(), flags, environment),
    };
    match loaded {
        Ok(loaded) => Invocation::Run(Box::new(loaded)),
        Err(text) => failed(program, &text),
    }
}

/// `-t`: loads the options as a start does, and adds the warnings that only `-t` prints.
///
/// A warning that nats-server also has fails the check, as it does there. A warning that only
/// Ringmesh has does not, so that a deployment script that passes with nats-server passes with
/// Ringmesh too.
fn check(program: &str, flags: &Flags, config: Option<String>) -> Result<Loaded, String> {
    let path =
        config.ok_or("must specify [-c, --config] option to check configuration file syntax")?;
    let mut file = read_file(&path, flags.credentials())?;
    if !file.warnings().is_empty() {
        return Err(file.diagnostics());
    }
    let differences = std::mem::take(&mut file.reader.differences);
    let cluster = file.reader.cluster_position.take().map(|position| format!("{position}: "));
    let mut loaded = finish_file(&path, file, flags, this_machine(program == NATS_SERVER))?;
    loaded.warnings.extend(differences.iter().map(ToString::to_string));
    for text in loaded.exposure() {
        loaded.warnings.push(format!("{}warning: {text}", cluster.as_deref().unwrap_or_default()));
    }
    Ok(loaded)
}

/// Loads a configuration file as `-c` does, without any other flag.
///
/// # Errors
/// One line per problem, with its position in the file.
pub fn from_file(path: &str) -> Result<Loaded, String> {
    let file = read_file(path, Settings::default())?;
    finish_file(path, file, &Flags::default(), this_machine(false))
}

/// Loads the text of a configuration file. Includes are relative to the working directory. The
/// result cannot be reloaded, because it has no file.
///
/// # Errors
/// One line per problem, with its position in the text.
pub fn from_text(text: &str) -> Result<Loaded, String> {
    const PATH: &str = "<config>";
    let read_file = |path: &str| match path {
        PATH => Ok(text.as_bytes().to_vec()),
        included => syntax::parser::read_file(included),
    };
    let inputs = Inputs { read_file: &read_file, variable: &|name| std::env::var(name).ok() };
    let file = File { empty: None, ..read(PATH, &inputs, Settings::default())? };
    let loaded = finish_file(PATH, file, &Flags::default(), this_machine(false))?;
    Ok(Loaded { config_file: None, ..loaded })
}

fn this_machine(as_nats_server: bool) -> Environment {
    Environment { memory_bytes: memory::usable_bytes(), as_nats_server }
}

/// Loads a configuration from memory, without includes or environment variables.
///
/// # Errors
/// The text that the program would print on standard error.
pub fn load_text(text: &[u8]) -> Result<Loaded, String> {
    const PATH: &str = "text";
    let read_file = |path: &str| match path {
        PATH => Ok(text.to_vec()),
        other => Err(format!("open {other}: no such file or directory")),
    };
    let inputs = Inputs { read_file: &read_file, variable: &|_name| None };
    let file = read(PATH, &inputs, Settings::default())?;
    finish_file(PATH, file, &Flags::default(), Environment::default())
}

/// Applies the flags to a parsed file and validates the result.
fn finish_file(
    path: &str,
    file: File,
    flags: &Flags,
    environment: Environment,
) -> Result<Loaded, String> {
    if !file.reader.errors.is_empty() {
        return Err(file.diagnostics());
    }
    let mut warnings = file.warnings();
    warnings
        .extend(file.reader.ignored.iter().chain(&file.reader.suspicious).map(ToString::to_string));
    let mut loaded = finish(file.reader.settings, flags, environment)?;
    warnings.append(&mut loaded.warnings);
    Ok(Loaded {
        warnings,
        digest: Some(file.digest),
        config_file: Some(Path::new(path).to_path_buf()),
        ..loaded
    })
}

fn finish(
    mut settings: Settings,
    flags: &Flags,
    environment: Environment,
) -> Result<Loaded, String> {
    flags.apply(&mut settings)?;
    let mut notices = settings.cluster.notices(environment.as_nats_server);
    notices.extend(settings.operator.iter().flat_map(|operator| operator.notices.clone()));
    let needs_default_port = settings.cluster.needs_default_port();
    let options = settings.into_options(environment)?;
    // If the `cluster` block needed the default port and the options have no routes, validation has
    // withheld that port (see `standalone_warning`).
    let outcome = if options.has_routes() { DefaultPort::Open } else { DefaultPort::Withheld };
    let is_syslog_unused =
        options.log_file.is_some() && (options.syslog || options.remote_syslog.is_some());
    let warnings = [
        (is_syslog_unused, "syslog and remote_syslog are ignored: log_file takes precedence"),
        (
            options.admits_no_client(),
            "no user is listed, so no client can log in: add a user, or remove every empty \
             \"users\" to admit everybody",
        ),
    ];
    let warnings = warnings.into_iter().filter(|(applies, _)| *applies);
    Ok(Loaded {
        warnings: warnings.map(|(_, text)| format!("warning: {text}")).collect(),
        flags: flags.clone(),
        notices,
        environment,
        default_port: needs_default_port.then_some(outcome),
        ..Loaded::with_options(options)
    })
}

/// A file that could be parsed.
struct File {
    reader: keys::ConfigReader,
    digest: String,
    /// The warning for an empty file.
    empty: Option<String>,
}

fn read_file(path: &str, before: Settings) -> Result<File, String> {
    let inputs = Inputs {
        read_file: &syntax::parser::read_file,
        variable: &|name| std::env::var(name).ok(),
    };
    read(path, &inputs, before)
}

/// Parses a file, and reads its keys on top of the settings in `before`. Those are the credentials
/// from the flags, so that a conflict between them and the file's accounts is detected.
fn read(path: &str, inputs: &Inputs<'_>, before: Settings) -> Result<File, String> {
    let tree = syntax::parser::parse_file(path, inputs)?;
    let empty = tree.is_empty().then(|| format!("{path}: config has no values or is empty"));
    let digest = syntax::tree::digest(&tree);
    let mut reader = keys::read(tree, before);
    reader.load_jwts(inputs);
    Ok(File { reader, digest, empty })
}

impl File {
    fn warnings(&self) -> Vec<String> {
        let from_keys = self.reader.warnings.iter().map(ToString::to_string);
        self.empty.iter().cloned().chain(from_keys).collect()
    }

    /// All warnings, then all errors, each on a line with its newline.
    fn diagnostics(&self) -> String {
        let rest =
            self.reader.suspicious.iter().chain(&self.reader.errors).map(ToString::to_string);
        self.warnings().into_iter().chain(rest).map(|line| line + "\n").collect()
    }
}

fn failed(program: &str, text: &str) -> Invocation {
    Invocation::Exit { stdout: String::new(), stderr: format!("{program}: {text}\n"), code: 1 }
}

const fn printed(stdout: String) -> Invocation {
    Invocation::Exit { stdout, stderr: String::new(), code: 0 }
}

const NATS_SERVER: &str = "nats-server";

/// The program name for messages: `nats-server` if invoked under that name.
#[must_use]
pub fn program_name(arg: Option<&str>) -> &'static str {
    let name = arg.and_then(|arg| Path::new(arg).file_name());
    if name.is_some_and(|name| name == NATS_SERVER) { NATS_SERVER } else { "ringmesh" }
}
