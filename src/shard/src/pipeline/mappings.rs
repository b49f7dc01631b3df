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
    /// Maps the subject of a client's message. Returns the new subject, if any, and whether a
    /// mapping applies: a weighted mapping may leave some messages as they are.
    #[inline(never)]
    pub(super) fn map_subject(
        &mut self,
        sender: Sender,
        subject: &[u8],
    ) -> (Option<SubjectBuf>, bool) {
        let Sender { slot, account, .. } = sender;
        let mappings = &self.cx.options.accounts.get(account).mappings;
        let Some(mapping) = mapping::find(mappings, subject) else { return (None, false) };
        let mapped = mapping.apply(subject, &self.cx.options.cluster_name, &mut self.cx.random);
        let mapped = mapped.unwrap_or_else(|_| {
            self.recorder().log_rule(slot, subject, Rule::SubjectBounds);
            self.responder().refuse(slot, ErrorText::InvalidPublishSubject);
            Some(Subject::UNROUTABLE.into())
        });
        (mapped, true)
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
