//! Command-line parsing, compatible with Go's `flag` package.
//!
//! `-p 1`, `--p 1`, `-p=1` and `--p=1` are equivalent. A boolean takes a value only after `=`, and
//! parsing stops at the first positional argument. [`parse`] normalises arguments to `--name=value`
//! and reports Go's errors before it passes them to clap.

use clap::{Arg, ArgMatches, Command};

use super::cluster::route_url::{RouteUrl, Url};
use super::cluster::settings::ClusterSettings;
use super::io::Io;
use super::options::{BusyPoll, Shards};
use super::settings::Settings;
use super::signal::SignalRequest;
use super::syntax::duration::quote;
use super::tls::TlsFlags;

/// Command-line settings. They override the file at startup and on every reload.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Flags {
    host: Option<String>,
    port: Option<i64>,
    server_name: Option<String>,
    client_advertise: Option<String>,
    debug: Option<bool>,
    trace: Option<bool>,
    trace_verbose: Option<bool>,
    logtime: Option<bool>,
    logtime_utc: Option<bool>,
    user: Option<String>,
    password: Option<String>,
    token: Option<String>,
    http_port: Option<i64>,
    https_port: Option<i64>,
    pid_file: Option<String>,
    ports_file_dir: Option<String>,
    log_file: Option<String>,
    log_size_limit: Option<i64>,
    max_traced_msg_len: Option<i64>,
    shards: Option<Shards>,
    busy_poll: Option<BusyPoll>,
    io: Option<Io>,
    routes: Option<String>,
    cluster_listen: Option<String>,
    cluster_name: Option<String>,
    cluster_advertise: Option<String>,
    no_advertise: Option<bool>,
    connect_retries: Option<i64>,
    jetstream: Option<bool>,
    store_dir: Option<String>,
    tls: Option<bool>,
    tls_verify: Option<bool>,
    tls_cert: Option<String>,
    tls_key: Option<String>,
    tls_ca_cert: Option<String>,
}

impl Flags {
    /// Initial settings for parsing the file, so that conflicts between credential flags and
    /// accounts are detected.
    pub(super) fn credentials(&self) -> Settings {
        Settings {
            user: self.user.clone(),
            password: self.password.clone(),
            token: self.token.clone(),
            ..Settings::default()
        }
    }

    /// Overrides the file's settings.
    pub(super) fn apply(&self, settings: &mut Settings) -> Result<(), String> {
        over(&mut settings.host, &self.host);
        over(&mut settings.port, &self.port);
        over(&mut settings.server_name, &self.server_name);
        over(&mut settings.client_advertise, &self.client_advertise);
        over(&mut settings.debug, &self.debug);
        over(&mut settings.trace, &self.trace);
        over(&mut settings.trace_verbose, &self.trace_verbose);
        over(&mut settings.logtime, &self.logtime);
        over(&mut settings.logtime_utc, &self.logtime_utc);
        over(&mut settings.user, &self.user);
        over(&mut settings.password, &self.password);
        over(&mut settings.token, &self.token);
        over(&mut settings.http_port, &self.http_port);
        over(&mut settings.https_port, &self.https_port);
        over(&mut settings.pid_file, &self.pid_file);
        over(&mut settings.ports_file_dir, &self.ports_file_dir);
        over(&mut settings.log_file, &self.log_file);
        over(&mut settings.log_size_limit, &self.log_size_limit);
        over(&mut settings.max_traced_msg_len, &self.max_traced_msg_len);
        over(&mut settings.shards, &self.shards);
        over(&mut settings.busy_poll, &self.busy_poll);
        over(&mut settings.io, &self.io);
        over(&mut settings.jetstream.enabled, &self.jetstream);
        over(&mut settings.jetstream.store_dir, &self.store_dir);
        self.apply_tls(settings)?;
        self.apply_to_cluster(&mut settings.cluster)
    }

