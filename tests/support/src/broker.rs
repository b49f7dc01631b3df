//! A server process.

use std::ffi::{OsStr, OsString};
use std::io::BufReader;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;

use rustls::ClientConfig;
use serde_json::Value;

use crate::config::ConfigFile;
use crate::tls::secure;
use crate::websocket::WebSocket;
use crate::{Client, Kind, Log, TIMEOUT, credentials, http, poll, send_signal, wait_exit};

/// A listening socket of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listener {
    Client,
    Route,
    Leaf,
    Gateway,
    Mqtt,
    WebSocket,
    Monitor,
}

impl Listener {
    /// The text that precedes its address in the log.
    fn log_prefix(self) -> &'static str {
        match self {
            Self::Client => "Listening for client connections on ",
            Self::Route => "Listening for route connections on ",
            Self::Leaf => "Listening for leafnode connections on ",
            Self::Gateway => "Listening for gateways connections on ",
            Self::Mqtt => "Listening for MQTT clients on ",
            Self::WebSocket => "Listening for websocket clients on ",
            Self::Monitor => " monitor on ",
        }
    }
}

/// A running server. Dropping it kills the process, and prints its log if the test is failing.
pub struct Broker {
    child: Child,
    kind: Kind,
    log: Arc<Log>,
    args: Vec<OsString>,
    config: Option<ConfigFile>,
    /// The client port.
    pub port: u16,
}

impl Broker {
    /// Starts Ringmesh with client and monitoring listeners on loopback. It has one shard, or two
    /// in a full run.
    ///
    /// In `config`, `{dir}` expands to a temporary directory, and `{route}`, `{leaf}`, `{gateway}`,
    /// `{mqtt}` and `{websocket}` to reserved loopback addresses. The values include their quotes
    /// and are stable across reloads and restarts: `mqtt { listen: {mqtt} }`.
    #[track_caller]
    pub fn new(config: &str) -> Self {
        Self::with_args(Kind::unspecified(), config, &["-m", "-1"])
    }

    /// Like [`Self::new`], for a test that is about the work between two shards.
    #[track_caller]
    pub fn sharded(config: &str) -> Self {
        Self::with_args(Kind::SHARDED, config, &["-m", "-1"])
    }

    /// Like [`Self::new`], but returns the server's output if it refuses to start.
    pub fn try_new(config: &str) -> Result<Self, String> {
        Self::try_with_args(Kind::unspecified(), config, &["-m", "-1"])
    }

    /// Like [`Self::new`] for any kind of server, without the monitoring listener.
    #[track_caller]
    pub fn with_config(kind: Kind, config: &str) -> Self {
        Self::with_args(kind, config, &[])
    }

    /// Like [`Self::with_config`], with additional command-line arguments.
    #[track_caller]
    pub fn with_args(kind: Kind, config: &str, args: &[&str]) -> Self {
        expect_started(kind, Self::try_with_args(kind, config, args))
    }

    /// Like [`Self::with_args`], but returns the server's output if it refuses to start.
    pub fn try_with_args(kind: Kind, config: &str, args: &[&str]) -> Result<Self, String> {
        let config = ConfigFile::new(config);
        let path = config.path();
        let args = [&["-c", path.to_str().unwrap()], args].concat();
        let mut broker = Self::try_start_on(kind, -1, &args)?;
        broker.config = Some(config);
        Ok(broker)
    }

    /// Starts a server from command-line arguments alone.
    #[track_caller]
    pub fn start<S: AsRef<OsStr>>(kind: Kind, args: &[S]) -> Self {
        Self::start_on(kind, -1, args)
    }

    /// Like [`Self::start`] on a given client port.
    #[track_caller]
    pub fn start_on<S: AsRef<OsStr>>(kind: Kind, port: i32, args: &[S]) -> Self {
        expect_started(kind, Self::try_start_on(kind, port, args))
    }

