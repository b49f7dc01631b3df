//! Decides how soon one request to an auth callout service may follow another after a reload.
//!
//! The server asks about the next client as soon as the service has answered. But many services
//! refuse a client by not answering. If the server waited out each timeout of two seconds, a
//! removed user behind 5,000 such clients would stay in for hours. So the server waits only for a
//! *patience*, and then goes on while the earlier request runs to its timeout. The patience is the
//! longer of two times:
//!
//! - The timeout, divided by twice the number of requests in flight. That is half of the timeout at
//!   first, so a service that restarts misses few requests. It shrinks while the service is silent.
//! - Twice the service's response time, because a refusal costs the service about as much as an
//!   admission. If a service that takes 30 ms got a request every 10 ms, its queue would grow until
//!   the requests about honest clients timed out too.

use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Mutex;

/// What the server knows about the speed of one auth callout service.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// A request about a client that is logged in holds this lock until the next may follow.
    /// Otherwise eight shards would send eight requests in each patience.
    pub(super) turn: Rc<Mutex<()>>,
    /// The requests about clients that are logged in which have not ended.
    in_flight: u32,
    /// How long the service takes to admit a client; `None` until it has admitted a client. Anyone
    /// can cause refusals, which may be much faster, so they do not count.
    response_time: Option<Duration>,
}

impl Pace {
    /// Counts a request about a client that is logged in, and returns the patience.
    pub(super) fn begin_recheck(&mut self, timeout: Duration) -> Duration {
        self.in_flight += 1;
        (timeout / self.in_flight / 2).max(2 * self.response_time.unwrap_or_default())
    }

    /// Notes the answer to a request of [`begin_recheck`](Self::begin_recheck), or its timeout.
    pub(super) fn end_recheck(&mut self) {
        self.in_flight -= 1;
    }

    /// Notes that the service has admitted a client again, which at most doubles the response time.
    /// Otherwise a single answer after a second would make the server wait out the timeout of each
    /// silent refusal that follows.
    pub(super) fn on_readmission(&mut self, elapsed: Duration) {
        self.response_time = Some(elapsed.min(2 * self.response_time.unwrap_or(elapsed)));
    }

    /// Notes that the service has admitted a new client, which can only lower the response time.
    /// The last of 1,000 clients that connect at once has waited behind all others.
    pub(super) fn on_login(&mut self, elapsed: Duration) {
        self.response_time = Some(elapsed.min(self.response_time.unwrap_or(elapsed)));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ops::Range;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);
    const FAST: Duration = Duration::from_millis(1);
    const SLOW: Duration = Duration::from_millis(30);

    /// A service that works on one request at a time.
    struct Service {
        /// The time for each request, whether the service answers it or not.
        cost: Duration,
        /// The service does not get the requests that are sent in this time after the reload.
        outage: Range<Duration>,
        /// Whether the service refuses the client with this number by not answering.
        is_silent: fn(u32) -> bool,
    }

    impl Service {
        /// Simulates the checks of clients that had all logged in at once. Returns how
        /// many honest clients are closed, and when the last check ends.
        fn recheck(&self, clients: u32) -> (u32, Duration) {
            let mut pace = Pace::default();
            (1..=clients).for_each(|place| pace.on_login(TIMEOUT.min(place * self.cost)));
            let [mut now, mut busy_until, mut last_end] = [Duration::ZERO; 3];
            // The end of each request in flight, its client, and its response time.
            let mut in_flight = BTreeSet::<(Duration, u32, Option<Duration>)>::new();
            let mut closed = 0;
            for client in 0..clients {
                while in_flight.first().is_some_and(|(end, ..)| *end <= now) {
                    pace.end_recheck();
                    if let Some((_, _, Some(elapsed))) = in_flight.pop_first() {
                        pace.on_readmission(elapsed);
                    }
                }
                let patience = pace.begin_recheck(TIMEOUT);
                let is_silent = (self.is_silent)(client);
                let mut elapsed = None;
                if !self.outage.contains(&now) {
                    busy_until = busy_until.max(now) + self.cost;
                    elapsed = Some(busy_until - now).filter(|time| !is_silent && *time < TIMEOUT);
                }
                closed += u32::from(!is_silent && elapsed.is_none());
                let end = now + elapsed.unwrap_or(TIMEOUT);
                in_flight.insert((end, client, elapsed));
                last_end = last_end.max(end);
                now = end.min(now + patience);
            }
            (closed, last_end)
        }
    }

    #[test]
    fn silent_refusals_close_no_honest_client_and_take_about_as_long_as_answers() {
        let refusals: [fn(u32) -> bool; 4] =
            [|_| false, |client| client % 2 == 0, |client| client % 10 > 0, |client| client < 4900];
        for (case, is_silent) in refusals.into_iter().enumerate() {
            for cost in [FAST, SLOW] {
                let service = Service { cost, outage: Range::default(), is_silent };
                let (closed, took) = service.recheck(5000);
                assert_eq!(closed, 0, "case {case}, {cost:?}");
                assert!(took < 5000 * 2 * cost + 10 * TIMEOUT, "case {case}, {cost:?}: {took:?}");
            }
        }
    }

    #[test]
    fn the_patience_follows_a_service_that_stays_slow_but_not_one_late_answer() {
        let mut pace = Pace { in_flight: 1000, ..Pace::default() };
        pace.on_login(SLOW);
        pace.on_readmission(TIMEOUT / 2);
        assert_eq!(pace.begin_recheck(TIMEOUT), 4 * SLOW);
        (0..5).for_each(|_| pace.on_readmission(TIMEOUT / 2));
        assert_eq!(pace.begin_recheck(TIMEOUT), TIMEOUT);
    }

    #[test]
    fn a_service_that_restarts_misses_few_requests() {
        let service = Service { cost: FAST, outage: Duration::ZERO..TIMEOUT, is_silent: |_| false };
        assert_eq!(service.recheck(5000).0, 4);
    }
}
