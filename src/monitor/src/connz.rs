//! `/connz`: the connections, open and closed.
//!
//! A request asks for one page of a sorted list, but the connections arrive from the shards in no
//! useful order. `Page` therefore scans all of them, and from time to time sorts what it has and
//! drops everything behind the end of the page. Listing the top 10 of 100,000 connections thus
//! never holds all 100,000 in memory.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use ringmesh_auth::is_public_user_key;
use ringmesh_base::json::is_default;
use ringmesh_base::report::{CertificateReport, ConnectionReport, SubscriptionReport};
use ringmesh_base::subject::overlap;
use ringmesh_ring::{Clocks, Time};
use serde::de::{IntoDeserializer, value};
use serde::{Deserialize, Serialize};

use super::format::{duration, time, uptime};
use super::query::{Query, Subs};
use super::subsz::SubscriptionDetail;
use super::timing::TimingFields;
use super::{GLOBAL_ACCOUNT, LIST_DEFAULT, Source, gather, workers};

/// Builds the response.
pub(super) async fn connz(source: &dyn Source, mut params: Params) -> Connz {
    let info = source.details();
    let clocks = source.clocks();
    if !params.account.is_empty() && source.accounts().find_present(&params.account).is_none() {
        // nats-server returns early here, leaving `server_id` empty.
        return Connz::unknown_account(&params, clocks);
    }
    if !params.subject.is_empty() {
        params.find_subscribers(source).await;
    }
    if !params.search.is_empty() && params.state != StateFilter::Closed {
        params.search_subjects(source).await;
    }
    if let Some(pull) = params.pull {
        let found = workers::find(source, vec![pull]).await;
        params.workers = found.into_iter().map(|worker| worker.cid).collect();
    }
    let mut page = Page::new(params, clocks);
    page.gather(source).await;
    let connections = page.connections(source).await;
    Connz {
        server_id: info.server_id.clone(),
        now: time(clocks.wall),
        num_connections: connections.len(),
        total: page.total,
        offset: page.params.offset,
        limit: page.params.limit,
        connections: Some(connections),
    }
}

/// The unvalidated options.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Options {
    sort: String,
    auth: bool,
    subscriptions: bool,
    subscriptions_detail: bool,
    offset: i64,
    limit: i64,
    cid: u64,
    /// 0 is open, 1 closed, 2 all.
    state: i64,
    user: String,
    acc: String,
    mqtt_client: String,
    /// Only connections subscribed to this subject. Not available over HTTP.
    filter_subject: String,
    /// Only connections with this text in a name, address or subscription, for the dashboard.
    search: String,
    /// Only the connection that has sent the pull request with this id.
    pull: String,
    /// Whether to ping the clients, so that a later request shows who has stopped.
    ping: bool,
}

/// The validated parameters.
#[derive(Debug)]
pub(super) struct Params {
    sort: Sort,
    auth: bool,
    subs: Subs,
    offset: usize,
    limit: usize,
    cid: Option<u64>,
    state: StateFilter,
    user: String,
    account: String,
    mqtt_client: String,
    search: String,
    /// The cids with `search` in the subject of a subscription.
    found_by_subject: BTreeSet<u64>,
    subject: String,
    /// The cids subscribed to `subject`, if it is set.
    subscribers: BTreeSet<u64>,
    pull: Option<u32>,
    /// The cids that have sent `pull`, if it is set.
    workers: BTreeSet<u64>,
    ping: bool,
}

/// The connection state filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StateFilter {
    Open,
    Closed,
    All,
}

/// The sort order. The names are the values of `sort`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Sort {
    Cid,
    Subs,
    Pending,
    MsgsTo,
    MsgsFrom,
    BytesTo,
    BytesFrom,
    Last,
    Idle,
    Uptime,
    Stop,
    Reason,
    Rtt,
    Lag,
    Busy,
}

