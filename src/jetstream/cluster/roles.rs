//! Transitions between leader and follower, quarantine and rollback.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};

use ring::Time;
use ring::file::Disk;

use super::{Group, Phase};
use crate::auth::account::Accounts;
use crate::base::api::JsOp;
use crate::base::ids::AccountId;
use crate::jetstream::bus::{API_ID, MessageBus, subscribe};
use crate::jetstream::core::Core;
use crate::jetstream::store::records::{Recovery, Replay};
use crate::jetstream::{JetStream, JetStreamOptions};
use crate::storage::{
    self, Journal, JournalError, JournalOptions, Position, Recovered, ReplayEvent, Visitor,
};

/// The store directory of a server.
pub struct StoreDir {
    /// The disk.
    pub disk: Box<dyn Disk>,
    /// The journal.
    pub journal: JournalOptions,
    /// A file that is locked as long as it is open, so that no other server writes there.
    pub lock: Option<std::fs::File>,
}

/// The streams on their way back from the journal, without changes that came to nothing.
pub(super) struct Rollback {
    recovery: Recovery,
    found: Receiver<ReplayEvent>,
}

/// Delay before requesting another snapshot after one could not be applied, in nanoseconds.
const RESYNC_BACKOFF: u64 = 5 * super::SECOND;
/// How long the disk gets before it is looked whether it has brought more, in nanoseconds.
const READ_AGAIN_AFTER: u64 = 1_000_000;

impl JetStream {
    /// Reads the streams of a journal, or makes one.
    ///
    /// # Errors
    /// When files cannot be read or made.
    pub fn open(
        options: Arc<JetStreamOptions>,
        accounts: Arc<Accounts>,
        home: Rc<StoreDir>,
        now: Time,
    ) -> Result<(Self, Recovered), JournalError> {
        let seed = home.journal.seed ^ now.nanos();
        let mut recovery = Recovery::new(options, accounts, seed, now);
        let (journal, found) = storage::recover(&*home.disk, &home.journal, &mut recovery)?;
        let mut jetstream = recovery.finish(journal);
        jetstream.home = Some(home);
        Ok((jetstream, found))
    }

    /// Answers clients from now on, and decides.
    pub(super) fn lead(&mut self, bus: &mut dyn MessageBus) {
        tracing::info!("JetStream: this server leads the streams of the cluster");
        self.replay = None;
        if let Some(journal) = &mut self.core.journal {
            journal.set_capturing(true);
        }
        (self.core.view.since, self.core.view.leader) = (self.core.now, None);
        self.take_over();
        self.serve(true, bus);
        for subject in [JsOp::MetaStepDown, JsOp::ServerRemove].into_iter().flat_map(JsOp::patterns)
        {
            let account = AccountId::SYSTEM;
            let id = subscribe(bus, account, subject, None, API_ID);
            self.accounts[account.index()].subscriptions.extend(id);
        }
    }

    /// Leaves clients and decisions to another server. Only what is written down stays.
    pub(super) fn follow(&mut self, bus: &mut dyn MessageBus) {
        self.serve(false, bus);
        std::mem::take(&mut self.jobs).abandon(bus);
        std::mem::take(&mut self.backlogs).abandon(bus);
        let now = Time::from_nanos(self.core.now);
        let fresh = Core::new(Arc::clone(&self.core.options), self.core.random.u64(..), now);
        let before = std::mem::replace(&mut self.core, fresh);
        self.core.inherit(before);
        for (_, stream) in &mut self.streams {
            stream.reset_volatile_state(&mut self.core);
        }
        if let Some(journal) = &mut self.core.journal {
            journal.set_capturing(false);
        }
        self.replay = Some(Replay::of(&self.streams));
    }

    /// Quarantines the replica if its storage can no longer be trusted.
    pub(super) fn check_storage(&mut self, group: &mut Group, bus: &mut dyn MessageBus) {
        let Some(journal) = self.core.journal.as_ref().filter(|_| group.has_log()) else { return };
        if journal.is_corrupt() {
            self.quarantine(group, "the journal is corrupt", bus);
        } else if journal.has_failed() {
            self.quarantine(group, "the journal cannot be written", bus);
        } else if group.is_quarantined {
            self.quarantine(group, "the Raft state is invalid", bus);
        }
    }