    /// `--tls=false` overrides every other TLS setting.
    fn apply_tls(&self, settings: &mut Settings) -> Result<(), String> {
        if self.tls == Some(false) {
            settings.tls = None;
            return Ok(());
        }
        let flags = TlsFlags {
            cert_file: self.tls_cert.as_deref(),
            key_file: self.tls_key.as_deref(),
            ca_file: self.tls_ca_cert.as_deref(),
            verify: self.tls_verify,
        };
        if flags.is_any() || (self.tls == Some(true) && settings.tls.is_none()) {
            settings.tls = Some(flags.over(settings.tls.take())?);
        }
        Ok(())
    }

    fn apply_to_cluster(&self, cluster: &mut ClusterSettings) -> Result<(), String> {
        over(&mut cluster.name, &self.cluster_name);
        over(&mut cluster.advertise, &self.cluster_advertise);
        over(&mut cluster.no_advertise, &self.no_advertise);
        over(&mut cluster.connect_retries, &self.connect_retries);
        if let Some(text) = &self.cluster_listen {
            cluster_listen(text, cluster)?;
        }
        if let Some(text) = &self.routes {
            let routes = routes(text)?;
            if !routes.is_empty() && !cluster.listens() && !cluster.off {
                return Err("solicited routes require cluster capabilities, e.g. --cluster".into());
            }
            cluster.routes = Some(routes);
        }
        Ok(())
    }

    fn from_matches(matches: &ArgMatches) -> Self {
        let text = |name: &str| matches.get_one::<String>(name).cloned();
        let number = |name: &str| text(name).and_then(|text| go_integer(&text).ok());
        let boolean = |name: &str| text(name).and_then(|text| go_bool(&text));
        let mut flags = Self {
            host: text("addr"),
            port: number("port"),
            server_name: text("server_name"),
            client_advertise: text("client_advertise"),
            debug: boolean("debug"),
            trace: boolean("trace"),
            trace_verbose: None,
            logtime: boolean("logtime"),
            logtime_utc: boolean("logtime_utc"),
            user: text("user"),
            password: text("pass"),
            token: text("auth"),
            http_port: number("http_port"),
            https_port: number("https_port"),
            pid_file: text("pid"),
            ports_file_dir: text("ports_file_dir"),
            log_file: text("log"),
            log_size_limit: number("log_size_limit"),
            max_traced_msg_len: number("max_traced_msg_len"),
            shards: text("shards").and_then(|text| Shards::parse(&text).ok()),
            busy_poll: text("busy_poll").and_then(|text| BusyPoll::parse(&text).ok()),
            io: text("io").and_then(|text| Io::parse(&text).ok()),
            routes: text("routes"),
            cluster_listen: text("cluster_listen"),
            cluster_name: text("cluster_name"),
            cluster_advertise: text("cluster_advertise"),
            no_advertise: boolean("no_advertise"),
            connect_retries: number("connect_retries"),
            jetstream: boolean("jetstream"),
            store_dir: text("store_dir"),
            tls: boolean("tls"),
            tls_verify: boolean("tlsverify"),
            tls_cert: text("tlscert"),
            tls_key: text("tlskey"),
            tls_ca_cert: text("tlscacert"),
        };
        // The combined flags win over the single ones, in Go's order: by name.
        if let Some(on) = boolean("DV") {
            (flags.debug, flags.trace) = (Some(on), Some(on));
        }
        if let Some(on) = boolean("DVV") {
            (flags.debug, flags.trace, flags.trace_verbose) = (Some(on), Some(on), Some(on));
        }
        if let Some(on) = boolean("VV") {
            (flags.trace, flags.trace_verbose) = (Some(on), Some(on));
        }
        flags
    }
}

fn over<T: Clone>(slot: &mut Option<T>, value: &Option<T>) {
    if value.is_some() {
        slot.clone_from(value);
    }
}

