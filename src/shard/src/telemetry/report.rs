//! Monitoring reports.

use base::ids::{ConnSlot, SubscriptionId};
use base::report::{
    ConnectionReport, GatewayReport, ReportRequest, ShardReport, Slots, SublistStats,
    SubscriptionReport,
};
use base::stats::Counters;
use base::subject::Name;
use conn::Session;
use jetstream::is_stream_id;
use routing::outbound::Link;
use routing::sublist::{self, Importer, Owner, Subscription};

use crate::{Engine, dispatch};

impl Engine {
    pub(crate) fn report(&mut self, request: &ReportRequest) -> ShardReport {
        if request.probe_routes {
            conn::route::probe_all(self);
        }
        let jetstream = request.jetstream.as_ref().and_then(|it| self.jetstream_report(it));
        let page = request.jetstream_metrics.as_ref();
        let jetstream_metrics = page.and_then(|it| self.jetstream_host.metrics(it));
        let pages = |slots: &Slots| slots.from as usize..slots.to as usize;
        ShardReport {
            shard: self.mail.shard,
            counters: self.counters_of_all(),
            connections_open: (self.sessions.iter().count()
                - self.leafs.len()
                - conn::gateway::slots(self).len()) as u64,
            routes_open: self.routes.registered().len() as u64,
            leafs_open: self.leafs.len() as u64,
            subscriptions_open: self.own_subscriptions(),
            subscriptions_routed: conn::route::subscription_count(self) + self.leaf_subscriptions(),
            pending_bytes: self.links.iter().map(|(_, l)| l.pending_bytes() as u64).sum(),
            registered_pool: self.links.pool.registered.usage(),
            paused_publishers: self.backpressure.paused() as u64,
            sublist: self.sublist_stats(),
            connection_slots: slots(self.sessions.slots()),
            connections: request.connections.as_ref().map_or_else(Vec::new, |query| {
                pages(query).filter_map(|slot| self.connection_at(slot)).collect()
            }),
            closed_slots: slots(self.closed.len()),
            closed: request.closed.as_ref().map_or_else(Vec::new, |query| {
                pages(query).map_while(|at| self.closed.get(at).cloned()).collect()
            }),
            subscription_slots: slots(self.router.subscriptions.capacity()),
            subscriptions: request.subscriptions.as_ref().map_or_else(Vec::new, |query| {
                pages(query).filter_map(|id| self.subscription_at(id)).collect()
            }),
            routes: if request.routes { conn::route::reports(self) } else { Vec::new() },
            gateways: if request.gateways { self.gateway_reports() } else { Vec::new() },
            route_subscriptions: request
                .route_subscriptions
                .as_ref()
                .map_or_else(Vec::new, |query| {
                    pages(query).filter_map(|id| self.remote_subscription_at(id)).collect()
                }),
            latency: if request.latency {
                [self.latency.report(), self.jetstream_host.latencies()].concat()
            } else {
                Vec::new()
            },
            incidents: if request.incidents { self.incidents.report() } else { Vec::new() },
            accounts: if request.accounts { self.account_counters.reports() } else { Vec::new() },
            account_sublists: if request.accounts {
                self.router.account_stats().map(|stats| sublist_stats(&stats)).collect()
            } else {
                Vec::new()
            },
            jetstream,
            jetstream_metrics,
        }
    }

    /// The shard's counters, with client traffic summed over accounts.
    fn counters_of_all(&self) -> Counters {
        let clients = self.account_counters.sum();
        let registered = self.links.pool.registered.counters;
        Counters {
            registered_pool_misses: registered.misses,
            registered_pool_evictions: registered.evictions,
            in_client_msgs: clients.in_msgs,
            in_client_bytes: clients.in_bytes,
            out_client_msgs: clients.out_msgs,
            out_client_bytes: clients.out_bytes,
            ..self.counters
        }
    }

    /// The subscriptions of this shard's clients, excluding remote and internal interest.
    fn own_subscriptions(&self) -> u64 {
        let foreign = self.router.remote_len() + self.teardowns.routed_subscriptions();
        (self.router.subscriptions.len() - foreign - self.internal_subscriptions) as u64
    }

    /// The subscriptions that this shard's leaf nodes and hubs have sent.
    fn leaf_subscriptions(&self) -> u64 {
        let leafs = self.sessions.iter().filter_map(|(_, session)| session.state.leaf());
        leafs.map(|leaf| u64::from(leaf.subscriptions)).sum()
    }

    fn sublist_stats(&self) -> SublistStats {
        SublistStats {
            subscriptions: self.own_subscriptions() + conn::route::subscription_count(self),
            ..sublist_stats(&self.router.sublist_stats())
        }
    }

    fn connection_at(&self, slot: usize) -> Option<ConnectionReport> {
        let slot = ConnSlot::at(slot);
        let client = self.sessions.get(slot).filter(|client| client.kind.profile().is_counted)?;
        let link = self.links.at(slot)?;
        Some(self.connection(client, link))
    }

