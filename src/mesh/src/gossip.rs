//! Peer discovery by gossip, and other INFO updates on registered routes.
//!
//! A new server N needs to be configured with only one member, S. When N's route registers, S
//! forwards N's INFO to its other peers, and each of them dials N.
//!
//! If every server that gains a route announced N again, a cluster would exchange a quadratic
//! number of announcements. So a route has a *gossip mode*, which is sent in INFO as in
//! nats-server. By default, both ends of a new route announce the other end, except that a server
//! does not announce a peer which it has dialled because of gossip. `GOSSIP_OVERRIDE` lifts that
//! exception. `GOSSIP_DISABLED` tells the accepting end not to announce the dialling end.

use std::iter;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;
use ringmesh_proto::route_info::RouteInfo;
use ringmesh_ring::Time;

use super::close::GOSSIP_DISABLED;
use super::conn::{Conn, Remote, Role};
use super::event::Action;
use super::gateways::handle_gateway_gossip;
use super::handshake::{Refusal, is_token};
use super::name::{self, NameVerdict};
use super::state::{Mesh, Step};
use super::target::Endpoint;

impl Mesh {
    /// Announces a peer to the other peers, because its first pooled route or a dedicated route has
    /// just registered. `id` is that route, and `info` is the peer's INFO.
    pub(super) fn forward(&mut self, id: ConnId, info: &RouteInfo, step: &mut Step<'_>) {
        let Some(conn) = self.conns.get(&id) else { return };
        let is_configured = conn.key().is_some_and(|key| key.target.is_configured());
        let is_acceptor = conn.is_acceptor();
        let is_from_gossip = match conn.role {
            Role::Acceptor => false,
            Role::Solicitor { gossip_mode, .. } => !is_configured && gossip_mode != GOSSIP_OVERRIDE,
        };
        // Another server has announced the peer, so we tell only those who may have missed that.
        if is_from_gossip || info.gossip_mode == GOSSIP_DISABLED {
            return self.gossip_reconnected(info, step);
        }
        let account = &info.route_account;
        let has_pool = |remote: &Remote| remote.first_pooled().is_some();
        let is_announced = self.remotes.get(&info.server_id).is_some_and(has_pool);
        for (other, remote) in &self.remotes {
            let is_for_account = !account.is_empty();
            // If the peer has a pooled route, it has been announced already. Announcing a dedicated
            // route too is then useless to a Ringmesh server, which dials all pinned accounts at
            // the first announcement, and to a server without a pool, which has no dedicated
            // routes.
            let is_redundant = is_for_account
                && is_announced
                && (remote.is_ringmesh || remote.pool_size.is_none());
            if *other == info.server_id || is_redundant {
                continue;
            }
            let via = remote.accounts.get(account).copied().or_else(|| remote.first_pooled());
            let Some(via) = via else { continue };
            // The recipient dials the new peer, and sends this mode on that route. If the new peer
            // or the recipient is a configured route of ours, it may know servers that we do not,
            // so the announcement must spread further. 0 is the default mode.
            let gossip_mode = match (is_acceptor, is_configured) {
                (true, _) => self.gossip_mode_for(via),
                (false, true) => GOSSIP_OVERRIDE,
                (false, false) => 0,
            };
            step.gossip(via, info, gossip_mode);
        }
    }

    /// Announces a peer that has reconnected to the servers that would otherwise stay without a
    /// route to it.
    ///
    /// The servers that joined during the peer's absence have never heard of it. And if the peer is
    /// a nats-server, then it and the other nats-servers may have given up on each other after
    /// `connect_retries`. They rely on their seed to announce the peer when the peer dials that
    /// seed. If we are the seed and our own dial arrives first, the peer's dial is a duplicate,
    /// which announces nothing. A server that still has its routes ignores the announcement.
    fn gossip_reconnected(&mut self, info: &RouteInfo, step: &mut Step<'_>) {
        let found = self.targets.values_mut().find_map(|target| {
            let is_peer = target.remote.as_deref() == Some(&*info.server_id);
            Some((target.lost_at.take_if(|_| is_peer)?, target.joined))
        });
        let Some((lost_at, joined)) = found else { return };
        // `joined` is `None` if the server at the address has a new id. Such a restarted server is
        // announced like any new server.
        let is_returning_nats_server = joined.is_some() && info.ringmesh.is_none();
        for (other, remote) in &self.remotes {
            let is_newer = remote.joined > lost_at;
            let may_have_given_up = is_returning_nats_server && !remote.is_ringmesh;
            if *other != info.server_id && (is_newer || may_have_given_up) {
                self.announce_again(info, remote, step);
            }
        }
    }

