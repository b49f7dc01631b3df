//! Interest that crosses gateways: other clusters are told the sum of what this one wants, and tell theirs.
//!
//! ```text
//!  RS+, RS- of a server that was dialled ─▶ on_gateway_interest ─▶ other shards, leaf nodes
//!  SUB, UNSUB, other shards, routes, leaf nodes ─▶ tell_gateways ─▶ RS+, RS- to servers that have dialled
//! ```
//!
//! Invariant: no cluster hears of the interest of a third one, as no message takes that way.

use std::collections::VecDeque;
use std::sync::Arc;

use ring::Token;

use crate::base::close::{CloseReason, ErrorText};
use crate::base::ids::{AccountId, ConnSlot, ShardId, SubscriptionId};
use crate::base::subject::{self, FilterBuf, NameBuf, SubjectError, WAY_HASH_LEN};
use crate::conn::{ConnectionKind, Disconnect};
use crate::proto::gateway_handshake::encode_account;
use crate::proto::route::{Interest, encode_interest, interest_len_max};
use crate::routing::mailbox::Side;
use crate::routing::router::{InterestKey, LocalInterest, Part, Sum, stays_in_cluster};
use crate::routing::sublist::Owner;

use super::announcements::ENTRIES_A_TURN;
use super::gateways::Greeted;
use super::leaf_interest::Source;
use super::{Engine, OtherCluster};

/// The gateways of the first shard, beside their sessions.
pub(super) struct Gateways {
    /// Servers that were dialled and have not spoken.
    pub(super) greeted: Greeted,
    /// Servers that have dialled, and are told what is wanted here.
    told: Vec<ConnSlot>,
    /// The interest that other clusters are not told: that of all of them, and what only leaf nodes must know.
    hidden: LocalInterest,
    announcements: VecDeque<Announcement>,
}

/// Interest that a server must still be told of.
struct Announcement {
    gateway: Token,
    /// The place of the next entry in the table of what is wanted.
    next: usize,
}

/// Subjects that one server of another cluster may want. Each costs some hundred bytes.
const INTEREST_MAX: u32 = 1 << 22;
/// PINGs of a server that may wait until it has been told everything.
const PONGS_MAX: u32 = 64;
/// Subjects of answers that cross gateways; they find their way without interest.
const ANSWERS: &[u8] = b"_GR_.";
/// Subjects by which leaf nodes notice loops: a gateway closes none.
const LOOPS: &[u8] = b"$LDS.";

impl Gateways {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            greeted: Greeted::new(),
            told: Vec::new(),
            hidden: LocalInterest::new(seed),
            announcements: VecDeque::new(),
        }
    }

    /// A server that was dialled speaks for the first time: returns its cluster.
    pub(super) fn take_greeted(&mut self, slot: ConnSlot) -> Option<Arc<OtherCluster>> {
        let place = self.greeted.iter().position(|(greeted, _)| *greeted == slot)?;
        Some(self.greeted.swap_remove(place).1)
    }

    /// The slots of the servers that have dialled.
    pub(super) fn told(&self) -> &[ConnSlot] {
        &self.told
    }

    /// Whether all servers have been told everything.
    pub(super) fn is_at_rest(&self) -> bool {
        self.announcements.is_empty()
    }

    /// Leaf nodes alone are told that something is wanted here, or is not any more.
    pub(super) fn hide(&mut self, key: InterestKey<'_>, change: i32) {
        self.hidden.change(Part::Own, key, change);
    }

    /// How many want something, of those that other clusters hear of.
    fn heard(&self, key: InterestKey<'_>, wanted: Sum) -> u32 {
        wanted.all().saturating_sub(self.hidden.sum(key).all())
    }
}

/// Whether other clusters are told of a subject.
fn is_told(key: &InterestKey<'_>) -> bool {
    !key.subject.starts_with(ANSWERS)
        && !key.subject.starts_with(LOOPS)
        && !stays_in_cluster(key.account, key.subject)
}

