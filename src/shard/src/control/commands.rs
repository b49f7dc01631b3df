//! Executes control plane commands, including reloads.
//!
//! The control plane owns no connections, so it sends a `ShardCommand` to a shard. `on_command`
//! passes each command to the part of the shard that handles it.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::system::ClientCommand;
use ringmesh_conn::route::RouteCommand;
use ringmesh_conn::{EngineOptions, HandshakeProgress, Publisher, Session};
use ringmesh_routing::mailbox::ShardMessage;

use crate::Engine;
use crate::ShardCommand;
use crate::drivers::Reloader;
use crate::handshake::dial::Target;
use crate::resume::Destination;

impl Engine {
    pub(crate) fn run_route_command(&mut self, command: RouteCommand) {
        if let Err((slot, end)) = self.route().on_command(command) {
            self.closer().close(slot, end);
        }
    }

    pub(crate) fn on_command(&mut self, command: ShardCommand, sample: crate::SampleSocket<'_>) {
        match command {
            // The result of a bcrypt password check. With a token, it is for a connection that is
            // logging in. Without a token, it is for the check of existing logins after a reload.
            ShardCommand::Verdict { token: Some(token), job, is_right } => {
                let outcome = self.login().on_verdict(token, &job, is_right);
                self.continue_login(token, outcome);
            }
            ShardCommand::Verdict { token: None, job, is_right } => {
                self.reloader().on_recheck(&job, is_right)
            }
            ShardCommand::Callout(result) => {
                let token = result.token;
                let outcome = self.login().on_callout(*result);
                self.continue_login(token, outcome);
                self.reloader().on_callout_login(ConnSlot::of(token));
            }
            ShardCommand::AccountResolved(token) => {
                let outcome = self.login().on_account_resolved(token);
                self.continue_login(token, outcome);
            }
            ShardCommand::RecheckCalloutClients => self.reloader().recheck_callout_clients(),
            ShardCommand::CalloutRechecked(result) => self.reloader().on_callout_recheck(*result),
            ShardCommand::CloseExcess(account) => self.reloader().close_excess(account),
            ShardCommand::Handshake(done) => {
                let token = done.token;
                let progress = self.handshaker().on_handshake_step(*done);
                self.reader().continue_after_tls(token, progress);
            }
            ShardCommand::PeerChecked { token, is_cleared } => {
                self.reader().on_peer_checked(token, is_cleared);
            }
            ShardCommand::Report { request, respond } => {
                respond(self.monitor().report(&request, sample))
            }
            ShardCommand::BusyTime(respond) => respond(self.telemetry.busy),
            ShardCommand::Barrier(guard) => {
                // An earlier command may have closed MQTT clients. At the end of this turn, their
                // wills would be behind the barrier, and a shutdown would not wait for them.
                self.mqtt().finish_disconnects();
                let others = self.cx.mail.others();
                self.cx.mail.post_all(others, || ShardMessage::ControlBarrier(Arc::clone(&guard)));
            }
            ShardCommand::Options { options, recheck, announce } => {
                self.reloader().set_options(options, recheck, announce);
            }
            ShardCommand::StopAccepting(on_closed) => self.conns.accepting.stop(on_closed),
            ShardCommand::CloseMqttClients { window, respond } => {
                self.conns.accepting.stop_without_waiting();
                respond(self.mqtt().close_clients(window));
            }
            ShardCommand::StartJetStream(open) => self.jetstream().enable_jetstream(open),
            ShardCommand::ResignJetStream => self.jetstream().resign_jetstream(),
            ShardCommand::StopJetStream(done) => self.jetstream().stop_jetstream(done),
            ShardCommand::JetStreamPeers(peers) => self.jetstream().set_jetstream_peers(peers),
            ShardCommand::OpenClusters(names) => self.gateway().set_open_clusters(names),
            ShardCommand::DialHub { dial, address, hub, resumes } => {
                let target = Target::Hub(hub);
                self.dialer().dial(dial, Destination { address, tls_name: None, target }, resumes);
            }
            ShardCommand::AdoptHub { connection, hub, resumes } => {
                self.reader().adopt_hub(*connection, hub, resumes);
            }
            ShardCommand::RedialFailed(session) => {
                self.conns.on_attempt_failed(session, self.cx.now)
            }
            ShardCommand::CloseHub { index } => self.closer().close_hub(index),
            ShardCommand::DialGateway { dial, address, cluster, resumes } => {
                let target = Target::Cluster(cluster);
                self.dialer().dial(dial, Destination { address, tls_name: None, target }, resumes);
            }
            ShardCommand::Route(command) => {
                if let Some(command) = self.route().admit(command) {
                    self.run_route_command(command);
                }
            }
            ShardCommand::Internal(command) => self.pipeline().on_internal_command(command),
            ShardCommand::RequestPack { link, reply, digest } => {
                self.pipeline().request_pack(link, &reply, &digest);
            }
            ShardCommand::RequestAccount { account, reply, respond } => {
                respond(self.pipeline().request_account(&account, &reply));
            }
            ShardCommand::Client { cid, command, respond } => {
                respond(self.on_client_command(cid, command));
            }
            ShardCommand::CloseSome { left, reason } => self.closer().close_some(&left, reason),
            ShardCommand::End => {
                self.conns.accepting.end();
                self.conns.drains.request_all_checks();
                self.dialer().cancel_all();
                self.jetstream().close_jetstream();
                self.closer()
                    .close_some(&AtomicUsize::new(usize::MAX), CloseReason::ServerShutdown);
                let gateways = crate::protocols::gateway::slots(&self.cx, &self.conns);
                for slot in self.conns.sessions.route_slots().into_iter().chain(gateways) {
                    self.closer().close(slot, CloseReason::ServerShutdown.into());
                }
            }
        }
    }

