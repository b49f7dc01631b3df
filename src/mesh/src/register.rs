//! Route registration: gives a route that has completed its handshake its place among the peer's
//! routes, and resolves duplicates.
//!
//! The place is the route's lane. The solicitor of a pooled route picks a free slot, and tells the
//! acceptor in its INFO.
//!
//! A lane holds only one route. If A and B dial each other at the same moment, each finds the lane
//! taken when the second route arrives. Both must then close the same route, or they would lose
//! both; see `newer_survives`.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;
use ringmesh_conn::route::Redial;
use ringmesh_proto::route_info::RouteInfo;
use ringmesh_ring::Time;
use ringmesh_transport::Mode;

use super::close::CloseCause;
use super::conn::{Conn, PoolFallback, Remote, Stage};
use super::event::{Action, Lane, Registration};
use super::handshake::Refusal;
use super::state::{Mesh, REMOTES_MAX, Step};
use super::target::{Endpoint, TargetId, TlsName};
use super::urls::ClientUrls;

impl Mesh {
    /// Registers a connection whose handshake is complete, or rejects it.
    pub(super) fn register(
        &mut self,
        id: ConnId,
        mut info: RouteInfo,
        step: &mut Step<'_>,
    ) -> Result<(), Refusal> {
        let Some(conn) = self.conns.get_mut(&id) else { return Ok(()) };
        conn.remote_id.clone_from(&info.server_id);
        // A peer that advertises no address is dialled at its source IP and its listen port.
        if info.ip.is_empty() {
            let port = u16::try_from(info.port).unwrap_or_default();
            info.ip = Endpoint { port, ..Endpoint::from(conn.peer) }.url();
        }
        // Only a connection that we have dialled has a key. We know for which account we have
        // dialled it, if any, and that overrides the peer's INFO.
        if let Some(key) = conn.key() {
            info.route_account = key.account.clone().unwrap_or_default();
        }
        self.record_remote(id, &info);
        let lane = self.lane_for(id, &info)?;
        if !self.remotes.contains_key(&info.server_id) && self.remotes.len() >= REMOTES_MAX {
            return Err(Refusal::silent(CloseReason::MaxConnectionsExceeded));
        }
        let lane = self.claim_slot(id, lane, &info, step)?;
        self.install(id, lane, info, step);
        Ok(())
    }

    /// Determines which accounts the route carries. A solicited pooled route gets its index later,
    /// in `claim_slot`.
    fn lane_for(&self, id: ConnId, info: &RouteInfo) -> Result<Lane, Refusal> {
        let violation = |text: String| Refusal::with(CloseReason::ProtocolViolation, text);
        let account = &info.route_account;
        let is_acceptor = self.conns.get(&id).is_some_and(Conn::is_acceptor);
        let index = info.route_pool_idx;
        match self.pool_size_with(info) {
            None if !account.is_empty() => {
                return Err(violation(format!(
                    "Not possible to have a dedicated route for account \"{account}\" between \
                     those servers"
                )));
            }
            None => return Ok(Lane::Unpooled),
            // We have dialled, so the slot is our choice and not the peer's.
            Some(_) if !is_acceptor && index != 0 => {
                return Err(violation(format!(
                    "Route pool index should not be set but is set to {index}"
                )));
            }
            Some(size) if index < 0 || index >= i64::from(size) => {
                return Err(violation(format!(
                    "Invalid route pool index: {index} - pool size is {}",
                    info.route_pool_size
                )));
            }
            Some(_) => {}
        }
        if account.is_empty() {
            Ok(Lane::Pool(u16::try_from(index).unwrap_or_default()))
        } else if self.is_dedicated(account) {
            Ok(Lane::Account(account.clone()))
        } else {
            Err(violation(format!("No route for account \"{account}\"")))
        }
    }

    /// The pool size to use with this peer, or `None` if either side does not use pooling.
    fn pool_size_with(&self, info: &RouteInfo) -> Option<u16> {
        let own = self.options.pool_size?;
        let theirs = u16::try_from(info.route_pool_size.clamp(0, POOL_SIZE_MAX)).ok()?;
        // If the sizes differ, the larger one is used.
        (theirs > 0).then(|| own.max(theirs))
    }

