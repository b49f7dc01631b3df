//! Decides which interest is exchanged over gateways.
//!
//! We always use *interest-only mode*, in which a cluster sends a message only if the other cluster
//! has announced interest with `RS+`. We receive interest on outbound gateways, and send ours on
//! inbound gateways. A new inbound gateway first gets a sync.
//!
//! The interest of one remote cluster is never passed on to another. If B subscribes to `orders`, A
//! does not tell C, because a message crosses at most one gateway and C sends to B directly.

use std::collections::{BTreeMap, BTreeSet};

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::SubjectError;
use ringmesh_proto::route::Interest;
use ringmesh_ring::Token;
use ringmesh_routing::router::{
    AsKey, InterestKey, LocalInterest, Part, Sharing, Sum, stays_in_domain,
};
use ringmesh_routing::sublist::SharedKey;

use crate::peer::{LOOP_PREFIX, SYNC_BATCH_SIZE, SyncCursor};

/// The maximum number of PONGs deferred during an interest sync. A peer gives up after a few
/// unanswered PINGs, long before that.
const PONGS_MAX: u32 = 64;
/// The prefix of gateway replies, which are routed without advertised interest.
const REPLY_PREFIX: &[u8] = b"_GR_.";

/// Whether interest in a subject can cross any gateway. Gateway replies, the subjects that detect
/// leaf node loops, and fence groups cannot.
fn is_advertised(key: &InterestKey<'_>) -> bool {
    !key.subject.starts_with(REPLY_PREFIX)
        && !key.subject.starts_with(LOOP_PREFIX)
        && !key.is_fence()
}

/// Whether interest crosses with [`Sharing::Access`], but not with [`Sharing::Nothing`].
fn is_conditional(key: &InterestKey<'_>) -> bool {
    stays_in_domain(key.account, key.subject) && Sharing::Access.admits(key.account, key.subject)
}

/// Selects the part of a shard's total interest that other clusters are told about.
pub struct ClusterInterest {
    /// The part of the total interest that gateways must not see: the interest that came from
    /// gateways, and the interest that is meant only for leaf nodes.
    hidden: LocalInterest,
}

impl ClusterInterest {
    /// Hides nothing yet. `seed` keys the hashes.
    pub fn new(seed: u64) -> Self {
        Self { hidden: LocalInterest::new(seed) }
    }

    /// Records a change of the total interest that gateways must not see.
    pub fn hide(&mut self, key: impl AsKey, change: i32) {
        self.hidden.change(Part::Own, key, change);
    }

    /// Decides on a change of the total interest. Returns whether the subject now has subscribers,
    /// or `None` if gateways see no difference.
    pub fn on_change(&self, key: InterestKey<'_>, before: Sum, after: Sum) -> Option<bool> {
        let is_subscribed = self.is_subscribed(key, after);
        (is_subscribed != self.is_subscribed(key, before)).then_some(is_subscribed)
    }

    fn is_subscribed(&self, key: InterestKey<'_>, total: Sum) -> bool {
        is_advertised(&key) && total.all() > self.hidden.sum(key).all()
    }
}

/// An `RS+` or `RS-` to send to the peer.
#[derive(Clone, Copy, Debug)]
pub struct Update<'a> {
    /// The account, subject and queue group.
    pub key: InterestKey<'a>,
    /// Whether the update is `RS+`.
    pub is_subscribed: bool,
    /// This is the gateway's first update in the account, so the caller must first tell the peer to
    /// switch the account to interest-only mode.
    pub is_first_of_account: bool,
}

/// What to do with an interest update from the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Received<'a> {
    /// Drop the update silently.
    Ignored,
    /// Drop the update and log that, because its subject or queue group is out of bounds.
    OutOfBounds(AccountId),
    /// Send `-ERR`, because the subject is malformed.
    Invalid,
    /// Set the interest in the router, and [count](GatewayInterest::count) the difference.
    Set {
        /// The account, subject and queue group.
        key: InterestKey<'a>,
        /// Whether the remote cluster has subscribers.
        is_subscribed: bool,
    },
}

