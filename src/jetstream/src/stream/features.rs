//! Validation of the stream features that require a higher API level.
//!
//! Each NATS release that adds JetStream features raises the *API level*. A stream records the
//! level that it needs in its metadata, so that an older server can tell that it cannot serve it.

use super::config::{Discard, PersistMode, Retention, Storage, StreamConfig};
use crate::error::ApiError;

impl StreamConfig {
    /// The API level that the stream requires.
    pub(crate) fn level(&self) -> u64 {
        if self.allow_batched {
            4
        } else if self.allow_msg_counter
            || self.allow_atomic
            || self.allow_msg_schedules
            || self.persist_mode == PersistMode::Async
        {
            2
        } else {
            u64::from(self.allow_msg_ttl || self.subject_delete_marker_ttl > 0)
        }
    }

    pub(crate) fn check_counter(&self) -> Result<(), ApiError> {
        let text = if !self.allow_msg_counter {
            return Ok(());
        } else if self.discard == Discard::New {
            "counter stream cannot use discard new"
        } else if self.allow_msg_ttl {
            "counter stream cannot use message TTLs"
        } else if self.allow_msg_schedules {
            "counter stream cannot use message schedules"
        } else if self.retention != Retention::Limits {
            "counter stream can only use limits retention"
        } else {
            return Ok(());
        };
        Err(ApiError::config(text))
    }

    /// Schedules need roll-ups, because a new schedule replaces the old one on its subject.
    /// Roll-ups are therefore enabled here, or in `pedantic` mode their absence is an error.
    pub(crate) fn check_schedules(&mut self, pedantic: bool) -> Result<(), ApiError> {
        if !self.allow_msg_schedules {
            return Ok(());
        }
        if self.discard == Discard::New {
            return Err(ApiError::config("message scheduling cannot use discard new"));
        }
        if !self.allow_rollup_hdrs {
            if pedantic {
                let text = "message scheduling cannot be set if roll-ups are disabled";
                return Err(ApiError::config(text));
            }
            // A roll-up purges messages, so it cannot be combined with `deny_purge`.
            (self.allow_rollup_hdrs, self.deny_purge) = (true, false);
        }
        Ok(())
    }

    pub(crate) fn check_persist_mode(&self) -> Result<(), ApiError> {
        let text = if self.persist_mode == PersistMode::Default {
            return Ok(());
        } else if self.storage != Storage::File {
            "async persist mode is only supported on file storage"
        } else if self.num_replicas > 1 {
            "async persist mode is not supported on replicated streams"
        } else if self.allow_atomic {
            "async persist mode is not supported with atomic batch publish"
        } else {
            return Ok(());
        };
        Err(ApiError::config(text))
    }
}