    /// Finds a free slot for the route, or resolves a duplicate by closing one of the two.
    fn claim_slot(
        &mut self,
        id: ConnId,
        lane: Lane,
        info: &RouteInfo,
        step: &mut Step<'_>,
    ) -> Result<Lane, Refusal> {
        let pool_size = self.pool_size_with(info);
        let is_acceptor = self.conns.get(&id).is_some_and(Conn::is_acceptor);
        let Some(remote) = self.remotes.get_mut(&info.server_id) else { return Ok(lane) };
        // No pooled route to this peer is left, so the pool can take any new size, even a smaller
        // size. Without pooling there is a single slot.
        if remote.first_pooled().is_none() {
            remote.pool_size = pool_size;
            remote.slots.resize(pool_size.map_or(1, usize::from), None);
        }
        let (occupant, lane) = match (&lane, remote.pool_size) {
            (Lane::Pool(index), Some(_)) => {
                // The peer's pool may have grown in a configuration reload.
                let size = pool_size.map_or(1, usize::from).max(remote.slots.len());
                remote.slots.resize(size, None);
                remote.pool_size = u16::try_from(size).ok();
                if is_acceptor {
                    (remote.at(&Lane::Pool(*index)), lane)
                } else if let Some(free) = remote.free_slot() {
                    (None, Lane::Pool(u16::try_from(free).unwrap_or_default()))
                } else {
                    tracing::debug!("Route pool size reached, closing extra connection");
                    (remote.first_pooled(), lane)
                }
            }
            (Lane::Pool(_) | Lane::Unpooled, _) => (remote.first_pooled(), lane),
            (Lane::Account(_), _) => (remote.at(&lane), lane),
        };
        let Some(occupant) = occupant else { return Ok(lane) };
        if is_acceptor && self.newer_survives(occupant, info, step) {
            self.close_route(
                occupant,
                CloseReason::DuplicateRoute,
                None,
                CloseCause::Replaced { by: id },
                step,
            );
            return Ok(lane);
        }
        self.inherit_solicited(id, occupant, &info.server_id, step);
        Err(Refusal::silent(CloseReason::DuplicateRoute))
    }

    /// Whether a newly accepted route replaces the route that occupies its slot.
    ///
    /// nats-server always keeps the older route. After simultaneous dials each side may consider a
    /// different route the older, and both routes are lost. Between Ringmesh servers, both sides
    /// keep the route that the server with the smaller id has dialled.
    ///
    /// If the dials were not simultaneous, the newer route wins. A peer dials only for a slot that
    /// it considers free, so the older route must already be dead at the peer's end.
    fn newer_survives(&self, occupant: ConnId, info: &RouteInfo, step: &Step<'_>) -> bool {
        let Some(older) = self.conns.get(&occupant) else { return true };
        let Stage::Registered { since } = older.stage else { return true };
        info.ringmesh.is_some()
            && (older.is_acceptor()
                || info.server_id < self.options.server_id
                || step.now.since(since) > SIMULTANEOUS_DIAL_WINDOW)
    }

    /// Transfers the responsibility for redialling from a closed duplicate to the surviving routes.
    fn inherit_solicited(&mut self, from: ConnId, to: ConnId, remote: &str, step: &mut Step<'_>) {
        let Some(key) = self.conns.get(&from).and_then(Conn::key) else { return };
        let is_configured = key.target.is_configured();
        let pooled = self.remotes.get(remote).into_iter().flat_map(|remote| &remote.slots);
        let survivors: Vec<_> = pooled.flatten().copied().chain([to]).collect();
        for survivor in survivors {
            self.mark_solicited(survivor, is_configured, step);
        }
    }

    /// Makes this server redial the route on loss, whichever side dialled it.
    fn mark_solicited(&mut self, id: ConnId, is_configured: bool, step: &mut Step<'_>) {
        self.update_flags(id, step, |conn| {
            conn.solicited = true;
            conn.configured |= is_configured;
        });
    }

    /// Recomputes which connected peers are listed in the configured routes. Routes to a listed
    /// peer count as solicited and configured, whichever side has dialled them.
    pub(super) fn mark_listed(&mut self, step: &mut Step<'_>) {
        let of_remote = |remote: &Remote| {
            let is_listed = self.is_listed(&remote.info);
            remote.conns().map(move |conn| (conn, is_listed)).collect::<Vec<_>>()
        };
        let conns: Vec<_> = self.remotes.values().flat_map(of_remote).collect();
        for (conn, is_listed) in conns {
            self.update_flags(conn, step, |conn| conn.listed = is_listed);
        }
    }