    /// Announces again to the peer `id` the gateways, and the servers that have joined since a lost
    /// route to that peer was last known to work. The first announcements may have been written to
    /// that dead route.
    pub(super) fn resend_gossip(&mut self, id: &str, step: &mut Step<'_>) {
        let Some(remote) = self.remotes.get(id) else { return };
        let (Some(via), Some((since, _))) = (remote.first_pooled(), remote.unconfirmed_gossip)
        else {
            return;
        };
        self.gossip_gateways(via, step);
        for (other, joiner) in &self.remotes {
            if other != id && joiner.joined > since {
                self.announce_again(&joiner.info, remote, step);
            }
        }
    }

    /// Has `recipient` connect to the server of `info`, which is the INFO of any of its routes.
    ///
    /// On a pooled route, an announcement makes a nats-server dial only the pool or the one
    /// dedicated route that it names. So two nats-servers need an announcement for each, or else
    /// they would stay without a route for the system account. A Ringmesh server, at either end,
    /// dials the missing routes by itself.
    fn announce_again(&self, info: &RouteInfo, recipient: &Remote, step: &mut Step<'_>) {
        // A peer may have only a dedicated route, while its pool is being dialled.
        let Some(via) = recipient.first_pooled() else { return };
        let gossip_mode = self.gossip_mode_for(via);
        if info.ringmesh.is_some() || recipient.is_ringmesh {
            return step.gossip(via, info, gossip_mode);
        }
        // A nats-server that is told to dial a route for an account which it does not pin closes
        // that route, and redials it without end. So we name only the accounts for which the
        // recipient has accepted a dedicated route to us.
        let is_accepted = |conn| self.conns.get(conn).is_some_and(Conn::is_confirmed);
        let pinned = recipient.accounts.iter().filter(|(_, conn)| is_accepted(*conn));
        let pinned =
            pinned.map(|(account, _)| account.clone()).filter(|_| info.route_pool_size > 0);
        // An announcement without an account stands for the pool.
        for route_account in iter::once(String::new()).chain(pinned) {
            step.gossip(via, &RouteInfo { route_account, ..info.clone() }, gossip_mode);
        }
    }

    /// The gossip mode with which to announce a server to the peer at the other end of `via`.
    ///
    /// A seed must pass the announcement on. Say we announce N to our seed S, and S dials N before
    /// N's own dial reaches S. N's dial is then a duplicate, which announces nothing. If S kept
    /// quiet too, a server that so far knows only S would never learn of N.
    fn gossip_mode_for(&self, via: ConnId) -> i64 {
        let is_seed = self.conns.get(&via).is_some_and(Conn::is_configured);
        if is_seed { GOSSIP_OVERRIDE } else { GOSSIP_DISABLED }
    }

    /// Handles an INFO on a registered route.
    pub(super) fn handle_info_update(&mut self, id: ConnId, info: RouteInfo, step: &mut Step<'_>) {
        let Some(conn) = self.conns.get(&id) else { return };
        if !info.route_acc_add_reqid.is_empty() {
            return self.handle_pin_info(id, info, step);
        }
        if !info.gateway.is_empty() {
            return handle_gateway_gossip(&info, step);
        }
        // An INFO about a third server is an announcement that the peer has forwarded.
        if info.server_id != conn.remote_id {
            return self.handle_gossip(&info, step);
        }
        if info.ldm {
            return self.handle_peer_lame_duck(&info.server_id, step);
        }
        let claim = self.cluster.claim();
        let name = info.cluster.as_str();
        let theirs = name::NameClaim { name, is_dynamic: info.cluster_dynamic };
        if !name.is_empty() && name::negotiate(claim, theirs) == NameVerdict::Reject {
            return self.refuse(id, Refusal::silent(CloseReason::ClusterNameConflict), step);
        }
        if let Some(remote) = self.remotes.get_mut(&info.server_id) {
            remote.info.ringmesh.clone_from(&info.ringmesh);
            if let Some(entries) = info.ringmesh_entries {
                remote.entries = Some(entries);
            }
        }
        let Some(conn) = self.conns.get_mut(&id) else { return };
        if conn.import != info.import || conn.export != info.export {
            conn.import.clone_from(&info.import);
            conn.export.clone_from(&info.export);
            let RouteInfo { import, export, .. } = info;
            step.out.push(Action::PeerPermissions { conn: id, import, export });
        }
    }

