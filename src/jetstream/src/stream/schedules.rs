//! Message schedules: stored messages that the server publishes to a target subject in the same
//! stream, once or repeatedly.
//!
//! Only the last message of a subject can be a schedule, so that subject is the schedule's *name*.
//! The stream's table stores the next firing time of each schedule. The message is read only when
//! the schedule fires.
//!
//! The stream's limits bound the number of schedules, and at most 256 of them fire per turn.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use ringmesh_base::subject;
use ringmesh_ring::{Time, WallTime};
use ringmesh_storage::Pending;

use super::contents::{Contents, KEY_VISITS};
use super::cron::Cron;
use super::headers::{PublishHeaders, extend_headers, line, ttl};
use super::log::MessageLog;
use super::messages::Incoming;
use super::publish::{Appender, Arrival, Origin};
use super::table::Key;
use crate::codec::{self, InvalidState};
use crate::core::Core;
use crate::date::Date;
use crate::error::{
    ApiError, SCHEDULE_PATTERN, SCHEDULE_ROLLUP, SCHEDULE_SOURCE, SCHEDULE_TARGET, SCHEDULE_TTL,
    SCHEDULE_ZONE, SCHEDULER_INVALID, SCHEDULES_DISABLED, TTL_DISABLED,
};
use crate::json::Stamp;
use crate::operation::GatedBus;
use crate::time::duration;

/// Schedules fired per turn.
const FIRED_PER_TURN: usize = 256;

/// The retry interval while a message is read from disk.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The schedules of a stream.
#[derive(Debug, Default)]
pub(crate) struct Schedules {
    by_subject: BTreeMap<Box<[u8]>, Schedule>,
    /// Subjects ordered by their next firing time.
    due: BTreeSet<(WallTime, Box<[u8]>)>,
    /// No schedule fires before this time, because a message that a firing needs is being read from
    /// disk.
    retry_at: Time,
}

#[derive(Clone, Copy, Debug)]
struct Schedule {
    /// The sequence of its message.
    seq: u64,
    at: WallTime,
}

/// A message that a schedule publishes.
struct Firing {
    target: Box<[u8]>,
    header_len: u32,
    body: Box<[u8]>,
    /// The next firing time; `None` for a one-shot schedule.
    next: Option<WallTime>,
}

/// A parsed `Nats-Schedule` header.
enum Pattern {
    At(WallTime),
    Every(Duration),
    Cron(Box<Cron>),
}

impl Pattern {
    /// Parses the schedule headers; `None` if the message is not a schedule.
    fn of(headers: &PublishHeaders<'_>) -> Result<Option<Self>, ApiError> {
        let zone = headers.schedule_zone.map(|name| {
            let name = std::str::from_utf8(name).ok().filter(|name| !name.is_empty());
            name.and_then(ringmesh_base::zone::named).ok_or(SCHEDULE_ZONE)
        });
        let zone = zone.transpose()?;
        let Some(pattern) = headers.schedule.filter(|pattern| !pattern.is_empty()) else {
            return Ok(None);
        };
        let pattern = std::str::from_utf8(pattern).ok();
        let pattern = pattern.and_then(|text| Self::parse(text, zone));
        pattern.map(Some).ok_or(SCHEDULE_PATTERN)
    }

    fn parse(text: &str, zone: Option<TimeZone>) -> Option<Self> {
        // Only a cron pattern may have a time zone.
        if let Some(time) = text.strip_prefix("@at ") {
            if zone.is_some() {
                return None;
            }
            return Some(Self::At(time.parse::<Date>().ok()?.wall()));
        }
        if let Some(text) = text.strip_prefix("@every ") {
            let interval =
                duration(text).filter(|interval| interval.as_secs() >= 1 && zone.is_none());
            return interval.map(Self::Every);
        }
        let cron = Cron::parse(text, zone.unwrap_or(TimeZone::UTC))?;
        Some(Self::Cron(Box::new(cron)))
    }

