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
            let account = Some(&*info.route_account).filter(|account| !account.is_empty());
            // A dedicated route that we have dialled is announced once the peer confirms it.
            if account.is_none() || is_acceptor {
                self.gossip_to_nats_servers(&info.server_id, account, step);
            }
            return self.gossip_to_newcomers(&info.server_id, step);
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
            self.send_gossip(via, info, gossip_mode, step);
        }
    }

    /// Announces a peer that has reconnected to the servers that joined during its absence, and so
    /// have never heard of it.
    fn gossip_to_newcomers(&mut self, id: &str, step: &mut Step<'_>) {
        let lost_at = self.targets.values_mut().find_map(|target| {
            let is_peer = target.remote.as_deref() == Some(id);
            target.lost_at.take_if(|_| is_peer)
        });
        let Some(lost_at) = lost_at else { return };
        let peer = &self.remotes[id];
        for (other, remote) in &self.remotes {
            // `gossip_to_nats_servers` tells a nats-server about another, whenever it joined.
            if other != id && remote.joined > lost_at && !are_nats_servers(peer, remote) {
                self.announce_again(peer, None, remote, step);
            }
        }
    }

    /// If the peer `id` is a nats-server that has reconnected, has the other nats-servers dial its
    /// pool, or its dedicated route for `account`.
    ///
    /// During a partition, nats-servers X and Y give up on each other after `connect_retries`. When
    /// X dials its seed again, the seed announces each of X's routes, and Y dials X. But if we are
    /// the seed and our redial arrives first, X's dial is a duplicate, which announces nothing. So
    /// we announce X in any case. Y ignores the announcement if it still has that route.
    ///
    /// Call this when the peer's first pooled route registers, and when a dedicated route is
    /// confirmed. If X and Y reconnect at once, the later of their two routes then connects them.
    pub(super) fn gossip_to_nats_servers(
        &self,
        id: &str,
        account: Option<&str>,
        step: &mut Step<'_>,
    ) {
        let peer = &self.remotes[id];
        if !peer.has_lost_a_route {
            return;
        }
        for (other, remote) in &self.remotes {
            if other != id && are_nats_servers(peer, remote) {
                self.announce_again(peer, account, remote, step);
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
            if other == id || joiner.joined <= since {
                continue;
            }
            self.announce_again(joiner, None, remote, step);
            if are_nats_servers(joiner, remote) {
                for account in joiner.accounts.keys() {
                    self.announce_again(joiner, Some(account), remote, step);
                }
            }
        }
    }

    /// Has `recipient` dial the pool of `peer`, or its dedicated route for `account`.
    ///
    /// If either server does not pin the account, a nats-server's route is refused, and it redials
    /// without end. So both must have a confirmed route to us for that account.
    fn announce_again(
        &self,
        peer: &Remote,
        account: Option<&str>,
        recipient: &Remote,
        step: &mut Step<'_>,
    ) {
        let confirmed_route = |remote: &Remote, account| {
            let id = *remote.accounts.get(account)?;
            self.conns.get(&id).is_some_and(Conn::is_confirmed).then_some(id)
        };
        let via = match account {
            None => recipient.first_pooled(),
            Some(account) => {
                confirmed_route(peer, account).and_then(|_| confirmed_route(recipient, account))
            }
        };
        // The recipient may have only a dedicated route, while its pool is being dialled.
        let Some(via) = via else { return };
        let route_account = account.unwrap_or_default().to_owned();
        let info = RouteInfo { route_account, ..peer.info.clone() };
        self.send_gossip(via, &info, self.gossip_mode_for(via), step);
    }

    /// Sends another server's INFO on the route `via`.
    fn send_gossip(&self, via: ConnId, info: &RouteInfo, gossip_mode: i64, step: &mut Step<'_>) {
        let mut forwarded = RouteInfo { gossip_mode, nonce: String::new(), ..info.clone() };
        // The INFO may have a dynamic cluster name that its server has since given up. A
        // nats-server would close its route to us because of that name.
        if !forwarded.cluster.is_empty() {
            forwarded.cluster.clone_from(&self.cluster.name);
        }
        let mut bytes = Vec::new();
        forwarded.encode(&mut bytes);
        if bytes.len() <= GOSSIP_BYTES_MAX {
            step.out.push(Action::Send { conn: via, bytes });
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

/// Whether neither server is a Ringmesh server. A Ringmesh server, at either end, dials all missing
/// routes by itself. A nats-server dials only the pool or the dedicated route that is announced.
const fn are_nats_servers(one: &Remote, other: &Remote) -> bool {
    !one.is_ringmesh && !other.is_ringmesh
}

/// The gossip mode that forces forwarding even though the peer was itself learned by gossip.
pub(super) const GOSSIP_OVERRIDE: i64 = 2;

/// Maximum size of a forwarded INFO: ample for servers with many addresses, and well below the line
/// limit of peers.
pub(super) const GOSSIP_BYTES_MAX: usize = 32 * 1024;
