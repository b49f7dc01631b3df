//! Runs the steps of opening and closing connections, at once or in a later turn.
//!
//! Each step is expensive, so `scheduling::churn` allows only a few per turn. When a thousand
//! clients connect at once, the other steps wait, and established connections are served in
//! between.

use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::ReadState;

use crate::drivers::{FlowControl, Reader};
use crate::scheduling::churn::Step;

impl FlowControl<'_> {
    /// Pauses a session that is about to read its CONNECT, unless the turn allows that step.
    pub(crate) fn pace_connect(&mut self, slot: ConnSlot) {
        if let Some(session) = self.conns.sessions.get_mut(slot)
            && !session.has_connected()
            && !session.is_paused()
            && !self.flow.churn.admit()
        {
            session.publisher.state = ReadState::AwaitsTurn;
            self.flow.churn.defer(Step::Connect(self.conns.links.token(slot)));
        }
    }
}

impl Reader<'_> {
    /// Runs a step now if the turn allows it, and otherwise later.
    pub(crate) fn pace(&mut self, step: Step) {
        if self.flow.churn.admit() { self.run_step(step) } else { self.flow.churn.defer(step) }
    }

    /// Runs the waiting steps that this turn allows.
    pub(crate) fn continue_churn(&mut self) {
        while let Some(step) = self.flow.churn.next_step() {
            self.run_step(step);
        }
    }

    fn run_step(&mut self, step: Step) {
        self.flow.budget.record(work::SOCKET);
        match step {
            Step::Adopt { socket, peer, kind } => self.handshaker().adopt(socket, peer, kind),
            Step::Connect(token) if self.conns.links.is_live(token) => {
                self.resume(ConnSlot::of(token))
            }
            // The connection has closed while its CONNECT waited.
            Step::Connect(_) => {}
            Step::Close(socket) => self.conns.close_socket(self.cx, socket),
        }
    }
}