    /// Updates a route's solicited and configured flags, and notifies its shard of any change.
    fn update_flags(&mut self, id: ConnId, step: &mut Step<'_>, change: impl FnOnce(&mut Conn)) {
        let Some(conn) = self.conns.get_mut(&id) else { return };
        let before = (conn.is_solicited(), conn.is_configured());
        change(conn);
        let solicited = conn.is_solicited();
        let configured = conn.is_configured();
        if conn.is_registered() && before != (solicited, configured) {
            step.out.push(Action::SetSolicited { conn: id, solicited, configured });
        }
    }

    /// Installs a route in its free slot and notifies shards, peers and clients.
    fn install(&mut self, id: ConnId, lane: Lane, info: RouteInfo, step: &mut Step<'_>) {
        let Some(mut conn) = self.conns.remove(&id) else { return };
        let is_solicitor = !conn.is_acceptor();
        let is_configured = conn.key().is_some_and(|key| key.target.is_configured());
        conn.stage = Stage::Registered { since: step.now };
        conn.last_seen = step.now;
        conn.lane = Some(lane.clone());
        conn.import = info.import.clone();
        conn.export = info.export.clone();
        conn.solicited |= is_solicitor;
        conn.listed = self.is_listed(&info);
        conn.configured |= is_configured;
        let index = if let Lane::Pool(index) = lane { index } else { 0 };
        self.send_registering_info(&conn, id, index, step);

        let is_new = !self.remotes.contains_key(&info.server_id);
        let pool_size = self.pool_size_with(&info);
        if is_new {
            // The new peer may refuse dedicated routes for accounts that only other peers have
            // pinned. Those accounts use the pool until it confirms them.
            let pooled = self.unconfirmed_accounts().collect();
            let mut remote = Remote::new(&info, pool_size, step.now, pooled);
            self.recall_earlier_routes(&info.server_id, &mut remote);
            self.remotes.insert(info.server_id.clone(), remote);
            self.drop_previous_incarnation(&info);
        }
        // The peer has dialled a dedicated route itself, which confirms that it accepts such a
        // route for this account.
        if let (Lane::Account(account), false) = (&lane, is_solicitor) {
            self.account_confirmed(&info.server_id, account, step);
        }
        let Some(remote) = self.remotes.get_mut(&info.server_id) else { return };
        let is_first_pooled = !matches!(lane, Lane::Account(_)) && remote.first_pooled().is_none();
        remote.set(&lane, Some(id));
        // The pool is filled one route at a time: this route's PONG triggers the next dial.
        conn.is_probing =
            is_solicitor && matches!(lane, Lane::Pool(_)) && remote.free_slot().is_some();
        // The PONG shows that the peer has accepted the route, and has sent its interest. A server
        // that is starting needs that proof on accepted routes too, because its clients wait for
        // the first exchange of interest.
        let needs_ping = is_solicitor || self.is_starting();
        let registration = self.registration(&conn, &lane, &info);
        self.conns.insert(id, conn);
        if is_new {
            let id = info.server_id.clone();
            let name = info.server_name.clone();
            step.out.push(Action::RemoteJoined { id, name });
        }
        step.out.push(Action::Register { conn: id, registration: Box::new(registration) });
        if needs_ping {
            step.out.push(Action::Ping { conn: id });
        }
        self.share_solicited(&info.server_id, id, step);
        if is_first_pooled {
            self.apply_client_urls(&info, step);
            self.gossip_gateways(id, step);
        }
        if is_first_pooled || matches!(lane, Lane::Account(_)) {
            self.forward(id, &info, step);
        }
        let just_replaced =
            |remote: &Remote| remote.unconfirmed_gossip.is_some_and(|(_, at)| at == step.now);
        if self.remotes.get(&info.server_id).is_some_and(just_replaced) {
            // This route replaces a pooled route that was closed just now. The old route may have
            // been dead for some time, and the gossip that we wrote to it may be lost.
            self.resend_gossip(&info.server_id, step);
        }
        self.finish_attempt(id);
        self.after_registration(&info.server_id, is_solicitor, step);
    }