impl Params {
    /// Parses the query, reporting errors in the same order as nats-server.
    ///
    /// # Errors
    /// The error text for an invalid parameter.
    pub(super) fn from_query(query: &Query) -> Result<Self, String> {
        let auth = query.boolean("auth")?;
        let subs = query.subs()?;
        Self::new(Options {
            auth,
            subscriptions: subs == Subs::Subjects,
            subscriptions_detail: subs == Subs::Detail,
            offset: query.int("offset")?,
            limit: query.int("limit")?,
            cid: query.uint("cid")?,
            state: StateFilter::parse(query.text("state"))?.number(),
            sort: query.text("sort").into(),
            user: query.text("user").into(),
            acc: query.text("acc").into(),
            mqtt_client: query.text("mqtt_client").into(),
            filter_subject: String::new(),
            search: String::new(),
            pull: query.text("pull").into(),
            ping: query.boolean("ping")?,
        })
    }

    /// Validates the options.
    ///
    /// # Errors
    /// The error text for an invalid option.
    pub(super) fn new(options: Options) -> Result<Self, String> {
        let state = StateFilter::from_number(options.state);
        if !options.filter_subject.is_empty() && options.acc.is_empty() {
            return Err("filter by subject only valid with account filtering".into());
        }
        let cid = Some(options.cid).filter(|cid| *cid > 0);
        let pull = workers::parse_pull(&options.pull);
        if pull.is_none() && !options.pull.is_empty() {
            return Err("pull must be the hexadecimal id of an oldest_job in /jsz".into());
        }
        Ok(Self {
            pull,
            workers: BTreeSet::new(),
            // The users of an account can ask for its connections, and must not make the server
            // ping those of other accounts.
            ping: options.ping && options.acc.is_empty(),
            sort: Sort::parse(&options.sort, state)?,
            auth: options.auth,
            subs: Subs::new(options.subscriptions, options.subscriptions_detail),
            offset: usize::try_from(options.offset).unwrap_or(0),
            limit: if cid.is_some() { 1 } else { super::list_limit(options.limit) },
            cid,
            state,
            user: options.user,
            account: options.acc,
            mqtt_client: options.mqtt_client,
            search: options.search.to_lowercase(),
            found_by_subject: BTreeSet::new(),
            subject: options.filter_subject,
            subscribers: BTreeSet::new(),
        })
    }

    /// Whether the connection passes the account filter.
    fn matches_account(&self, connection: &ConnectionReport) -> bool {
        if self.account.is_empty() {
            return true;
        }
        // nats-server does not record the global account for closed connections.
        let is_closed_global = connection.end.is_some() && connection.account == GLOBAL_ACCOUNT;
        connection.account == self.account && !is_closed_global
    }

    /// Whether the connection passes the search.
    fn matches_search(&self, connection: &ConnectionReport) -> bool {
        let ConnectionReport { name, account, authorized_user, mqtt_client, peer, .. } = connection;
        let has_text = |text: &String| text.to_lowercase().contains(&self.search);
        self.search.is_empty()
            || [name, account, authorized_user, mqtt_client].into_iter().any(has_text)
            || has_text(&format!("{}:{}", peer.ip().to_canonical(), peer.port()))
            || self.search.parse() == Ok(connection.cid)
            || self.found_by_subject.contains(&connection.cid)
    }

    /// Whether the connection passes the remaining filters.
    fn matches_filters(&self, connection: &ConnectionReport) -> bool {
        self.cid.is_none_or(|cid| connection.cid == cid)
            && (self.user.is_empty() || connection.authorized_user == self.user)
            && (self.mqtt_client.is_empty() || connection.mqtt_client == self.mqtt_client)
            && (self.subject.is_empty() || self.subscribers.contains(&connection.cid))
            && (self.pull.is_none() || self.workers.contains(&connection.cid))
    }

    async fn find_subscribers(&mut self, source: &dyn Source) {
        let account = &self.account;
        let subject = &self.subject;
        let subscribers = &mut self.subscribers;
        gather::subscriptions(source, |subscription| {
            let filter = subscription.subject.as_bytes();
            if subscription.account == *account && overlap(filter, subject.as_bytes()) {
                subscribers.insert(subscription.cid);
            }
        })
        .await;
    }