/// Applies `--cluster`. The URL replaces the listen address and the route credentials, even if it
/// has none. An empty value disables clustering.
fn cluster_listen(text: &str, cluster: &mut ClusterSettings) -> Result<(), String> {
    if text.is_empty() {
        cluster.off = true;
        return Ok(());
    }
    // Port -1 (ephemeral) is not valid in a URL, so handle it separately.
    let any_port = text.strip_suffix(":-1");
    let url = Url::parse(&any_port.map_or_else(|| text.to_owned(), |text| format!("{text}:0")))?;
    let (host, port) = url.host_and_port()?;
    cluster.host = Some(host.to_owned());
    cluster.port = Some(match any_port {
        Some(_) => -1,
        None => port.parse().map_err(|_| format!("invalid port {} in {text}", quote(port)))?,
    });
    match (url.user, url.password) {
        (Some(_), None) => return Err("expected cluster password to be set".into()),
        (user, password) => (cluster.user, cluster.password) = (user, password),
    }
    Ok(())
}

/// Parses the comma-separated URLs of `--routes`.
fn routes(text: &str) -> Result<Vec<RouteUrl>, String> {
    let mut routes: Vec<RouteUrl> = Vec::new();
    for url in text.split(',').filter(|_| !text.is_empty()) {
        let route = RouteUrl::parse(url).map_err(|error| error.describe(url))?;
        if !routes.contains(&route) {
            routes.push(route);
        }
    }
    Ok(routes)
}

/// The parsed command line.
#[derive(Debug, PartialEq)]
pub(super) enum CommandLine {
    /// Start, or with `check` only read the file.
    Run { flags: Box<Flags>, config: Option<String>, check: bool },
    /// `--signal`.
    Signal(SignalRequest),
    /// `--version`.
    Version,
    /// `--help`.
    Help,
    /// `--help_tls`.
    HelpTls,
    /// `--doctor`.
    Doctor,
    /// A flag syntax error: print it with the usage and exit with 0, as nats-server does.
    UsageError(String),
    /// Any other error: print it and exit with 1.
    Failed(String),
}

/// Reads the arguments without the program's name.
pub(super) fn parse(args: &[String]) -> CommandLine {
    let normal = match normalise(args) {
        Ok(normal) => normal,
        Err(text) => return CommandLine::UsageError(text),
    };
    let matches = match command().try_get_matches_from(&normal.flags) {
        Ok(matches) => matches,
        Err(error) => return CommandLine::UsageError(error.to_string().trim_end().to_owned()),
    };
    let is_set = |name: &str| {
        matches.get_one::<String>(name).is_some_and(|text| go_bool(text) == Some(true))
    };
    if is_set("version") {
        return CommandLine::Version;
    }
    if is_set("help") {
        return CommandLine::Help;
    }
    if is_set("help_tls") {
        return CommandLine::HelpTls;
    }
    if is_set("doctor") {
        return CommandLine::Doctor;
    }
    match normal.word.as_deref().map(str::to_lowercase).as_deref() {
        Some("version") => return CommandLine::Version,
        Some("help") => return CommandLine::Help,
        Some(_) => {
            let word = normal.word.unwrap_or_default();
            return CommandLine::Failed(format!("unrecognized command: {}", quote(&word)));
        }
        None => {}
    }
    if let Some(refusal) = refused(&matches) {
        return CommandLine::Failed(refusal);
    }
    if let Some(signal) = matches.get_one::<String>("signal").filter(|text| !text.is_empty()) {
        return match SignalRequest::parse(signal) {
            Ok(request) => CommandLine::Signal(request),
            Err(text) => CommandLine::Failed(text),
        };
    }
    CommandLine::Run {
        flags: Box::new(Flags::from_matches(&matches)),
        config: matches.get_one::<String>("config").filter(|path| !path.is_empty()).cloned(),
        check: is_set("t"),
    }
}

/// The error for the first flag that enables an unsupported feature.
fn refused(matches: &ArgMatches) -> Option<String> {
    FLAGS.iter().find_map(|flag| {
        let remedy = flag.not_yet?;
        let value = matches.get_one::<String>(flag.id())?;
        let off = match flag.kind {
            Kind::Bool => go_bool(value) == Some(false),
            Kind::Integer => go_integer(value) == Ok(0),
            Kind::Text | Kind::Shards | Kind::BusyPoll | Kind::Io => value.is_empty(),
        };
        (!off).then(|| format!("flag -{} is not supported yet: {remedy}", flag.id()))
    })
}

