//! Authentication and admission of inbound gateways.

use base::close::{CloseReason, ErrorText};
use base::ids::ConnSlot;
use proto::client::ParseError;
use proto::connect::Connect;
use proto::route_info::RouteConnect;

use super::context::GatewayContext;
use super::session::Gateway;
use crate::peer::{check_certificate_names, reject};
use crate::{Disconnect, ProtocolState};

/// Parses the CONNECT of an inbound gateway and authenticates it.
pub(super) fn on_connect(
    ctx: &mut impl GatewayContext,
    slot: ConnSlot,
    json: &[u8],
) -> Result<(), Disconnect> {
    let read = (RouteConnect::parse(json), Connect::parse(json));
    let (Ok(introduction), Ok(mut connect)) = read else {
        ctx.log_error(slot, "CONNECT cannot be read");
        return Err(ParseError::BadArguments.into());
    };
    let names = ctx.options().gateways.as_ref().and_then(|rules| rules.names.as_ref());
    check_certificate_names(ctx, slot, names)?;
    (connect.verbose, connect.pedantic, connect.protocol) = (false, false, 0);
    let parts = ctx.parts();
    let Some(session) = parts.sessions.get_mut(slot) else { return Ok(()) };
    let name = introduction.gateway.as_str().into();
    session.state = ProtocolState::Gateway(Box::new(Gateway { name, ..Gateway::default() }));
    session.connect(&connect, parts.options.headers, parts.now);
    ctx.authenticate(slot, connect)
}

/// Checks that an authenticated peer is a gateway of an allowed cluster.
pub fn on_authenticated(ctx: &mut impl GatewayContext, slot: ConnSlot) -> Result<(), Disconnect> {
    let Some(rules) = ctx.options().gateways.clone() else { return Ok(()) };
    let session = ctx.sessions().get(slot);
    let Some(gateway) = session.and_then(|it| it.state.gateway()) else { return Ok(()) };
    let name = gateway.name.to_string();
    if name.is_empty() {
        let error = ErrorText::GatewayPort;
        ctx.log_error(slot, error);
        return Err(Disconnect { reason: CloseReason::IncorrectPort, error: Some(error) });
    }
    if rules.known.as_ref().is_some_and(|known| !known.contains(&name)) {
        ctx.log_error(slot, format_args!("Rejecting connection from gateway {name:?}"));
        let own = &rules.info.gateway;
        return Err(reject(
            ctx,
            slot,
            CloseReason::WrongGateway,
            &format!("Connection to gateway {own:?} rejected"),
        ));
    }
    Ok(())
}
