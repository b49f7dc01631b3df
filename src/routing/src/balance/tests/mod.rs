//! Tests of the balancer's bookkeeping. `scenarios` compares its choices with random ones.

mod scenarios;
mod simulation;

use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::report::{SERVICES_MAX, ServiceReport};
use ringmesh_ring::Time;

use super::requests::RECORDS_MAX;
use super::{Balancer, MemberKey, Outcome, Policy, ServiceKey, Verdict};

const GLOBAL: AccountId = AccountId::GLOBAL;

fn key(filter: &[u8]) -> ServiceKey<'_> {
    ServiceKey { account: GLOBAL, filter, queue: b"workers", is_measured: true }
}

fn at(millis: u64) -> Time {
    Time::from_nanos(millis * 1_000_000)
}

/// Sends a request to a group with one member. Returns whether it is tracked.
fn send(
    balancer: &mut Balancer,
    (account, member): (AccountId, usize),
    reply: &str,
    millis: u64,
) -> bool {
    let request = balancer.request(account, reply.as_bytes(), at(millis)).unwrap();
    let id = numbered(member);
    let filter = format!("service.{member}");
    let describe = || ServiceKey { account, ..key(filter.as_bytes()) };
    if balancer.examine(&request, id, describe, std::iter::empty) == Verdict::Untracked {
        return false;
    }
    balancer.record(&request, id, describe);
    true
}

fn numbered(member: usize) -> MemberKey {
    MemberKey::Subscription(SubscriptionId::at(member))
}

fn respond(balancer: &mut Balancer, account: AccountId, reply: &str, millis: u64) {
    if balancer.may_await(account, reply.as_bytes()) {
        balancer.complete(account, balancer.key(reply.as_bytes()), || Outcome::Success, at(millis));
    }
}

fn sweep(balancer: &mut Balancer, millis: u64) {
    balancer.sweep(at(millis), |_, _, _| true);
}

fn reports(balancer: &Balancer) -> Vec<ServiceReport> {
    balancer.report(0..balancer.report_slots(), Time::ZERO, |account| account.0.to_string())
}

/// The responses and unanswered requests of each service.
fn counts(balancer: &Balancer) -> Vec<(u64, u64)> {
    reports(balancer).iter().map(|report| (report.latency.count(), report.unanswered)).collect()
}

#[test]
fn only_the_first_response_in_the_same_account_counts() {
    let mut balancer = Balancer::new(7);
    assert!(send(&mut balancer, (GLOBAL, 0), "inbox.1", 0));
    assert!(send(&mut balancer, (GLOBAL, 1), "inbox.1", 2), "the request is passed on");
    respond(&mut balancer, AccountId::SYSTEM, "inbox.1", 3);
    respond(&mut balancer, GLOBAL, "inbox.2", 4);
    respond(&mut balancer, GLOBAL, "inbox.1", 5);
    respond(&mut balancer, GLOBAL, "inbox.1", 6);
    let sums: Vec<_> = reports(&balancer).iter().map(|report| report.latency.sum_nanos()).collect();
    assert_eq!(sums, [5_000_000, 3_000_000]);
    assert!(!balancer.may_await(GLOBAL, b"inbox.1"));
}

#[test]
fn overdue_request_counts_once_and_its_late_response_too() {
    let mut balancer = Balancer::new(7);
    send(&mut balancer, (GLOBAL, 0), "inbox.1", 0);
    respond(&mut balancer, GLOBAL, "inbox.1", 10);
    send(&mut balancer, (GLOBAL, 0), "inbox.2", 100);
    for (millis, unanswered) in [(1000, 0), (1500, 1), (2000, 1)] {
        sweep(&mut balancer, millis);
        assert_eq!(counts(&balancer), [(1, unanswered)]);
    }
    respond(&mut balancer, GLOBAL, "inbox.2", 2100);
    assert_eq!(counts(&balancer), [(2, 1)]);
    sweep(&mut balancer, 2500);
    assert_eq!(balancer.next_sweep(), Some(at(60_000)), "an idle shard sleeps");
}

#[test]
fn reply_subject_of_concurrent_requests_is_not_tracked() {
    let mut balancer = Balancer::new(7);
    assert!(send(&mut balancer, (GLOBAL, 0), "inbox", 0));
    for millis in 1..100 {
        assert!(!send(&mut balancer, (GLOBAL, 0), "inbox", millis));
        respond(&mut balancer, GLOBAL, "inbox", millis);
    }
    sweep(&mut balancer, 30_000);
    assert_eq!((counts(&balancer), balancer.requests[0].len()), (vec![(0, 0)], 1));
    sweep(&mut balancer, 60_000);
    assert!(send(&mut balancer, (GLOBAL, 0), "inbox", 60_000));
}