/// When to respond to a PING.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pong {
    /// The peer has been sent all interest.
    Now,
    /// [`SyncProgress::Complete`] will include the PONG.
    AfterSync,
}

/// The outcome of one step of a sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncProgress {
    /// More interest remains to be sent.
    Pending,
    /// All interest has been sent.
    Complete {
        /// The number of PONGs that are now due.
        pongs: u32,
    },
}

/// The interest exchange of one registered gateway.
#[derive(Debug, Default)]
pub struct GatewayInterest {
    sharing: Sharing,
    /// The peer's interest that counts only with [`Sharing::Access`]. A nats-server sends it once,
    /// usually before we know whether to share.
    conditional: BTreeSet<SharedKey>,
    accounts: BTreeMap<AccountId, Counts>,
    sync: Option<InitialSync>,
}

/// The subscriptions of one account.
#[derive(Debug, Default)]
struct Counts {
    plain: u32,
    queues: u32,
}

#[derive(Debug)]
struct InitialSync {
    cursor: SyncCursor,
    deferred_pongs: u32,
}

impl GatewayInterest {
    /// The state after the handshake, which has decided whether JetStream's subjects cross.
    pub fn new(sharing: Sharing) -> Self {
        Self { sharing, ..Self::default() }
    }

    /// Changes the sharing of an outbound gateway to a nats-server. Returns the peer's interest
    /// that the caller must now add to the router, or remove from it.
    pub fn reshare_outbound(&mut self, sharing: Sharing) -> Vec<SharedKey> {
        self.sharing = sharing;
        self.conditional.iter().cloned().collect()
    }