    /// Leaves Raft until a leader has sent a full snapshot: the replica no longer holds what its
    /// log position claims, so it may not acknowledge, vote or lead. Restarts do not lift this.
    pub(super) fn quarantine(&mut self, group: &mut Group, cause: &str, bus: &mut dyn MessageBus) {
        tracing::error!(
            "JetStream replica is quarantined until it has resynced from a leader: {cause}"
        );
        if self.replay.is_none() {
            self.follow(bus);
        }
        let since = self.core.now;
        let backoff = if group.has_log() { 0 } else { RESYNC_BACKOFF };
        group.phase = Phase::Asking { since, again: since + backoff };
        group.is_quarantined = true;
        (group.catching_up, group.void_after) = (None, None);
        group.writing.clear();
        group.transfers.clear();
        group.asking.clear();
        self.core.view.leader = Some(Box::default());
        if let Some(journal) = &mut self.core.journal {
            journal.take_captured();
            group.reset_log(journal);
        }
    }

    /// Begins to read the streams again, without the records behind a place but for one. None is
    /// there meanwhile.
    pub(super) fn roll_back_and_replay(
        &mut self,
        after: Position,
        except: Position,
    ) -> Option<Rollback> {
        let (home, journal) = (self.home.as_ref()?, self.core.journal.take()?);
        let found = journal.roll_back_and_replay(&*home.disk, &home.journal, after, except);
        let (options, accounts) = (Arc::clone(&self.core.options), Arc::clone(&self.core.accounts));
        let (seed, now) = (self.core.random.u64(..), Time::from_nanos(self.core.now));
        self.core.purged.extend(self.streams.drain().map(|stream| stream.messages));
        self.accounts.iter_mut().for_each(|account| account.streams.clear());
        self.replay = Some(Replay::default());
        Some(Rollback { recovery: Recovery::new(options, accounts, seed, now), found })
    }

    /// Takes some of the records over that were read.
    pub(super) fn read_on(&mut self, mut group: Box<Group>, bus: &mut dyn MessageBus) {
        let Phase::Reading(reading) = &mut group.phase else { return };
        // What was there before goes first, so that memory holds everything once.
        let found = if self.core.purged.is_empty() {
            reading.found.try_recv()
        } else {
            Err(TryRecvError::Empty)
        };
        let result = match found {
            Ok(ReplayEvent::Records(records)) => records.visit(&mut reading.recovery),
            Ok(ReplayEvent::Lost(lost)) => {
                reading.recovery.lost(lost);
                Ok(())
            }
            Ok(ReplayEvent::End(end)) => return self.go_on_with(end.0, group, bus),
            Ok(ReplayEvent::Failed(error)) => Err(error.to_string()),
            Err(TryRecvError::Disconnected) => Err("the journal was not read".to_owned()),
            Err(TryRecvError::Empty) => {
                group.tick_at = self.core.now + READ_AGAIN_AFTER;
                Ok(())
            }
        };
        if let Err(error) = result {
            tracing::error!("JetStream is off: {error}");
            group.subscriptions.drain(..).for_each(|id| bus.unsubscribe(id));
            (group.phase, group.is_quarantined) = (Phase::asking(self.core.now), true);
        }
        self.group = Some(group);
    }

    /// Everything was read: the server takes part again.
    fn go_on_with(&mut self, journal: Journal, group: Box<Group>, bus: &mut dyn MessageBus) {
        let Group { phase: Phase::Reading(reading), subscriptions, part, .. } = *group else {
            return;
        };
        let mut fresh = reading.recovery.finish(journal);
        fresh.begin_turn(Time::from_nanos(self.core.now));
        fresh.home = self.home.take();
        fresh.core.view.cluster = std::mem::take(&mut self.core.view.cluster);
        fresh.core.options = Arc::clone(&self.core.options);
        fresh.set_limits(&self.core.options);
        let accounts = Arc::clone(&self.core.accounts);
        *self = fresh;
        self.set_accounts(&accounts, bus);
        if let Some(group) = &mut self.group {
            (group.subscriptions, group.part) = (subscriptions, part);
        }
    }
}