/// Normalised arguments.
struct Normalised {
    /// The program name, then `--name=value` for each flag.
    flags: Vec<String>,
    /// The first positional argument.
    word: Option<String>,
}

fn normalise(args: &[String]) -> Result<Normalised, String> {
    let mut flags = vec![String::from("server")];
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let Some(name) = arg.strip_prefix('-').filter(|name| !name.is_empty()) else {
            return Ok(Normalised { flags, word: Some(arg.clone()) });
        };
        if name == "-" {
            break;
        }
        let name = name.strip_prefix('-').unwrap_or(name);
        if name.is_empty() || name.starts_with(['-', '=']) {
            return Err(format!("bad flag syntax: {arg}"));
        }
        let (name, value) = match name.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (name, None),
        };
        let flag = FLAGS
            .iter()
            .find(|flag| flag.names.contains(&name))
            .ok_or_else(|| format!("flag provided but not defined: -{name}"))?;
        let value = match (value, flag.kind) {
            (Some(value), _) => value,
            (None, Kind::Bool) => "true",
            (None, _) => {
                args.next().ok_or_else(|| format!("flag needs an argument: -{name}"))?.as_str()
            }
        };
        flag.kind.check(name, value)?;
        flags.push(format!("--{}={value}", flag.id()));
    }
    Ok(Normalised { flags, word: args.next().cloned() })
}

/// The kind of value that a flag takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Bool,
    Integer,
    Text,
    Shards,
    BusyPoll,
    Io,
}

impl Kind {
    /// Type-checks a value, with Go's error messages.
    fn check(self, name: &str, value: &str) -> Result<(), String> {
        let wrong =
            |why: String| Err(format!("invalid value {} for flag -{name}: {why}", quote(value)));
        match self {
            Self::Bool if go_bool(value).is_none() => {
                Err(format!("invalid boolean value {} for -{name}: parse error", quote(value)))
            }
            Self::Bool | Self::Text => Ok(()),
            Self::Integer => go_integer(value).map(drop).or_else(|why| wrong(why.into())),
            Self::Shards => Shards::parse(value).map(drop).or_else(wrong),
            Self::BusyPoll => BusyPoll::parse(value).map(drop).or_else(wrong),
            Self::Io => Io::parse(value).map(drop).or_else(wrong),
        }
    }
}

fn go_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Some(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Some(false),
        _ => None,
    }
}

/// An integer as Go reads it: also `0x1f`, `0o17`, `017`, `0b1`, and `1_000`.
fn go_integer(text: &str) -> Result<i64, &'static str> {
    let (sign, digits) = match text.strip_prefix(['-', '+']) {
        Some(digits) => (if text.starts_with('-') { "-" } else { "" }, digits),
        None => ("", text),
    };
    let lower = digits.to_ascii_lowercase();
    let (radix, digits) = match lower.get(..2) {
        Some("0x") => (16, &lower[2..]),
        Some("0o") => (8, &lower[2..]),
        Some("0b") => (2, &lower[2..]),
        _ if lower.len() > 1 && lower.starts_with('0') => (8, &lower[1..]),
        _ => (10, lower.as_str()),
    };
    // An underscore may also follow the prefix.
    let digits = if radix == 10 { digits } else { digits.strip_prefix('_').unwrap_or(digits) };
    let bare = digits.replace('_', "");
    if bare.is_empty() || bare.starts_with(['-', '+']) || (bare != digits && !evenly_spaced(digits))
    {
        return Err("parse error");
    }
    i64::from_str_radix(&format!("{sign}{bare}"), radix).map_err(|error| match error.kind() {
        std::num::IntErrorKind::PosOverflow | std::num::IntErrorKind::NegOverflow => {
            "value out of range"
        }
        _ => "parse error",
    })
}