    async fn search_subjects(&mut self, source: &dyn Source) {
        let Self { search, found_by_subject, .. } = self;
        gather::subscriptions(source, |subscription| {
            if subscription.subject.to_lowercase().contains(&*search) {
                found_by_subject.insert(subscription.cid);
            }
        })
        .await;
    }

    /// How many sorted connections are needed to fill the page.
    const fn page_end(&self) -> usize {
        self.offset.saturating_add(self.limit)
    }
}

impl StateFilter {
    fn parse(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "" | "open" => Ok(Self::Open),
            "closed" => Ok(Self::Closed),
            "any" | "all" => Ok(Self::All),
            _ => Err(format!("Error decoding state for {text}")),
        }
    }

    /// Parses the JSON representation. Like nats-server, treats unknown values as open.
    const fn from_number(number: i64) -> Self {
        match number {
            1 => Self::Closed,
            2 => Self::All,
            _ => Self::Open,
        }
    }

    const fn number(self) -> i64 {
        match self {
            Self::Open => 0,
            Self::Closed => 1,
            Self::All => 2,
        }
    }
}

impl Sort {
    fn parse(text: &str, state: StateFilter) -> Result<Self, String> {
        let name = if matches!(text, "" | "start") { "cid" } else { text };
        let sort: Result<_, value::Error> = Self::deserialize(name.into_deserializer());
        let sort = sort.map_err(|_| format!("invalid sorting option: {text}"))?;
        if matches!(sort, Self::Stop | Self::Reason) && state != StateFilter::Closed {
            return Err(format!("sort by {text} only valid on closed connections"));
        }
        Ok(sort)
    }

    /// Compares two connections. Ties are broken by ascending cid.
    fn compare(self, a: &ConnectionReport, b: &ConnectionReport, now: Time) -> Ordering {
        let descending = |key: fn(&ConnectionReport) -> u64| Reverse(key(a)).cmp(&Reverse(key(b)));
        let order = match self {
            Self::Cid => Ordering::Equal,
            Self::Subs => descending(|c| u64::from(c.subscriptions)),
            Self::Pending => descending(|c| c.pending_bytes),
            Self::MsgsTo => descending(|c| c.out_msgs),
            Self::MsgsFrom => descending(|c| c.in_msgs),
            Self::BytesTo => descending(|c| c.out_bytes),
            Self::BytesFrom => descending(|c| c.in_bytes),
            Self::Last => descending(|c| c.last_activity.nanos()),
            Self::Idle => a.last_activity.cmp(&b.last_activity),
            Self::Uptime => {
                lifetime_end(a, now).since(a.start).cmp(&lifetime_end(b, now).since(b.start))
            }
            Self::Stop => b.end.map(|end| end.at).cmp(&a.end.map(|end| end.at)),
            Self::Reason => reason(a).cmp(reason(b)),
            Self::Rtt => b.rtt.cmp(&a.rtt),
            Self::Lag => b.timing.lag.cmp(&a.timing.lag),
            Self::Busy => b.timing.busy_last_minute.cmp(&a.timing.busy_last_minute),
        };
        order.then(a.cid.cmp(&b.cid))
    }
}

/// When the connection closed, or `now` if it is open.
fn lifetime_end(connection: &ConnectionReport, now: Time) -> Time {
    connection.end.map_or(now, |end| end.at)
}

fn reason(connection: &ConnectionReport) -> &'static str {
    connection.end.map_or("", |end| end.reason)
}

/// Collects one page of connections, truncating periodically to bound memory.
struct Page {
    params: Params,
    clocks: Clocks,
    total: usize,
    found: Vec<ConnectionReport>,
}

impl Page {
    const fn new(params: Params, clocks: Clocks) -> Self {
        Self { params, clocks, total: 0, found: Vec::new() }
    }

    async fn gather(&mut self, source: &dyn Source) {
        if self.params.state != StateFilter::Closed {
            gather::connections(source, self.params.ping, |connection| self.push(connection)).await;
        }
        if self.params.state != StateFilter::Open {
            gather::closed(source, |connection| self.push(connection)).await;
        }
        self.sort_and_truncate();
    }

