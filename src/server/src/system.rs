//! Runs the system account's logic on the control thread.
//!
//! The [`Events`] state machine decides which `$SYS` events to publish and how to answer `$SYS`
//! requests, but does no I/O. This module carries out its actions: it subscribes and publishes
//! through the shards.
//!
//! To answer a request such as `$SYS.REQ.SERVER.PING`, the state machine needs data from the
//! shards, and issues a query. Each query runs as a task, so that a slow shard does not block the
//! control loop, and its result goes back to the state machine as an event.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::account::Accounts;
use ringmesh_base::ids::ConnId;
use ringmesh_base::report::{
    AccountReport, GatewayReport, JetStreamRequest, ReportRequest, RouteReport, ServerDetails,
    ShardReport,
};
use ringmesh_base::system::{ClientCommand, Scope};
use ringmesh_config::Options;
use ringmesh_monitor::{ProcessMeter, Source, Traffic, cores, jetstream_statsz, resident_bytes};
use ringmesh_proto::info::COMPATIBLE_VERSION;
use ringmesh_routing::mailbox::BarrierGuard;
use ringmesh_routing::router::InternalId;
use ringmesh_shard::{InternalCommand, ShardCommand};
use ringmesh_system_account::{
    Action, ClaimsRequest, Event, Events, GatewayTraffic, Query, QueryResult, RouteTraffic,
    ServerMetadata, Statistics,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::account_lookup::Lookups;
use super::control::{Control, Next};

/// The timeout for shards to respond to a query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long shutdown waits for JetStream to transfer its leaderships.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for flushing the shutdown event.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// A message from a task to the control loop. The number is the id of the query.
pub(super) enum QueryMessage {
    /// A query's result.
    QueryResult(u64, QueryResult),
    /// A reload request, which must run in the control loop.
    Reload(u64),
    /// An account resolver request.
    Claims(u64, ClaimsRequest),
}

/// The `Events` state machine, and what the control thread needs to run it.
pub(super) struct SystemEvents {
    events: RefCell<Events>,
    sender: mpsc::UnboundedSender<QueryMessage>,
    meter: RefCell<ProcessMeter>,
    is_started: Cell<bool>,
}

impl SystemEvents {
    /// Returns `Self` if there is a system account, and the channel on which queries report to the
    /// control loop.
    pub(super) fn new(
        options: &Options,
        details: &ServerDetails,
        accounts: &Arc<Accounts>,
    ) -> (Option<Self>, mpsc::UnboundedReceiver<QueryMessage>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let clocks = crate::read_clocks();
        let system = options.has_system_account().then(|| Self {
            events: RefCell::new(Events::new(
                metadata_of(details, options),
                Arc::clone(accounts),
                options.memory,
                clocks.wall.unix_nanos(),
                clocks,
            )),
            sender,
            meter: RefCell::default(),
            is_started: Cell::new(false),
        });
        (system, receiver)
    }

    /// How many other servers may answer the lookup of an account.
    pub(super) fn other_resolvers(&self) -> usize {
        self.events.borrow().other_resolvers()
    }

    /// Sleeps until the next timer deadline, or for ever if there is no system account.
    pub(super) async fn due(this: Option<&Self>) {
        match this {
            Some(system) => {
                let at = system.events.borrow().deadline();
                tokio::time::sleep(at - crate::read_clocks().now).await;
            }
            None => std::future::pending().await,
        }
    }
}

/// The server metadata that system events carry.
pub(super) fn metadata_of(details: &ServerDetails, options: &Options) -> ServerMetadata {
    ServerMetadata {
        id: details.server_id.clone(),
        name: details.server_name.clone(),
        host: details.host.clone(),
        version: COMPATIBLE_VERSION.to_owned(),
        cluster: details.cluster_name.clone(),
        domain: options.jetstream.as_ref().map(|js| js.domain.clone()).unwrap_or_default(),
        jetstream: options.jetstream.is_some(),
        has_gateways: options.gateway.is_some(),
        tags: options.server_tags.clone(),
        metadata: options.server_metadata.clone(),
        start: details.start.wall,
    }
}

impl Control {
    /// Handles an event, or a timeout for `None`, and executes the resulting actions.
    pub(super) fn step_events(self: &Rc<Self>, event: Option<Event>) -> Next {
        let Some(system) = &self.system else { return Next::Wait };
        let clocks = crate::read_clocks();
        let mut actions = Vec::new();
        {
            let mut events = system.events.borrow_mut();
            if !system.is_started.replace(true) {
                events.begin(self.resolver_api(), &mut actions);
            }
            match event {
                Some(event) => events.handle(clocks, event, &mut actions),
                None => events.expire(clocks, &mut actions),
            }
        }
        for action in actions {
            match action {
                Action::Subscribe { id, account, subject, queue, scope } => {
                    let subject = subject.into_bytes().into_boxed_slice();
                    let command = || InternalCommand::Subscribe {
                        id: InternalId::System(id),
                        account,
                        subject: subject.clone(),
                        queue: queue.map(|group| group.as_bytes().into()),
                        scope,
                    };
                    // Other shards and servers learn of a `Cluster` subscription, so one shard is
                    // enough. A `Shard` subscription hears only its own shard's publishers, so
                    // every shard needs it.
                    match scope {
                        Scope::Cluster => self.send_to_first(ShardCommand::Internal(command())),
                        Scope::Shard => self.send_to_each(|| ShardCommand::Internal(command())),
                    }
                }
                Action::Unsubscribe(account) => {
                    self.send_to_each(|| {
                        ShardCommand::Internal(InternalCommand::Unsubscribe(account))
                    });
                }
                Action::Publish { principal, account, subject, reply, header_len, mut body } => {
                    body.extend_from_slice(b"\r\n");
                    let command = InternalCommand::Publish {
                        principal,
                        account,
                        subject,
                        reply,
                        header_len,
                        body,
                    };
                    self.send_to_first(ShardCommand::Internal(command));
                }
                Action::RequestPack { link: ConnId { shard, token }, reply, digest } => {
                    self.send_to(shard, ShardCommand::RequestPack { link: token, reply, digest });
                }
                Action::Overflow(bound, account) => {
                    self.send_to_first(ShardCommand::Internal(InternalCommand::Overflow(
                        bound, account,
                    )));
                }
                Action::CloseExcess(account) => {
                    self.send_to_each(|| ShardCommand::CloseExcess(account));
                }
                Action::LoadAccount(account) => _ = Lookups::start_if_missing(self, &account),
                Action::PeerShutdown { id } => {
                    self.step_mesh(Some(ringmesh_mesh::Event::PeerShutdown { id }));
                }
                Action::Query { query_id, query } => self.start_query(system, query_id, query),
            }
        }
        Next::Wait
    }

    /// Starts a query without blocking the control loop.
    fn start_query(self: &Rc<Self>, system: &SystemEvents, query_id: u64, query: Query) {
        if query == Query::Reload {
            // Sending fails only at shutdown.
            crate::ignore_closed(system.sender.send(QueryMessage::Reload(query_id)));
            return;
        }
        if let Query::Claims(request) = query {
            crate::ignore_closed(system.sender.send(QueryMessage::Claims(query_id, request)));
            return;
        }
        let control = Rc::clone(self);
        let sender = system.sender.clone();
        tokio::task::spawn_local(async move {
            let response = timeout(QUERY_TIMEOUT, control.run_query(query)).await;
            let response = response.unwrap_or(QueryResult::Nothing);
            // The control loop may have ended meanwhile.
            crate::ignore_closed(sender.send(QueryMessage::QueryResult(query_id, response)));
        });
    }

    /// Completes a query that has changed the accounts, once all shards enforce the change. The
    /// requester may rely on a revocation as soon as it has the response.
    pub(super) fn complete_when_applied(self: &Rc<Self>, query_id: u64, response: QueryResult) {
        let Some(system) = &self.system else { return };
        let control = Rc::clone(self);
        let sender = system.sender.clone();
        tokio::task::spawn_local(async move {
            // A shard executes its commands in order, so its report proves that it has the new
            // accounts.
            let applied = timeout(QUERY_TIMEOUT, control.reports(ReportRequest::default())).await;
            let response = applied.map_or(QueryResult::Nothing, |_| response);
            // The control loop may have ended meanwhile.
            crate::ignore_closed(sender.send(QueryMessage::QueryResult(query_id, response)));
        });
    }

    async fn run_query(self: &Rc<Self>, query: Query) -> QueryResult {
        match query {
            Query::Statistics => {
                let request = ReportRequest {
                    accounts: true,
                    routes: true,
                    gateways: true,
                    jetstream: Some(JetStreamRequest::default()),
                    ..ReportRequest::default()
                };
                let reports = self.reports(request).await;
                QueryResult::Statistics(Box::new(self.statistics(&reports)))
            }
            Query::Accounts => {
                let request = ReportRequest { accounts: true, ..ReportRequest::default() };
                QueryResult::Accounts(AccountReport::joined(&self.reports(request).await))
            }
            Query::Body { body, options } => match self.monitor() {
                Some(monitor) => QueryResult::Body(monitor.body(body, &options).await),
                None => QueryResult::Nothing,
            },
            Query::Client { cid, command } => {
                QueryResult::Done(self.command_client(cid, command).await)
            }
            // `start_query` passes these to the control loop instead.
            Query::Reload | Query::Claims(_) => QueryResult::Nothing,
        }
    }

    /// Runs a client command on whichever shard owns the client.
    async fn command_client(
        self: &Rc<Self>,
        cid: u64,
        command: ClientCommand,
    ) -> Result<(), String> {
        let responses =
            self.query_shards(|response| ShardCommand::Client { cid, command, respond: response });
        if responses.await.contains(&true) {
            return Ok(());
        }
        Err(match command {
            ClientCommand::Kick => "no such client or leafnode id".into(),
            ClientCommand::Warn => "no such client id".into(),
        })
    }

    fn statistics(self: &Rc<Self>, reports: &[ShardReport]) -> Statistics {
        let details = self.details();
        let clocks = crate::read_clocks();
        let mut sums = Statistics::default();
        for report in reports {
            sums.connections += report.connections_open;
            sums.subscriptions += report.subscriptions();
            sums.counters.merge(&report.counters);
        }
        let used =
            AccountReport::joined(reports).iter().filter(|account| account.clients > 0).count();
        let cpu_percent = self.system.as_ref().map_or(0.0, |system| {
            system.meter.borrow_mut().cpu_percent(details.start.now, clocks.now)
        });
        Statistics {
            memory_bytes: resident_bytes(),
            cores: cores(),
            cpu_percent,
            shards: details.shards,
            active_accounts: used,
            routes: reports.iter().flat_map(|report| &report.routes).map(traffic).collect(),
            gateways: gateway_traffic(reports),
            jetstream: jetstream_statsz(reports),
            ..sums
        }
    }

    /// Lets JetStream transfer its leaderships, and then publishes the shutdown event. Waits until
    /// the shards have passed the event on, because a shard that is stopping no longer reads its
    /// mailboxes.
    pub(super) async fn publish_shutdown(self: &Rc<Self>) {
        // A stuck shard must not block shutdown.
        if timeout(LEADER_TRANSFER_TIMEOUT, self.query_shards(ShardCommand::StopJetStream))
            .await
            .is_err()
        {
            tracing::warn!("Shutting down before JetStream has handed over all its leaderships");
        }
        self.step_events(Some(Event::Shutdown));
        if timeout(SHUTDOWN_TIMEOUT, self.barrier()).await.is_err() {
            tracing::warn!("The shutdown event may be lost: a shard is stuck or overloaded");
        }
    }

    /// Subscribes to the system API and waits for all shards to see the interest.
    pub(super) async fn start_system_events(self: &Rc<Self>) {
        self.step_events(None);
        // A stuck shard must not block startup.
        if timeout(QUERY_TIMEOUT, self.barrier()).await.is_err() {
            tracing::warn!(
                "System requests may go unanswered at first: a shard is stuck or overloaded"
            );
        }
    }

    /// Waits until the shards have executed all earlier commands, and have handled the messages
    /// that those commands sent to other shards. The registration of a route can take longer.
    ///
    /// A shard's response to a later command would not show that. A shard runs its commands before
    /// it reads its mailboxes, and a busy shard needs many turns to empty a mailbox.
    async fn barrier(&self) {
        let (sender, receiver) = oneshot::channel::<Infallible>();
        let guard: BarrierGuard = Arc::new(sender);
        self.send_to_each(|| ShardCommand::Barrier(Arc::clone(&guard)));
        drop(guard);
        let Err(_all_dropped) = receiver.await;
    }

    /// Queries every shard, omitting any that have stopped.
    pub(super) fn query_shards<
        T: Send + 'static,
        F: Fn(Box<dyn FnOnce(T) + Send>) -> ShardCommand,
    >(
        &self,
        command: F,
    ) -> impl Future<Output = Vec<T>> + use<T, F> {
        let mut receivers = Vec::new();
        self.send_to_each(|| {
            let (response, receiver) = oneshot::channel();
            receivers.push(receiver);
            // The caller may have timed out.
            command(Box::new(|found| crate::ignore_closed(response.send(found))))
        });
        async move {
            let mut responses = Vec::new();
            for receiver in receivers {
                responses.extend(receiver.await.ok());
            }
            responses
        }
    }
}

/// Traffic per cluster with an outbound gateway.
fn gateway_traffic(reports: &[ShardReport]) -> Vec<GatewayTraffic> {
    let all = || reports.iter().flat_map(|report| &report.gateways);
    let traffic = |out: &GatewayReport| {
        let inbound =
            all().filter(|gateway| !gateway.is_outbound && gateway.cluster == out.cluster);
        let received = Traffic {
            msgs: inbound.clone().map(|gateway| gateway.connection.in_msgs).sum(),
            bytes: inbound.clone().map(|gateway| gateway.connection.in_bytes).sum(),
        };
        GatewayTraffic {
            gwid: out.connection.cid,
            name: out.cluster.clone(),
            sent: Traffic { msgs: out.connection.out_msgs, bytes: out.connection.out_bytes },
            received,
            inbound_connections: inbound.count(),
        }
    };
    all().filter(|gateway| gateway.is_outbound).map(traffic).collect()
}

/// The traffic of a route.
fn traffic(route: &RouteReport) -> RouteTraffic {
    RouteTraffic {
        rid: route.rid,
        name: route.remote_name.clone(),
        sent: Traffic { msgs: route.out_msgs, bytes: route.out_bytes },
        received: Traffic { msgs: route.in_msgs, bytes: route.in_bytes },
        pending: route.pending_bytes,
    }
}
