//! Configuration reload for the cluster.
//!
//! A reload closes as few routes as it can. A changed list of routes affects only the servers that
//! were added or removed, and new permissions are announced in an INFO. New credentials close the
//! routes that we have accepted. Only a change of the cluster name, the pool size, TLS or the kind
//! of compression closes all routes, which are then redialled.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;
use ringmesh_transport::Mode;

use super::close::CloseCause;
use super::event::Action;
use super::options::{MeshOptions, RouteUrl};
use super::state::{ClusterName, Mesh, Step, authenticator};
use super::target::Seed;

impl Mesh {
    pub(super) fn handle_options(&mut self, options: MeshOptions, step: &mut Step<'_>) {
        let before = std::mem::replace(&mut self.options, options);
        self.authenticator = authenticator(&self.options);
        if before.cluster != self.options.cluster {
            self.rename(step);
        }
        self.change_routes(&before, step);
        let reason = self.reconnect_reason(&before);
        if let Some(reason) = reason {
            self.reconnect(reason, |_, _| true, step);
        } else if before.auth != self.options.auth {
            // Only accepted routes authenticate to this server, so only they must reconnect.
            self.reconnect(CloseReason::AuthenticationExpired, Self::is_accepted, step);
        }
        self.change_accounts(&before.accounts, step);
        let rules = (&self.options.import, &self.options.export);
        if rules != (&before.import, &before.export) {
            let info = self.own_info();
            for conn in self.registered() {
                step.send_info(conn, &info);
            }
        }
        self.change_client_urls(&before, step);
        // Start the DNS lookups and the dials that are due, including those for added URLs.
        self.expire_names(step);
        self.expire_attempts(step);
    }

    fn rename(&mut self, step: &mut Step<'_>) {
        self.cluster = ClusterName::new(self.options.cluster.as_deref(), &mut self.rng);
        tracing::info!("Cluster name is {}", self.cluster.name);
        step.out.push(Action::ClusterName(self.cluster.name.clone()));
        self.reconnect(CloseReason::ClusterNameConflict, |_, _| true, step);
    }

    fn change_routes(&mut self, before: &MeshOptions, step: &mut Step<'_>) {
        let old = before.routes.clone();
        let new = self.options.routes.clone();
        let differs = |url: &&RouteUrl, others: &[RouteUrl]| !others.contains(url);
        for url in old.iter().filter(|url| differs(url, &new)) {
            self.remove_configured_route(&url.seed(), step);
        }
        for url in new.iter().filter(|url| differs(url, &old)) {
            self.add_configured_route(url.seed(), step.now);
        }
        self.mark_listed(step);
    }

    /// Closes the routes to the servers behind `seed`, a URL that has been removed from `routes`,
    /// unless another URL leads to them too, as at the end of a password rotation.
    fn remove_configured_route(&mut self, seed: &Seed, step: &mut Step<'_>) {
        self.names.remove(seed);
        // A target is one address that a URL resolves to, and its `remote` is the id of the server
        // that last responded there.
        let targets = self.targets.iter().filter(|(id, _)| id.seed.as_ref() == Some(seed));
        let (ids, remotes): (Vec<_>, Vec<_>) =
            targets.map(|(id, target)| (id.clone(), target.remote.clone())).unzip();
        for id in ids {
            self.drop_target(&id);
        }
        for remote in remotes.into_iter().flatten() {
            let mut configured = self.targets.iter().filter(|(id, _)| id.is_configured());
            if configured.any(|(_, target)| target.remote.as_ref() == Some(&remote)) {
                continue;
            }
            let conns: Vec<_> =
                self.remotes.get(&remote).into_iter().flat_map(|remote| remote.conns()).collect();
            for conn in conns {
                // Keep a route that this server has not dialled at a URL from `routes`.
                let is_configured = self.conns.get(&conn).is_some_and(|conn| conn.configured);
                if is_configured {
                    let reason = CloseReason::RouteRemoved;
                    self.close_route(conn, reason, None, CloseCause::Reconfigured, step);
                }
            }
        }
    }

    /// The close reason, if the new options require all routes to reconnect.
    fn reconnect_reason(&self, before: &MeshOptions) -> Option<CloseReason> {
        let now = &self.options;
        let mode_class = |mode: Mode| match mode {
            Mode::Off | Mode::NotSupported | Mode::Accept => mode,
            // The compression level can change on a live connection.
            Mode::Auto | Mode::Uncompressed | Mode::Fast | Mode::Better | Mode::Best => Mode::Auto,
        };
        let changes = before.pool_size != now.pool_size
            || before.tls != now.tls
            || mode_class(before.mode()) != mode_class(now.mode());
        changes.then_some(CloseReason::RouteRemoved)
    }

    fn is_accepted(&self, id: ConnId) -> bool {
        self.conns.get(&id).is_some_and(|conn| conn.is_acceptor())
    }

    /// Closes and redials the routes that match `filter`.
    fn reconnect(
        &mut self,
        reason: CloseReason,
        filter: impl Fn(&Self, ConnId) -> bool,
        step: &mut Step<'_>,
    ) {
        let conns: Vec<_> = self.conns.keys().copied().filter(|id| filter(self, *id)).collect();
        for conn in conns {
            self.close_route(conn, reason, None, CloseCause::Lost, step);
        }
    }

    /// The routes that have completed their handshake.
    fn registered(&self) -> Vec<ConnId> {
        let registered = self.conns.iter().filter(|(_, conn)| conn.is_registered());
        registered.map(|(id, _)| *id).collect()
    }

    /// Updates the URLs that clients are told, after this server's own URLs or `no_advertise` may
    /// have changed.
    fn change_client_urls(&mut self, before: &MeshOptions, step: &mut Step<'_>) {
        let earlier = self.urls.list();
        self.urls.set_own(self.options.client_urls.clone().advertised(self.options.no_advertise));
        // `no_advertise` also hides the URLs of peers, so derive those again from each peer's INFO.
        // A peer in lame duck mode stays hidden, because it is about to stop.
        if before.no_advertise != self.options.no_advertise {
            for remote in self.remotes.values_mut() {
                let had = std::mem::take(&mut remote.client_urls);
                self.urls.remove(&had);
                if !remote.is_lame_duck {
                    remote.client_urls =
                        super::ClientUrls::of(&remote.info).advertised(self.options.no_advertise);
                    self.urls.add(&remote.client_urls);
                }
            }
        }
        if earlier != self.urls.list() {
            step.out.push(Action::ClientUrls(self.urls.list()));
        }
    }
}
