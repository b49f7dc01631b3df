//! Interest that outlives the connection it came by, for a short while.
//!
//! When a connection to another Ringmesh is lost, what was known of that server is taken out of the
//! tables, kept, and shown to all shards. A server that has lost a connection supposes that the other end
//! has kept, too: when it comes back, it says for each account the digest of what it wants instead of all
//! of it. Where the other end has kept just that, it is put into force at this place of the stream, and
//! what changes afterwards follows in order. Where not, the other end asks for it.
//!
//! Nothing depends on both ends supposing the same: an unexpected digest is answered with a
//! question, interest that is not needed changes nothing. Invariant: what is in force is what the other
//! end has announced, be it in one line.

use std::collections::BTreeMap;
use std::sync::Arc;

use ring::Token;

use crate::base::ids::{AccountId, ConnSlot};
use crate::base::subject::Name;
use crate::conn::route::{Registration, Route};
use crate::conn::{Disconnect, Timer};
use crate::proto::route::{Digest, RouteError, digest_len_max, encode_differs, encode_digest};
use crate::routing::mailbox::ShardMessage;
use crate::routing::router::{LostRoute, RetainedInterest};
use crate::routing::sublist::Subscription;

use super::Engine;

/// Timers that belong to no connection have a token that names none.
const NO_CONNECTION: Token = Token::new(u32::MAX, 1);

/// Subjects that a digest sums up, and that are put in force at once. More are told one by one, which takes
/// more bytes, but no long turn at either end.
const SUMMED_UP_MAX: usize = 10_000;

/// Interest of lost connections, and what other servers ask about that of this one.
#[derive(Default)]
pub(super) struct Retained {
    /// Interest of servers whose connections were lost, here or on other shards.
    interest: RetainedInterest,
    /// Routes whose servers asked in this turn for what is wanted here.
    requests: Vec<ConnSlot>,
}

impl Retained {
    /// Whether all servers have been told what they asked for.
    pub(super) const fn is_at_rest(&self) -> bool {
        self.requests.is_empty()
    }

    /// The rules have changed by which interest crosses routes: none of it means anything any more.
    pub(super) fn clear(&mut self) {
        self.interest.clear();
    }
}

impl Engine {
    /// Keeps what a server wanted by a connection that has just ended, where both know how to go on
    /// from there.
    pub(super) fn retain_interest(&mut self, route: &Route, interest: Vec<Subscription>) {
        let is_ending = self.accepting.is_ending();
        let Some(registration) = retaining(route).filter(|_| !is_ending) else { return };
        let count = interest.len();
        let lost = LostRoute::new(&registration.remote_id, &registration.lane, interest, self.now);
        let lost = Arc::new(lost);
        self.mail.post_all(self.mail.others(), || ShardMessage::LostRoute(Arc::clone(&lost)));
        if self.on_lost_route(lost) {
            self.counters.interest_kept += count as u64;
            let (peer, rid) = (route.peer, route.rid);
            tracing::debug!(
                "{peer} - rid:{rid} - Interest in {count} subjects is kept for a while"
            );
        }
    }

    /// A connection was lost, here or on another shard. Says whether what the server wanted is kept.
    pub(super) fn on_lost_route(&mut self, lost: Arc<LostRoute>) -> bool {
        if lost.until <= self.now {
            return false;
        }
        self.timers.schedule(lost.until, NO_CONNECTION, Timer::Retained);
        self.retained.interest.insert(lost, self.now)
    }

    /// Interest that was kept has had its time.
    pub(super) fn retained_due(&mut self) {
        self.retained.interest.expire(self.now);
    }

    /// Whether the server at the other end of a connection that is being registered may have kept
    /// what it knew.
    pub(super) fn may_be_retained(&self, slot: ConnSlot) -> bool {
        let is_short = self.interest.local().len() <= SUMMED_UP_MAX;
        let registration = self.sessions.route(slot).and_then(retaining).filter(|_| is_short);
        registration.is_some_and(|registration| {
            let Registration { remote_id, lane, .. } = registration;
            self.retained.interest.was_lost(remote_id, lane, self.now)
        })
    }

