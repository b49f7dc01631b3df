//! Monitoring reports of gateways.

use base::ids::AccountId;
use base::report::{AccountInterest, ConnectionReport, GatewayReport};
use routing::outbound::Link;

use crate::{ConnectionKind, Context, Session};

/// The registered gateways, for `/gatewayz`. `report` supplies the fields common to all kinds.
pub fn reports(
    ctx: &impl Context,
    report: impl Fn(&Session, &Link) -> ConnectionReport,
) -> Vec<GatewayReport> {
    let gateways = ctx.sessions().iter().filter_map(|(slot, session)| {
        let gateway = session.state.gateway().filter(|gateway| gateway.has_joined)?;
        let interest = |(account, (plain, queues)): (&AccountId, &(u32, u32))| AccountInterest {
            name: ctx.options().accounts.name(*account).to_owned(),
            subscriptions: plain + queues,
            queue_subscriptions: *queues,
        };
        let connection = report(session, ctx.links().at(slot)?);
        Some(GatewayReport {
            cluster: gateway.name.to_string(),
            is_outbound: session.kind == ConnectionKind::OutboundGateway,
            is_configured: gateway.is_configured,
            accounts: gateway.accounts.iter().map(interest).collect(),
            connection: ConnectionReport { name: gateway.server_id.to_string(), ..connection },
        })
    });
    gateways.collect()
}