    fn try_start_on<S: AsRef<OsStr>>(kind: Kind, port: i32, args: &[S]) -> Result<Self, String> {
        let mut command = kind.command();
        command.args(["-a", "127.0.0.1", "-p", &port.to_string()]).args(args);
        let mut broker = Self::spawn(kind, &mut command);
        broker.args = args.iter().map(OsString::from).collect();
        broker.await_ready()?;
        Ok(broker)
    }

    /// Spawns a prepared command; follow with [`Self::await_ready`].
    pub fn spawn(kind: Kind, command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let log = Log::follow(BufReader::new(child.stderr.take().unwrap()));
        Self { child, kind, log, args: Vec::new(), config: None, port: 0 }
    }

    /// Waits until the server accepts connections; returns the log if it exits instead.
    pub fn await_ready(&mut self) -> Result<(), String> {
        if !self.log.await_text("Server is ready") {
            return Err(self.log());
        }
        self.port = self.address(Listener::Client).rsplit(':').next().unwrap().parse().unwrap();
        Ok(())
    }

    /// Kills the process if it is running and starts another on the same configuration and
    /// directory. The log, the client port and the monitoring port are new.
    #[track_caller]
    pub fn restart(&mut self) {
        expect_started(self.kind, self.try_restart());
    }

    /// Like [`Self::restart`], but returns the server's output if it refuses to start.
    pub fn try_restart(&mut self) -> Result<(), String> {
        self.kill();
        // The kernel releases a dead process's io_uring listeners asynchronously.
        let started = poll(|| match Self::try_start_on(self.kind, -1, &self.args) {
            Err(log) if log.to_lowercase().contains("address already in use") => None,
            result => Some(result),
        });
        let mut next = started.expect("the listeners are never released")?;
        next.config = self.config.take();
        *self = next;
        Ok(())
    }

    /// Replaces the configuration, sends SIGHUP and waits until the reload has been applied.
    #[track_caller]
    pub fn reload(&self, config: &str) {
        self.try_reload(config).expect("the reload failed");
    }

    /// Like [`Self::reload`], but returns the new log lines if the server rejects the reload.
    pub fn try_reload(&self, config: &str) -> Result<(), String> {
        let offset = self.log().len();
        self.write_config(config);
        self.signal("HUP");
        let outcome = poll(|| {
            let log = self.log().split_off(offset);
            if log.contains("[INF] Reloaded server configuration (") {
                return Some(Ok(()));
            }
            log.contains("Failed to reload").then_some(Err(log))
        });
        outcome.expect("the reload timed out")
    }

    /// Replaces the configuration file without notifying the server.
    pub fn write_config(&self, config: &str) {
        self.config().write(config);
    }

    pub fn config_path(&self) -> PathBuf {
        self.config().path()
    }

    /// The value of `{dir}`.
    pub fn dir(&self) -> &Path {
        self.config().dir()
    }

    fn config(&self) -> &ConfigFile {
        self.config.as_ref().expect("not started from configuration text")
    }

    /// The client URL.
    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// The `host:port` of a listener, which must be configured.
    #[track_caller]
    pub fn address(&self, listener: Listener) -> String {
        self.await_log(listener.log_prefix());
        let log = self.log();
        let (_, rest) = log.split_once(listener.log_prefix()).unwrap();
        let url = rest.split_whitespace().next().unwrap();
        url.rsplit("://").next().unwrap().replace("0.0.0.0", "127.0.0.1")
    }

    pub fn monitor_address(&self) -> String {
        self.address(Listener::Monitor)
    }