    /// The next firing time after `from`. Firings that were missed during downtime are not repeated
    /// one by one: if the next time has passed, it counts from `now` instead.
    fn next(&self, from: WallTime, now: WallTime) -> Option<WallTime> {
        let round_to_second = |time: WallTime| {
            let seconds = (time + Duration::from_millis(500)).since_epoch().as_secs();
            WallTime::UNIX_EPOCH + Duration::from_secs(seconds)
        };
        match self {
            Self::At(time) => Some(*time),
            Self::Every(interval) => {
                let next = round_to_second(from) + *interval;
                Some(if next < now { round_to_second(now) + *interval } else { next })
            }
            Self::Cron(cron) => {
                let next = cron.next(from)?;
                if next < now { cron.next(round_to_second(now)) } else { Some(next) }
            }
        }
    }

    const fn is_repeated(&self) -> bool {
        !matches!(self, Self::At(_))
    }
}

impl Schedules {
    /// Arms the stream's timer for the next firing.
    pub(super) fn arm(&self, core: &mut Core, log: &mut MessageLog) {
        if self.retry_at > core.now {
            log.arm(core, self.retry_at);
        } else if let Some((at, _)) = self.due.first() {
            log.arm_date(core, *at);
        }
    }

    fn insert(&mut self, subject: &[u8], schedule: Schedule) {
        self.remove(subject);
        self.due.insert((schedule.at, subject.into()));
        self.by_subject.insert(subject.into(), schedule);
    }

    fn remove(&mut self, subject: &[u8]) -> Option<Schedule> {
        let schedule = self.by_subject.remove(subject)?;
        self.due.remove(&(schedule.at, subject.into()));
        Some(schedule)
    }

    /// Loads the schedule that the message `seq` defines from the table.
    pub(crate) fn load(&mut self, seq: u64, value: &[u8]) -> Result<(), InvalidState> {
        let (at, subject) = codec::decode(value)?;
        self.insert(subject, Schedule { seq, at: WallTime::from_unix_nanos(at) });
        Ok(())
    }

    /// Removes one schedule, no matter which, and returns the sequence of its message. Use it only
    /// to drain all schedules.
    pub(crate) fn pop(&mut self) -> Option<u64> {
        self.due.pop_first();
        self.by_subject.pop_first().map(|(_, schedule)| schedule.seq)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_subject.is_empty()
    }

    fn set(&mut self, log: &MessageLog, subject: &[u8], schedule: Schedule) {
        self.insert(subject, schedule);
        if let Some(table) = log.table() {
            let value = codec::encode(&(schedule.at.unix_nanos(), subject));
            table.put(&Key::Schedule(schedule.seq).encode(), &value);
        }
    }

    fn cancel(&mut self, log: &MessageLog, subject: &[u8]) {
        if let Some(schedule) = self.remove(subject) {
            log.messages.spend_work(KEY_VISITS);
            log.delete_key(Key::Schedule(schedule.seq));
        }
    }

    fn postpone(&mut self, log: &MessageLog, subject: &[u8], at: WallTime) {
        if let Some(schedule) = self.by_subject.get(subject).copied() {
            self.set(log, subject, Schedule { at, ..schedule });
        }
    }

    /// Cancels the schedule, if any, that a removed message defined.
    pub(crate) fn unindex(&mut self, log: &MessageLog, subject: &[u8], seq: u64) {
        if self.by_subject.get(subject).is_some_and(|schedule| schedule.seq == seq) {
            self.cancel(log, subject);
        }
    }

