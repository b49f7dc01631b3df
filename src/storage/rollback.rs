//! Rollback and replay of a journal on a background thread, so that the shard keeps running.
//!
//! A bounded channel limits the records in memory.

use std::sync::mpsc::{Receiver, channel, sync_channel};
use std::thread;

use ring::file::Disk;

use super::{
    Journal, JournalError, JournalOptions, Lost, Position, RecordKind, RecordLocation, Recovered,
};
use super::{Visitor, recover};

/// The output of a replay, in journal order.
pub enum ReplayEvent {
    /// A batch of records.
    Records(Records),
    /// A gap in the durable records.
    Lost(Lost),
    /// The replay is complete, and the journal is open again.
    End(Box<(Journal, Recovered)>),
    /// The replay failed.
    Failed(JournalError),
}

/// A batch of consecutive records.
#[derive(Default)]
pub struct Records {
    /// Each record's location, kind and end offset in `bodies`.
    headers: Vec<(RecordLocation, RecordKind, usize)>,
    bodies: Vec<u8>,
}

/// Records per batch.
const RECORDS_MAX: usize = 512;
/// Bytes after which a batch ends.
const BYTES_MAX: usize = 256 << 10;
/// The channel capacity, in batches.
const AHEAD: usize = 16;

impl Records {
    /// Passes each record to `visit`.
    ///
    /// # Errors
    /// The visitor's first error.
    pub fn visit(&self, visit: &mut dyn Visitor) -> Result<(), String> {
        let mut from = 0;
        for (location, kind, until) in &self.headers {
            visit.record(*location, *kind, &self.bodies[from..*until])?;
            from = *until;
        }
        Ok(())
    }
}

/// A visitor that forwards batches. `send` returns false once the receiver is dropped.
struct Sender<F> {
    records: Records,
    send: F,
}

impl<F: FnMut(ReplayEvent) -> bool> Sender<F> {
    fn send_records(&mut self) -> bool {
        let records = std::mem::take(&mut self.records);
        records.headers.is_empty() || (self.send)(ReplayEvent::Records(records))
    }
}

impl<F: FnMut(ReplayEvent) -> bool> Visitor for Sender<F> {
    fn record(
        &mut self,
        location: RecordLocation,
        kind: RecordKind,
        body: &[u8],
    ) -> Result<(), String> {
        let Records { headers, bodies } = &mut self.records;
        bodies.extend_from_slice(body);
        headers.push((location, kind, bodies.len()));
        let is_full = headers.len() == RECORDS_MAX || bodies.len() > BYTES_MAX;
        if is_full && !self.send_records() {
            return Err("the server ends".to_owned());
        }
        Ok(())
    }

    fn lost(&mut self, lost: Lost) {
        self.send_records();
        (self.send)(ReplayEvent::Lost(lost));
    }
}

impl Journal {
    /// Rolls back the records after `after`, except `except`, and replays the rest. This runs on a
    /// background thread if the disk supports it.
    #[must_use]
    pub fn roll_back_and_replay(
        self,
        disk: &dyn Disk,
        options: &JournalOptions,
        after: Position,
        except: Position,
    ) -> Receiver<ReplayEvent> {
        if let Some(disk) = disk.beside() {
            let (sender, events) = sync_channel(AHEAD);
            let (options, failed) = (options.clone(), sender.clone());
            let work = move || {
                self.send_all(&*disk, &options, after, except, |it| sender.send(it).is_ok());
            };
            if let Err(error) = thread::Builder::new().name("journal".to_owned()).spawn(work) {
                let error = JournalError::Spawn(error);
                // The channel is empty, so this cannot block.
                drop(failed.send(ReplayEvent::Failed(error)));
            }
            return events;
        }
        let (sender, events) = channel();
        self.send_all(disk, options, after, except, |it| sender.send(it).is_ok());
        events
    }

    fn send_all(
        self,
        disk: &dyn Disk,
        options: &JournalOptions,
        after: Position,
        except: Position,
        send: impl FnMut(ReplayEvent) -> bool,
    ) {
        let mut sender = Sender { records: Records::default(), send };
        let read = self.roll_back(disk, options, after, except);
        let end = match read.and_then(|()| recover(disk, options, &mut sender)) {
            Ok(events) => ReplayEvent::End(Box::new(events)),
            Err(error) => ReplayEvent::Failed(error),
        };
        if sender.send_records() {
            (sender.send)(end);
        }
    }
}

#[cfg(test)]
mod tests {
    use ring::file::LocalDisk;
    use ring::{Op, Time};

    use super::*;

    /// Runs the journal's I/O until it is idle.
    fn settle(journal: &mut Journal) {
        while journal.durable() < journal.appended() || !journal.is_idle() {
            let mut ops = Vec::new();
            journal.take_ops(Time::ZERO, &mut ops);
            for (token, op) in ops {
                let Op::File(op) = op else { panic!("{op:?}") };
                journal.complete(token, LocalDisk.run(op));
            }
        }
    }

    struct Seen(Vec<(Position, Vec<u8>)>);

    impl Visitor for Seen {
        fn record(
            &mut self,
            location: RecordLocation,
            _: RecordKind,
            body: &[u8],
        ) -> Result<(), String> {
            self.0.push((location.at, body.to_vec()));
            Ok(())
        }

        fn lost(&mut self, lost: Lost) {
            panic!("{lost:?}");
        }
    }

    #[test]
    fn replay_yields_records_in_order_without_those_rolled_back() {
        let home = tempfile::tempdir().unwrap();
        let mut options = JournalOptions::new(home.path().join("journal"), 1);
        options.segment_bytes = 1 << 20;
        let (mut journal, _) = recover(&LocalDisk, &options, &mut Seen(Vec::new())).unwrap();
        let mut expected = Vec::new();
        for number in 0..5000_u32 {
            let body = number.to_string().repeat(100);
            let at = journal.append(RecordKind(1), |into| into.extend_from_slice(body.as_bytes()));
            expected.push((at.at, body.into_bytes()));
            if number % 500 == 0 {
                settle(&mut journal);
            }
        }
        settle(&mut journal);
        let (after, except) = (Position(4000), Position(4500));
        expected.retain(|(at, _)| *at <= after || *at == except);
        let (mut seen, mut batches) = (Seen(Vec::new()), 0);
        let events = journal.roll_back_and_replay(&LocalDisk, &options, after, except);
        let journal = loop {
            match events.recv().unwrap() {
                ReplayEvent::Records(records) => records.visit(&mut seen).unwrap(),
                ReplayEvent::Lost(lost) => panic!("{lost:?}"),
                ReplayEvent::End(end) => break end.0,
                ReplayEvent::Failed(error) => panic!("{error}"),
            }
            batches += 1;
        };
        assert!(seen.0 == expected);
        assert!(batches > 5000 / RECORDS_MAX / 2, "{batches}");
        assert_eq!(journal.appended(), Position(5000));
    }
}
