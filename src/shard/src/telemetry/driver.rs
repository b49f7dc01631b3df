//! Lends the engine's tables to the views, and gathers a report from all parts of the shard.

use std::fmt;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::report::{ReportRequest, ShardReport, Slots, SublistStats, SubscriptionReport};
use ringmesh_base::stats::Counters;
use ringmesh_conn::{Disconnect, Label, Session};
use ringmesh_proto::client::ParseError;
use ringmesh_proto::diagnostics;
use ringmesh_proto::encode::Violation;
use ringmesh_routing::sublist::{Owner, Subscription};

use super::log::Log;
use super::protocol_trace::{Direction, Tracer};
use super::report::{Reporter, slots, sublist_stats};
use crate::Engine;
use crate::auth::rule::Rule;

impl Engine {
    #[inline]
    pub(crate) fn log(&self) -> Log<'_> {
        Log { sessions: &self.sessions, options: &self.options }
    }

    #[inline]
    pub(crate) fn tracer(&self) -> Tracer<'_> {
        Tracer { sessions: &self.sessions, options: &self.options }
    }

    pub(crate) fn reporter(&self) -> Reporter<'_> {
        Reporter {
            sessions: &self.sessions,
            links: &self.links,
            router: &self.router,
            options: &self.options,
        }
    }

    /// The log prefix of a connection.
    #[inline]
    pub(crate) fn label<'a>(&'a self, client: &'a Session) -> Label<'a> {
        self.log().label(client)
    }

    /// Logs at error level, with the connection's prefix.
    #[inline]
    pub(crate) fn log_error(&self, slot: ConnSlot, text: impl fmt::Display) {
        self.log().error(slot, text);
    }

    /// Logs at info level, with the connection's prefix.
    #[inline]
    pub(crate) fn log_notice(&self, slot: ConnSlot, text: &str) {
        self.log().notice(slot, text);
    }

    /// Logs at debug level, with the connection's prefix.
    #[inline]
    pub(crate) fn log_debug(&self, slot: ConnSlot, text: impl fmt::Display) {
        self.log().debug(slot, text);
    }

    /// Logs a permissions violation. `sid` applies to subscriptions.
    #[inline]
    pub(crate) fn log_violation(&self, slot: ConnSlot, violation: Violation<'_>, sid: &[u8]) {
        self.log().violation(slot, violation, sid);
    }

    /// Logs the control line that `bytes` begin with.
    #[inline]
    pub(crate) fn trace_line(&self, slot: ConnSlot, bytes: &[u8]) {
        self.tracer().line(slot, bytes);
    }

    /// Logs the headers and the payload of a message; `body` ends with its line end.
    #[inline]
    pub(crate) fn trace_payload(
        &self,
        slot: ConnSlot,
        direction: Direction,
        body: &[u8],
        header_len: u32,
    ) {
        self.tracer().payload(slot, direction, body, header_len);
    }

    #[inline]
    pub(crate) fn subscription_report(
        &self,
        subscription: &Subscription,
        cid: u64,
    ) -> SubscriptionReport {
        self.reporter().subscription(subscription, cid)
    }

    /// Logs the close reasons that need no further detail.
    pub(crate) fn log_close(&mut self, slot: ConnSlot, reason: CloseReason) {
        let has_ended = matches!(reason, CloseReason::ClientClosed | CloseReason::ReadError);
        if has_ended && self.handshakes.has(slot) {
            self.log_incomplete_handshake(slot, "EOF");
        }
        if self.telemetry.log_throttle.admits_close(reason, self.now) {
            self.log().close(slot, reason);
        }
    }

    /// Logs that a client has reached its subscription limit.
    pub(crate) fn log_subscription_limit(&mut self, slot: ConnSlot) {
        if self.telemetry.log_throttle.admits_subscription_limit(self.now) {
            self.log_error(slot, "maximum subscriptions exceeded");
        }
    }

    /// Logs why a rule has refused a subject, unless it has been explained recently.
    #[cold]
    pub(crate) fn log_rule(&mut self, slot: ConnSlot, subject: &[u8], rule: Rule) {
        if self.telemetry.log_throttle.admits_rule(rule, self.now) {
            self.log().rule(slot, subject, rule);
        }
    }

    /// Logs the invalid control line at the start of `bytes`, and returns the disconnect.
    #[cold]
    pub(crate) fn reject_line(
        &self,
        slot: ConnSlot,
        error: ParseError,
        bytes: &[u8],
    ) -> Disconnect {
        match error {
            ParseError::UnknownOperation | ParseError::ControlLineTooLong { .. } => {}
            ParseError::BadArguments
            | ParseError::InvalidSubject(_)
            | ParseError::HeadersNotSupported
            | ParseError::PayloadTooLarge { .. } => self.trace_line(slot, bytes),
        }
        self.log_error(slot, diagnostics::of_line(error, bytes));
        error.into()
    }

    /// Logs a missing CRLF after a payload, at offset `at`, and returns the disconnect.
    #[cold]
    pub(crate) fn reject_payload_end(
        &self,
        slot: ConnSlot,
        error: ParseError,
        at: usize,
        behind: &[u8],
    ) -> Disconnect {
        self.log_error(slot, diagnostics::of_end(at, behind));
        error.into()
    }

    /// This shard's part of the monitoring data that `request` selects.
    pub fn report(&mut self, request: &ReportRequest) -> ShardReport {
        if request.probe_routes {
            crate::protocols::route::probe_all(self);
        }
        let jetstream = request.jetstream.as_ref().and_then(|query| self.jetstream_report(query));
        let page = request.jetstream_metrics.as_ref();
        let jetstream_metrics = page.and_then(|page| self.jetstream_metrics(page));
        let pages = |slots: &Slots| slots.from as usize..slots.to as usize;
        let reporter = self.reporter();
        let totals = if request.is_continuation() { ShardReport::default() } else { self.totals() };
        ShardReport {
            shard: self.mail.shard,
            service_slots: slots(self.router.balancer.report_slots()),
            services: request.services.as_ref().map_or_else(Vec::new, |slots| {
                let account_name = |account| self.options.accounts.name(account).to_owned();
                self.router.balancer.report(pages(slots), account_name)
            }),
            connection_slots: slots(self.sessions.slots()),
            connections: request.connections.as_ref().map_or_else(Vec::new, |query| {
                pages(query).filter_map(|slot| reporter.connection_at(slot)).collect()
            }),
            closed_slots: slots(self.telemetry.closed.len()),
            closed: request.closed.as_ref().map_or_else(Vec::new, |query| {
                pages(query).map_while(|at| self.telemetry.closed.get(at).cloned()).collect()
            }),
            subscription_slots: slots(self.router.subscriptions.capacity()),
            subscriptions: request.subscriptions.as_ref().map_or_else(Vec::new, |query| {
                pages(query).filter_map(|id| reporter.subscription_at(id)).collect()
            }),
            routes: if request.routes {
                crate::protocols::route::reports(self)
            } else {
                Vec::new()
            },
            gateways: if request.gateways {
                crate::protocols::gateway::reports(self, |session, link| {
                    reporter.connection(session, link)
                })
            } else {
                Vec::new()
            },
            route_subscriptions: request
                .route_subscriptions
                .as_ref()
                .map_or_else(Vec::new, |query| {
                    pages(query).filter_map(|id| self.remote_subscription_at(id)).collect()
                }),
            latency: if request.latency {
                [self.telemetry.latency.report(), self.jetstream_host.latencies()].concat()
            } else {
                Vec::new()
            },
            incidents: if request.incidents {
                self.telemetry.incidents.report()
            } else {
                Vec::new()
            },
            accounts: if request.accounts { self.account_counters.reports() } else { Vec::new() },
            account_sublists: if request.accounts {
                self.router.account_stats().map(|stats| sublist_stats(&stats)).collect()
            } else {
                Vec::new()
            },
            jetstream,
            jetstream_metrics,
            ..totals
        }
    }

    /// The counters and gauges of a report.
    fn totals(&self) -> ShardReport {
        // The clients' own subscriptions exclude remote and internal interest.
        let foreign = self.router.remote_len() + self.teardowns.routed_subscriptions();
        let own = (self.router.subscriptions.len() - foreign - self.internal_subscriptions) as u64;
        let routed = crate::protocols::route::subscription_count(self);
        let clients = self.account_counters.sum();
        let registered = self.links.pool.registered.counters;
        ShardReport {
            counters: Counters {
                shed_msgs: self.router.load.shed_msgs,
                registered_pool_misses: registered.misses,
                registered_pool_evictions: registered.evictions,
                in_client_msgs: clients.in_msgs,
                in_client_bytes: clients.in_bytes,
                out_client_msgs: clients.out_msgs,
                out_client_bytes: clients.out_bytes,
                ..self.counters
            },
            connections_open: (self.sessions.iter().count()
                - self.leafs.len()
                - crate::protocols::gateway::slots(self).len())
                as u64,
            routes_open: self.routes.registered().len() as u64,
            leafs_open: self.leafs.len() as u64,
            subscriptions_open: own,
            subscriptions_routed: routed + self.reporter().leaf_subscriptions(),
            pending_bytes: self.links.iter().map(|(_, link)| link.pending_bytes() as u64).sum(),
            registered_pool: self.links.pool.registered.usage(),
            paused_publishers: self.backpressure.paused() as u64,
            sublist: SublistStats {
                subscriptions: own + routed,
                ..sublist_stats(&self.router.sublist_stats())
            },
            ..ShardReport::default()
        }
    }

    fn remote_subscription_at(&self, id: usize) -> Option<SubscriptionReport> {
        let subscription = self.router.subscriptions.get(id)?;
        let Owner::Gateway(slot) = subscription.owner else {
            return crate::protocols::route::subscription_report(self, id);
        };
        Some(self.subscription_report(subscription, self.sessions.get(slot)?.cid))
    }
}