    /// Validates the schedule headers of a published message.
    pub(crate) fn check(
        &self,
        log: &MessageLog,
        headers: &PublishHeaders<'_>,
        subject: &[u8],
        now: WallTime,
    ) -> Result<(), ApiError> {
        if headers.schedule.or(headers.scheduler).or(headers.schedule_next).is_none() {
            return Ok(());
        }
        let config = &log.config;
        log.messages.spend_work(config.subjects.len());
        let is_ours = |name: &[u8]| {
            // Accept any subject during a restore (`!is_complete`), because a schedule in a backup
            // may be older than the stream's current subjects.
            !log.is_complete
                || config.subjects.iter().any(|filter| subject::overlap(filter.as_bytes(), name))
        };
        let pattern = Pattern::of(headers);
        let has_schedule = !matches!(pattern, Ok(None));
        if has_schedule && !config.allow_msg_schedules {
            return Err(SCHEDULES_DISABLED);
        }
        if let Some(pattern) = pattern? {
            pattern.next(now, now).ok_or(SCHEDULE_PATTERN)?;
            let own_ttl = headers.schedule_ttl.filter(|text| !text.is_empty());
            if own_ttl.is_some_and(|text| ttl(text).is_err()) {
                return Err(SCHEDULE_TTL);
            }
            if !matches!(headers.schedule_rollup, None | Some(b"" | b"sub")) {
                return Err(SCHEDULE_ROLLUP);
            }
            // The backup of a former mirror has the schedules that its origin allowed.
            if own_ttl.is_some() && !config.allow_msg_ttl && log.is_complete {
                return Err(TTL_DISABLED);
            }
            let is_other = |name: &[u8]| name != subject && subject::is_valid_literal(name);
            let target = headers.schedule_target.unwrap_or_default();
            if !is_other(target) {
                return Err(SCHEDULE_TARGET);
            }
            let source = headers.schedule_source.filter(|name| !name.is_empty());
            if source.is_some_and(|name| !is_other(name) || name == target) {
                return Err(SCHEDULE_SOURCE);
            }
            if !is_ours(target) {
                return Err(SCHEDULE_TARGET);
            }
            if source.is_some_and(|name| !is_ours(name)) {
                return Err(SCHEDULE_SOURCE);
            }
            if !matches!(headers.rollup, None | Some(b"" | b"sub")) {
                return Err(SCHEDULE_ROLLUP);
            }
        }
        self.check_scheduler(log, headers, subject)
    }

    /// Checks `Nats-Scheduler` and `Nats-Schedule-Next`, which the server sets on the messages that
    /// it fires.
    ///
    /// A publisher may set them only to cancel a schedule: `Nats-Scheduler` is the schedule's name,
    /// and `Nats-Schedule-Next` is `purge`.
    fn check_scheduler(
        &self,
        log: &MessageLog,
        headers: &PublishHeaders<'_>,
        subject: &[u8],
    ) -> Result<(), ApiError> {
        let name = headers.scheduler.unwrap_or_default();
        let next = headers.schedule_next.unwrap_or_default();
        if name.is_empty() && next.is_empty() {
            return Ok(());
        }
        if next != b"purge" || name == subject || !subject::is_valid_literal(name) {
            return Err(SCHEDULER_INVALID);
        }
        if !log.config.allow_msg_schedules {
            return Err(SCHEDULES_DISABLED);
        }
        // Cancelling purges the subject `name`, so refuse if that subject holds ordinary messages.
        let exists = log.messages.of_subject(name).is_some();
        let is_schedule = self.by_subject.contains_key(name);
        if exists && !is_schedule { Err(SCHEDULER_INVALID) } else { Ok(()) }
    }

    /// Indexes the schedule that a stored message defines or advances.
    pub(crate) fn index(&mut self, log: &MessageLog, seq: u64, message: &Incoming<'_>) {
        if !log.config.allow_msg_schedules {
            return;
        }
        let Incoming { time, subject, header_len, body, .. } = *message;
        let headers = PublishHeaders::of(&body[..header_len as usize]);
        let scheduler = headers.scheduler.unwrap_or_default();
        let pattern = Pattern::of(&headers).ok().flatten();
        // Only a subject's last message can be a schedule, so any message ends the old schedule.
        self.cancel(log, subject);
        if let Some(at) = pattern.and_then(|pattern| pattern.next(time, time)) {
            self.set(log, subject, Schedule { seq, at });
        }
        // Advance the schedule that produced this message. A backup does not contain firing times,
        // so during a restore this header is the only record of how far the schedule has got.
        let next = headers.schedule_next.and_then(|text| std::str::from_utf8(text).ok());
        let next = next.and_then(|text| text.parse::<Timestamp>().ok());
        if let Some(next) = next
            .and_then(|time| u64::try_from(time.as_nanosecond()).ok())
            .map(WallTime::from_unix_nanos)
            && self.by_subject.get(scheduler).is_some_and(|schedule| schedule.at < next)
        {
            self.postpone(log, scheduler, next);
        }
    }

