//! Peers whose routes are all away.
//!
//! A route between Ringmesh servers can have a *session*, which outlives its TCP connection: after
//! a failure, the route's shard reconnects and continues where the bytes broke off. If that does
//! not succeed within about two seconds, the route is *away* until it resumes or closes.
//!
//! A peer whose routes are all away keeps those routes, because they may still resume, and the mesh
//! (this crate's state machine of cluster membership) does not dial it. The rest of this server
//! treats the peer as if it had left the cluster: streams elect a new leader, the system account
//! forgets the server, and clients no longer learn its URLs.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;

use super::close::CloseCause;
use super::conn::Remote;
use super::event::Action;
use super::state::{Mesh, Step};
use super::target::Target;
use super::urls::ClientUrls;

impl Mesh {
    pub(super) fn handle_away(&mut self, id: ConnId, is_away: bool) {
        // The mesh may have closed the route while the event was on its way.
        if let Some(conn) = self.conns.get_mut(&id) {
            conn.is_away = is_away;
        }
    }

    /// The routes to a peer that are not away.
    pub(super) fn present_conns(&self, remote: &Remote) -> impl Iterator<Item = ConnId> {
        remote.conns().filter(|id| self.conns.get(id).is_some_and(|conn| !conn.is_away))
    }

    /// Whether a target (an address to dial) leads to a peer that is away.
    pub(super) fn leads_away(&self, target: &Target) -> bool {
        self.remote_at(target).is_some_and(|remote| remote.is_away)
    }

    /// Announces the peers that have gone away or are back.
    ///
    /// Also closes the routes of an away peer that has restarted, which shows as a connected server
    /// with the same name and a new id. Each call handles one such peer.
    pub(super) fn update_presence(&mut self, step: &mut Step<'_>) {
        // `remote.is_away` is what was last announced. The routes show what is true now.
        let has_changed =
            |remote: &Remote| remote.is_away != self.present_conns(remote).next().is_none();
        let changed = self.remotes.iter().filter(|(_, remote)| has_changed(remote));
        for id in changed.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.toggle_away(id, step);
        }
        if let Some((conns, successor)) = self.find_restarted() {
            for conn in conns {
                self.close_route(conn, CloseReason::StaleConnection, None, CloseCause::Lost, step);
            }
            let info = self.remotes[&successor].info.clone();
            self.drop_previous_incarnation(&info);
        }
    }

    fn toggle_away(&mut self, id: String, step: &mut Step<'_>) {
        let remote = self.remotes.get_mut(&id).expect("the caller has just seen the peer");
        remote.is_away = !remote.is_away;
        if !remote.is_away {
            step.out.push(Action::RemoteJoined { id, name: remote.name.clone() });
            // The peer's client URLs were withdrawn when it went away. Advertise them again, unless
            // the peer is shutting down or they have been restored already.
            if !remote.is_lame_duck && remote.client_urls == ClientUrls::default() {
                let info = remote.info.clone();
                self.apply_client_urls(&info, step);
            }
            return;
        }
        if self.urls.remove(&std::mem::take(&mut remote.client_urls)) {
            step.out.push(Action::ClientUrls(self.urls.list()));
        }
        // The away routes keep redialling their old addresses, but the peer may return at a new
        // address. So look up its hostnames again.
        let targets = self.targets.iter().filter(|(_, target)| target.remote.as_ref() == Some(&id));
        for target in targets.map(|(target, _)| target.clone()).collect::<Vec<_>>() {
            self.refresh_dns(&target, step.now);
        }
        step.out.push(Action::RemoteLeft { id });
    }

    /// The routes of an away peer whose name now belongs to another server, and that server's id.
    fn find_restarted(&self) -> Option<(Vec<ConnId>, String)> {
        self.remotes.values().filter(|remote| remote.is_away).find_map(|away| {
            let is_successor = |other: &Remote| !other.is_away && other.name == away.name;
            let (id, _) = self.remotes.iter().find(|(_, other)| is_successor(other))?;
            Some((away.conns().collect(), id.clone()))
        })
    }
}