#[test]
fn records_are_bounded_per_account() {
    let mut balancer = Balancer::new(7);
    let mut fill =
        |number| send(&mut balancer, (GLOBAL, 100 + number % 32), &format!("inbox.{number}"), 0);
    assert_eq!((0..RECORDS_MAX + 10).filter(|number| fill(*number)).count(), RECORDS_MAX);
    assert!(send(&mut balancer, (AccountId::SYSTEM, 1), "inbox", 0));
    sweep(&mut balancer, 2000);
    assert_eq!(balancer.requests[0].len(), 0, "overdue requests make room");
    let tracked = (2..20).filter(|member| send(&mut balancer, (GLOBAL, *member), "inbox", 2000));
    assert_eq!(tracked.count(), super::GROUPS_PER_REPLY_MAX);
}

#[test]
fn a_group_that_never_responds_leaves_the_records_to_others() {
    let mut balancer = Balancer::new(7);
    let mut fill = |number| send(&mut balancer, (GLOBAL, 0), &format!("inbox.{number}"), 0);
    let tracked = (0..RECORDS_MAX).filter(|number| fill(*number)).count();
    assert_eq!(tracked, super::suspension::STREAK_MAX as usize);
    assert!(send(&mut balancer, (GLOBAL, 1), "other", 0));
    respond(&mut balancer, GLOBAL, "inbox.0", 1);
    assert!(send(&mut balancer, (GLOBAL, 0), "next", 1), "a response ends the suspension");
}

#[test]
fn state_of_a_member_ends_with_its_last_request() {
    let mut balancer = Balancer::new(7);
    send(&mut balancer, (GLOBAL, 0), "inbox.1", 0);
    send(&mut balancer, (GLOBAL, 0), "inbox.2", 0);
    balancer.remove(numbered(0));
    respond(&mut balancer, GLOBAL, "inbox.1", 5);
    assert_eq!(balancer.members.len(), 1);
    sweep(&mut balancer, 60_000);
    assert_eq!((balancer.members.len(), counts(&balancer)), (0, vec![(1, 1)]));
    balancer.set_policy(Policy::Random);
    assert_eq!((balancer.services.len(), balancer.next_sweep()), (0, None));
    assert!(balancer.request(GLOBAL, b"inbox", at(0)).is_none());
}

#[test]
fn accounts_share_the_statistics() {
    let mut balancer = Balancer::new(7);
    let accounts = [GLOBAL, AccountId::SYSTEM].map(|account| [account; SERVICES_MAX + 10]);
    for (member, account) in accounts.into_iter().flatten().enumerate() {
        send(&mut balancer, (account, member), &member.to_string(), 0);
        respond(&mut balancer, account, &member.to_string(), 1);
    }
    let of_first = reports(&balancer).iter().filter(|report| report.account == "0").count();
    assert_eq!((balancer.report_slots(), of_first), (SERVICES_MAX, SERVICES_MAX / 2));
    (0..2 * (SERVICES_MAX + 10)).for_each(|member| balancer.remove(numbered(member)));
    send(&mut balancer, (GLOBAL, 5000), "inbox", 2);
    assert_eq!(balancer.services.len(), SERVICES_MAX);
    assert!(reports(&balancer).iter().any(|report| report.subject == "service.5000"));
}

#[test]
fn statistics_of_an_empty_group_expire_and_leave_their_slot() {
    let mut balancer = Balancer::new(7);
    for member in 0..2 {
        send(&mut balancer, (GLOBAL, member), "inbox", 0);
        respond(&mut balancer, GLOBAL, "inbox", 1);
    }
    balancer.remove(numbered(0));
    for (millis, groups) in [(60_000, 2), (119_000, 2), (120_000, 1)] {
        balancer.sweep(at(millis), |_, filter, _| filter == b"service.1");
        assert_eq!((reports(&balancer).len(), balancer.services.len()), (groups, groups));
    }
    send(&mut balancer, (GLOBAL, 2), "inbox", 120_000);
    assert_eq!((reports(&balancer).len(), balancer.report_slots()), (2, 2));
}
