//! Sends log lines to a syslog daemon, in the format and with the priorities of nats-server.
//!
//! Only the log's writer thread calls this, so a receiver that is slow or gone delays nothing but
//! the log. A line that cannot be sent goes back to the writer, which prints it on standard error.

use std::io::{self, BufWriter, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs as _, UdpSocket};
use std::time::Duration;

use jiff::{Timestamp, ZonedDateTime};
use ringmesh_config::SyslogReceiver;
use syslog::{Facility, LoggerBackend};

use super::Severity;

/// Where the lines go, and under which name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SyslogOptions {
    /// `None` for the daemon of this host.
    pub(crate) receiver: Option<SyslogReceiver>,
    /// The name of the program.
    pub(crate) tag: String,
}

/// A connection to a syslog daemon, which is opened when a line needs it.
pub(super) struct Syslog {
    options: SyslogOptions,
    hostname: String,
    state: State,
}

enum State {
    Closed,
    Open(LoggerBackend),
    /// The attempt that ended at this time has failed.
    Failed(Timestamp),
}

/// A line was not sent.
pub(super) struct Unsent {
    /// The warning to print, if this is the first line of an outage.
    pub(super) warning: Option<String>,
}

impl Syslog {
    pub(super) fn new(options: SyslogOptions) -> Self {
        let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Self { options, hostname, state: State::Closed }
    }

    /// Sends one line. If the connection has broken, it opens a new one first.
    pub(super) fn send(
        &mut self,
        at: &ZonedDateTime,
        severity: Severity,
        text: &str,
    ) -> Result<(), Unsent> {
        let message = self.encode(at, severity, text);
        // The backends send what one `write!` gives them as one message.
        let send = |backend: &mut LoggerBackend| write!(backend, "{message}");
        let was_failing = match &mut self.state {
            State::Closed => false,
            State::Open(backend) => match send(backend) {
                Ok(()) => return Ok(()),
                Err(_) => false,
            },
            // An attempt can take seconds, so one for each line would fill the log's queue.
            State::Failed(since)
                if Timestamp::now().duration_since(*since).unsigned_abs() < RETRY_INTERVAL =>
            {
                return Err(Unsent { warning: None });
            }
            State::Failed(_) => true,
        };
        match self.connect().and_then(|mut backend| send(&mut backend).map(|()| backend)) {
            Ok(backend) => {
                self.state = State::Open(backend);
                Ok(())
            }
            Err(error) => {
                self.state = State::Failed(Timestamp::now());
                let receiver = self.options.receiver.as_ref();
                let name = receiver.map_or_else(|| "/dev/log".to_owned(), ToString::to_string);
                let warning = format!(
                    "Cannot reach syslog at {name}, logging to standard error until it is back: \
                     {error}"
                );
                Err(Unsent { warning: (!was_failing).then_some(warning) })
            }
        }
    }

    /// Formats a message as Go's `log/syslog` does, so that a receiver's rules keep matching. The
    /// formatters of the `syslog` crate give the time in UTC without saying so.
    fn encode(&self, at: &ZonedDateTime, severity: Severity, text: &str) -> String {
        let level = match severity {
            Severity::Fatal => syslog::Severity::LOG_CRIT,
            Severity::Error => syslog::Severity::LOG_ERR,
            Severity::Warn => syslog::Severity::LOG_WARNING,
            Severity::Info | Severity::Trace => syslog::Severity::LOG_NOTICE,
            Severity::Debug => syslog::Severity::LOG_DEBUG,
        };
        let (facility, origin) = match self.options.receiver {
            None => (Facility::LOG_DAEMON, at.strftime("%b %e %H:%M:%S").to_string()),
            // nats-server names no facility for a remote receiver, and number 0 is the kernel's.
            Some(_) => (
                Facility::LOG_KERN,
                format!("{} {}", at.strftime("%Y-%m-%dT%H:%M:%S%:z"), self.hostname),
            ),
        };
        let priority = facility as u8 | level as u8;
        format!("<{priority}>{origin} {}[{}]: {text}\n", self.options.tag, std::process::id())
    }

    fn connect(&self) -> io::Result<LoggerBackend> {
        let failed = |error: syslog::Error| io::Error::other(error.to_string());
        let backend = match &self.options.receiver {
            None => syslog::unix(()).map_err(failed)?.backend,
            Some(SyslogReceiver::Unix(path)) => {
                syslog::unix_custom((), path).map_err(failed)?.backend
            }
            Some(SyslogReceiver::Udp(address)) => to_any(address, |address| {
                let socket = match address {
                    SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
                    SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
                };
                Ok(LoggerBackend::Udp(socket?, address))
            })?,
            Some(SyslogReceiver::Tcp(address)) => to_any(address, |address| {
                let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
                // Without a buffer, dropping a stuck connection does not try to flush it.
                Ok(LoggerBackend::Tcp(BufWriter::with_capacity(0, stream)))
            })?,
        };
        let timeout = Some(TIMEOUT);
        match &backend {
            LoggerBackend::Unix(socket) => socket.set_write_timeout(timeout),
            LoggerBackend::UnixStream(stream) => stream.get_ref().set_write_timeout(timeout),
            LoggerBackend::Udp(socket, _) => socket.set_write_timeout(timeout),
            LoggerBackend::Tcp(stream) => stream.get_ref().set_write_timeout(timeout),
        }?;
        Ok(backend)
    }
}

/// Opens a connection to the first address of `address` that works. As in Go, IPv4 comes first:
/// UDP would not notice that nothing listens at the IPv6 address of `localhost`.
fn to_any(
    address: &str,
    open: impl Fn(SocketAddr) -> io::Result<LoggerBackend>,
) -> io::Result<LoggerBackend> {
    let mut addresses: Vec<SocketAddr> = address.to_socket_addrs()?.collect();
    addresses.sort_by_key(SocketAddr::is_ipv6);
    let none = Err(io::Error::other("the name has no address"));
    addresses.into_iter().fold(none, |opened, address| opened.or_else(|_| open(address)))
}

/// The time to connect, and the time that a write may make no progress.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The time between two attempts to reach a receiver.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
