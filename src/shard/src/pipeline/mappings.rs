//! Subject mappings.

use ringmesh_auth::account::mapping;
use ringmesh_base::close::ErrorText;
use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::{Subject, SubjectBuf};
use ringmesh_conn::{Sender, Trust};
use ringmesh_proto::route::node_hash;

use crate::drivers::Pipeline;
use crate::owners::Context;

pub(super) const ACK_PREFIX: &[u8] = b"$JS.ACK.";
/// The tokens of an acknowledgement subject from the stream name on.
const ACK_FIELDS: usize = 7;

impl Pipeline<'_> {
    /// Translates a client's `$JS.ACK.<domain>.<account hash>.<stream>.…` for its own domain and
    /// account into the format without them. Only that has subscribers, so one set of permissions
    /// covers both.
    pub(super) fn short_ack_subject(
        &mut self,
        sender: Sender,
        subject: &[u8],
    ) -> Option<SubjectBuf> {
        let mut tokens = subject.strip_prefix(ACK_PREFIX)?.split(|byte| *byte == b'.');
        let own = self.cx.options.jetstream.as_ref().map_or("", |jetstream| &jetstream.domain);
        let own = if own.is_empty() { "_" } else { own };
        if tokens.next()? != own.as_bytes() || sender.policy.trust != Trust::Client {
            return None;
        }
        let hash = tokens.next()?;
        let fields: Vec<_> = tokens.take(ACK_FIELDS).collect();
        if fields.len() < ACK_FIELDS
            || hash != node_hash(self.cx.options.accounts.name(sender.account)).as_bytes()
        {
            return None;
        }
        // The fast path would skip the translation.
        self.conns.sessions.publisher_mut(sender.slot)?.invalidate_publish_cache();
        let short = [ACK_PREFIX, &fields.join(&b'.')].concat();
        Subject::new(&short).ok().map(Into::into)
    }

    /// Maps the subject of a client's message; `None` if no mapping applies.
    pub(super) fn map_subject(&mut self, sender: Sender, subject: &[u8]) -> Option<SubjectBuf> {
        let Sender { slot, account, .. } = sender;
        let mapping = mapping::find(&self.cx.options.accounts.get(account).mappings, subject)?;
        if let Some(publisher) = self.conns.sessions.publisher_mut(slot) {
            // The fast path would skip the mapping, which may also be weighted.
            publisher.invalidate_publish_cache();
        }
        mapping.apply(subject, &self.cx.options.cluster_name, &mut self.cx.random).unwrap_or_else(
            |error| {
                self.conns.log(self.cx).error(slot, format_args!("Mapped subject {error}"));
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
        mapping
            .apply(subject, &self.options.cluster_name, &mut self.random)
            .unwrap_or_else(|_| Some(Subject::UNROUTABLE.into()))
    }
}
