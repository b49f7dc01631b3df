//! Lists of servers, and what it takes to replace a connection on another one of them.

use crate::client::{Client, Traffic};
use crate::error::Fault;
use crate::interrupt;
use crate::login::Login;
use crate::report::Run;
use crate::server::Server;
use crate::sys::{self, Interest, Poller};
use crate::tls::Tls;
use crate::url::ServerUrls;
use std::cell::Cell;
use std::io::Write as _;
use std::rc::Rc;

/// The pause after every server of a list has refused.
const RETRY_NS: u64 = 50_000_000;

/// The servers of one option. All connections go to the same one, until it fails.
#[derive(Clone)]
pub(crate) struct Servers {
    list: Rc<[Server]>,
    current: Rc<Cell<usize>>,
}

impl Servers {
    /// Resolves the names. In Kubernetes a pod that is down has no address, so one unknown name
    /// among several is only a warning.
    ///
    /// # Errors
    /// [`Fault::Connect`] when no name is known.
    pub(crate) fn resolve(urls: &ServerUrls, tls: &Tls, login: &Rc<Login>) -> Result<Self, Fault> {
        let mut list = Vec::new();
        for (index, url) in urls.0.iter().enumerate() {
            match Server::resolve(url, tls.clone(), Rc::clone(login)) {
                Ok(server) => list.push(server),
                Err(fault) if list.is_empty() && index + 1 == urls.0.len() => return Err(fault),
                // With standard error gone there is nowhere left to warn.
                Err(fault) => _ = writeln!(std::io::stderr(), "ringmesh-load: warning: {fault}"),
            }
        }
        Ok(Self { list: list.into(), current: Rc::default() })
    }

    /// The server that took the last connection.
    pub(crate) fn current(&self) -> &Server {
        &self.list[self.current.get()]
    }

    pub(crate) fn can_fail_over(&self) -> bool {
        self.list.len() > 1
    }

    /// Calls `attempt` with each server, from the current one on, until it succeeds.
    ///
    /// # Errors
    /// [`Fault::Connect`] with the reason of every server, or any other error of `attempt`.
    pub(crate) fn try_each<T>(
        &self,
        attempt: impl Fn(&Server) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let mut reasons = Vec::new();
        for _ in 0..self.list.len() {
            match attempt(self.current()) {
                Err(Fault::Connect { to, why }) if self.can_fail_over() => {
                    reasons.push(format!("{to}: {why}"));
                    self.current.set((self.current.get() + 1) % self.list.len());
                }
                done => return done,
            }
        }
        Err(Fault::Connect { to: "any server".into(), why: reasons.join("; ") })
    }
}

/// How a connection was set up.
#[derive(Clone)]
pub(crate) struct Origin {
    pub(crate) servers: Servers,
    pub(crate) role: &'static str,
    pub(crate) traffic: Traffic,
    pub(crate) subjects: Vec<String>,
}

/// Replaces the connections that a run loses, and counts them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failover {
    /// How long the servers may all refuse before the run ends.
    patience_ns: u64,
    reconnects: u64,
    reconnect_ns_max: u64,
}

impl Failover {
    pub(crate) fn new(patience_ns: u64) -> Self {
        Self { patience_ns, reconnects: 0, reconnect_ns_max: 0 }
    }

    pub(crate) fn has_happened(&self) -> bool {
        self.reconnects > 0
    }

    /// A new connection with the subscriptions of the one that `fault` has ended.
    ///
    /// # Errors
    /// `fault`, if the connection had only one server, or if the server has ended it with -ERR: the
    /// next server would refuse the same subject or payload too. Otherwise, why no server took it.
    pub(crate) fn reconnect(&mut self, origin: &Origin, fault: Fault) -> Result<Client, Fault> {
        let Fault::Disconnected { role, why } = &fault else { return Err(fault) };
        if !origin.servers.can_fail_over() {
            return Err(fault);
        }
        let began_ns = sys::now_ns();
        loop {
            interrupt::check()?;
            let attempt = Client::dial(&origin.servers, origin.role, origin.traffic).and_then(
                |mut client| client.subscribe_all(origin.subjects.iter().cloned()).map(|()| client),
            );
            let passed_ns = sys::now_ns() - began_ns;
            match attempt {
                Ok(client) => {
                    self.reconnects += 1;
                    self.reconnect_ns_max = self.reconnect_ns_max.max(passed_ns);
                    return Ok(client);
                }
                Err(last) if passed_ns > self.patience_ns => {
                    let why = format!("{why}; then {last}");
                    return Err(Fault::Disconnected { role: role.clone(), why });
                }
                Err(_) => sys::sleep_ns(RETRY_NS),
            }
        }
    }

    /// Replaces the one of `clients` that `fault` has ended. `poller` knows each by its position.
    ///
    /// # Errors
    /// As [`reconnect`](Self::reconnect); `fault` if it has ended none of them.
    pub(crate) fn replace<'a>(
        &mut self,
        clients: impl IntoIterator<Item = &'a mut Client>,
        poller: &Poller,
        fault: Fault,
    ) -> Result<usize, Fault> {
        let broken = clients.into_iter().enumerate().find(|(_, client)| client.is_broken());
        let Some((key, client)) = broken else { return Err(fault) };
        let Some(origin) = client.origin() else { return Err(fault) };
        *client = self.reconnect(origin, fault)?;
        poller.add(client.socket(), key, Interest::Read).map_err(Fault::os("epoll"))?;
        Ok(key)
    }

    pub(crate) fn add_to(&self, run: &mut Run) {
        if self.has_happened() {
            run.add_count("reconnects", self.reconnects);
            run.add("reconnect_max_us", self.reconnect_ns_max as f64 / 1e3);
        }
    }
}
