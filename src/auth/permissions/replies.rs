//! Requests that a client has got and may answer, although it may publish nowhere near.

use std::collections::VecDeque;

use foldhash::quality::FixedState;
use hashbrown::HashMap;
use ring::Time;

use super::Responses;

/// Requests that may wait for their answers; beyond them the oldest is given up.
const WAITING_MAX: usize = 1 << 16;
/// Entries of requests that are over may stay in line: as many as there are others, plus this.
const OVER_MAX: usize = 1024;

/// See the module's documentation.
pub(super) struct Replies {
    responses: Responses,
    by_subject: HashMap<Box<[u8]>, Allowance, FixedState>,
    /// In the order in which they came, with their numbers.
    line: VecDeque<(u64, Box<[u8]>)>,
    next: u64,
}

/// What is left of a request's answers.
struct Allowance {
    number: u64,
    /// Below zero: any number.
    left: i64,
    arrived_at: Time,
}

impl Replies {
    pub(super) fn new(responses: Responses, seed: u64) -> Self {
        let by_subject = HashMap::with_hasher(FixedState::with_seed(seed));
        Self { responses, by_subject, line: VecDeque::new(), next: 0 }
    }

    /// A request was delivered. Each adds its answers to those that are left where several want them in
    /// one place.
    pub(super) fn expect(&mut self, reply: &[u8], now: Time) {
        self.next += 1;
        let number = self.next;
        let max = self.responses.max;
        match self.by_subject.get_mut(reply) {
            Some(allowance) => {
                allowance.left = if max < 0 { -1 } else { allowance.left.saturating_add(max) };
                (allowance.number, allowance.arrived_at) = (number, now);
            }
            None => {
                let allowance = Allowance { number, left: max, arrived_at: now };
                self.by_subject.insert(reply.into(), allowance);
            }
        }
        self.line.push_back((number, reply.into()));
        self.forget_oldest(now);
    }

    /// Whether an answer may be published; it counts.
    pub(super) fn take(&mut self, reply: &[u8], now: Time) -> bool {
        let responses = self.responses;
        let Some(allowance) = self.by_subject.get_mut(reply) else { return false };
        let is_late = is_over(responses, allowance.arrived_at, now);
        if !is_late && allowance.left < 0 {
            return true;
        }
        allowance.left -= 1;
        let may = !is_late && allowance.left >= 0;
        if !may || allowance.left == 0 {
            self.by_subject.remove(reply);
        }
        may
    }

    fn forget_oldest(&mut self, now: Time) {
        while let Some((number, reply)) = self.line.front() {
            let waiting = self.by_subject.get(reply).filter(|own| own.number == *number);
            let is_full = self.by_subject.len() > WAITING_MAX;
            match waiting {
                Some(own) if !is_full && !is_over(self.responses, own.arrived_at, now) => break,
                Some(_) => drop(self.by_subject.remove(&**reply)),
                None => {}
            }
            self.line.pop_front();
        }
        if self.line.len() > 2 * self.by_subject.len() + OVER_MAX {
            let waits = |(number, reply): &(u64, Box<[u8]>)| {
                self.by_subject.get(reply).is_some_and(|own| own.number == *number)
            };
            self.line.retain(waits);
        }
    }

    #[cfg(test)]
    pub(super) fn sizes(&self) -> (usize, usize) {
        (self.by_subject.len(), self.line.len())
    }
}

fn is_over(responses: Responses, arrived_at: Time, now: Time) -> bool {
    let expires = u64::try_from(responses.expires_nanos).ok();
    expires.is_some_and(|nanos| now - arrived_at > std::time::Duration::from_nanos(nanos))
}
