//! Work that visits all filters of a packet or of a session, and so is done in parts.
//!
//! The first part runs at once, and for most clients it is the only part. Any further parts wait in
//! one queue, of which the shard runs one part per turn. However many clients subscribe to 10,000
//! filters each, another client therefore waits for no more than [`PART_FILTERS`] of those filters.

use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_mqtt::{Change, PART_FILTERS, Remains, Session};
use ringmesh_proto::mqtt::{Filters, FiltersBuf};
use ringmesh_ring::Token;

use super::{jetstream, session_mut};
use crate::drivers::MqttDriver;

/// Work that has parts left.
pub(super) enum Unfinished {
    /// A SUBSCRIBE or UNSUBSCRIBE, with the filters that have not been applied.
    Packet { conn: Token, change: Change, filters: FiltersBuf },
    /// A session that has yielded.
    Session(Token),
    /// A session that has closed.
    Closed(AccountId, Box<Remains>),
}

impl MqttDriver<'_> {
    /// Handles a SUBSCRIBE or UNSUBSCRIBE.
    pub(super) fn on_filters(&mut self, slot: ConnSlot, change: Change, mut filters: Filters<'_>) {
        let conn = self.conns.links.token(slot);
        if let Some(change) = self.apply_filters(slot, change, &mut filters) {
            let packet = Unfinished::Packet { conn, change, filters: filters.into() };
            self.services.mqtt.unfinished.push_back(packet);
        }
    }

    /// Runs the part that has waited longest.
    pub(super) fn run_next_part(&mut self) {
        match self.services.mqtt.unfinished.pop_front() {
            None => {}
            Some(Unfinished::Packet { conn, .. } | Unfinished::Session(conn))
                if !self.conns.links.is_live(conn) => {}
            Some(Unfinished::Packet { conn, change, mut filters }) => {
                let slot = ConnSlot::of(conn);
                if let Some(change) = filters.read(|rest| self.apply_filters(slot, change, rest)) {
                    let packet = Unfinished::Packet { conn, change, filters };
                    self.services.mqtt.unfinished.push_back(packet);
                }
                self.resume_if_unblocked(slot);
            }
            Some(Unfinished::Session(conn)) => {
                self.drive(ConnSlot::of(conn), Session::on_turn);
                self.resume_if_unblocked(ConnSlot::of(conn));
            }
            Some(Unfinished::Closed(account, mut remains)) => {
                let mut jobs = Vec::new();
                if remains.take_part(&mut jobs) {
                    self.services.mqtt.unfinished.push_back(Unfinished::Closed(account, remains));
                }
                for job in jobs {
                    jetstream::submit(&mut self.pipeline(), account, job);
                }
            }
        }
    }

    /// Applies a part of `filters`. Returns `change` if another part must follow, and `None` if the
    /// change is committed or the connection has closed.
    fn apply_filters(
        &mut self,
        slot: ConnSlot,
        mut change: Change,
        filters: &mut Filters<'_>,
    ) -> Option<Change> {
        session_mut(self.conns, slot)?;
        for (filter, qos) in filters.by_ref().take(PART_FILTERS) {
            self.flow.budget.spend_change();
            if !change.is_subscribe() {
                self.drive(slot, |session, env| session.unsubscribe(env, filter));
            } else if let Some(filter) = ringmesh_mqtt::subject_filter(filter)
                && self.authorize_filter(slot, &filter)
            {
                self.drive(slot, |session, env| session.subscribe(env, &mut change, &filter, qos));
            } else {
                change.reject();
            }
        }
        if filters.is_empty() {
            self.drive(slot, |session, env| session.commit(env, change));
            return None;
        }
        session_mut(self.conns, slot)?.await_filters();
        self.pause_if_blocked(slot);
        Some(change)
    }
}
