//! JetStream's side of back-pressure: which accounts must wait for the disk, and the responses to
//! messages that the engine's inbox had to reject.

use std::collections::VecDeque;

use super::core::{Core, Outside};
use super::error::TOO_MANY_REQUESTS;
use super::quotas::{Permit, Quotas, Resource};
use super::stream::STREAMS;
use super::{
    API_ID, CONSUMER_ID, DIRECT_ID, DOMAIN_ID, GROUP_ID, JetStream, READERS, RESTORES, SNAPSHOTS,
    UPSTREAMS, json,
};
use crate::base::ids::AccountId;
use crate::routing::router::Delivered;
use crate::storage::{Position, Refusal};

/// Consecutive appends of one account are tracked together up to this many bytes.
const RUN_BYTES_MAX: usize = 256 << 10;

/// Each account's part of the journal's write buffer, so that one account cannot fill it.
#[derive(Default)]
pub(crate) struct Unsynced {
    runs: VecDeque<Run>,
}

struct Run {
    account: AccountId,
    end: Position,
    permit: Permit,
}

impl Unsynced {
    /// Charges a record of `bytes` that was appended at `end`.
    pub(crate) fn add(
        &mut self,
        quotas: &mut Quotas,
        account: AccountId,
        end: Position,
        bytes: u64,
    ) {
        let bytes = usize::try_from(bytes).expect("the record is in memory");
        match self.runs.back_mut() {
            Some(run) if run.account == account && run.permit.amount() < RUN_BYTES_MAX => {
                run.end = end;
                run.permit.resize(run.permit.amount() + bytes);
            }
            Some(_) | None => {
                let permit = quotas.charge(account, Resource::UnsyncedBytes, bytes);
                self.runs.push_back(Run { account, end, permit });
            }
        }
    }

    /// Releases the records up to `durable`.
    pub(crate) fn release(&mut self, durable: Position) {
        while self.runs.front().is_some_and(|run| run.end <= durable) {
            self.runs.pop_front();
        }
    }
}

impl Core {
    /// See [`JetStream::is_blocked`].
    pub(crate) fn is_blocked(&self, account: AccountId) -> bool {
        let Some(journal) = &self.journal else { return false };
        let is_exhausted = |resource| !self.quotas.allows(account, resource, 1);
        // A full or failed disk may never sync: clients need the error, and may delete streams.
        let will_sync = || matches!(journal.accepts(0), Ok(()) | Err(Refusal::Busy));
        is_exhausted(Resource::HeldReplyBytes)
            || (is_exhausted(Resource::UnsyncedBytes) && will_sync())
    }
}

impl JetStream {
    /// Whether an account's messages should stay queued until earlier ones are synced or committed.
    #[must_use]
    pub fn is_blocked(&self, account: AccountId) -> bool {
        self.core.is_blocked(account)
    }

    /// Whether a message belongs to the replication protocol, which must not queue behind tenants.
    #[must_use]
    pub const fn is_replication(message: &Delivered) -> bool {
        message.subscription == GROUP_ID
    }

    /// Responds with error 429 to a message that was not queued. Its body is not read.
    pub fn reject(&mut self, message: &Delivered, out: &mut dyn Outside) {
        if let Some(traced) = message.traced {
            out.tell_way(traced.number, None);
        }
        self.core.begin_message();
        if (RESTORES..READERS).contains(&message.subscription) {
            return self.on_chunk_rejected(message.subscription - RESTORES, message, out);
        }
        let Some(reply) = &message.reply else { return };
        match message.subscription {
            API_ID | DOMAIN_ID => {
                let mut body = b"{\"error\":".to_vec();
                json::write(&mut body, &TOO_MANY_REQUESTS);
                body.extend_from_slice(b"}\r\n");
                self.core.send(out, message.account, reply, &body);
            }
            CONSUMER_ID | DIRECT_ID | READERS..UPSTREAMS => {
                self.core.send_status(out, (message.account, reply), "429 Too Many Requests", "");
            }
            id @ STREAMS..SNAPSHOTS => {
                let stream = self.streams.get((id - STREAMS) as usize);
                if let Some(stream) = stream.filter(|it| it.account == message.account) {
                    stream.answer(&mut self.core, out, reply, Err(TOO_MANY_REQUESTS));
                }
            }
            // Any response would confirm an acknowledgement or a delivery. Redelivery and gap
            // detection recover these.
            _ => {}
        }
    }
}
