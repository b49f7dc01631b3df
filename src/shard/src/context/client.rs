//! The shard's implementation of [`ClientContext`].

use base::close::CloseReason;
use base::ids::{AccountId, ConnSlot};
use conn::Disconnect;
use conn::client::ClientContext;
use proto::client::{ParseError, Publish};
use proto::connect::Connect;

use crate::Engine;
use crate::telemetry::protocol_trace::Direction;

impl ClientContext for Engine {
    #[inline]
    fn reset_login(&mut self, slot: ConnSlot) {
        self.rechecks.remove(slot);
        self.leave_account(slot);
    }

    #[inline]
    fn authenticate_client(
        &mut self,
        slot: ConnSlot,
        connect: Connect,
        refusal: Option<CloseReason>,
    ) -> Result<(), Disconnect> {
        Self::authenticate_client(self, slot, connect, refusal)
    }

    #[inline]
    fn awaits_proxy_header(&self, slot: ConnSlot) -> bool {
        self.proxied.awaits(slot)
    }

    #[inline]
    fn affordable(&self, work: u64) -> usize {
        self.budget.messages(work)
    }

    #[inline]
    fn acknowledge(&mut self, slot: ConnSlot) {
        Self::acknowledge(self, slot);
    }

    #[inline]
    fn reject_line(&self, slot: ConnSlot, error: ParseError, bytes: &[u8]) -> Disconnect {
        Self::reject_line(self, slot, error, bytes)
    }

    #[inline]
    fn cache_line(&mut self, slot: ConnSlot, line: &[u8], size: u32, account: Option<AccountId>) {
        Self::cache_line(self, slot, line, size, account);
    }

    #[inline]
    fn trace_inbound_payload(&self, slot: ConnSlot, body: &[u8], header_len: u32) {
        self.trace_payload(slot, Direction::In, body, header_len);
    }

    #[inline]
    fn trace_too_large(&mut self, slot: ConnSlot, publish: &Publish<'_>, rest: &[u8]) {
        Self::trace_too_large(self, slot, publish, rest);
    }
}
