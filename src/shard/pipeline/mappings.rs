//! Subject mappings.

use crate::auth::account::mapping;
use crate::base::close::ErrorText;
use crate::base::ids::{AccountId, ConnSlot};
use crate::base::subject::{Subject, SubjectBuf};
use crate::shard::Engine;

impl Engine {
    /// Maps the subject of a client's message; `None` if no mapping applies.
    #[cold]
    pub(crate) fn map_subject(&mut self, slot: ConnSlot, subject: &[u8]) -> Option<SubjectBuf> {
        let account = self.sessions.get(slot)?.account;
        let mapping = mapping::find(&self.options.accounts.get(account).mappings, subject)?;
        if let Some(publisher) = self.sessions.publisher_mut(slot) {
            // The fast path would skip the mapping, which may also be weighted.
            publisher.invalidate_publish_cache();
        }
        mapping.apply(subject, &self.options.cluster_name, &mut self.random).unwrap_or_else(
            |error| {
                self.log_error(slot, format_args!("Mapped subject {error}"));
                self.refuse(slot, ErrorText::InvalidPublishSubject);
                Some(Subject::UNROUTABLE.into())
            },
        )
    }

    /// Maps a subject in an account; `None` if no mapping applies.
    pub(crate) fn map_in(&mut self, account: AccountId, subject: &[u8]) -> Option<SubjectBuf> {
        let mapping = mapping::find(&self.options.accounts.get(account).mappings, subject)?;
        mapping
            .apply(subject, &self.options.cluster_name, &mut self.random)
            .unwrap_or_else(|_| Some(Subject::UNROUTABLE.into()))
    }
}
