//! Remembers that a stream has rejected a publish for lack of room, for monitoring.
//!
//! Only a full stream, account, server or disk counts. A wrong sequence, an oversized message or
//! the limit of one subject concerns a single publisher, and applications provoke such errors on
//! purpose.

use std::cell::Cell;

use super::log::MessageLog;
use super::validate::Validator;
use crate::core::Core;
use crate::error::{ApiError, SUBJECT_MESSAGES_MAX};
use crate::limits::Demand;

/// The rejections since this leader took over. The fields are cells, because the checks that record
/// a rejection have only a shared reference to the stream.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    total: Cell<u64>,
    /// What the last rejected publish needed, unless a message has been stored since.
    last: Cell<Option<Demand>>,
}

impl Rejections {
    /// Notes that a check for room has failed with `error`.
    pub(super) fn on_rejected(&self, demand: Demand, error: &ApiError) {
        if *error != SUBJECT_MESSAGES_MAX {
            self.total.set(self.total.get() + 1);
            self.last.set(Some(demand));
        }
    }

    pub(super) fn on_stored(&self) {
        self.last.set(None);
    }

    pub(crate) const fn total(&self) -> u64 {
        self.total.get()
    }
}

impl MessageLog {
    /// The error that the last rejected publish would get if it were repeated now. Checking again
    /// lets the report end as soon as there is room, even if the publisher has given up.
    pub(crate) fn current_rejection(&self, core: &Core) -> Option<ApiError> {
        let demand = self.rejections.last.get()?;
        let validator =
            Validator { config: &self.config, messages: &self.messages, condition: None };
        self.admit(core, demand)
            .and_then(|_| self.check_disk(core, demand.bytes))
            .and_then(|()| validator.check_totals(demand.bytes, None))
            .err()
    }
}