    /// Dials the server that a peer has announced, unless the route in question exists already.
    fn handle_gossip(&mut self, info: &RouteInfo, step: &mut Step<'_>) {
        if info.server_id == self.options.server_id || !is_token(&info.server_id) {
            return;
        }
        let account = &info.route_account;
        let is_known = self.remotes.get(&info.server_id).is_some_and(|remote| {
            if account.is_empty() {
                remote.first_pooled().is_some()
            } else {
                remote.accounts.contains_key(account)
            }
        });
        // A route for one account is dialled only if that account has dedicated routes here too.
        let has_lane =
            account.is_empty() || (self.options.pool_size.is_some() && self.is_dedicated(account));
        if is_known || !has_lane {
            return;
        }
        // The server is in our configured `routes`, so dial it there, without further backoff.
        if self.is_listed(info) {
            return self.dial_listed(info, step);
        }
        match Endpoint::parse(&info.ip) {
            Some(endpoint) => self.dial_gossiped(&endpoint, info, step),
            None => tracing::error!("Error parsing URL from INFO: \"{}\"", info.ip),
        }
    }

    /// Records a peer's shutdown event, which may arrive after its routes have closed. The peer is
    /// then not reported as missing, and its gossiped address is forgotten. The event is ignored
    /// unless the peer disconnects within 10 s.
    pub(super) fn handle_peer_shutdown(&mut self, id: &str, now: Time) {
        if let Some(remote) = self.remotes.get_mut(id) {
            remote.shutdown_at = Some(now);
            return;
        }
        let targets =
            self.targets.values_mut().filter(|target| target.remote.as_deref() == Some(id));
        targets.for_each(|target| target.has_shut_down = true);
    }

    /// Stops advertising a peer that entered lame duck mode.
    pub(super) fn handle_peer_lame_duck(&mut self, id: &str, step: &mut Step<'_>) {
        let Some(remote) = self.remotes.get_mut(id) else { return };
        if !remote.is_lame_duck {
            tracing::info!("Server {} is about to stop", remote.name);
        }
        remote.is_lame_duck = true;
        let urls = std::mem::take(&mut remote.client_urls);
        if self.urls.remove(&urls) {
            step.out.push(Action::ClientUrls(self.urls.list()));
        }
    }

    /// Notifies peers that this server entered lame duck mode.
    pub(super) fn handle_lame_duck(&mut self, step: &mut Step<'_>) {
        self.is_lame_duck = true;
        let info = RouteInfo { ldm: true, ..self.own_info() };
        for conn in self.remotes.values().filter_map(|remote| remote.first_pooled()) {
            step.send_info(conn, &info);
        }
    }
}

impl Step<'_> {
    /// Forwards another server's INFO.
    fn gossip(&mut self, via: ConnId, info: &RouteInfo, gossip_mode: i64) {
        let forwarded = RouteInfo { gossip_mode, nonce: String::new(), ..info.clone() };
        let mut bytes = Vec::new();
        forwarded.encode(&mut bytes);
        if bytes.len() <= GOSSIP_BYTES_MAX {
            self.out.push(Action::Send { conn: via, bytes });
        }
    }
}

/// The gossip mode that forces forwarding even though the peer was itself learned by gossip.
pub(super) const GOSSIP_OVERRIDE: i64 = 2;

/// Maximum size of a forwarded INFO: ample for servers with many addresses, and well below the line
/// limit of peers.
pub(super) const GOSSIP_BYTES_MAX: usize = 32 * 1024;
