//! The INFO messages sent to clients.

use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_conn::{EngineOptions, Session};
use ringmesh_proto::info::{ConnectInfo, InfoExtra};

use crate::drivers::{ClientDriver, Responder};

/// Bytes reserved for an INFO message; a longer one grows its block.
const INFO_LEN: usize = 512;

impl ClientDriver<'_> {
    /// Sends the initial INFO, or an update after a change of configuration or topology.
    pub(crate) fn send_server_info(&mut self, slot: ConnSlot) {
        let is_proxy = self.logins.proxied.awaits(slot);
        write_info(&mut self.responder(), slot, is_proxy, |client, _| {
            // The nonce is signed once, so later INFO messages omit it.
            let nonce = if client.has_connected() { None } else { client.nonce.as_deref() };
            InfoExtra { nonce, ..InfoExtra::default() }
        });
    }
}

/// Sends the account and payload limit that resulted from authentication.
pub(crate) fn send_account_info(responder: &mut Responder<'_>, slot: ConnSlot) {
    write_info(responder, slot, false, |client, options| {
        let remote_account = options.accounts.name(client.account);
        let is_system = client.account == AccountId::SYSTEM;
        let connect_info = Some(ConnectInfo { remote_account, is_system });
        let max_payload = client.limits.payload;
        InfoExtra { connect_info, max_payload, ..InfoExtra::default() }
    });
}

/// Sends a lame duck INFO to one client, prompting it to reconnect elsewhere.
pub(crate) fn send_lame_duck_info(responder: &mut Responder<'_>, slot: ConnSlot) {
    if responder.conns.sessions.get(slot).is_some_and(|client| client.options.async_info) {
        write_info(responder, slot, false, |_, _| InfoExtra {
            lame_duck: true,
            ..InfoExtra::default()
        });
    }
}

/// Queues an INFO: the listener's common fields, and the fields that `extra` returns for this
/// client. `is_proxy` says that a PROXY protocol header may still arrive, so the client's real
/// address is not known yet.
fn write_info(
    responder: &mut Responder<'_>,
    slot: ConnSlot,
    is_proxy: bool,
    extra: impl for<'a> FnOnce(&'a Session, &'a EngineOptions) -> InfoExtra<'a>,
) {
    let Some(client) = responder.conns.sessions.known(slot) else { return };
    let info = responder.cx.options.info_of(client);
    let extra = extra(client, &responder.cx.options);
    if let Some((link, pool)) = responder.conns.links.writer(slot) {
        // Do not report the proxy's address as the client's.
        let ip = (!is_proxy).then(|| client.peer.ip());
        let cid = client.cid;
        link.control_queue().write(pool, INFO_LEN, |out| info.encode(out, cid, ip, extra));
    }
}