    fn registration(&self, conn: &Conn, lane: &Lane, info: &RouteInfo) -> Registration {
        let remote = &self.remotes[&info.server_id];
        let url = conn.key().map_or_else(|| remote.endpoint.url(), |key| key.target.endpoint.url());
        Registration {
            remote_id: info.server_id.clone(),
            remote_name: info.server_name.clone(),
            domain: info.domain.clone(),
            ringmesh: info.ringmesh.is_some(),
            lane: lane.clone(),
            pool_size: remote.pool_size.unwrap_or(1),
            pinned_accounts: self.pinned_accounts(remote),
            headers: self.options.headers && info.headers,
            proto: info.proto,
            // Whether the peer keeps track of the leaf node cluster that a subscription comes from.
            // We send `_` as the origin of leaf nodes without a cluster. A peer without the
            // capability `ln` takes `_` for a cluster's name, which has the same effect.
            keeps_origins: info.lnocu,
            jetstream: info.jetstream,
            import: info.import.clone(),
            export: info.export.clone(),
            solicited: conn.is_solicited(),
            configured: conn.is_configured(),
            url,
            compression: conn.compression.unwrap_or(Mode::Off),
            // If the connection fails, the side that has dialled dials again with the same CONNECT.
            // The acceptor only probes whether the peer is still running.
            redial: conn.connect.clone().map(Redial::Resume).or_else(|| {
                let tls_name =
                    self.tls_name_for(&TargetId::gossiped(&remote.endpoint), TlsName::Seed);
                Some(Redial::Probe { address: remote.endpoint.address()?, tls_name })
            }),
        }
    }

    /// Gives a reconnecting peer what its targets remember: that we were connected before to the
    /// server `id` or to another server at its address, and when that server joined.
    fn recall_earlier_routes(&self, id: &str, remote: &mut Remote) {
        for target in self.targets.values().filter(|target| target.remote.as_deref() == Some(id)) {
            remote.has_lost_a_route |= target.joined.is_some() || target.lost_at.is_some();
            if let (Some(joined), Some(_)) = (target.joined, target.lost_at) {
                remote.joined = remote.joined.min(joined);
            }
        }
    }

    /// Marks the whole pool as solicited if any of its routes is.
    fn share_solicited(&mut self, remote: &str, id: ConnId, step: &mut Step<'_>) {
        let Some(remote) = self.remotes.get(remote) else { return };
        if self.conns.get(&id).is_some_and(|conn| matches!(conn.lane, Some(Lane::Account(_)))) {
            return;
        }
        let pool: Vec<_> = remote.slots.iter().flatten().copied().collect();
        let marks =
            |pick: fn(&Conn) -> bool| pool.iter().any(|id| self.conns.get(id).is_some_and(pick));
        let solicited = marks(|c| c.solicited);
        let configured = marks(|c| c.configured);
        if solicited {
            for id in pool {
                self.mark_solicited(id, configured, step);
            }
        }
    }

    /// Drops the gossiped addresses of a server that has restarted with the same name and a new id.
    fn drop_previous_incarnation(&mut self, info: &RouteInfo) {
        self.prune_targets(|target| target.name == info.server_name);
    }

    fn apply_client_urls(&mut self, info: &RouteInfo, step: &mut Step<'_>) {
        let urls = ClientUrls::of(info).advertised(self.options.no_advertise);
        // Leaf nodes and gateways are also told which servers listen at the URLs, so a new peer is
        // news to them even if it shares its URL with another.
        if self.urls.add(&urls) || !urls.leafnodes.is_empty() || !urls.gateways.is_empty() {
            step.out.push(Action::ClientUrls(self.urls.list()));
        }
        if let Some(remote) = self.remotes.get_mut(&info.server_id) {
            remote.client_urls = urls;
        }
    }
}

impl Remote {
    fn new(
        info: &RouteInfo,
        pool_size: Option<u16>,
        joined: Time,
        pooled: BTreeMap<String, PoolFallback>,
    ) -> Self {
        let endpoint = Endpoint::parse(&info.ip);
        Self {
            name: info.server_name.clone(),
            info: info.clone(),
            is_ringmesh: info.ringmesh.is_some(),
            pool_size,
            slots: vec![None; pool_size.map_or(1, usize::from)],
            accounts: BTreeMap::new(),
            pooled,
            endpoint: endpoint.unwrap_or_else(|| Endpoint::new(&info.host, 0)),
            client_urls: ClientUrls::default(),
            status: None,
            joined,
            has_lost_a_route: false,
            unconfirmed_gossip: None,
            entries: None,
            has_our_entries: false,
            is_lame_duck: false,
            shutdown_at: None,
            repair_at: None,
            repairs: 0,
        }
    }
}

/// Two dials for the same slot within this window count as simultaneous.
const SIMULTANEOUS_DIAL_WINDOW: Duration = Duration::from_secs(2);

/// Upper bound on the pool size that a peer can request. The default is 3, and more connections
/// than cores gain nothing.
const POOL_SIZE_MAX: i64 = 256;