    /// Runs a command on a client. Returns false if the client is not on this shard.
    fn on_client_command(&mut self, cid: u64, command: ClientCommand) -> bool {
        let found = self.conns.sessions.iter().find(|(_, client)| client.cid == cid);
        let Some((slot, _)) = found else { return false };
        match command {
            ClientCommand::Kick => self.closer().close(slot, CloseReason::Kicked.into()),
            ClientCommand::Warn => {
                crate::protocols::client::send_lame_duck_info(&mut self.responder(), slot)
            }
        }
        true
    }
}

impl Reloader<'_> {
    /// Replaces the shard's options, and updates everything that was derived from the old options.
    /// With `recheck`, open connections must pass the certificate and credential checks again. With
    /// `announce`, they are sent the new INFO.
    fn set_options(&mut self, options: Arc<EngineOptions>, recheck: bool, announce: bool) {
        // This shard's later messages may depend on the new options, so the other shards must apply
        // the options before they read those messages.
        self.post_options_barrier();
        self.routing.router.set_accounts(Arc::clone(&options.accounts));
        options.apply_to(&mut self.routing.router);
        let before = std::mem::replace(&mut self.cx.options, options);
        // If the reload adds the first leaf node remote, build the table of interest to send it.
        self.subscriptions().retain_total_interest(&before);
        self.subscriptions().update_followers();
        // Cached control lines were validated under the old options.
        self.conns.sessions.publishers_mut().for_each(Publisher::invalidate_publish_cache);
        self.routing.incoming.invalidate_publish_cache();
        self.route().on_reload(&before.routes);
        self.jetstream().update_jetstream_accounts();
        // Imports may have changed. Rebuild the shadows, and the interest that leaf nodes are sent
        // for imports.
        self.subscriptions().renew_shadows(&before);
        crate::protocols::leaf::refresh_imports(&mut self.subscriptions());
        self.subscriptions().end_requests_of_removed_accounts(&before.accounts);
        if recheck {
            self.recheck_pins(&before);
            self.recheck_server_names(&before);
            self.recheck_clients(&before);
        }
        if announce {
            self.announce_info(&before);
        }
    }

    /// Sends the updated INFO to leaf nodes, gateways and clients that support asynchronous INFO.
    fn announce_info(&mut self, before: &EngineOptions) {
        let is_listening = |client: &Session| {
            client.options.async_info && client.handshake == HandshakeProgress::Complete
        };
        let listening: Vec<ConnSlot> = (self.conns.links.iter())
            .filter(|(_, link)| link.is_open())
            .filter(|(slot, _)| self.conns.sessions.get(*slot).is_some_and(is_listening))
            .map(|(slot, _)| slot)
            .collect();
        for slot in listening {
            self.handshaker().send_info(slot);
        }
        let [now, before] =
            [&*self.cx.options, before].map(|options| Some(&options.leafnodes.as_ref()?.info));
        if now != before {
            self.leaf().resend_info();
        }
        self.gateway().resend_info();
    }
}