    fn push(&mut self, connection: ConnectionReport) {
        if !self.params.matches_account(&connection)
            || !self.params.matches_search(&connection)
            || !self.params.matches_filters(&connection)
        {
            return;
        }
        self.total += 1;
        self.found.push(connection);
        if self.found.len() > self.params.page_end().saturating_mul(2).max(LIST_DEFAULT) {
            self.sort_and_truncate();
        }
    }

    fn sort_and_truncate(&mut self) {
        let sort = self.params.sort;
        let now = self.clocks.now;
        self.found.sort_unstable_by(|a, b| sort.compare(a, b, now));
        self.found.truncate(self.params.page_end());
    }

    /// The page's connections, with their subscriptions if requested.
    async fn connections(&mut self, source: &dyn Source) -> Vec<Connection> {
        let first = self.params.offset.min(self.found.len());
        let listed = self.found.split_off(first);
        let mut subscriptions = if self.params.subs == Subs::No {
            BTreeMap::new()
        } else {
            subscriptions_of(source, &listed, self.params.subs).await
        };
        let entry = |report: ConnectionReport| {
            let subs = subscriptions.remove(&report.cid).unwrap_or_default();
            Connection::new(report, subs, &self.params, self.clocks)
        };
        listed.into_iter().map(entry).collect()
    }
}

/// The subscriptions of the open `connections`, by cid.
async fn subscriptions_of(
    source: &dyn Source,
    connections: &[ConnectionReport],
    subs: Subs,
) -> BTreeMap<u64, SubscriptionLists> {
    let open = connections.iter().filter(|c| c.end.is_none() && c.subscriptions > 0);
    let mut found: BTreeMap<_, _> = open.map(|c| (c.cid, SubscriptionLists::default())).collect();
    if found.is_empty() {
        return found;
    }
    gather::subscriptions(source, |subscription| {
        if let Some(lists) = found.get_mut(&subscription.cid) {
            lists.push(subscription, subs, SubscriptionDetail::without_account);
        }
    })
    .await;
    found
}

/// The `/connz` response.
#[derive(Debug, Serialize)]
pub(super) struct Connz {
    server_id: String,
    now: String,
    num_connections: usize,
    total: usize,
    offset: usize,
    limit: usize,
    connections: Option<Vec<Connection>>,
}

impl Connz {
    /// The response for an unknown account.
    fn unknown_account(params: &Params, clocks: Clocks) -> Self {
        Self {
            server_id: String::new(),
            now: time(clocks.wall),
            num_connections: 0,
            total: 0,
            offset: params.offset,
            limit: params.limit,
            connections: None,
        }
    }
}

/// One connection in the response.
#[derive(Debug, Serialize)]
struct Connection {
    cid: u64,
    kind: &'static str,
    r#type: &'static str,
    ip: String,
    port: u16,
    /// The peer is connected through a Unix socket (Ringmesh only).
    #[serde(skip_serializing_if = "is_default")]
    unix_socket: bool,
    start: String,
    last_activity: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    stop: Option<String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    reason: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    rtt: String,
    uptime: String,
    idle: String,
    pending_bytes: u64,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    stalls: u64,
    /// How long the connection has waited for its rate limit (Ringmesh only).
    #[serde(skip_serializing_if = "Option::is_none")]
    throttled: Option<String>,
    subscriptions: u32,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    lang: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    version: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    tls_version: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    tls_cipher_suite: &'static str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tls_peer_certs: Vec<CertificateReport>,
    #[serde(skip_serializing_if = "is_default")]
    tls_first: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    authorized_user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    account: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list_detail: Vec<SubscriptionDetail>,
    #[serde(skip_serializing_if = "String::is_empty")]
    issuer_key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    name_tag: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tags: Vec<Box<str>>,
    #[serde(skip_serializing_if = "String::is_empty")]
    mqtt_client: String,
    #[serde(flatten)]
    timing: TimingFields,
}