    fn gateway_reports(&self) -> Vec<GatewayReport> {
        conn::gateway::reports(self, |session, link| self.connection(session, link))
    }

    fn remote_subscription_at(&self, id: usize) -> Option<SubscriptionReport> {
        let subscription = self.router.subscriptions.get(id)?;
        let Owner::Gateway(slot) = subscription.owner else {
            return conn::route::subscription_report(self, id);
        };
        Some(self.subscription_report(subscription, self.sessions.get(slot)?.cid))
    }

    fn subscription_at(&self, id: usize) -> Option<SubscriptionReport> {
        let subscription = self.router.subscriptions.get(id)?;
        if matches!(subscription.owner, Owner::Internal(id) if is_stream_id(id))
            && !subscription.key().is_fence()
        {
            return Some(self.subscription_report(subscription, 0));
        }
        let (Owner::Client(slot)
        | Owner::Leaf(slot)
        | Owner::Import(Importer::Client(slot) | Importer::Leaf(slot, _))) = subscription.owner
        else {
            return None;
        };
        let cid = self.sessions.get(slot)?.cid;
        Some(self.subscription_report(subscription, cid))
    }
}

fn sublist_stats(stats: &sublist::SublistStats) -> SublistStats {
    SublistStats {
        subscriptions: stats.num_subscriptions,
        cache_entries: stats.num_cache,
        inserts: stats.num_inserts,
        removes: stats.num_removes,
        matches: stats.num_matches,
        cache_hits: stats.cache_hits,
        fanout_max: stats.max_fanout,
        fanout_total: stats.total_fanout,
    }
}

fn slots(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Subscriptions retained in the report of a closed connection.
const CLOSED_SUBSCRIPTIONS_MAX: usize = 32;

impl Engine {
    /// The subscriptions for the report of a closed connection.
    pub(crate) fn closed_subscriptions(&self, client: &Session) -> Vec<SubscriptionReport> {
        let subscriptions = &self.router.subscriptions;
        let report = |id: &SubscriptionId| {
            Some(self.subscription_report(subscriptions.get(id.index())?, client.cid))
        };
        client.sids.ids().iter().take(CLOSED_SUBSCRIPTIONS_MAX).filter_map(report).collect()
    }

    pub(crate) fn subscription_report(
        &self,
        subscription: &Subscription,
        cid: u64,
    ) -> SubscriptionReport {
        SubscriptionReport {
            account: self.options.accounts.name(subscription.account).to_owned(),
            subject: text(&subscription.subject),
            queue: text(subscription.queue.as_deref().map(Name::as_bytes).unwrap_or_default()),
            sid: text(&subscription.sid),
            msgs: subscription.delivered,
            max: subscription.max,
            cid,
            is_shadow: matches!(subscription.owner, Owner::Import(_)),
        }
    }

    /// The report of one connection.
    pub(crate) fn connection(&self, client: &Session, link: &Link) -> ConnectionReport {
        let metadata = client.metadata.as_deref();
        let string = |field: fn(&conn::ClientMetadata) -> &str| {
            metadata.map_or_else(String::new, |metadata| field(metadata).to_owned())
        };
        ConnectionReport {
            cid: client.cid,
            kind: dispatch::reported_kind(client, link),
            peer: client.peer,
            start: client.start,
            last_activity: client.publisher.active_at.max(link.active_at),
            end: None,
            rtt: client.pings.rtt,
            pending_bytes: link.queue.pending_bytes() as u64,
            in_msgs: client.publisher.in_msgs,
            out_msgs: link.out_msgs,
            in_bytes: client.publisher.in_bytes,
            out_bytes: link.out_bytes,
            stalls: client.stalls,
            subscriptions: dispatch::subscription_count(client),
            compression: conn::leaf::compression_mode(client, link),
            name: string(|metadata| &metadata.name),
            lang: string(|metadata| &metadata.lang),
            version: string(|metadata| &metadata.version),
            client_type: client.kind.profile().client_type,
            mqtt_client: client.state.mqtt().map_or_else(String::new, |it| it.record.id.clone()),
            tls: link
                .wire
                .transport()
                .and_then(|it| it.tls_layer())
                .map(|tls| Box::new(tls.report())),
            authorized_user: string(|metadata| &metadata.user),
            account: self.options.accounts.name(client.account).to_owned(),
            account_display_name: self.options.accounts.title(client.account).to_owned(),
            issuer: string(|metadata| &metadata.issuer),
            tags: metadata.map(|metadata| metadata.tags.clone()).unwrap_or_default(),
            is_tls_first: client.is_tls_first,
            is_isolated: client.state.leaf().is_some_and(|leaf| leaf.connect.isolate),
            is_websocket: client.is_websocket_leaf(),
            closed_subscriptions: Vec::new(),
        }
    }
}