/// Whether underscores appear only between digits.
fn evenly_spaced(digits: &str) -> bool {
    !digits.starts_with('_') && !digits.ends_with('_') && !digits.contains("__")
}

pub(super) struct Flag {
    names: &'static [&'static str],
    kind: Kind,
    /// The remedy, if the flag is unsupported.
    not_yet: Option<&'static str>,
}

impl Flag {
    /// Whether the flag is supported.
    #[cfg(test)]
    pub(super) const fn is_supported(&self) -> bool {
        self.not_yet.is_none()
    }

    /// The canonical name, which is listed last.
    pub(super) fn id(&self) -> &'static str {
        self.names[self.names.len() - 1]
    }
}

const fn flag(names: &'static [&'static str], kind: Kind) -> Flag {
    Flag { names, kind, not_yet: None }
}

const fn not_yet(names: &'static [&'static str], kind: Kind, remedy: &'static str) -> Flag {
    Flag { names, kind, not_yet: Some(remedy) }
}

pub(super) const FLAGS: &[Flag] = &[
    flag(&["a", "net", "addr"], Kind::Text),
    flag(&["p", "port"], Kind::Integer),
    flag(&["n", "name", "server_name"], Kind::Text),
    flag(&["P", "pid"], Kind::Text),
    flag(&["m", "http_port"], Kind::Integer),
    flag(&["c", "config"], Kind::Text),
    flag(&["t"], Kind::Bool),
    flag(&["sl", "signal"], Kind::Text),
    flag(&["client_advertise"], Kind::Text),
    flag(&["ports_file_dir"], Kind::Text),
    flag(&["l", "log"], Kind::Text),
    flag(&["T", "logtime"], Kind::Bool),
    flag(&["logtime_utc"], Kind::Bool),
    flag(&["D", "debug"], Kind::Bool),
    flag(&["V", "trace"], Kind::Bool),
    flag(&["VV"], Kind::Bool),
    flag(&["DV"], Kind::Bool),
    flag(&["DVV"], Kind::Bool),
    flag(&["log_size_limit"], Kind::Integer),
    flag(&["max_traced_msg_len"], Kind::Integer),
    flag(&["user"], Kind::Text),
    flag(&["pass"], Kind::Text),
    flag(&["auth"], Kind::Text),
    flag(&["h", "help"], Kind::Bool),
    flag(&["v", "version"], Kind::Bool),
    flag(&["help_tls"], Kind::Bool),
    flag(&["shards"], Kind::Shards),
    flag(&["busy_poll"], Kind::BusyPoll),
    flag(&["io"], Kind::Io),
    flag(&["doctor"], Kind::Bool),
    flag(&["routes"], Kind::Text),
    flag(&["cluster", "cluster_listen"], Kind::Text),
    flag(&["cluster_name"], Kind::Text),
    flag(&["cluster_advertise"], Kind::Text),
    flag(&["no_advertise"], Kind::Bool),
    flag(&["connect_retries"], Kind::Integer),
    flag(&["js", "jetstream"], Kind::Bool),
    flag(&["sd", "store_dir"], Kind::Text),
    flag(&["ms", "https_port"], Kind::Integer),
    not_yet(&["s", "syslog"], Kind::Bool, "use -l, or let the service manager collect the log"),
    not_yet(&["r", "remote_syslog"], Kind::Text, "use -l, or let the service manager collect it"),
    flag(&["tls"], Kind::Bool),
    flag(&["tlsverify"], Kind::Bool),
    flag(&["tlscert"], Kind::Text),
    flag(&["tlskey"], Kind::Text),
    flag(&["tlscacert"], Kind::Text),
    not_yet(&["profile"], Kind::Integer, "leave it out, and use perf"),
];

