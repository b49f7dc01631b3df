//! Executes control plane commands, including reloads.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::{EngineOptions, HandshakeProgress, Publisher, Session};
use ringmesh_routing::outbound::Closing;

use crate::{Engine, ShardCommand};

impl Engine {
    pub(crate) fn on_command(&mut self, command: ShardCommand) {
        match command {
            ShardCommand::Verdict { token: Some(token), job, is_right } => {
                self.on_verdict(token, &job, is_right);
            }
            ShardCommand::Verdict { token: None, job, is_right } => self.on_recheck(&job, is_right),
            ShardCommand::Callout(outcome) => self.on_callout(*outcome),
            ShardCommand::AccountResolved(token) => self.on_account_resolved(token),
            ShardCommand::CloseExcess(account) => self.close_excess(account),
            ShardCommand::Handshake(done) => self.on_offloaded_step(*done),
            ShardCommand::Report { request, respond } => respond(self.report(&request)),
            ShardCommand::Options { options, recheck, announce } => {
                self.set_options(options, recheck, announce);
            }
            ShardCommand::StopAccepting(on_closed) => self.accepting.stop(on_closed),
            ShardCommand::StartJetStream(open) => self.enable_jetstream(open),
            ShardCommand::ResignJetStream => self.resign_jetstream(),
            ShardCommand::StopJetStream(done) => self.stop_jetstream(done),
            ShardCommand::JetStreamPeers(peers) => self.set_jetstream_peers(peers),
            ShardCommand::DialHub { dial, address, hub } => self.dial_hub(dial, address, hub),
            ShardCommand::AdoptHub { socket, hub } => {
                crate::protocols::leaf::on_connected(
                    self,
                    socket,
                    ringmesh_ring::socket::UNIX_PEER,
                    hub,
                );
            }
            ShardCommand::CloseHub { index } => self.close_hub(index),
            ShardCommand::DialGateway { dial, address, cluster } => {
                self.dial_gateway(dial, address, cluster);
            }
            ShardCommand::Route(command) => crate::protocols::route::on_command(self, command),
            ShardCommand::Internal(command) => self.on_internal_command(command),
            ShardCommand::Client { cid, command, respond } => {
                respond(self.on_client_command(cid, command));
            }
            ShardCommand::CloseSome { left, reason } => self.close_some(&left, reason),
            ShardCommand::End => {
                self.accepting.end();
                self.close_jetstream();
                self.close_some(&AtomicUsize::new(usize::MAX), CloseReason::ServerShutdown);
                crate::protocols::route::close_all(self, CloseReason::ServerShutdown);
                for slot in crate::protocols::gateway::slots(self) {
                    self.close(slot, CloseReason::ServerShutdown.into());
                }
            }
        }
    }

    fn set_options(&mut self, options: Arc<EngineOptions>, recheck: bool, announce: bool) {
        self.post_options_barrier();
        self.router.set_accounts(Arc::clone(&options.accounts));
        options.apply_to(&mut self.router);
        let before = std::mem::replace(&mut self.options, options);
        self.retain_total_interest(&before);
        // Cached control lines were validated under the old options.
        self.sessions.publishers_mut().for_each(Publisher::invalidate_publish_cache);
        self.incoming.invalidate_publish_cache();
        crate::protocols::route::on_reload(self, &before.routes);
        self.update_jetstream_accounts();
        self.renew_shadows(&before);
        crate::protocols::leaf::refresh_imports(self);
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
        let listening: Vec<ConnSlot> = (self.links.iter())
            .filter(|(_, link)| link.closing == Closing::No)
            .filter(|(slot, _)| self.sessions.get(*slot).is_some_and(is_listening))
            .map(|(slot, _)| slot)
            .collect();
        for slot in listening {
            self.send_info(slot);
        }
        let [now, before] =
            [&*self.options, before].map(|options| Some(&options.leafnodes.as_ref()?.info));
        if now != before {
            crate::protocols::leaf::resend_info(self);
        }
        crate::protocols::gateway::resend_info(self);
    }
}