impl Connection {
    fn new(
        report: ConnectionReport,
        mut lists: SubscriptionLists,
        params: &Params,
        clocks: Clocks,
    ) -> Self {
        let until = lifetime_end(&report, clocks.now);
        let auth_fields = AuthFields::of(&report, params.auth);
        let tls = report.tls.map(|tls| *tls).unwrap_or_default();
        let closed = report.closed_subscriptions.as_deref().map(Vec::as_slice).unwrap_or_default();
        // nats-server includes the account only in the details of closed connections.
        for subscription in closed.iter().filter(|_| params.subs != Subs::No) {
            lists.push(subscription.clone(), params.subs, SubscriptionDetail::new);
        }
        Self {
            cid: report.cid,
            kind: report.kind.name(),
            r#type: report.client_type,
            ip: report.peer.ip().to_canonical().to_string(),
            port: report.peer.port(),
            unix_socket: report.peer == ringmesh_ring::socket::UNIX_PEER,
            start: time(clocks.wall_at(report.start)),
            last_activity: time(clocks.wall_at(report.last_activity)),
            stop: report.end.map(|end| time(clocks.wall_at(end.at))),
            reason: report.end.map_or("", |end| end.reason),
            rtt: if report.rtt.is_zero() { String::new() } else { duration(report.rtt) },
            uptime: uptime(until.since(report.start)),
            idle: uptime(until.since(report.last_activity)),
            pending_bytes: report.pending_bytes,
            in_msgs: report.in_msgs,
            out_msgs: report.out_msgs,
            in_bytes: report.in_bytes,
            out_bytes: report.out_bytes,
            stalls: report.stalls,
            timing: report.timing.into(),
            throttled: (!report.throttled.is_zero()).then(|| duration(report.throttled)),
            subscriptions: report.subscriptions,
            name: report.name,
            lang: report.lang,
            version: report.version,
            mqtt_client: report.mqtt_client,
            tls_version: tls.version,
            tls_cipher_suite: tls.cipher_suite,
            tls_peer_certs: if params.auth { tls.certificates } else { Vec::new() },
            authorized_user: auth_fields.authorized_user,
            account: auth_fields.account,
            subscriptions_list: lists.subjects,
            subscriptions_list_detail: lists.details,
            issuer_key: auth_fields.issuer_key,
            name_tag: auth_fields.name_tag,
            tags: if params.auth { report.tags } else { Vec::new() },
            tls_first: report.is_tls_first,
        }
    }
}

/// Fields included only with the `auth` option.
#[derive(Default)]
struct AuthFields {
    authorized_user: String,
    account: String,
    /// The JWT issuer. For NKey users without a JWT, nats-server reports the account name.
    issuer_key: String,
    name_tag: String,
}

impl AuthFields {
    /// The global account appears only in `name_tag`, and only for open connections.
    fn of(report: &ConnectionReport, auth: bool) -> Self {
        if !auth {
            return Self::default();
        }
        let global = report.account == GLOBAL_ACCOUNT;
        let tagged = !global || report.end.is_none();
        let account = || report.account.clone();
        let has_nkey = tagged && is_public_user_key(&report.authorized_user);
        Self {
            authorized_user: report.authorized_user.clone(),
            account: if global { String::new() } else { account() },
            issuer_key: match &*report.issuer {
                "" if has_nkey => account(),
                issuer => issuer.to_owned(),
            },
            name_tag: if tagged { report.account_tag().to_owned() } else { String::new() },
        }
    }
}

/// A connection's `subscriptions_list` and `subscriptions_list_detail`; at most one is non-empty.
#[derive(Default)]
struct SubscriptionLists {
    subjects: Vec<String>,
    details: Vec<SubscriptionDetail>,
}

impl SubscriptionLists {
    /// Keeps as much of the report as `subs` asks for.
    fn push(
        &mut self,
        report: SubscriptionReport,
        subs: Subs,
        detail: fn(SubscriptionReport) -> SubscriptionDetail,
    ) {
        match subs {
            Subs::No => {}
            Subs::Subjects => self.subjects.push(report.subject),
            Subs::Detail => self.details.push(detail(report)),
        }
    }
}
