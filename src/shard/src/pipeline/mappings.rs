//! Subject mappings: an account's `mappings` rewrite the subject of a message as it enters the
//! server, for example `orders.*` to `orders.v2.$1`. A weighted mapping picks one of several
//! destinations at random for each message.

use ringmesh_auth::account::mapping;
use ringmesh_auth::permissions::Rule;
use ringmesh_base::close::ErrorText;
use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::{Subject, SubjectBuf};
use ringmesh_conn::Sender;

use crate::drivers::Pipeline;
use crate::owners::Context;

impl Pipeline<'_> {
    /// Maps the subject of a client's message; `None` if no mapping applies.
    #[inline(never)]
    pub(super) fn map_subject(&mut self, sender: Sender, subject: &[u8]) -> Option<SubjectBuf> {
        let Sender { slot, account, .. } = sender;
        let mapping = mapping::find(&self.cx.options.accounts.get(account).mappings, subject)?;
        if let Some(publisher) = self.conns.sessions.publisher_mut(slot) {
            // A repeat of this control line must not take the fast path, which would skip the
            // mapping.
            publisher.invalidate_publish_cache();
        }
        mapping.apply(subject, &self.cx.options.cluster_name, &mut self.cx.random).unwrap_or_else(
            |_| {
                self.recorder().log_rule(slot, subject, Rule::SubjectBounds);
                self.responder().refuse(slot, ErrorText::InvalidPublishSubject);
                Some(Subject::UNROUTABLE.into())
            },
        )
    }
}

impl Context {
    /// Maps a subject in an account; `None` if no mapping applies.
    pub(crate) fn map_in(&mut self, account: AccountId, subject: &[u8]) -> Option<SubjectBuf> {
        let mapping = mapping::find(&self.options.accounts.get(account).mappings, subject)?;
        mapping.apply(subject, &self.options.cluster_name, &mut self.random).unwrap_or_else(|_| {
            self.log_withheld(account, subject, Rule::SubjectBounds);
            Some(Subject::UNROUTABLE.into())
        })
    }
}
