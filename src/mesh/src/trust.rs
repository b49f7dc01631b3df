//! Which server may answer a dial.
//!
//! Addresses change hands. A pod leaves, and ten seconds later a pod of another installation of the
//! same chart gets its IP address. That server has the same cluster name and perhaps the same
//! password, so a single route to it would merge the two clusters. Only three things therefore
//! *introduce* a server:
//!
//! - An IP address in `routes` introduces whoever answers there.
//! - A hostname in `routes` introduces whoever answers at an address that was looked up for this
//!   dial. An earlier result says nothing, because the name may have been withdrawn since.
//! - Gossip introduces the server that it names. For `connect_retries` after that server is lost,
//!   the address also introduces its successor, as in nats-server.
//!
//! Any other address is only *remembered*. We still dial it, so that a partition heals and a DNS
//! outage does no harm. But we hold back our CONNECT, which has the password, until the INFO has
//! shown the id of the server that was there. A server gets a new id at each start, so a restarted
//! server must be introduced again.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;
use ringmesh_proto::route_info::RouteInfo;

use super::conn::Conn;
use super::handshake::Refusal;
use super::state::{Mesh, Step};
use super::target::{Target, TargetId};

/// Which server may answer a dial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trust {
    /// Any server. It gets our CONNECT at once.
    Introduced,
    /// Only a server that we know already. It gets our CONNECT after its INFO.
    Remembered,
}

impl Mesh {
    /// Which server may answer a dial of `id` that begins in this step.
    pub(super) fn trust_in(&self, id: &TargetId, step: &Step<'_>) -> Trust {
        let is_introduced = match (self.hostname_of(id), self.targets.get(id)) {
            (Some(name), _) => name.resolved_at == Some(step.now) && name.has(&id.endpoint),
            (None, _) if id.is_configured() => true,
            (None, target) => target.is_some_and(|target| {
                self.remote_at(target).is_none()
                    && target.awaits_successor(self.options.connect_retries)
            }),
        };
        if is_introduced { Trust::Introduced } else { Trust::Remembered }
    }

    /// Checks the first INFO from a remembered address, and sends the CONNECT that was held back.
    ///
    /// Besides the server that was there, a connected peer may answer: a load balancer leads to any
    /// member, and a member may have taken over the address of another.
    pub(super) fn check_identity(
        &mut self,
        id: ConnId,
        info: &RouteInfo,
        step: &mut Step<'_>,
    ) -> Result<(), Refusal> {
        let conn = self.conns.get(&id).filter(|conn| conn.connect.is_none());
        let Some(key) = conn.and_then(Conn::key) else { return Ok(()) };
        // A reload or a lookup may have dropped the target during the handshake.
        let Some(target) = self.targets.get_mut(&key.target) else {
            return Err(Refusal::silent(CloseReason::RouteRemoved));
        };
        if target.remote.as_ref() == Some(&info.server_id)
            || self.remotes.contains_key(&info.server_id)
        {
            self.send_connect(id, step);
            return Ok(());
        }
        // At the address of a hostname this is routine: the next lookup usually introduces the
        // server, which has merely restarted.
        if !std::mem::replace(&mut target.is_replaced, true) && !key.target.is_configured() {
            tracing::warn!(
                "Not connecting to server {:?} at {} until a member of the cluster announces it: \
                 it has restarted, or has taken the address of another server",
                info.server_name,
                key.target.endpoint
            );
        }
        Err(Refusal::silent(CloseReason::UnexpectedServer))
    }
}

impl Target {
    /// Whether the server that was at this address may still answer there.
    pub(super) fn may_return(&self) -> bool {
        self.remote.is_some() && !self.has_shut_down && !self.is_replaced
    }

    /// Whether `connect_retries` lets a new server take the place of a gossiped server. nats-server
    /// retries only the servers that it has dialled, not those that have dialled it.
    pub(super) fn awaits_successor(&self, connect_retries: u32) -> bool {
        self.was_gossiped && self.retry.is_within(connect_retries)
    }
}