    /// Tells a server for each account the digest of everything that is wanted here.
    pub(super) fn send_digests(&mut self, slot: ConnSlot) {
        let seed = self.random.u128(..);
        let Some(route) = self.sessions.route_mut(slot) else { return };
        let mut digests = BTreeMap::<AccountId, Digest>::new();
        let import = &self.options.routes.import;
        for (key, sum) in self.interest.local().iter() {
            if route.carries(key.account) && import.permits(key.subject) {
                let digest = digests.entry(key.account).or_insert_with(|| Digest::new(seed));
                digest.add(key.subject, key.queue.map(Name::as_bytes), sum.all());
            }
        }
        let Some((link, pool)) = self.links.writer(slot) else { return };
        for (account, digest) in digests {
            let name = self.options.accounts.wire_name(account);
            let name = link.names_accounts.then_some(name);
            let room = digest_len_max(name);
            link.control_queue().write(pool, room, |out| encode_digest(out, name, &digest));
            route.summed_up.insert(account);
        }
    }

    /// Another server wants what it wanted before, if that has this digest.
    pub(super) fn on_same_interest(
        &mut self,
        slot: ConnSlot,
        named: Option<&[u8]>,
        digest: &Digest,
    ) -> Result<(), Disconnect> {
        let Some(registration) = self.sessions.route(slot).and_then(retaining) else {
            return Err(RouteError::UnknownOperation.into());
        };
        let Registration { remote_id, lane, .. } = registration;
        // An account that is not known here has no clients here either.
        let Some(account) = self.account_of(slot, named) else { return Ok(()) };
        let lost = self.retained.interest.take(remote_id, lane, account, self.now);
        let export = &self.options.routes.export;
        let same = lost.as_deref().and_then(|lost| lost.if_same(account, digest));
        // Another shard may have lost it by rules that were in force there a moment longer.
        let same = same.filter(|same| same.iter().all(|one| export.permits(&one.subject)));
        if let Some(publisher) = self.sessions.publisher_mut(slot) {
            publisher.active_at = self.now;
        }
        let Some(same) = same else {
            let accounts = Arc::clone(&self.options.accounts);
            let name = named.map(|_| accounts.wire_name(account));
            self.write(slot, |out| encode_differs(out, name));
            return Ok(());
        };
        for interest in same {
            self.apply_interest(slot, interest.key(), interest.weight);
        }
        self.counters.interest_restored += same.len() as u64;
        if let Some(route) = self.sessions.route(slot) {
            let (peer, rid, count) = (route.peer, route.rid, same.len());
            tracing::debug!("{peer} - rid:{rid} - Interest in {count} subjects is in force again");
        }
        Ok(())
    }

    /// Another server has not kept what this one wants: it will be told all of it when the turn ends.
    ///
    /// PINGs that are under way prove nothing any more of what was wanted before them.
    pub(super) fn on_different_interest(
        &mut self,
        slot: ConnSlot,
        named: Option<&[u8]>,
    ) -> Result<(), Disconnect> {
        if self.sessions.route(slot).and_then(retaining).is_none() {
            return Err(RouteError::UnknownOperation.into());
        }
        let Some(account) = self.account_of(slot, named) else { return Ok(()) };
        let Some(route) = self.sessions.route_mut(slot) else { return Ok(()) };
        // Once for each digest: a peer that asks again and again makes no work.
        if !route.summed_up.remove(&account) {
            return Ok(());
        }
        if route.asked_for.is_empty() {
            self.retained.requests.push(slot);
        }
        route.asked_for.insert(account);
        for ping in route.pings.iter_mut().filter(|ping| !ping.is_void) {
            if let Some(round) = ping.round {
                ping.is_void = true;
                route.rounds_again.push(round);
            }
        }
        Ok(())
    }

    /// Servers are told what they asked for in this turn: one walk through the table for all accounts.
    pub(super) fn answer_interest_requests(&mut self) {
        for slot in std::mem::take(&mut self.retained.requests) {
            let Some(route) = self.sessions.route_mut(slot) else { continue };
            let accounts = std::mem::take(&mut route.asked_for);
            self.announce_all(slot, Some(accounts));
        }
    }
}

/// The registration of a connection, if both its ends keep interest.
fn retaining(route: &Route) -> Option<&Registration> {
    route.registration.as_deref().filter(|registration| registration.retains_interest)
}
