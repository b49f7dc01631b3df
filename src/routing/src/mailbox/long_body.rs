//! The long bodies of a batch, which travel beside its serialized messages.

use std::sync::Arc;

use bytes::Bytes;
use ringmesh_ring::Block;

use crate::outbound::Pool;
use crate::router::Message;

/// A body in a buffer that the receiving shard's queues can keep.
pub enum LongBody {
    /// The sender had adopted the body, as it does a stored message. It usually has one recipient.
    Adopted(Bytes),
    /// A copy of a published payload. The sender's pool counts and reuses the original block, which
    /// therefore cannot leave its shard.
    Copied(Bytes),
}

impl LongBody {
    pub(super) fn of(message: &Message<'_>) -> Self {
        match message.block.map(Arc::as_ref) {
            Some(Block::Foreign(body)) => {
                debug_assert!(body[..] == *message.body, "a message's block holds its body");
                Self::Adopted(body.clone())
            }
            Some(Block::Heap(_) | Block::Registered(_)) | None => {
                Self::Copied(Bytes::copy_from_slice(message.body))
            }
        }
    }

    pub(super) fn as_slice(&self) -> &[u8] {
        let (Self::Adopted(body) | Self::Copied(body)) = self;
        body
    }

    /// The body as a shared block of the receiver's pool.
    #[must_use]
    pub fn to_block(&self, pool: &mut Pool) -> Arc<Block> {
        match self {
            Self::Adopted(body) => pool.adopt(body.clone()),
            // The zero-copy sends of a fan-out would each pin the pages of ordinary memory, and
            // could use up the limit of locked memory.
            Self::Copied(body) => pool.register_or_adopt(body),
        }
    }
}
