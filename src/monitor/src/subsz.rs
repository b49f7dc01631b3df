//! `/subsz`: the subscription table.

use ringmesh_base::ids::AccountId;
use ringmesh_base::json::is_default;
use ringmesh_base::report::{ReportRequest, ShardReport, SublistStats, SubscriptionReport};
use ringmesh_ring::WallTime;
use serde::{Deserialize, Serialize};

use super::format::{Float, ratio, time};
use super::query::Query;
use super::{LIST_DEFAULT, Source, gather, list_limit};

/// Builds the response.
pub(super) async fn subsz(source: &dyn Source, params: &Params) -> Subsz {
    let has_account = !params.account.is_empty();
    let reports =
        source.reports(ReportRequest { accounts: has_account, ..Default::default() }).await;
    let (total, list) = if params.subs { params.gather(source).await } else { (0, Vec::new()) };
    let stats = match source.accounts().find(params.account.as_bytes()) {
        Some(account) => of_account(&reports, account),
        None if has_account => SublistStats::default(),
        None => merged(&reports),
    };
    Subsz {
        total,
        offset: params.offset,
        limit: params.limit,
        subscriptions_list: list,
        ..Subsz::new(source.details().server_id.clone(), &stats, source.clocks().wall)
    }
}

/// The unvalidated options.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Options {
    subscriptions: bool,
    offset: i64,
    limit: i64,
    test: String,
    account: String,
}

/// The validated parameters.
#[derive(Debug)]
pub(super) struct Params {
    subs: bool,
    offset: usize,
    limit: usize,
    test: String,
    account: String,
}

impl Params {
    /// Parses the query, reporting errors in the same order as nats-server.
    ///
    /// # Errors
    /// The error text for an invalid parameter.
    pub(super) fn from_query(query: &Query) -> Result<Self, String> {
        Self::new(Options {
            subscriptions: query.boolean("subs")?,
            offset: query.int("offset")?,
            limit: query.int("limit")?,
            test: query.text("test").into(),
            account: query.text("acc").into(),
        })
    }

    /// Validates the options.
    ///
    /// # Errors
    /// The error text for an invalid option.
    pub(super) fn new(options: Options) -> Result<Self, String> {
        let Options { subscriptions, offset, limit, test, account } = options;
        if !test.is_empty() && !is_literal(&test) {
            return Err(format!("invalid test subject, must be valid publish subject: {test}"));
        }
        let offset = usize::try_from(offset).unwrap_or(0);
        Ok(Self { subs: subscriptions, offset, limit: list_limit(limit), test, account })
    }

    /// Returns the number of matching subscriptions and the requested page.
    async fn gather(&self, source: &dyn Source) -> (usize, Vec<SubscriptionDetail>) {
        let mut total = 0;
        let mut page = Vec::new();
        let mut visit = |subscription: SubscriptionReport| {
            if !self.selects(&subscription) {
                return;
            }
            if total >= self.offset && page.len() < self.limit {
                page.push(SubscriptionDetail::new(subscription));
            }
            total += 1;
        };
        gather::subscriptions_and_shadows(source, &mut visit).await;
        // As in nats-server, a service import counts as a subscription in the importing account.
        let accounts = source.accounts();
        for (id, account) in accounts.iter() {
            for service in &account.services {
                visit(SubscriptionReport {
                    account: accounts.name(id).to_owned(),
                    subject: String::from_utf8_lossy(service.local().as_bytes()).into_owned(),
                    ..SubscriptionReport::default()
                });
            }
        }
        (total, page)
    }

    /// Whether a subscription is in the requested account, and would receive a message that is
    /// published to the subject `test`. An empty parameter selects all.
    fn selects(&self, subscription: &SubscriptionReport) -> bool {
        (self.account.is_empty() || subscription.account == self.account)
            && (self.test.is_empty() || matches(&subscription.subject, &self.test))
    }
}

/// Merges the sublist statistics of all shards.
pub(super) fn merged(reports: &[ShardReport]) -> SublistStats {
    let mut sum = SublistStats::default();
    reports.iter().for_each(|report| sum.merge(&report.sublist));
    sum
}

