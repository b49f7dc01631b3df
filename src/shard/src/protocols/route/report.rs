//! Route reports for monitoring.

use ringmesh_base::ids::ConnSlot;
use ringmesh_base::report::{RouteReport, SubscriptionReport, WireCounts};
use ringmesh_base::subject::Name;
use ringmesh_conn::route::Route;
use ringmesh_proto::route::RouteLane;
use ringmesh_routing::sublist::{Owner, Subscription};
use ringmesh_transport::{Level, Mode};

use crate::drivers::Monitor;
use crate::telemetry::report::Reporter;

/// All registered routes.
pub(crate) fn reports(monitor: &Monitor<'_>) -> Vec<RouteReport> {
    monitor
        .peers
        .routes
        .registered()
        .iter()
        .filter_map(|slot| route_report(monitor, *slot))
        .collect()
}

/// The number of subscriptions received over routes.
pub(crate) fn subscription_count(monitor: &Monitor<'_>) -> u64 {
    let routes = monitor
        .peers
        .routes
        .registered()
        .iter()
        .filter_map(|slot| monitor.conns.sessions.known_route(*slot));
    routes.map(|route| u64::from(route.subscriptions)).sum()
}

/// Reports the subscription with this id, if it belongs to a route. Fence groups are not reported.
pub(crate) fn subscription_report(monitor: &Monitor<'_>, id: usize) -> Option<SubscriptionReport> {
    let subscription =
        monitor.routing.router.subscriptions.get(id).filter(|entry| !entry.key().is_fence())?;
    let (Owner::Route(slot) | Owner::RouteLeafs(slot, _)) = subscription.owner else { return None };
    // The subscriptions of a closed route outlive its session until their teardown.
    let route = monitor.conns.sessions.route(slot)?;
    let report = Reporter::new(monitor.cx, monitor.conns, monitor.routing)
        .subscription(subscription, route.rid);
    let origin = subscription
        .owner
        .leaf_cluster()
        .and_then(|id| monitor.routing.router.origins.cluster_name(id));
    let sid = route_sid(route, subscription, &report.account, origin.as_deref());
    Some(SubscriptionReport { sid, ..report })
}

fn route_report(monitor: &Monitor<'_>, slot: ConnSlot) -> Option<RouteReport> {
    let route = monitor.conns.sessions.known_route(slot)?;
    let link = monitor.conns.links.known(slot)?;
    let registration = route.registration.as_deref()?;
    let (pool_index, account) = match &registration.lane {
        RouteLane::Pool(slot) => (Some(*slot), None),
        RouteLane::Account(name) => (None, Some(name.clone())),
        RouteLane::Unpooled => (None, None),
    };
    let fault_since = link.resumable.as_ref().and_then(|session| session.recovery.fault_since());
    let transport = link.wire.transport();
    let level = transport.and_then(|transport| transport.level());
    Some(RouteReport {
        rid: route.rid,
        remote_id: registration.remote_id.to_string(),
        remote_name: registration.remote_name.to_string(),
        did_solicit: registration.solicited,
        is_configured: registration.configured,
        is_ringmesh: registration.is_ringmesh,
        peer: route.peer,
        start: route.start,
        last_activity: route.publisher.active_at.max(link.active_at),
        rtt: route.rtt,
        silence: route.silence(monitor.cx.now),
        suspected_since: fault_since.into_iter().chain(route.heartbeat.suspected_since()).min(),
        pending_bytes: link.pending_bytes() as u64,
        timing: Reporter::new(monitor.cx, monitor.conns, monitor.routing).timing(link),
        in_msgs: route.publisher.in_msgs,
        out_msgs: link.out_msgs,
        in_bytes: route.publisher.in_bytes,
        out_bytes: link.out_bytes,
        subscriptions: route.subscriptions,
        account,
        pool_index,
        compression: level.map_or(Mode::Off.as_str(), Level::as_str),
        wire: transport.map_or_else(WireCounts::default, |transport| {
            let counts = transport.counts();
            WireCounts {
                wire_in: counts.wire_in,
                protocol_in: counts.protocol_in,
                protocol_out: counts.protocol_out,
                wire_out: counts.wire_out,
            }
        }),
        sealing: link
            .account_queues
            .as_ref()
            .map_or_else(<_>::default, |account_queues| account_queues.sealing),
    })
}

/// The sid that nats-server reports for a route subscription. `origin` is the cluster of a leaf
/// node that has subscribed.
fn route_sid(
    route: &Route,
    subscription: &Subscription,
    account: &str,
    origin: Option<&Name>,
) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut sid = if origin.is_some() { "L" } else { "R" }.to_owned();
    let account = route.names_accounts().then(|| account.to_owned());
    let queue = subscription.queue.as_deref().map(|queue| text(queue));
    for part in account
        .into_iter()
        .chain([text(&subscription.subject)])
        .chain(queue)
        .chain(origin.map(|origin| text(origin)))
    {
        sid.push(' ');
        sid.push_str(&part);
    }
    sid
}
