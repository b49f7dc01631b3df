//! CONNECT: client options and authentication.

use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::Disconnect;
use ringmesh_conn::client::{CheckedConnect, Verdict, check_connect};
use ringmesh_proto::client::ParseError;

use crate::auth::login::LoginProgress;
use crate::drivers::ClientDriver;

impl ClientDriver<'_> {
    /// Applies the options of a CONNECT, and starts the login. If the login is `Pending`, for
    /// example on a bcrypt check or an auth callout, `on_authenticated` is called when it succeeds.
    pub(super) fn on_connect(&mut self, slot: ConnSlot, json: &[u8]) -> Result<(), Disconnect> {
        // A repeated CONNECT replaces the previous login. Cancel any pending check of that login,
        // and stop counting the client towards its account's connection limit.
        self.logins.rechecks.remove(slot);
        self.logins.callout_rechecks.remove(slot);
        self.notifier().leave_account(slot);
        let Some(client) = self.conns.sessions.known_mut(slot) else { return Ok(()) };
        let CheckedConnect { mut connect, headers, verdict } =
            match check_connect(client.take_last_connect(), json, self.cx.options.headers) {
                Ok(checked) => checked,
                Err(error) => {
                    self.conns.log(self.cx).error(slot, error);
                    return Err(ParseError::BadArguments.into());
                }
            };
        // The report of a closed connection names the client even if its CONNECT is rejected.
        client.describe(&mut connect);
        // `refusal` closes the connection only after the credentials have proved valid. A client
        // with invalid credentials gets an authentication error instead.
        let refusal = match verdict {
            Verdict::Valid => None,
            Verdict::RejectAfterLogin(reason) => Some(reason),
            Verdict::Reject(reason) => return Err(reason.into()),
        };
        client.connect(&connect, headers, self.cx.now);
        if let Some(link) = self.conns.links.known_mut(slot) {
            link.headers = headers;
        }
        match self.login().authenticate_client(slot, connect, refusal)? {
            LoginProgress::Accepted => self.on_authenticated(slot),
            LoginProgress::Pending => Ok(()),
        }
    }

    /// Admits an authenticated client, unless its account is at its connection limit.
    pub(crate) fn on_authenticated(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        self.notifier().note_connected(slot)?;
        if self.conns.sessions.get(slot).is_some_and(ringmesh_conn::Session::has_connected) {
            self.responder().acknowledge(slot);
        }
        Ok(())
    }

    /// Whether a CONNECT can be handled now.
    ///
    /// A client may send CONNECT again, and this function first removes all its subscriptions. If
    /// the work budget of this iteration of the event loop does not cover them all, it returns
    /// false, and the CONNECT is read again in a later iteration.
    pub(super) fn may_connect(&mut self, slot: ConnSlot) -> bool {
        let Some(client) = self.conns.sessions.known(slot) else { return false };
        if !client.has_connected() {
            return true;
        }
        for id in client.sids.first_ids(self.flow.budget.messages(work::CHANGE)) {
            self.subscriptions().end_subscription(slot, id);
            self.flow.budget.spend_change();
        }
        let is_free = self.conns.sessions.known(slot).is_some_and(|client| client.sids.is_empty());
        if !is_free {
            self.flow_control().await_turn(slot);
        }
        is_free
    }
}
