//! The INFO messages sent to clients.

use base::ids::{AccountId, ConnSlot};
use proto::info::{ConnectInfo, InfoExtra};

use super::context::ClientContext;
use crate::{EngineOptions, Parts, Session};

/// Bytes reserved for an INFO message; a longer one grows its block.
const INFO_LEN: usize = 512;

/// Sends the initial INFO, or an update after a change of configuration or topology.
pub fn send_server_info(ctx: &mut impl ClientContext, slot: ConnSlot) {
    write_info(ctx, slot, |client, _| {
        // The nonce is signed once, so later INFO messages omit it.
        let nonce = client.nonce.as_deref().filter(|_| !client.has_connected());
        InfoExtra { nonce, ..InfoExtra::default() }
    });
}

/// Sends the account and payload limit that resulted from authentication.
pub fn send_account_info(ctx: &mut impl ClientContext, slot: ConnSlot) {
    write_info(ctx, slot, |client, options| {
        let remote_account = options.accounts.name(client.account);
        let is_system = client.account == AccountId::SYSTEM;
        let connect_info = Some(ConnectInfo { remote_account, is_system });
        let max_payload = client.limits.payload;
        InfoExtra { connect_info, max_payload, ..InfoExtra::default() }
    });
}

/// Sends a lame duck INFO to one client, prompting it to reconnect elsewhere.
pub fn send_lame_duck_info(ctx: &mut impl ClientContext, slot: ConnSlot) {
    if ctx.sessions().get(slot).is_some_and(|client| client.options.async_info) {
        write_info(ctx, slot, |_, _| InfoExtra { lame_duck: true, ..InfoExtra::default() });
    }
}

fn write_info(
    ctx: &mut impl ClientContext,
    slot: ConnSlot,
    extra: impl for<'a> FnOnce(&'a Session, &'a EngineOptions) -> InfoExtra<'a>,
) {
    let is_proxy = ctx.awaits_proxy_header(slot);
    let Parts { options, sessions, links, .. } = ctx.parts();
    let Some(client) = sessions.get(slot) else { return };
    let (info, extra) = (options.info_of(client), extra(client, options));
    if let Some((link, pool)) = links.writer(slot) {
        // Do not report the proxy's address as the client's.
        let ip = (!is_proxy).then(|| client.peer.ip());
        let cid = client.cid;
        link.control_queue().write(pool, INFO_LEN, |out| info.encode(out, cid, ip, extra));
    }
}