    /// Opens a TCP connection with a read timeout.
    #[track_caller]
    pub fn dial(&self, listener: Listener) -> TcpStream {
        let stream = TcpStream::connect(self.address(listener)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    }

    /// Connects and reads INFO, but does not send CONNECT.
    #[track_caller]
    pub fn connect(&self, listener: Listener) -> Client {
        let stream = self.dial(listener);
        match listener {
            Listener::WebSocket => Client::new(WebSocket::connect(stream, "")).read_info(),
            _ => Client::new(stream).read_info(),
        }
    }

    /// Like [`Self::connect`] over TLS, which follows INFO except on the WebSocket listener.
    #[track_caller]
    pub fn connect_tls(&self, listener: Listener, tls: &Arc<ClientConfig>) -> Client {
        if listener == Listener::WebSocket {
            let stream = WebSocket::connect(secure(self.dial(listener), tls), "");
            return Client::new(stream).read_info();
        }
        self.connect(listener).start_tls(tls)
    }

    /// An anonymous client.
    #[track_caller]
    pub fn client(&self) -> Client {
        self.client_with("")
    }

    /// A client authenticated by password.
    #[track_caller]
    pub fn login(&self, user: &str, password: &str) -> Client {
        self.client_with(&credentials(user, password))
    }

    /// A client with additional CONNECT fields; see [`Client::handshake`].
    #[track_caller]
    pub fn client_with(&self, fields: &str) -> Client {
        Client::login(self.dial(Listener::Client), fields)
    }

    /// A client that negotiates nothing but `fields`: no headers and no asynchronous INFO.
    #[track_caller]
    pub fn bare_client(&self, fields: &str) -> Client {
        let mut client = self.connect(Listener::Client);
        let comma = if fields.is_empty() { "" } else { "," };
        let response = client.exchange(&format!("CONNECT {{\"verbose\":false{comma}{fields}}}"));
        assert_eq!(response, "", "{fields}");
        client
    }

    /// A leaf node connection; see [`Client::leaf_handshake`].
    #[track_caller]
    pub fn leaf(&self, fields: &str) -> Client {
        self.connect(Listener::Leaf).leaf_handshake(fields).unwrap()
    }

    /// The response of a monitoring endpoint, such as `/varz`.
    #[track_caller]
    pub fn monitor(&self, path: &str) -> Value {
        http::get(self.dial(Listener::Monitor), path).expect("no JSON response")
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Resident set size in bytes.
    pub fn rss(&self) -> u64 {
        self.memory("VmRSS:")
    }

    /// Peak resident set size in bytes.
    pub fn peak_rss(&self) -> u64 {
        self.memory("VmHWM:")
    }

    fn memory(&self, field: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let (_, rest) = status.split_once(field).expect("the server has exited");
        rest.split_whitespace().next().unwrap().parse::<u64>().unwrap() * 1024
    }

    /// Everything logged so far.
    pub fn log(&self) -> String {
        self.log.text()
    }

    /// Waits until the log contains `text`.
    #[track_caller]
    pub fn await_log(&self, text: &str) {
        assert!(self.log.await_text(text), "{}: no {text:?} in the log", self.kind);
    }

    /// Sends a signal by name (`TERM`, `HUP`).
    pub fn signal(&self, name: &str) {
        send_signal(self.pid(), name);
    }

    /// Waits for the process to exit.
    #[track_caller]
    pub fn wait_exit(&mut self) -> ExitStatus {
        wait_exit(&mut self.child).expect("the server does not exit")
    }

    /// Shuts the server down gracefully.
    #[track_caller]
    pub fn stop(&mut self) -> ExitStatus {
        self.signal("TERM");
        self.wait_exit()
    }

    /// Simulates a crash with SIGKILL.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[track_caller]
fn expect_started<T>(kind: Kind, result: Result<T, String>) -> T {
    match result {
        Ok(started) => started,
        Err(log) => panic!("{kind} failed to start:\n{log}"),
    }
}

impl Drop for Broker {
    #[expect(clippy::print_stderr, reason = "a failed test shows the log")]
    fn drop(&mut self) {
        const TAIL_LINES: usize = 200;
        self.kill();
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<_> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n");
            eprintln!("--- log of {} on port {} ---\n{tail}", self.kind, self.port);
        }
    }
}
