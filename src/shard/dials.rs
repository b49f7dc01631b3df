//! Dials to other servers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ring::{Errno, Op, OwnedSocket, Token};

use crate::conn::Timer;

use super::hubs::{Hub, HubEvent};
use super::route_commands::RouteEvent;
use super::{Engine, GatewayEvent, OtherCluster, ShardEvent};

/// Dials that are under way.
#[derive(Default)]
pub(super) struct Dials(slab::Slab<Dial>);

/// One dial.
pub(super) struct Dial {
    /// The control plane's number for it.
    pub(super) id: u64,
    address: SocketAddr,
    /// The name that the server's certificate must show.
    pub(super) tls_name: Option<String>,
    /// The server that is dialled.
    target: Target,
    /// It took too long: the control plane has been told that it failed.
    given_up: bool,
}

/// The kind of server that is dialled.
#[derive(Clone)]
enum Target {
    /// Another member of the cluster.
    Route,
    /// A hub, which takes this server as a leaf node.
    Hub(Arc<Hub>),
    /// A server of another cluster.
    Cluster(Arc<OtherCluster>),
}

/// Tokens from here on are dials; no link has such a slot.
const DIALS: u32 = 1 << 31;
/// A dial that takes longer has failed.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

impl Dial {
    fn failed(&self, why: &str) -> ShardEvent {
        let error = format!("dial tcp {}: {why}", self.address);
        match &self.target {
            Target::Hub(hub) => {
                ShardEvent::Hub { place: hub.place, event: HubEvent::Failed { error } }
            }
            Target::Cluster(cluster) => {
                ShardEvent::Gateway(GatewayEvent::Failed { name: cluster.name.clone(), error })
            }
            Target::Route => ShardEvent::Route(RouteEvent::DialFailed { dial: self.id, error }),
        }
    }
}

impl Engine {
    pub(super) fn dial(&mut self, id: u64, address: SocketAddr, tls_name: Option<String>) {
        self.begin_dial(Dial { id, address, tls_name, target: Target::Route, given_up: false });
    }

    pub(super) fn dial_cluster(&mut self, id: u64, address: SocketAddr, to: Arc<OtherCluster>) {
        let target = Target::Cluster(to);
        self.begin_dial(Dial { id, address, tls_name: None, target, given_up: false });
    }

    pub(super) fn dial_hub(&mut self, id: u64, address: SocketAddr, hub: Arc<Hub>) {
        let target = Target::Hub(hub);
        self.begin_dial(Dial { id, address, tls_name: None, target, given_up: false });
    }

    fn begin_dial(&mut self, dial: Dial) {
        let (id, address) = (dial.id, dial.address);
        let patience = match &dial.target {
            Target::Hub(hub) => hub.dial_within,
            Target::Route | Target::Cluster(_) => DIAL_TIMEOUT,
        };
        let place = self.dials.0.insert(dial);
        let token = dial_token(place, id);
        self.ops.push((token, Op::Connect { address }));
        self.timers.schedule(self.now + patience, token, Timer::Dial);
    }

    /// A dial has had its time.
    pub(super) fn dial_due(&mut self, token: Token) {
        let place = (token.index - DIALS) as usize;
        if let Some(dial) = self.dials.0.get_mut(place)
            && dial_token(place, dial.id) == token
            && !dial.given_up
        {
            dial.given_up = true;
            self.ops.push((token, Op::CancelConnect));
            let event = dial.failed("i/o timeout");
            self.emit(event);
        }
    }

    pub(super) fn connected(&mut self, token: Token, outcome: Result<OwnedSocket, Errno>) {
        let Some(dial) = self.dials.0.try_remove((token.index - DIALS) as usize) else { return };
        match outcome {
            Ok(socket) if dial.given_up => {
                self.ops.push((Token::new(u32::MAX, 1), Op::Close { socket }));
            }
            Ok(socket) => {
                let address = dial.address;
                match dial.target.clone() {
                    Target::Hub(hub) => self.adopt_hub(socket, address, hub),
                    Target::Cluster(cluster) => self.adopt_cluster(socket, address, cluster),
                    Target::Route => self.adopt_route(socket, address, Some(dial)),
                }
            }
            Err(_) if dial.given_up => {}
            Err(error) => self.emit(dial.failed(&format!("connect: {error}"))),
        }
    }
}

fn dial_token(place: usize, id: u64) -> Token {
    #[expect(clippy::cast_possible_truncation, reason = "the low bits tell lives of a place apart")]
    Token::new(DIALS + place as u32, id as u32)
}
