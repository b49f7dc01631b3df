//! Finds the pending deliveries of a consumer in a nats-server cluster, whose backups omit them.
//!
//! The acknowledgement "in progress" extends the deadline of a pending delivery, which shows in
//! `delivered.last_active`, and does nothing otherwise. The server sets that time at once, and
//! again when its replicas have confirmed the change. A reaction may therefore be the echo of an
//! earlier one, and proves nothing. Only the *absence* of a reaction is evidence, so sequences are
//! ruled out until as many are left as the server counts.

use std::time::Duration;

use roaring::RoaringTreemap;
use tokio::time::sleep;

use crate::api::{PATIENCE, System};
use crate::error::{Error, Kind, Result};
use crate::info::ConsumerInfo;

/// The most acknowledgements that are sent before a response is awaited.
const GROUP_MAX: usize = 4096;
/// For each pass over the suspects, the milliseconds that an echo is given to arrive.
const PAUSES: [u64; 7] = [0, 0, 1, 4, 16, 64, 256];

pub(crate) struct Probe<'a> {
    system: &'a System,
    stream: &'a str,
    /// The consumer as it was last seen. Only its `last_active` may change.
    info: ConsumerInfo,
    /// The sequences of the stream's messages that may be pending, in ascending order.
    candidates: Vec<u64>,
}

impl<'a> Probe<'a> {
    /// `present` has the sequences of the stream's messages.
    pub(crate) fn new(
        system: &'a System,
        stream: &'a str,
        info: &ConsumerInfo,
        present: &RoaringTreemap,
    ) -> Self {
        let range = info.ack_floor.stream_seq + 1..=info.delivered.stream_seq;
        let candidates = present.iter().filter(|seq| range.contains(seq)).collect();
        Self { system, stream, info: info.clone(), candidates }
    }

    /// The pending sequences that have a message, in ascending order.
    pub(crate) async fn find(mut self) -> Result<Vec<u64>> {
        let found = self.narrow().await?;
        // The server also counts deliveries of removed messages, until their deadline. A lost
        // acknowledgement would look the same, but not twice.
        if found.len() < self.count() && self.narrow().await? != found {
            return Err(self.unclear());
        }
        Ok(found)
    }

    /// Whether it is certain that only sequences which `is_expected` accepts are pending.
    pub(crate) async fn has_only(mut self, is_expected: impl Fn(u64) -> bool) -> Result<bool> {
        let mut others = std::mem::take(&mut self.candidates);
        others.retain(|seq| !is_expected(*seq));
        for group in others.chunks(GROUP_MAX) {
            if self.reacts(group).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn count(&self) -> usize {
        usize::try_from(self.info.num_ack_pending).unwrap_or(usize::MAX)
    }

    fn unclear(&self) -> Error {
        let (role, name) = (self.system.role, &self.info.name);
        Error::unavailable(format!("{role}: the pending messages of {name} are unclear"))
    }

    /// Rules out candidates by bisection, until no more are left than are pending.
    async fn narrow(&mut self) -> Result<Vec<u64>> {
        let mut suspects = self.candidates.clone();
        // A group of this size has about one pending message.
        let size = (suspects.len() / self.count().max(1)).clamp(1, GROUP_MAX);
        if suspects.len() > self.count() {
            suspects.clear();
            let candidates = self.candidates.clone();
            let mut groups: Vec<&[u64]> = candidates.chunks(size).collect();
            while let Some(group) = groups.pop() {
                match group {
                    _ if !self.reacts(group).await? => {}
                    [seq] => suspects.push(*seq),
                    _ => groups.extend(<[_; 2]>::from(group.split_at(group.len() / 2))),
                }
            }
        }
        for pause in PAUSES {
            // Each pass reverses the order, so that a suspect follows another neighbor.
            let mut kept = Vec::new();
            while suspects.len() + kept.len() > self.count()
                && let Some(seq) = suspects.pop()
            {
                if self.reacts(&[seq]).await? {
                    kept.push(seq);
                    if pause > 0 {
                        sleep(Duration::from_millis(pause)).await;
                        self.has_changed().await?;
                    }
                }
            }
            suspects.extend(kept);
        }
        suspects.sort_unstable();
        if suspects.len() > self.count() { Err(self.unclear()) } else { Ok(suspects) }
    }

    /// False if none of these sequences is pending.
    async fn reacts(&mut self, group: &[u64]) -> Result<bool> {
        let Some((last, others)) = group.split_last() else { return Ok(false) };
        let subject =
            |seq: &u64| format!("$JS.ACK.{}.{}.1.{seq}.1.1.0", self.stream, self.info.name);
        for seq in others {
            let sent = self.system.client.publish(subject(seq), "+WPI".into()).await;
            sent.map_err(Error::unavailable)?;
        }
        self.system.request(&subject(last), b"+WPI".into(), PATIENCE / 6).await?;
        self.has_changed().await
    }

    /// Whether `last_active` has changed since it was last read.
    async fn has_changed(&mut self) -> Result<bool> {
        let new = self.system.consumer(self.stream, &self.info.name).await?;
        let old = std::mem::replace(&mut self.info, new);
        let new = &self.info;
        if new.delivered.consumer_seq != old.delivered.consumer_seq {
            let text = format!("the consumer {} still delivers: stop its workers", new.name);
            return Err(Error::new(Kind::OriginChanged, text));
        }
        // Acknowledgements are lost during an election.
        let term = |info: &ConsumerInfo| {
            info.cluster.as_ref().map(|group| (group.leader.clone(), group.leader_since.clone()))
        };
        if term(new) != term(&old) || new.num_ack_pending > old.num_ack_pending {
            return Err(self.unclear());
        }
        Ok(new.delivered.last_active != old.delivered.last_active)
    }
}
