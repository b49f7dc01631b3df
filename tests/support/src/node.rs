//! A cluster member: its configuration and its process.

use std::ffi::OsString;
use std::fmt::Write;
use std::net::TcpStream;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use serde_json::Value;

use crate::config::ConfigFile;
use crate::http;
use crate::netns::Namespace;
use crate::ports::Port;
use crate::{Broker, Kind};

/// The configuration of a node.
#[derive(Clone)]
pub struct NodePlan {
    /// The server implementation.
    pub kind: Kind,
    /// Another build of that implementation, such as an earlier release.
    pub binary: Option<PathBuf>,
    /// Whether it has a monitoring port.
    pub is_monitored: bool,
    /// `server_name`.
    pub name: String,
    /// The cluster name; `None` lets the server generate one.
    pub cluster_name: Option<String>,
    /// The routes it dials; `{0}` stands for the cluster address of the first node, and `{0.port}`
    /// for its port.
    pub routes: Vec<String>,
    /// `pool_size`; `None` omits it.
    pub pool_size: Option<i32>,
    /// Pinned accounts, in addition to the system account.
    pub accounts: Vec<String>,
    /// More lines for `cluster {}`.
    pub cluster: String,
    /// More lines for the top level.
    pub top: String,
    /// `None` runs it on loopback.
    pub home: Option<Host>,
}

/// A network namespace and the node's address in it.
#[derive(Clone)]
pub struct Host {
    pub space: Arc<Namespace>,
    pub address: String,
}

impl NodePlan {
    pub fn host(&self) -> &str {
        self.home.as_ref().map_or("127.0.0.1", |home| &home.address)
    }

    /// The effective route pool size; `None` if pooling is disabled.
    pub fn pool(&self) -> Option<usize> {
        match (self.kind, self.pool_size) {
            (_, None | Some(0)) => Some(3),
            (kind, Some(-1)) if kind != Kind::NatsServer => Some(3),
            (_, Some(size)) => usize::try_from(size).ok(),
        }
    }

    fn configuration(&self, ports: &Ports, addresses: &[String]) -> String {
        let host = self.host();
        let routes: Vec<_> = self.routes.iter().map(|route| resolve(route, addresses)).collect();
        let mut text = String::new();
        let mut line = |line: String| writeln!(text, "{line}").unwrap();
        line(format!("server_name: {:?}", self.name));
        line(format!("listen: \"{host}:{}\"", ports.client.number));
        if self.is_monitored {
            line(format!("http: \"{host}:{}\"", ports.monitor.number));
        }
        line(self.top.clone());
        line("cluster {".to_owned());
        if let Some(name) = &self.cluster_name {
            line(format!("name: {name:?}"));
        }
        line(format!("listen: \"{host}:{}\"", ports.cluster.number));
        if let Some(size) = self.pool_size {
            line(format!("pool_size: {size}"));
        }
        if !self.accounts.is_empty() {
            line(format!("accounts: {:?}", self.accounts));
        }
        line(format!("routes: {routes:?}"));
        line(resolve(&self.cluster, addresses));
        line("}".to_owned());
        text
    }
}

fn resolve(text: &str, addresses: &[String]) -> String {
    addresses.iter().enumerate().fold(text.to_owned(), |text, (index, address)| {
        let (_, port) = address.rsplit_once(':').expect("a port");
        text.replace(&format!("{{{index}}}"), address).replace(&format!("{{{index}.port}}"), port)
    })
}

/// A node's ports.
pub struct Ports {
    pub client: Port,
    pub cluster: Port,
    monitor: Port,
}

impl Ports {
    pub fn reserve() -> Self {
        Self { client: Port::reserve(), cluster: Port::reserve(), monitor: Port::reserve() }
    }
}

/// A cluster member. Dereferences to its process, which must be running.
pub struct Node {
    pub plan: NodePlan,
    pub ports: Ports,
    /// Environment variables for the next start.
    pub environment: Vec<(&'static str, String)>,
    process: Option<Broker>,
    config: ConfigFile,
    previous_logs: String,
}

impl Deref for Node {
    type Target = Broker;

    fn deref(&self) -> &Broker {
        self.process.as_ref().expect("the node is not running")
    }
}

impl Node {
    pub(crate) fn new(plan: NodePlan, ports: Ports, addresses: &[String]) -> Self {
        let config = ConfigFile::new(&plan.configuration(&ports, addresses));
        Self {
            plan,
            ports,
            environment: Vec::new(),
            process: None,
            config,
            previous_logs: String::new(),
        }
    }

    /// Replaces the configuration file, for the next reload or restart.
    pub fn rewrite(&mut self, plan: NodePlan, addresses: &[String]) {
        self.config.write(&plan.configuration(&self.ports, addresses));
        self.plan = plan;
    }

    /// The value of `{dir}`.
    pub fn dir(&self) -> &Path {
        self.config.dir()
    }

    /// Starts the process without waiting for it.
    pub fn spawn(&mut self) {
        self.kill();
        let kind = self.plan.kind;
        let command = kind.command_of(self.plan.binary.clone().unwrap_or_else(|| kind.binary()));
        let mut command = match &self.plan.home {
            Some(home) => inside(&home.space, &command),
            None => command,
        };
        command.arg("-D").arg("-c").arg(self.config.path());
        command.envs(self.environment.iter().cloned());
        self.process = Some(Broker::spawn(self.plan.kind, &mut command));
    }

    /// See [`Broker::await_ready`].
    pub fn await_ready(&mut self) -> Result<(), String> {
        self.process.as_mut().expect("the node is not running").await_ready()
    }

    /// The logs of all its processes, past and present.
    pub fn log(&self) -> String {
        let current = self.process.as_ref().map(Broker::log).unwrap_or_default();
        format!("{}{current}", self.previous_logs)
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Waits for the process to exit.
    #[track_caller]
    pub fn wait_exit(&mut self) {
        self.process.as_mut().expect("the node is not running").wait_exit();
        self.kill();
    }

    /// Simulates a crash with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill();
            self.previous_logs.push_str(&process.log());
        }
    }

    /// Connects to a port from inside the node's namespace.
    pub fn dial_port(&self, port: u16) -> Option<TcpStream> {
        let host = self.plan.host();
        let dial = || TcpStream::connect((host, port)).ok();
        match &self.plan.home {
            Some(home) => home.space.enter(dial),
            None => dial(),
        }
    }

    /// The response of a monitoring endpoint; `None` if the node is down.
    pub fn try_monitor(&self, path: &str) -> Option<Value> {
        http::get(self.dial_port(self.ports.monitor.number)?, path)
    }

    /// The sum of a counter over all shards.
    #[track_caller]
    pub fn counter(&self, name: &str) -> u64 {
        let stream = self.dial_port(self.ports.monitor.number).expect("monitoring listens");
        let text = http::text(stream, "/metrics").expect("/metrics responds");
        let text = String::from_utf8(text).unwrap();
        let name = format!("ringmesh_{name}_total{{");
        let samples = text.lines().filter(|line| line.starts_with(&name));
        samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    }
}

impl Drop for Node {
    #[expect(clippy::print_stderr, reason = "a failed test shows the logs")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("=== node {} ===\n{}", self.plan.name, self.previous_logs);
        }
    }
}

/// Wraps a command in `ip netns exec`, which keeps the pid.
fn inside(space: &Namespace, command: &Command) -> Command {
    let mut wrapped = Command::new("ip");
    wrapped.args(["netns", "exec", space.name()]).stdin(Stdio::null());
    let args: Vec<OsString> = command.get_args().map(OsString::from).collect();
    wrapped.arg(command.get_program()).args(args);
    wrapped
}
