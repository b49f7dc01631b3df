//! Tells other shards and servers which interest is away.
//!
//! A link to another server is *away* if it has failed, but keeps its subscriptions in case it
//! resumes. Requests that only those subscriptions match get "no responders".
//!
//! The requester may be on any shard, so every shard at once gets a *copy* of the link's interest.
//! A shard subtracts the subscribers in the copy from all that match a request, and answers "no
//! responders" if none is left. An `AwaySource` identifies a copy by the link or subscription that
//! it was made from. When the link resumes, its copy is *outdated*, and we withdraw it from every
//! shard.
//!
//! The requester may also be on another server, and only that server can refuse the request. After
//! its first such request, we send that server a *notice* about the subject (`+OK AWAY`), so that
//! it refuses the next requests itself. `+OK BACK` withdraws the notice.

use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::Subject;
use ringmesh_proto::route::AwayNotice;
use ringmesh_ring::Token;
use ringmesh_routing::mailbox::ShardMessage;
use ringmesh_routing::router::{AwayKeys, AwaySource, Message, Notice};

use crate::drivers::Subscriptions;

impl Subscriptions<'_> {
    /// Marks all interest of a link as away, or none of it.
    pub(crate) fn set_link_away(&mut self, slot: ConnSlot, is_away: bool) {
        self.routing.router.outdate_link(slot);
        self.withdraw_outdated();
        if is_away {
            let (source, keys) = self.routing.router.copy_interest(slot);
            self.set_away(source, Some(keys));
        }
    }

    /// Called when the server on `link` has sent us a request whose subscribers are all away. Sends
    /// that server a notice, unless it got one for this subject recently.
    #[cold]
    pub(crate) fn on_away_request(&mut self, link: Token, request: &Message<'_>) {
        let (slot, Message { account, subject, .. }) = (ConnSlot::of(link), *request);
        // Only a link to a Ringmesh server is resumable, and only such a server would act on a
        // notice.
        if self.conns.links.at(slot).is_some_and(|link| link.resumable.is_some())
            && self.routing.router.note_away_request(link, request, self.cx.now)
        {
            self.send_notice(slot, account, subject, true);
        }
    }

    /// Handles `+OK AWAY` or `+OK BACK`. A peer can mark only its own interest.
    pub(crate) fn on_away_notice(&mut self, slot: ConnSlot, notice: AwayNotice<'_>) {
        self.flow.budget.spend_change();
        let named = || self.cx.options.accounts.find(notice.account?);
        let account = self.leaf_account(slot).or_else(named);
        // A reload may have removed the account.
        let (Some(account), Ok(subject)) = (account, Subject::new(notice.subject)) else { return };
        // `+OK AWAY` is ignored if the link itself is away: all its interest has been copied
        // already, and a second copy would subtract the same subscribers twice.
        if !notice.is_away {
            self.routing.router.outdate_matching(slot, account, subject);
            self.withdraw_outdated();
        } else if !self.conns.is_away(slot) {
            self.withdraw_outdated();
            for (source, keys) in self.routing.router.copy_matching(slot, account, subject) {
                self.set_away(source, Some(keys));
            }
        }
    }

    /// Withdraws outdated copies and notices, and lets the router continue to add or remove large
    /// copies, which it does in steps. The shard calls this in each iteration of its event loop.
    pub(crate) fn update_away(&mut self) {
        self.withdraw_outdated();
        self.routing.router.update_away();
        let outdated = self.routing.router.take_outdated_notices();
        self.withdraw_notices(outdated);
    }

    /// Withdraws all notices before the options change, because a new mapping or import may give
    /// their subjects a responder.
    pub(crate) fn withdraw_all_notices(&mut self) {
        let notices = self.routing.router.take_notices();
        self.withdraw_notices(notices);
    }

    fn withdraw_notices(&mut self, notices: Vec<Notice>) {
        for notice in notices {
            if self.conns.links.is_live(notice.link) {
                self.send_notice(ConnSlot::of(notice.link), notice.account, &notice.subject, false);
            }
        }
    }

    /// Withdraws the copies of interest that has ended or shrunk.
    ///
    /// Other shards must learn of the withdrawal before they learn of the change of interest.
    /// Suppose that a subject has one away subscriber and one healthy subscriber, and the away
    /// subscriber is removed. A shard that still had the copy would subtract it from the healthy
    /// subscriber, and wrongly answer "no responders".
    pub(super) fn withdraw_outdated(&mut self) {
        while let Some(source) = self.routing.router.pop_outdated_away() {
            self.set_away(source, None);
        }
    }

    /// Passes a copy of interest to all shards; `None` withdraws it.
    fn set_away(&mut self, source: AwaySource, keys: Option<AwayKeys>) {
        self.cx.mail.post_all(self.cx.mail.others(), || ShardMessage::Away(source, keys.clone()));
        self.flow.backpressure.note_interest();
        self.flow.budget.spend_change();
        self.routing.router.set_away(self.cx.mail.shard, source, keys);
    }

    /// Sends a notice in the queue of interest updates, so that it overtakes none of them.
    fn send_notice(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
        subject: &Subject,
        is_away: bool,
    ) {
        let name = self.cx.options.accounts.wire_name(account).as_bytes();
        let account = self.leaf_account(slot).is_none().then_some(name);
        let line = AwayNotice { subject, account, is_away }.line();
        if let Some((link, pool)) = self.conns.links.writer(slot) {
            link.control_queue().write(pool, line.len(), |out| out.extend_from_slice(&line));
        }
    }

    /// The account of a leaf node connection; `None` for a route or gateway.
    fn leaf_account(&self, slot: ConnSlot) -> Option<AccountId> {
        let session = self.conns.sessions.get(slot)?;
        session.kind.is_leaf().then_some(session.account)
    }
}