    /// Builds the message that a due schedule publishes; `None` if the schedule has ended.
    /// `Err(Pending)` means that a message must first be read from disk.
    fn firing(
        &self,
        core: &mut Core,
        log: &MessageLog,
        name: &[u8],
    ) -> Result<Option<Firing>, Pending> {
        let Some(schedule) = self.by_subject.get(name) else { return Ok(None) };
        let mut own = Vec::new();
        let Some(own_len) = load_message(log, schedule.seq, &mut own)? else { return Ok(None) };
        let block = &own[..own_len as usize];
        core.spend_work(block.len() / 4);
        let headers = PublishHeaders::of(block);
        let pattern = Pattern::of(&headers).ok().flatten();
        let next = pattern
            .filter(Pattern::is_repeated)
            .map(|pattern| pattern.next(schedule.at, core.date()));
        // The schedule repeats, but its pattern matches no further time.
        if next == Some(None) {
            return Ok(None);
        }
        let next = next.flatten();
        let source = headers.schedule_source.filter(|name| !name.is_empty());
        let source = source.map(|name| log.messages.subject(name)).transpose()?.flatten();
        let source =
            source.map(|state| load_message(log, state.last, core.body.buffer())).transpose()?;
        // Publish the last message of the `Nats-Schedule-Source` subject if there is one, and
        // otherwise the schedule's own content.
        let (len, content) =
            source.flatten().map_or((own_len, &own[..]), |len| (len, &core.body[..]));
        let (block, payload) = content.split_at(len as usize);
        let mut body = Vec::with_capacity(content.len() + 128);
        let header_len = extend_headers(&mut body, &strip_schedule_headers(block), |lines| {
            line(lines, "Nats-Scheduler", name);
            let next = next.map_or_else(|| "purge".to_owned(), |next| Stamp(next).to_string());
            line(lines, "Nats-Schedule-Next", &next);
            let own =
                [("Nats-TTL", headers.schedule_ttl), ("Nats-Rollup", headers.schedule_rollup)];
            for (header, value) in own {
                if let Some(value) = value.filter(|value| !value.is_empty()) {
                    line(lines, header, value);
                }
            }
        });
        body.extend_from_slice(payload);
        Ok(Some(Firing {
            target: headers.schedule_target.unwrap_or_default().into(),
            header_len,
            body: body.into(),
            next,
        }))
    }
}

/// Fires the schedules that are due.
pub(super) fn fire(core: &mut Core, bus: &mut GatedBus<'_>, target: &mut Appender<'_>) {
    let schedules = &target.contents.schedules;
    let due = schedules.due.iter().take_while(|(at, _)| *at <= core.date());
    let mut due: Vec<(u64, Box<[u8]>)> = due
        .take(FIRED_PER_TURN)
        .filter_map(|(_, name)| Some((schedules.by_subject.get(name)?.seq, name.clone())))
        .collect();
    // Fire in the order in which the schedules were stored. The first always fires, so that there
    // is progress even if the turn has used up its budget of work.
    due.sort_unstable();
    for (index, (_, name)) in due.into_iter().enumerate() {
        if index > 0 && core.is_budget_spent() {
            break;
        }
        let Contents { log, schedules, .. } = &mut target.contents;
        let Firing { target: subject, header_len, body, next } =
            match schedules.firing(core, log, &name) {
                Ok(Some(firing)) => firing,
                Ok(None) => {
                    schedules.cancel(log, &name);
                    continue;
                }
                Err(Pending { .. }) => {
                    schedules.retry_at = core.now + RETRY_INTERVAL;
                    break;
                }
            };
        core.spend_work(body.len() / 64);
        let arrival = Arrival {
            subject: &subject,
            header_len,
            body,
            origin: Origin::Schedule,
            privilege: None,
            is_trace_only: false,
        };
        // Storing the message advances the schedule, in `Schedules::index`. But with interest
        // retention, the message may be accepted without being stored. So the schedule is advanced
        // below as well.
        let accepted = target.accept(core, bus, arrival);
        let Contents { log, schedules, .. } = &mut target.contents;
        match (accepted, next) {
            (Ok(_), Some(next)) => schedules.postpone(log, &name, next),
            // A one-shot schedule has fired, so remove its message.
            (Ok(_), None) => target.runner().purge(core, &name, 0, 0),
            // Retry: the stream may have capacity later.
            (Err(_), _) => schedules.postpone(log, &name, core.date() + Duration::from_secs(1)),
        }
    }
}