impl Engine {
    /// A server of another cluster wants something, or wants it no more.
    pub(super) fn on_gateway_interest(
        &mut self,
        slot: ConnSlot,
        interest: &Interest<'_>,
    ) -> Result<(), Disconnect> {
        let Some(client) = self.sessions.client(slot) else { return Ok(()) };
        if client.kind != ConnectionKind::OutboundGateway
            || !client.has_joined_gateway()
            || interest.leaf
        {
            self.log_error(
                slot,
                "Received RS+ or RS- where the other side has no interest to tell",
            );
            return Err(CloseReason::ProtocolViolation.into());
        }
        let Interest { add, subject, queue, .. } = *interest;
        // An account that is not known here has no publishers here either.
        let account = interest.account.and_then(|name| self.options.accounts.find(name));
        let Some(account) = account else { return Ok(()) };
        let key = match InterestKey::new(account, subject, queue) {
            Ok(key) => key,
            Err(SubjectError::Token) => {
                self.refuse(slot, ErrorText::InvalidSubscription);
                return Ok(());
            }
            // The peer may have laxer limits, and an error would make it close the gateway.
            Err(_) => return Ok(()),
        };
        if is_told(&key) {
            self.set_gateway_interest(slot, key, add);
            self.touch_shards(slot, self.mail.others());
        }
        Ok(())
    }

    fn set_gateway_interest(&mut self, slot: ConnSlot, key: InterestKey<'_>, is_wanted: bool) {
        let Some(client) = self.sessions.client_mut(slot) else { return };
        let Some(gateway) = client.state.gateway_mut() else { return };
        if is_wanted && gateway.subscriptions >= INTEREST_MAX {
            return self.log_subscription_limit(slot);
        }
        let before = self.router.set_interest(Owner::Gateway(slot), key, is_wanted.into());
        let change = i32::from(is_wanted) - before.cast_signed();
        if change == 0 {
            return;
        }
        gateway.note_interest(key.account, key.queue.is_some(), change);
        self.announce_gateway(key, change);
    }

    /// Other clusters want more, or less, of something.
    pub(super) fn announce_gateway(&mut self, key: InterestKey<'_>, change: i32) {
        let (before, after) = self.gateways.hidden.change(Part::Others, key, change);
        if (before.others == 0) != (after.others == 0) {
            self.post_interest(Side::Gateways, key, after.others.min(1));
        }
        // Leaf nodes have been told that all answers are wanted.
        if !key.subject.starts_with(ANSWERS) {
            self.tell_leafs(key, change, Source::Gateways);
        }
    }

    /// Lets answers to a reply subject find the cluster that it names.
    pub(super) fn open_way(&mut self, account: AccountId, reply: &[u8]) {
        let Some((cluster, _)) = subject::way(reply) else { return };
        let is_it = |slot: &ConnSlot| {
            let gateway = self.sessions.client(*slot).and_then(|client| client.state.gateway());
            gateway.is_some_and(|gateway| gateway.hash.as_bytes() == cluster)
        };
        let Some(slot) = self.router.gateways.iter().copied().find(is_it) else { return };
        let subject = [&reply[..ANSWERS.len() + WAY_HASH_LEN], b".>"].concat();
        let Ok(key) = InterestKey::plain(account, &subject) else { return };
        self.set_gateway_interest(slot, key, true);
    }

    /// A server has dialled: it is told what is wanted here, from this turn's end on.
    pub(super) fn announce_to_gateway(&mut self, slot: ConnSlot) {
        self.gateways.told.push(slot);
        let gateway = self.links.token(slot);
        self.gateways.announcements.push_back(Announcement { gateway, next: 0 });
    }

    /// A gateway ends. Returns the subscriptions that it leaves behind.
    pub(super) fn forget_gateway(&mut self, slot: ConnSlot) -> Vec<SubscriptionId> {
        self.gateways.told.retain(|other| *other != slot);
        self.router.disown(|owner| owner == Owner::Gateway(slot))
    }

    /// Subscribers of this cluster want more, or less, of something than `before`: other clusters are told if that is
    /// news for them.
    pub(super) fn tell_gateways(&mut self, key: InterestKey<'_>, before: Sum, after: Sum) {
        if !self.options.has_gateways() || !is_told(&key) {
            return;
        }
        let (before, after) = (self.gateways.heard(key, before), self.gateways.heard(key, after));
        if (before == 0) == (after == 0) {
            return;
        }
        if after > 0 {
            self.router.replies.note_interest(key.account, key.subject, self.now);
        }
        for place in 0..self.gateways.told.len() {
            self.write_to_gateway(self.gateways.told[place], key, after > 0);
        }
    }

