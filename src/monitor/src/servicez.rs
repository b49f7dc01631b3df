//! `/servicez`: the latency of the queue groups that respond to requests. nats-server has no such
//! endpoint.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ringmesh_base::recent::Percentiles;
use ringmesh_base::report::{MemberReport, ReportRequest, SERVICES_MAX, ServiceReport};
use serde::Serialize;

use super::format::time;
use super::{Source, gather};

/// The most members that are listed per service.
const MEMBERS_MAX: usize = 1000;

/// Builds the response.
pub(super) async fn servicez(source: &dyn Source, lists_members: bool) -> Servicez {
    let mut services: Vec<_> = collect(source).await.into_iter().map(Service::new).collect();
    if lists_members {
        let mut members = members(source).await;
        for Service { account, subject, queue, members: listed, .. } in &mut services {
            let key = (account.clone(), subject.clone(), queue.clone());
            *listed = Some(members.remove(&key).unwrap_or_default());
        }
    }
    Servicez {
        server_id: source.details().server_id.clone(),
        now: time(source.clocks().wall),
        services,
    }
}

/// The members of each service, the slowest first.
async fn members(source: &dyn Source) -> BTreeMap<(String, String, String), Vec<Member>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    let request = |slots| ReportRequest { members: Some(slots), ..ReportRequest::default() };
    gather::scan(source, request, |report| {
        for mut member in report.members {
            all.entry(std::mem::take(&mut member.service)).or_default().push(Member::new(member));
        }
        report.member_slots
    })
    .await;
    for members in all.values_mut() {
        // A member that hangs has no latencies, and must not be the one that is left out.
        let hangs = |member: &Member| member.p50_us == 0 && member.unanswered > 0;
        members.sort_by_key(|member| (Reverse((hangs(member), member.p50_us)), member.cid));
        members.truncate(MEMBERS_MAX);
    }
    all
}

/// The services of all shards, merged, and ordered by account, subject and queue.
pub(super) async fn collect(source: &dyn Source) -> Vec<ServiceReport> {
    let mut merged = BTreeMap::<_, ServiceReport>::new();
    let request = |slots| ReportRequest { services: Some(slots), ..ReportRequest::default() };
    gather::scan(source, request, |report| {
        for service in report.services {
            let key = (service.account.clone(), service.subject.clone(), service.queue.clone());
            merged.entry(key).and_modify(|sum| sum.merge(&service)).or_insert(service);
        }
        report.service_slots
    })
    .await;
    shared_among_accounts(merged.into_values().collect(), SERVICES_MAX)
}

/// Keeps at most `limit` of the `services`, which are sorted by account. It takes the first service
/// of every account, then the second of every account, and so on, so that one account with many
/// services cannot crowd out the others.
fn shared_among_accounts(services: Vec<ServiceReport>, limit: usize) -> Vec<ServiceReport> {
    let accounts = services.chunk_by(|a, b| a.account == b.account);
    let mut ranked: Vec<(usize, usize)> = accounts.flat_map(|own| 0..own.len()).zip(0..).collect();
    ranked.sort_unstable();
    let mut is_kept = vec![false; services.len()];
    ranked.iter().take(limit).for_each(|(_, position)| is_kept[*position] = true);
    let services = services.into_iter().zip(is_kept);
    services.filter_map(|(service, is_kept)| is_kept.then_some(service)).collect()
}

/// The `/servicez` response.
#[derive(Debug, Serialize)]
pub(super) struct Servicez {
    server_id: String,
    now: String,
    services: Vec<Service>,
}

/// The totals of one service. Percentiles are at most 1/16 too high.
#[derive(Debug, Serialize)]
struct Service {
    account: String,
    subject: String,
    queue: String,
    responses: u64,
    /// Responses with a 5xx `Nats-Service-Error-Code`.
    errors: u64,
    /// Requests without a response after 20 times the typical latency (at least 1 s, at most 60 s).
    unanswered: u64,
    mean_us: u64,
    p50_us: u64,
    p90_us: u64,
    p99_us: u64,
    max_us: u64,
    last_minute: Percentiles,
    #[serde(skip_serializing_if = "Option::is_none")]
    members: Option<Vec<Member>>,
}

/// The totals of one member, and its percentiles of the last minute.
#[derive(Debug, Serialize)]
struct Member {
    cid: u64,
    name: String,
    responses: u64,
    errors: u64,
    unanswered: u64,
    p50_us: u64,
    p99_us: u64,
}

impl Member {
    fn new(report: MemberReport) -> Self {
        let MemberReport { cid, name, responses, errors, unanswered, last_minute, .. } = report;
        let Percentiles { p50_us, p99_us, .. } = last_minute;
        Self { cid, name, responses, errors, unanswered, p50_us, p99_us }
    }
}

impl Service {
    fn new(report: ServiceReport) -> Self {
        let ServiceReport { account, subject, queue, latency, last_minute, errors, unanswered } =
            report;
        let micros = |nanos: u64| nanos.div_ceil(1000);
        Self {
            account,
            subject,
            queue,
            responses: latency.count(),
            errors,
            unanswered,
            mean_us: micros(latency.sum_nanos().checked_div(latency.count()).unwrap_or(0)),
            p50_us: micros(latency.percentile_nanos(50.0)),
            p90_us: micros(latency.percentile_nanos(90.0)),
            p99_us: micros(latency.percentile_nanos(99.0)),
            max_us: micros(latency.max_nanos()),
            last_minute: Percentiles::of(&last_minute),
            members: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_share_the_limit() {
        let service = |account: char| ServiceReport { account: account.into(), ..<_>::default() };
        let kept = shared_among_accounts("aaaaaabcccc".chars().map(service).collect(), 7);
        assert_eq!(kept.into_iter().map(|service| service.account).collect::<String>(), "aaabccc");
    }
}