/// The clap command: long names only, and the last occurrence wins.
fn command() -> Command {
    let arg = |flag: &'static Flag| Arg::new(flag.id()).long(flag.id()).allow_hyphen_values(true);
    Command::new("server")
        .disable_help_flag(true)
        .disable_version_flag(true)
        .args_override_self(true)
        .args(FLAGS.iter().map(arg))
}

/// The usage text for a program of that name.
pub(super) fn usage(program: &str) -> String {
    format!("\nUsage: {program} [options]\n{USAGE}")
}

/// The text that `--help_tls` shows.
pub(super) const TLS_HELP: &str = r#"
TLS between servers is specified in the cluster section of a configuration file:

    cluster {
        tls {
            cert_file: "./certs/server-cert.pem"
            key_file:  "./certs/server-key.pem"
            ca_file:   "./certs/ca.pem"
            verify:    true
            timeout:   2
        }
    }

TLS for clients is specified by the flags --tlscert and --tlskey, or by a top-level tls block,
which also accepts these options:

    tls {
        cert_file: "./certs/server-cert.pem"
        key_file:  "./certs/server-key.pem"
        verify_and_map: true        # map client certificates to users
        handshake_first: auto       # allow the TLS handshake before INFO
        min_version: "1.3"
        connection_rate_limit: 500  # handshakes per second
    }

"#;

const USAGE: &str = "
Server:
    -a, --addr, --net <host>         Listen on this address (default: 0.0.0.0)
    -p, --port <port>                Listen on this port (default: 4222, -1: any free one)
    -n, --name, --server_name <name> Name of this server (default: its id)
    -P, --pid <file>                 Write the process id to this file
    -m, --http_port <port>           Serve monitoring by HTTP on this port
    -c, --config <file>              Read this configuration file
    -t                               Check the configuration file and exit
    -sl,--signal <signal>[=<pid>]    Signal a running server: ldm, stop, quit, term, reopen, reload;
                                     <pid> is a number, a file that holds it, or a prefix and '*'
        --client_advertise <address> Address to advertise to clients
        --ports_file_dir <dir>       Write <program>_<pid>.ports into this directory
        --shards <auto|n>            Number of event loop threads, 1 to 64 (default: auto)
        --busy_poll <when>           Spin before sleeping: auto, off, always or a duration
                                     (default: auto)
        --io <auto|uring|epoll>      I/O backend (default: io_uring if available)
        --doctor                     Check kernel support and system limits, then exit

Logging:
    -l, --log <file>                 Log to this file (default: standard error)
    -T, --logtime                    Begin log lines with the time (default: true)
        --logtime_utc                In UTC, not in local time
    -D, --debug                      Enable debug logging
    -V, --trace                      Log every protocol line
    -VV                              Like -V, including system account traffic
    -DV, -DVV                        -D with -V, -D with -VV
        --log_size_limit <bytes>     Rotate the log file above this size
        --max_traced_msg_len <bytes> Truncate traced messages to this length

Authorization:
        --user <user>                User required of clients
        --pass <password>            Password required of clients
        --auth <token>               Token required of clients

TLS:
        --tls                        Clients must use TLS; with =false they must not
        --tlscert <file>             The server's certificate
        --tlskey <file>              The certificate's private key
        --tlsverify                  Require client certificates
        --tlscacert <file>           CA for verifying client certificates

Cluster:
        --routes <url,...>           Servers to connect to: nats://[user:password@]host:port
        --cluster, --cluster_listen <url>
                                     Accept routes at nats://[user:password@]host:port
                                     (port -1: any free one); empty: no cluster
        --cluster_name <name>        Name of the cluster (default: a generated one)
        --cluster_advertise <address>
                                     Address to advertise to servers: host, host:port or URL
        --no_advertise               Do not advertise other servers to clients
        --connect_retries <n>        Connection retries for discovered routes
                                     (default: 0)

JetStream:
    -js, --jetstream                 Enable JetStream
    -sd, --store_dir <dir>           Storage directory (default: nats in the
                                     directory for temporary files)

Common:
    -h, --help                       Show this message
    -v, --version                    Show the version
        --help_tls                   Show how TLS is configured
";