/// Reads a message into `body`. Returns its header length, unless it is absent.
fn load_message(log: &MessageLog, seq: u64, body: &mut Vec<u8>) -> Result<Option<u32>, Pending> {
    let Some(meta) = log.messages.get(seq)? else { return Ok(None) };
    Ok(log.messages.read_body(seq, body)?.then_some(meta.header_len))
}

/// Strips the schedule's own headers, and the headers that could get the fired message rejected.
fn strip_schedule_headers(block: &[u8]) -> Vec<u8> {
    let is_stripped = |text: &&[u8]| {
        let prefixes = [
            &b"Nats-Schedule"[..],
            b"Nats-Expected-",
            b"Nats-Msg-Id:",
            b"Nats-TTL:",
            b"Nats-Rollup:",
        ];
        prefixes.iter().any(|prefix| text.starts_with(prefix))
    };
    block
        .split_inclusive(|byte| *byte == b'\n')
        .filter(|text| !is_stripped(text))
        .flatten()
        .copied()
        .collect()
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;
    use std::time::Duration;

    use ringmesh_ring::sim::{SimOptions, SimWorld};

    use crate::tests::process::Process;

    /// Simulates ten seconds, a restart, and one more second. Returns both last sequences.
    fn simulate(retention: &str, subject: &[u8], schedule: &str, rest: &str) -> [u64; 2] {
        let sim = SimWorld::with(SimOptions::default());
        let mut process = Process::start(&sim);
        let config = format!(
            r#"{{"name":"S","subjects":["s.>"],"retention":"{retention}","allow_msg_schedules":true}}"#
        );
        process.send("$JS.API.STREAM.CREATE.S", &config);
        let consumer =
            r#"{"stream_name":"S","config":{"durable_name":"C","filter_subject":"s.a"}}"#;
        process.send("$JS.API.CONSUMER.DURABLE.CREATE.S.C", consumer);
        let schedule = format!("Nats-Schedule: {schedule}\r\nNats-Schedule-Target: s.out");
        let headers = format!("NATS/1.0\r\n{schedule}\r\nNats-Rollup: sub\r\n{rest}");
        process.send_with(subject, &headers, "x");
        let last_seq = |process: &mut Process, turns: usize| {
            for _ in 0..turns {
                process.end_turn();
                sim.advance(Duration::from_millis(20));
            }
            process.jetstream.streams[0].messages.last_seq()
        };
        let before = last_seq(&mut process, 500);
        process.ring.kill();
        [before, last_seq(&mut Process::start(&sim), 50)]
    }

    #[test]
    fn a_schedule_fires_exactly_once_per_occurrence() {
        type Expected = [RangeInclusive<u64>; 2];
        let check = |retention, subject: &[u8], schedule, rest, expected: Expected| {
            let found = simulate(retention, subject, schedule, rest);
            let is_right = expected.iter().zip(&found).all(|(range, seq)| range.contains(seq));
            let subject = String::from_utf8_lossy(subject);
            assert!(is_right, "{retention} {subject} {schedule} {rest:?}: {found:?}");
        };
        let (every, often) = ("@every 1s", [10..=11, 11..=13]);
        check("limits", b"s.a", every, "\r\n", often.clone());
        check("limits", b"s.\xff", every, "\r\n", often.clone());
        // No consumer has interest in the target.
        check("interest", b"s.a", every, "\r\n", often.clone());
        // The header block is unterminated.
        check("limits", b"s.a", every, "A: b", often);
        let (at, once) = ("@at 1970-01-01T00:00:01Z", [2..=2, 2..=2]);
        check("limits", b"s.\xff", at, "\r\n", once.clone());
        check("limits", b"s.a", at, "A: b", once);
    }
}
