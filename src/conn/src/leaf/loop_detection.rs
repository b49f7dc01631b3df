//! Loop detection.
//!
//! Each account advertises a random `$LDS.` subject to its leaf nodes. A server that receives its
//! own subject is part of a loop.

use std::time::Duration;

use base::close::CloseReason;
use base::ids::{AccountId, ConnSlot};
use base::subject::FilterBuf;
use proto::encode;

use super::context::LeafContext;
use crate::Disconnect;
use crate::peer::LOOP_PREFIX;

/// The reconnect delay after a loop, a duplicate name or a permission violation.
pub(super) const LOOP_RECONNECT_DELAY: Duration = Duration::from_secs(30);

/// The suffix of the loop error, which states the reconnect delay.
const LOOP_DELAY: &str = "Delaying attempt to reconnect for 30s";

/// The account's loop detection subject, which returns to this server only through a loop.
pub(super) fn loop_subject(ctx: &mut impl LeafContext, account: AccountId) -> FilterBuf {
    const ID_LEN: usize = 22;
    if let Some(subject) = &ctx.leaf_registry().of(account).loop_subject {
        return subject.clone();
    }
    let id = std::iter::repeat_with(|| ctx.random().alphanumeric()).take(ID_LEN);
    let subject = [LOOP_PREFIX, id.collect::<String>().as_bytes()].concat();
    let subject = FilterBuf::new(subject).expect("the id is alphanumeric");
    // Another shard may have generated one meanwhile.
    ctx.leaf_registry().of(account).loop_subject.get_or_insert(subject).clone()
}

/// Reports a loop to the peer and fails the connection.
pub(super) fn reject_loop(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    account: AccountId,
) -> Result<(), Disconnect> {
    let name = ctx.options().accounts.name(account);
    let text = format!("Loop detected for leafnode account=\"{name}\". {LOOP_DELAY}");
    ctx.log_error(slot, &text);
    ctx.send(slot, |out| encode::error_text(out, &text));
    ctx.leafs_mut().delay_reconnect(slot, LOOP_RECONNECT_DELAY);
    Err(Disconnect { reason: CloseReason::ProtocolViolation, error: None })
}
