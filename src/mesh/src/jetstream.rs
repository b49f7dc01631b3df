//! Tells JetStream which servers of the cluster also run it.
//!
//! JetStream's metadata group uses this list to find its first members. It also takes the loss of a
//! server's routes as a hint that the server has failed. Only servers in the same JetStream domain
//! count.

use ringmesh_base::jetstream::Peers;

use super::conn::Remote;
use super::event::Action;
use super::state::{Mesh, Step};

impl Mesh {
    /// Emits `Action::JetStreamPeers` if the list has changed since it was last emitted.
    pub(super) fn update_jetstream_peers(&mut self, step: &mut Step<'_>) {
        if !self.options.has_jetstream {
            return;
        }
        let peers = self.jetstream_peers();
        if self.jetstream_peers.as_ref() != Some(&peers) {
            self.jetstream_peers = Some(peers.clone());
            step.out.push(Action::JetStreamPeers(peers));
        }
    }

    fn jetstream_peers(&self) -> Peers {
        let servers = || self.remotes.values().filter(|remote| remote.has_jetstream());
        let in_domain = || servers().filter(|remote| self.shares_domain(remote));
        let names = |is_ringmesh| {
            let of_kind = in_domain().filter(|remote| remote.is_ringmesh == is_ringmesh);
            of_kind.map(|remote| remote.name.clone()).collect()
        };
        Peers {
            members: names(true),
            nats_servers: names(false),
            absent: self.absent_links().into_iter().map(|link| link.url).collect(),
            has_other_domains: !self.options.domain.is_empty()
                && servers().any(|remote| !self.shares_domain(remote)),
            ..Peers::default()
        }
    }

    /// Whether a peer's JetStream serves the same API as ours. A nats-server answers `$JS.API.>`
    /// whatever its domain, so it competes with us if we have no domain.
    fn shares_domain(&self, remote: &Remote) -> bool {
        let domain = &self.options.domain;
        remote.info.domain == *domain || (domain.is_empty() && !remote.is_ringmesh)
    }
}

impl Remote {
    /// A Ringmesh server announces JetStream in the `ringmesh` field of its INFO, and a nats-server
    /// in the `jetstream` field.
    fn has_jetstream(&self) -> bool {
        self.info.ringmesh.as_ref().map_or(self.info.jetstream, |extension| extension.jetstream)
    }
}