    /// Changes the sharing of an inbound gateway from a nats-server, and passes to `send` the part
    /// of the shard's `total` interest that the change reveals or withdraws.
    pub fn reshare_inbound(
        &mut self,
        sharing: Sharing,
        total: &LocalInterest,
        cluster: &ClusterInterest,
        mut send: impl FnMut(Update<'_>),
    ) {
        self.sharing = sharing;
        for (key, sum) in total.range(0..total.slots()) {
            if is_conditional(&key) && cluster.is_subscribed(key, sum) {
                send(self.update(key, sharing == Sharing::Access));
            }
        }
    }

    /// Each account that has had interest, with its numbers of plain and of queue subscriptions.
    pub fn accounts(&self) -> impl Iterator<Item = (AccountId, u32, u32)> {
        self.accounts.iter().map(|(account, counts)| (*account, counts.plain, counts.queues))
    }

    /// Whether this gateway carries the subject. The subjects of JetStream, object stores and MQTT
    /// sessions cross only if the two clusters share JetStream.
    fn crosses(&self, key: &InterestKey<'_>) -> bool {
        self.sharing.admits(key.account, key.subject)
    }

    /// Decides on `RS+` or `RS-`. `account` is `None` if this server does not know the account, and
    /// could not [reserve](ringmesh_auth::account::Accounts::reserve) an id for it.
    pub fn on_remote<'a>(
        &mut self,
        interest: &Interest<'a>,
        account: Option<AccountId>,
    ) -> Received<'a> {
        let Some(account) = account else { return Received::Ignored };
        match InterestKey::new(account, interest.subject, interest.queue) {
            Ok(key) if !is_advertised(&key) => Received::Ignored,
            Ok(key) => {
                if self.sharing != Sharing::Everything && is_conditional(&key) {
                    if interest.add {
                        self.conditional.insert(key.share());
                    } else {
                        self.conditional.remove(&key.share());
                    }
                }
                if self.crosses(&key) {
                    Received::Set { key, is_subscribed: interest.add }
                } else {
                    Received::Ignored
                }
            }
            Err(SubjectError::Token) => Received::Invalid,
            // The peer may have laxer limits, and an error would make it close the gateway.
            Err(_) => Received::OutOfBounds(account),
        }
    }

    /// Counts an added (1) or removed (-1) subscription.
    pub fn count(&mut self, key: &InterestKey<'_>, change: i32) {
        let counts = self.accounts.entry(key.account).or_default();
        let count = if key.queue.is_some() { &mut counts.queues } else { &mut counts.plain };
        *count = count.saturating_add_signed(change);
    }

    /// The update for a change of this cluster's interest, if the subject crosses this gateway.
    pub fn announce<'a>(
        &mut self,
        key: InterestKey<'a>,
        is_subscribed: bool,
    ) -> Option<Update<'a>> {
        self.crosses(&key).then(|| self.update(key, is_subscribed))
    }

    fn update<'a>(&mut self, key: InterestKey<'a>, is_subscribed: bool) -> Update<'a> {
        let is_first_of_account = !self.accounts.contains_key(&key.account);
        self.count(&key, if is_subscribed { 1 } else { -1 });
        Update { key, is_subscribed, is_first_of_account }
    }

    /// Schedules all existing interest to be sent.
    pub fn start_sync(&mut self, gateway: Token) {
        debug_assert!(self.sync.is_none(), "a gateway is registered once");
        self.sync = Some(InitialSync { cursor: SyncCursor::new(gateway), deferred_pongs: 0 });
    }

    /// Passes the next batch of the shard's `total` interest to `send`.
    pub fn continue_sync(
        &mut self,
        total: &LocalInterest,
        cluster: &ClusterInterest,
        mut send: impl FnMut(Update<'_>),
    ) -> SyncProgress {
        let Some(mut sync) = self.sync.take() else { return SyncProgress::Complete { pongs: 0 } };
        let batch = sync.cursor.advance(total, SYNC_BATCH_SIZE);
        for (key, sum) in total.range(batch.entries) {
            if cluster.is_subscribed(key, sum)
                && let Some(update) = self.announce(key, true)
            {
                send(update);
            }
        }
        if batch.is_last {
            return SyncProgress::Complete { pongs: sync.deferred_pongs };
        }
        self.sync = Some(sync);
        SyncProgress::Pending
    }

    /// Decides when to answer a PING. The peer takes the PONG as proof that it has received all our
    /// interest, so the PONG waits for the end of the sync.
    ///
    /// # Errors
    /// If the peer has sent more than 64 PINGs during the sync.
    pub const fn on_ping(&mut self) -> Result<Pong, CloseReason> {
        let Some(sync) = &mut self.sync else { return Ok(Pong::Now) };
        if sync.deferred_pongs == PONGS_MAX {
            return Err(CloseReason::ProtocolViolation);
        }
        sync.deferred_pongs += 1;
        Ok(Pong::AfterSync)
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_proto::route::{self, RouteOp, Step};

    use super::*;

    const ACCOUNT: AccountId = AccountId::GLOBAL;
    const GATEWAY: Token = Token::new(1, 1);

    /// Parses `subject` or `subject queue`.
    fn key(text: &str) -> InterestKey<'_> {
        let mut words = text.split(' ').map(str::as_bytes);
        InterestKey::new(ACCOUNT, words.next().unwrap(), words.next()).unwrap()
    }

    #[test]
    fn gateways_see_the_first_and_the_last_visible_subscriber() {
        let mut cluster = ClusterInterest::new(7);
        cluster.hide(key("hidden"), 1);
        let sum = |own| Sum { own, others: 0 };
        for (text, before, after, expected) in [
            ("a", 0, 1, Some(true)),
            ("a", 1, 0, Some(false)),
            ("a q", 1, 2, None),
            ("hidden", 0, 1, None),
            ("hidden", 1, 2, Some(true)),
            ("_GR_.a", 0, 1, None),
            ("$LDS.a", 0, 1, None),
            ("a _js_fence_1", 0, 1, None),
        ] {
            assert_eq!(cluster.on_change(key(text), sum(before), sum(after)), expected, "{text}");
        }
    }

    #[test]
    fn an_account_is_switched_once_and_jetstream_stays_in_its_domain() {
        let mut interest = GatewayInterest::new(Sharing::Nothing);
        for (text, is_subscribed, expected) in [
            ("$JS.API.INFO", true, None),
            ("a", true, Some(true)),
            ("a", false, Some(false)),
            ("b q", true, Some(false)),
        ] {
            let update = interest.announce(key(text), is_subscribed);
            assert_eq!(update.map(|update| update.is_first_of_account), expected, "{text}");
        }
        assert_eq!(interest.accounts().collect::<Vec<_>>(), [(ACCOUNT, 0, 1)]);
        assert!(
            GatewayInterest::new(Sharing::Everything).announce(key("$JS.API.INFO"), true).is_some()
        );
    }

    #[test]
    fn access_reveals_and_withdraws_the_api_but_never_replication() {
        let mut total = LocalInterest::new(7);
        for text in ["a", "$JS.API.INFO", "$RM.x"] {
            total.change(Part::Own, InterestKey { account: AccountId::SYSTEM, ..key(text) }, 1);
        }
        let mut interest = GatewayInterest::default();
        for (sharing, is_subscribed) in [(Sharing::Access, true), (Sharing::Nothing, false)] {
            let mut sent = Vec::new();
            interest.reshare_inbound(sharing, &total, &ClusterInterest::new(7), |update| {
                sent.push((update.key.subject.to_vec(), update.is_subscribed));
            });
            assert_eq!(sent, [(b"$JS.API.INFO".to_vec(), is_subscribed)]);
        }
    }

    #[test]
    fn pongs_follow_the_last_batch_and_are_bounded() {
        let mut total = LocalInterest::new(7);
        for number in 0..SYNC_BATCH_SIZE + 2 {
            total.change(Part::Own, key(&format!("s.{number}")), 1);
        }
        let mut cluster = ClusterInterest::new(7);
        cluster.hide(key("s.0"), 1);
        let mut interest = GatewayInterest::new(Sharing::Nothing);
        interest.start_sync(GATEWAY);
        let mut sent = 0;
        assert_eq!(interest.continue_sync(&total, &cluster, |_| sent += 1), SyncProgress::Pending);
        for _ in 0..PONGS_MAX {
            assert_eq!(interest.on_ping(), Ok(Pong::AfterSync));
        }
        assert_eq!(interest.on_ping(), Err(CloseReason::ProtocolViolation));
        let progress = interest.continue_sync(&total, &cluster, |_| sent += 1);
        assert_eq!(progress, SyncProgress::Complete { pongs: PONGS_MAX });
        assert_eq!(sent, SYNC_BATCH_SIZE + 1);
        assert_eq!(interest.on_ping(), Ok(Pong::Now));
    }

    #[test]
    fn remote_interest_is_filtered_however_much_there_is() {
        let set = |is_subscribed| Received::Set { key: key("a"), is_subscribed };
        for (subscriptions, account, line, expected) in [
            (0, Some(ACCOUNT), "RS+ A a", set(true)),
            (0, None, "RS+ A a", Received::Ignored),
            (0, Some(ACCOUNT), "RS+ A a..b", Received::Invalid),
            (0, Some(ACCOUNT), "RS+ A _GR_.a", Received::Ignored),
            (0, Some(ACCOUNT), "RS+ A $JS.API.INFO", Received::Ignored),
            (5_000_000, Some(ACCOUNT), "RS+ A a", set(true)),
            (1, Some(ACCOUNT), "RS- A a", set(false)),
        ] {
            let line = format!("{line}\r\n");
            let Step::Op { op: RouteOp::Interest(interest), .. } =
                route::next(line.as_bytes(), true)
            else {
                panic!("{line}");
            };
            let mut machine = GatewayInterest::default();
            machine.count(&key("b"), subscriptions);
            assert_eq!(machine.on_remote(&interest, account), expected, "{line}");
        }
    }
}
