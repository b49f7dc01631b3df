//! The context of the client protocol handlers.

use base::close::CloseReason;
use base::ids::{AccountId, ConnSlot};
use proto::client::{ParseError, Publish};
use proto::connect::Connect;

use crate::{Context, Disconnect};

/// What a shard offers to the client protocol handlers.
pub trait ClientContext: Context {
    /// Cancels pending password checks and releases the client's share of its account's connection
    /// limit.
    fn reset_login(&mut self, slot: ConnSlot);

    /// Authenticates a client. `refusal` closes the connection even if the credentials are valid.
    fn authenticate_client(
        &mut self,
        slot: ConnSlot,
        connect: Connect,
        refusal: Option<CloseReason>,
    ) -> Result<(), Disconnect>;

    /// Whether a PROXY protocol header may still replace the peer address.
    fn awaits_proxy_header(&self, slot: ConnSlot) -> bool;

    /// How many operations of this cost fit in the connection's share of the turn; at least one.
    fn affordable(&self, work: u64) -> usize;

    /// Sends `+OK` if the client is verbose.
    fn acknowledge(&mut self, slot: ConnSlot);

    /// Logs the invalid control line at the start of `bytes`.
    fn reject_line(&self, slot: ConnSlot, error: ParseError, bytes: &[u8]) -> Disconnect;

    /// Caches a control line for the repeated-publish fast path. Clears the cache if `account` is
    /// `None`.
    fn cache_line(&mut self, slot: ConnSlot, line: &[u8], size: u32, account: Option<AccountId>);

    /// Logs a payload if protocol tracing is enabled.
    fn trace_inbound_payload(&self, slot: ConnSlot, body: &[u8], header_len: u32);

    /// Emits the message trace event for a publish that exceeds the payload limit.
    fn trace_too_large(&mut self, slot: ConnSlot, publish: &Publish<'_>, rest: &[u8]);
}