/// Merges the statistics of one account's sublists (subscription tables), of which each shard has
/// one.
///
/// A sublist also has entries that stand for the subscribers on other shards. Adding up the
/// sublists would count those subscribers again, so the subscription count comes from the account
/// reports instead.
pub(super) fn of_account(reports: &[ShardReport], account: AccountId) -> SublistStats {
    let mut sum = SublistStats::default();
    let tables = reports.iter().filter_map(|report| report.account_sublists.get(account.index()));
    tables.for_each(|stats| sum.merge(stats));
    let accounts = reports.iter().flat_map(|report| &report.accounts);
    let of_account = accounts.filter(|report| report.account == account);
    sum.subscriptions = of_account.map(|report| report.subscriptions).sum();
    sum
}

/// Whether `subject` is a valid literal subject.
fn is_literal(subject: &str) -> bool {
    subject.split('.').all(|token| !matches!(token, "" | "*" | ">"))
}

/// Whether `filter` matches the literal `subject`.
fn matches(filter: &str, subject: &str) -> bool {
    let mut tokens = subject.split('.');
    for wanted in filter.split('.') {
        match (wanted, tokens.next()) {
            (">", Some(_)) => return true,
            ("*", Some(_)) => {}
            (wanted, Some(token)) if wanted == token => {}
            (_, _) => return false,
        }
    }
    tokens.next().is_none()
}

/// The `/subsz` response.
#[derive(Debug, Serialize)]
pub(super) struct Subsz {
    server_id: String,
    now: String,
    #[serde(flatten)]
    stats: Stats,
    total: usize,
    offset: usize,
    limit: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list: Vec<SubscriptionDetail>,
}

impl Subsz {
    /// The response to a request without parameters.
    pub(super) fn new(server_id: String, stats: &SublistStats, now: WallTime) -> Self {
        Self {
            server_id,
            now: time(now),
            stats: Stats::new(stats),
            total: 0,
            offset: 0,
            limit: LIST_DEFAULT,
            subscriptions_list: Vec::new(),
        }
    }
}

/// Sublist statistics.
#[derive(Debug, Serialize)]
pub(super) struct Stats {
    num_subscriptions: u64,
    num_cache: u64,
    num_inserts: u64,
    num_removes: u64,
    num_matches: u64,
    cache_hit_rate: Float,
    max_fanout: u64,
    avg_fanout: Float,
}

impl Stats {
    pub(super) fn new(stats: &SublistStats) -> Self {
        Self {
            num_subscriptions: stats.subscriptions,
            num_cache: stats.cache_entries,
            num_inserts: stats.inserts,
            num_removes: stats.removes,
            num_matches: stats.matches,
            cache_hit_rate: ratio(stats.cache_hits, stats.matches),
            max_fanout: stats.fanout_max,
            avg_fanout: ratio(stats.fanout_total, stats.cache_entries),
        }
    }
}

/// One subscription.
#[derive(Debug, Serialize)]
pub(super) struct SubscriptionDetail {
    #[serde(skip_serializing_if = "String::is_empty")]
    account: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    account_tag: String,
    subject: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    qgroup: String,
    sid: String,
    msgs: u64,
    #[serde(skip_serializing_if = "is_default")]
    max: u64,
    cid: u64,
}

impl SubscriptionDetail {
    /// Includes the account.
    pub(super) fn new(report: SubscriptionReport) -> Self {
        let account = report.account.clone();
        Self { account: account.clone(), account_tag: account, ..Self::without_account(report) }
    }

    /// Omits the account, for listing under a connection.
    pub(super) fn without_account(report: SubscriptionReport) -> Self {
        Self {
            account: String::new(),
            account_tag: String::new(),
            subject: report.subject,
            qgroup: report.queue,
            sid: report.sid,
            msgs: report.msgs,
            max: report.max,
            cid: report.cid,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_subject_is_matched_token_by_token() {
        let check = |filter: &str, subject: &str, expected: bool| {
            assert_eq!(matches(filter, subject), expected, "{filter} on {subject}");
        };
        check("foo", "foo", true);
        check("foo.*", "foo.bar", true);
        check("foo.*", "foo", false);
        check("foo.>", "foo", false);
        check("foo.>", "foo.a.b", true);
        check("foo", "foo.bar", false);
        check("foo.bar", "foo", false);
        check(">", "a", true);
    }

    #[test]
    fn a_test_subject_is_literal() {
        let check = |subject: &str, expected: bool| assert_eq!(is_literal(subject), expected);
        check("a.b c", true);
        check("a..b", false);
        check("a.>", false);
        check("*", false);
        check("a*", true);
    }
}
