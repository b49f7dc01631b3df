//! A server process that may fail to start.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Arc;

use serde_json::{Map, Value};

use ringmesh_test_support::{Kind, Log, TIMEOUT, wait_exit};

pub(crate) const RINGMESH: Kind = Kind::SHARDED;

/// A server on loopback ports of its own; killed when dropped.
pub(crate) struct Server {
    child: Child,
    log: Arc<Log>,
}

impl Server {
    /// Starts a server and waits until it serves.
    ///
    /// # Errors
    /// The startup error, without the parts that vary between runs.
    pub(crate) fn start(kind: Kind, args: &[String], dir: &Path) -> Result<Self, String> {
        let mut command = kind.command();
        // Keeps the system's directory for temporary files clean.
        command.args(args).args(["-a", "127.0.0.1", "-p", "-1"]).env("TMPDIR", dir);
        let mut child = command.current_dir(dir).stderr(Stdio::piped()).spawn().unwrap();
        let log = Log::follow(BufReader::new(child.stderr.take().unwrap()));
        let mut server = Self { child, log };
        if server.log.await_text("Server is ready") {
            return Ok(server);
        }
        assert!(wait_exit(&mut server.child).is_some(), "neither serves nor ends");
        let text = server.log.text();
        let line = text.lines().last().unwrap_or_default();
        Err(line.split_once(": ").map_or(line, |(_program, reason)| reason).to_owned())
    }

    pub(crate) fn log(&self) -> String {
        self.log.text()
    }

    #[track_caller]
    pub(crate) fn await_log(&self, text: &str) {
        assert!(self.log.await_text(text), "no {text:?} in {}", self.log());
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    fn address(&self, marker: &str) -> Option<String> {
        let log = self.log();
        let (_, rest) = log.split_once(marker)?;
        Some(rest.lines().next()?.trim().to_owned())
    }

    /// Opens a client connection without reading from it.
    pub(crate) fn connect(&self) -> TcpStream {
        let address = self.address("Listening for client connections on ").expect("a port");
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    }

    /// The client INFO, without instance-specific fields.
    pub(crate) fn info(&self) -> Map<String, Value> {
        let mut info = read_info(self.connect());
        let port = info["port"].to_string();
        if info["server_name"] == info["server_id"] {
            info.remove("server_name");
        }
        for own in
            ["server_id", "version", "port", "go", "git_commit", "client_id", "xkey", "nonce"]
        {
            info.remove(own);
        }
        let made_up = |name: &str| name.len() == 22 && !name.contains(['-', '.']);
        if info.get("cluster").and_then(Value::as_str).is_some_and(made_up) {
            info["cluster"] = "made up".into();
        }
        for url in info.get_mut("connect_urls").and_then(Value::as_array_mut).into_iter().flatten()
        {
            *url = url.as_str().unwrap().replace(&format!(":{port}"), ":port").into();
        }
        info
    }

    /// Whether monitoring is on.
    pub(crate) fn is_monitored(&self) -> bool {
        self.address("Starting http monitor on ").is_some()
    }

    /// The raw HTTP response for a request target, which is sent verbatim.
    pub(crate) fn http(&self, target: &str) -> String {
        let address = self.address("Starting http monitor on ").expect("a monitor");
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(format!("GET {target} HTTP/1.0\r\nHost: x\r\n\r\n").as_bytes()).unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).unwrap();
        String::from_utf8(response).unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn read_info(stream: TcpStream) -> Map<String, Value> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).unwrap();
    serde_json::from_str(line.strip_prefix("INFO ").expect("an INFO")).unwrap()
}

/// Starts both servers with the same configuration and arguments.
pub(crate) fn both(config: &str, args: &[&str], dir: &Path) -> [Server; 2] {
    std::fs::write(dir.join("x.conf"), config).unwrap();
    let args: Vec<String> = ["-c", "x.conf"].iter().chain(args).map(ToString::to_string).collect();
    [Kind::NatsServer, RINGMESH].map(|kind| {
        Server::start(kind, &args, dir).unwrap_or_else(|why| panic!("{kind} with {config}: {why}"))
    })
}
