//! Runs one step of a leaf node state machine, and applies its actions.
//!
//! The state machines in `ringmesh_conn::leaf` do no I/O. A *step* gets the connection's session
//! and a read-only `View` of the server, and pushes `Action`s such as "send these bytes", "start
//! TLS" or "check these credentials". `run` calls the step, and then carries out its actions in
//! order.

use ringmesh_base::ids::{ConnId, ConnSlot};
use ringmesh_base::subject::Name;
use ringmesh_conn::leaf::{Action, Extended, Leafs, Severity, View};
use ringmesh_conn::{Disconnect, Session, Timer};
use ringmesh_routing::outbound::{LeafLink, LinkKind};

use crate::ShardEvent;
use crate::auth::login::LoginProgress;
use crate::drivers::LeafDriver;
use ringmesh_routing::mailbox::ShardMessage;

impl LeafDriver<'_> {
    /// Calls `step` unless the connection has closed, and applies the actions that it pushes, even
    /// if it fails. On an error, the caller must close the connection.
    pub(super) fn run(
        &mut self,
        slot: ConnSlot,
        step: impl FnOnce(
            &mut Leafs,
            &mut Session,
            &View<'_>,
            &mut Vec<Action>,
        ) -> Result<(), Disconnect>,
    ) -> Result<(), Disconnect> {
        // A connection that is evicted as a duplicate may be closing already.
        let Some(session) = self.conns.sessions.get_mut(slot) else { return Ok(()) };
        let conn = ConnId { shard: self.cx.mail.shard, token: self.conns.links.token(slot) };
        let status = self.peers.leafs.extension_status;
        let view = View::new(
            &self.cx.options,
            &self.cx.shared.leafs,
            status,
            conn,
            session.account,
            self.cx.now,
        );
        let mut actions = Vec::new();
        let outcome = step(&mut self.peers.leafs, session, &view, &mut actions);
        for action in actions {
            self.apply(slot, action)?;
        }
        outcome
    }

    /// Like [`run`](Self::run), and closes the connection on an error.
    pub(super) fn run_or_close(
        &mut self,
        slot: ConnSlot,
        step: impl FnOnce(
            &mut Leafs,
            &mut Session,
            &View<'_>,
            &mut Vec<Action>,
        ) -> Result<(), Disconnect>,
    ) {
        if let Err(end) = self.run(slot, step) {
            self.closer().close(slot, end);
        }
    }

    fn apply(&mut self, slot: ConnSlot, action: Action) -> Result<(), Disconnect> {
        // An earlier action may have closed the connection.
        let Some(session) = self.conns.sessions.get_mut(slot) else { return Ok(()) };
        let token = self.conns.links.token(slot);
        match action {
            Action::Send(bytes) => self.conns.send(slot, |out| out.extend_from_slice(&bytes)),
            Action::Log(severity, text) => self.log(slot, severity, &text),
            Action::SetTimer(at) => self.conns.timers.schedule(at, token, Timer::Login),
            Action::StartTls(tls) => self.conns.start_tls(self.cx, slot, &tls)?,
            Action::RequestUpgrade(handshake, key) => self.request_upgrade(slot, &handshake, &key),
            // Stop parsing until the scheduler next runs this connection.
            Action::PauseInput => self.flow_control().await_turn(slot),
            // Encode the queued output now, so that a following `Compress` does not apply to it.
            Action::SealOutput => {
                if let Some((link, pool)) = self.conns.links.known_with_pool(slot) {
                    link.seal_before_upgrade(pool);
                }
            }
            Action::Compress(compression) => {
                // The handshake so far is the only estimate of the round-trip time.
                let rtt = self.cx.now - session.start;
                self.conns.compress(slot, &compression, rtt)?;
            }
            Action::Pong => self.barriers().on_ping(slot),
            Action::SetHeaders(headers) => {
                if let Some(link) = self.conns.links.known_mut(slot) {
                    link.headers = headers;
                }
            }
            Action::Authenticate(connect) => match self.login().authenticate(slot, *connect)? {
                LoginProgress::Accepted => self.on_authenticated(slot)?,
                LoginProgress::Pending => {}
            },
            Action::OpenSession(identity) => {
                // The first PING is scheduled below, so the connection's earlier PING timer, if
                // any, no longer counts.
                session.pings.first_scheduled = true;
                let interval = self.cx.options.pings_of(session).interval;
                self.login().open_session(slot, *identity);
                self.conns.schedule_first_ping(self.cx, token, interval);
            }
            Action::SetPermissions(permissions) => {
                session.state.init_leaf().has_new_permissions = true;
                let (account, replaced) = (session.account, session.permissions.clone());
                self.login().set_permissions(slot, account, permissions);
                // Cached recipient lists reflect the old permissions.
                self.routing.router.invalidate(account);
                self.peers.leafs.advertiser.restart_sync(token, replaced);
                self.log(slot, Severity::Info, "Leafnode permissions changed");
            }
            // Close a connection that this connection replaces, on whichever shard it is.
            Action::Evict(ConnId { shard, token }) => {
                if shard != self.cx.mail.shard {
                    self.cx.mail.post(shard, ShardMessage::Evict(token));
                } else if self.conns.links.is_live(token) {
                    self.close_duplicate(ConnSlot::of(token));
                }
            }
            Action::Join { origin, link } => self.join(slot, origin.as_deref(), link),
            // Start a session that survives the failure of the TCP connection, if the peer has
            // asked for that. Then begin to send our interest.
            Action::Advertise => {
                self.keeper().start(slot, None);
                self.register(slot);
            }
            // The leaf node has joined its hub's JetStream cluster, so more subjects may cross this
            // connection. Send the interest again, to include those subjects.
            Action::Extend(extended) => {
                if let Some(link) =
                    self.conns.links.known_mut(slot).and_then(|link| link.kind.leaf_mut())
                {
                    match extended {
                        Extended::Replication(prefix) => link.replication = Some(prefix),
                        Extended::Api { denied } => link.denied = denied,
                    }
                    self.peers.leafs.advertiser.start_sync(token);
                }
            }
            Action::NotifyJetStream => self.services.jetstream_host.on_hub_accepted(),
            Action::Report(index, event) => self.cx.emit(ShardEvent::Hub { index, event }),
            Action::PublishConnectEvent => self.notifier().note_leaf_connected(slot),
        }
        Ok(())
    }

    /// Makes a connection known to the router as a leaf node connection. `origin` names the leaf
    /// node's cluster, to which its own messages and interest must not be sent back.
    fn join(&mut self, slot: ConnSlot, origin: Option<&Name>, mut rules: Box<LeafLink>) {
        let Some(session) = self.conns.sessions.known_mut(slot) else { return };
        let leaf = session.state.init_leaf();
        leaf.cluster = self.routing.router.origins.acquire(origin);
        leaf.has_joined = true;
        rules.cluster = leaf.cluster;
        rules.cluster_name = self.routing.router.origins.cluster_name(leaf.cluster);
        if let Some(link) = self.conns.links.known_mut(slot) {
            link.kind = LinkKind::Leaf(rules);
        }
        self.conns.lift_decompression_limit(slot);
    }

    fn log(&self, slot: ConnSlot, severity: Severity, text: &str) {
        match severity {
            Severity::Debug => self.conns.log(self.cx).debug(slot, text),
            Severity::Info => self.conns.log(self.cx).notice(slot, text),
            Severity::Warning => {
                if let Some(session) = self.conns.sessions.get(slot) {
                    tracing::warn!("{} - {text}", self.conns.log(self.cx).label(session));
                }
            }
            Severity::Error => self.conns.log(self.cx).error(slot, text),
        }
    }
}
