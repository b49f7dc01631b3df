//! Monitoring reports of gateways.

use ringmesh_base::report::{AccountInterest, ConnectionReport, GatewayReport};
use ringmesh_conn::{ConnectionKind, Session};
use ringmesh_routing::outbound::Link;

use crate::drivers::Monitor;

/// The registered gateways, for `/gatewayz`. `report` supplies the fields common to all kinds.
pub(crate) fn reports(
    monitor: &Monitor<'_>,
    report: impl Fn(&Session, &Link) -> ConnectionReport,
) -> Vec<GatewayReport> {
    let gateways = monitor.conns.sessions.iter().filter_map(|(slot, session)| {
        let gateway =
            session.state.gateway().filter(|gateway| gateway.handshake.is_registered())?;
        let handshake = &gateway.handshake;
        let interest = |(account, plain, queues): (_, u32, u32)| AccountInterest {
            name: monitor.cx.options.accounts.name(account).to_owned(),
            subscriptions: plain + queues,
            queue_subscriptions: queues,
        };
        let connection = report(session, monitor.conns.links.known(slot)?);
        Some(GatewayReport {
            cluster: handshake.cluster().to_owned(),
            is_outbound: session.kind == ConnectionKind::OutboundGateway,
            is_configured: handshake.is_configured(),
            accounts: gateway.interest.accounts().map(interest).collect(),
            connection: ConnectionReport { name: handshake.server_id().to_owned(), ..connection },
        })
    });
    gateways.collect()
}