    /// Tells one server that something is wanted here, or is not any more.
    fn write_to_gateway(&mut self, slot: ConnSlot, key: InterestKey<'_>, is_wanted: bool) {
        let Some(rules) = &self.options.gateways else { return };
        let Some(client) = self.sessions.client_mut(slot) else { return };
        let Some(gateway) = client.state.gateway_mut() else { return };
        let Some((link, pool)) = self.links.writer(slot) else { return };
        let account = self.options.accounts.name(key.account);
        let is_new = !gateway.accounts.contains_key(&key.account);
        gateway.note_interest(key.account, key.queue.is_some(), if is_wanted { 1 } else { -1 });
        let mut bytes = Vec::new();
        if is_new {
            encode_account(&mut bytes, &rules.info.gateway, account);
        }
        let account = Some(self.options.accounts.wire_name(key.account));
        let room = bytes.len() + interest_len_max(None, account, key.subject, key.queue);
        link.queue.write(pool, room, |out| {
            out.extend_from_slice(&bytes);
            encode_interest(out, is_wanted, None, account, key.subject, key.queue, 1);
        });
    }

    /// Goes on telling new gateways what is wanted here, a part each turn.
    pub(super) fn continue_gateway_announcements(&mut self) {
        let Some(mut announcement) = self.gateways.announcements.pop_front() else { return };
        let slot = ConnSlot::of(announcement.gateway);
        if !self.links.is_live(announcement.gateway) || !self.is_gateway(slot) {
            return;
        }
        let places = self.leafs.wanted().places();
        let from = announcement.next.min(places);
        announcement.next = places.min(from + ENTRIES_A_TURN);
        let part = from..announcement.next;
        let wanted = self
            .leafs
            .wanted()
            .range(part)
            .filter(|(key, sum)| is_told(key) && self.gateways.heard(*key, *sum) > 0);
        let wanted: Vec<_> = wanted
            .map(|(key, _)| {
                (key.account, FilterBuf::from(key.subject), key.queue.map(NameBuf::from))
            })
            .collect();
        self.counters.interest_announced += wanted.len() as u64;
        for (account, subject, queue) in wanted {
            let key = InterestKey { account, subject: &subject, queue: queue.as_deref() };
            self.write_to_gateway(slot, key, true);
        }
        if announcement.next < places {
            self.gateways.announcements.push_back(announcement);
        } else {
            self.answer_late_pings(slot);
        }
    }

    /// A server that asks for a PONG must know everything that is wanted here before.
    pub(super) fn on_gateway_ping(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        let is_being_told =
            self.gateways.announcements.iter().any(|it| ConnSlot::of(it.gateway) == slot);
        if !is_being_told {
            self.on_ping(slot);
            return Ok(());
        }
        let gateway = self.sessions.client_mut(slot).and_then(|client| client.state.gateway_mut());
        let Some(gateway) = gateway else { return Ok(()) };
        gateway.pongs += 1;
        if gateway.pongs > PONGS_MAX {
            return Err(CloseReason::ProtocolViolation.into());
        }
        Ok(())
    }

    fn answer_late_pings(&mut self, slot: ConnSlot) {
        let gateway = self.sessions.client_mut(slot).and_then(|client| client.state.gateway_mut());
        let pongs = gateway.map_or(0, |gateway| std::mem::take(&mut gateway.pongs));
        for _ in 0..pongs {
            self.pong(slot);
        }
    }

    /// The slots of all connections to servers of other clusters.
    pub(super) fn gateway_slots(&self) -> Vec<ConnSlot> {
        if self.mail.shard != ShardId::FIRST || !self.options.has_gateways() {
            return Vec::new();
        }
        let gateways = self.sessions.clients().filter(|(_, client)| client.kind.is_gateway());
        gateways.map(|(slot, _)| slot).collect()
    }
}
