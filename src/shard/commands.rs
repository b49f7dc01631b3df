//! Commands of the control plane, and new options.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use crate::base::close::CloseReason;
use crate::base::ids::ConnSlot;
use crate::conn::{Client, EngineOptions, Introduction, Publisher};
use crate::routing::outbound::Closing;

use super::{Engine, ShardCommand};

impl Engine {
    pub(super) fn on_command(&mut self, command: ShardCommand) {
        match command {
            ShardCommand::Verdict { token: Some(token), job, is_right } => {
                self.on_verdict(token, &job, is_right);
            }
            ShardCommand::Verdict { token: None, job, is_right } => self.on_recheck(&job, is_right),
            ShardCommand::Callout(outcome) => self.on_callout(*outcome),
            ShardCommand::Handshake(done) => self.take_back_handshake_step(*done),
            ShardCommand::Report { request, answer } => answer(self.report(&request)),
            ShardCommand::Options { options, recheck, announce } => {
                self.set_options(options, recheck, announce);
            }
            ShardCommand::StopAccepting(on_closed) => self.accepting.stop(on_closed),
            ShardCommand::DismissPulls => self.dismiss_pulls(),
            ShardCommand::RequireDomainPrefix(required) => self.require_domain_prefix(required),
            ShardCommand::ServeStreams(part) => self.serve_streams(part),
            ShardCommand::DialHub { dial, address, hub } => self.dial_hub(dial, address, hub),
            ShardCommand::DialCluster { dial, address, cluster } => {
                self.dial_cluster(dial, address, cluster);
            }
            ShardCommand::Route(command) => self.on_route_command(command),
            ShardCommand::Internal(command) => self.on_internal_command(command),
            ShardCommand::Client { cid, command, answer } => {
                answer(self.on_client_command(cid, command));
            }
            ShardCommand::CloseSome { left, reason } => self.close_some(&left, reason),
            ShardCommand::End => {
                self.accepting.end();
                self.close_some(&AtomicUsize::new(usize::MAX), CloseReason::ServerShutdown);
                self.close_routes(CloseReason::ServerShutdown);
                for slot in self.gateway_slots() {
                    self.close(slot, CloseReason::ServerShutdown.into());
                }
            }
        }
    }

    fn set_options(&mut self, options: Arc<EngineOptions>, recheck: bool, announce: bool) {
        self.router.set_accounts(Arc::clone(&options.accounts));
        options.apply_to(&mut self.router);
        let before = std::mem::replace(&mut self.options, options);
        // Remembered lines were checked by options that hold no more.
        self.sessions.publishers_mut().for_each(Publisher::forget_last_publish);
        self.apply_to_routes(&before.routes);
        self.tell_jetstream_accounts();
        self.renew_shadows(&before);
        self.renew_leaf_imports();
        if recheck {
            self.recheck_pins(&before);
            self.recheck_clients(&before);
        }
        if announce {
            self.announce_info();
        }
    }

    /// Clients that want to hear of changes do, and leaf nodes learn where else they can connect.
    fn announce_info(&mut self) {
        let is_listening = |client: &Client| {
            client.options.later_info && client.introduction == Introduction::Answered
        };
        let listening: Vec<ConnSlot> = (self.links.iter())
            .filter(|(_, link)| link.closing == Closing::No)
            .filter(|(slot, _)| self.sessions.client(*slot).is_some_and(is_listening))
            .map(|(slot, _)| slot)
            .collect();
        for slot in listening {
            self.send_info(slot);
        }
        for slot in self.leafs.joined().collect::<Vec<_>>() {
            self.remind_leaf(slot);
        }
        self.remind_gateways();
    }
}
