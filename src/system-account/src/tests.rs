//! Tests of the events that go in and the actions that come out: no shard, no clock.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::account::Accounts;
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnId, ShardId};
use ringmesh_base::memory::{Bound, ProcessMemory};
use ringmesh_base::report::{AccountReport, ConnectionKind, ConnectionReport, End};
use ringmesh_base::system::{ClientChange, ClientCommand, ClientEvent, ResolverLink, Scope};
use ringmesh_monitor::{Body, Refused};
use ringmesh_ring::{Clocks, Time, Token, WallTime};
use ringmesh_routing::router::{Delivered, InternalId, Requester};
use serde_json::{Value, json};

use super::*;

const A: AccountId = AccountId(2);

/// The events of a server called X, and what it subscribed to.
struct World {
    events: Events,
    subscribed: Vec<(u32, AccountId, String, Scope)>,
    now: Time,
}

fn clocks_at(now: Time) -> Clocks {
    Clocks { now, wall: WallTime::from_unix_nanos(now.nanos()) }
}

impl World {
    fn new() -> Self {
        let mut accounts = Accounts::new("SYS");
        accounts.add("A", false);
        accounts.add("B", false);
        let server = ServerMetadata {
            has_gateways: false,
            jetstream: false,
            id: "NX".into(),
            name: "X".into(),
            host: "127.0.0.1".into(),
            version: "2.15.1".into(),
            cluster: "C1".into(),
            tags: vec!["gpu".into()],
            ..ServerMetadata::default()
        };
        let now = Time::ZERO + Duration::from_secs(1000);
        let events =
            Events::new(server, Arc::new(accounts), ProcessMemory(256 << 20), 7, clocks_at(now));
        let mut world = Self { events, subscribed: Vec::new(), now };
        let mut out = Vec::new();
        world.events.begin(None, &mut out);
        world.note(&out);
        world
    }

    fn note(&mut self, actions: &[Action]) {
        for action in actions {
            if let Action::Subscribe { id, account, subject, scope, .. } = action {
                self.subscribed.push((*id, *account, subject.clone(), *scope));
            }
        }
    }

    /// Hands in an event.
    fn handle(&mut self, event: Event) -> Vec<Action> {
        let mut out = Vec::new();
        self.events.handle(clocks_at(self.now), event, &mut out);
        self.note(&out);
        out
    }

    /// Advances to the next deadline and runs the timers.
    fn wait(&mut self) -> Vec<Action> {
        self.now = self.now.max(self.events.deadline());
        let mut out = Vec::new();
        self.events.expire(clocks_at(self.now), &mut out);
        out
    }

    /// Delivers a message to all matching subscriptions.
    fn publish(
        &mut self,
        account: AccountId,
        subject: &str,
        reply: &str,
        body: &str,
    ) -> Vec<Action> {
        let requester = Requester { cid: 9, user: "a".into(), ..Requester::default() };
        let matching: Vec<u32> = self
            .subscribed
            .iter()
            .filter(|(_, of, filter, _)| {
                *of == account
                    && ringmesh_base::subject::matches(filter.as_bytes(), subject.as_bytes())
            })
            .map(|(id, ..)| *id)
            .collect();
        let deliveries = matching.iter().map(|id| Delivered {
            subscription: InternalId::System(*id),
            account,
            subject: subject.as_bytes().into(),
            reply: (!reply.is_empty()).then(|| reply.as_bytes().into()),
            header_len: 0,
            body: body.as_bytes().into(),
            requester: Some(Box::new(requester.clone())),
            principal: ringmesh_auth::permissions::Principal::User,
            traced: None,
        });
        let deliveries = Event::Deliveries(deliveries.collect());
        self.handle(deliveries)
    }

    /// Sends a system request and completes its queries with `response`.
    fn request(
        &mut self,
        subject: &str,
        body: &str,
        response: impl Fn(Query) -> QueryResult,
    ) -> Vec<Value> {
        let mut out = self.publish(AccountId::SYSTEM, subject, "R", body);
        let mut at = 0;
        while at < out.len() {
            if let Action::Query { query_id, query } = &out[at] {
                let query_id = *query_id;
                let response = response(query.clone());
                let more = self.handle(Event::QueryResult { query_id, response });
                out.extend(more);
            }
            at += 1;
        }
        published(&out)
            .into_iter()
            .filter(|(subject, _)| subject == "R")
            .map(|(_, body)| body)
            .collect()
    }
}

/// The published subjects and payloads.
fn published(actions: &[Action]) -> Vec<(String, Value)> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    actions
        .iter()
        .filter_map(|action| match action {
            Action::Publish { subject, header_len, body, .. } => {
                let payload = &body[*header_len as usize..];
                Some((text(subject), serde_json::from_slice(payload).unwrap()))
            }
            Action::Subscribe { .. }
            | Action::Query { .. }
            | Action::PeerShutdown { .. }
            | Action::Unsubscribe(_)
            | Action::Overflow(..)
            | Action::LoadAccount(_)
            | Action::RequestPack { .. }
            | Action::CloseExcess(_) => None,
        })
        .collect()
}

fn queries(actions: &[Action]) -> Vec<(u64, Query)> {
    actions
        .iter()
        .filter_map(|action| match action {
            Action::Query { query_id, query } => Some((*query_id, query.clone())),
            Action::Subscribe { .. }
            | Action::Publish { .. }
            | Action::PeerShutdown { .. }
            | Action::Unsubscribe(_)
            | Action::Overflow(..)
            | Action::LoadAccount(_)
            | Action::RequestPack { .. }
            | Action::CloseExcess(_) => None,
        })
        .collect()
}

fn statistics(_: Query) -> QueryResult {
    QueryResult::Statistics(Box::new(Statistics { connections: 3, ..Statistics::default() }))
}

fn clients(account: AccountId, clients: u64) -> QueryResult {
    QueryResult::Accounts(vec![AccountReport { account, clients, ..AccountReport::default() }])
}

fn nothing(_: Query) -> QueryResult {
    QueryResult::Nothing
}

#[test]
fn subscribes_to_the_system_api() {
    let world = World::new();
    let has = |account, subject: &str, scope| {
        let wanted = |(_, of, filter, s): &&(u32, AccountId, String, Scope)| {
            *of == account && filter == subject && *s == scope
        };
        assert!(world.subscribed.iter().any(|subscription| wanted(&subscription)), "{subject}");
    };
    for subject in [
        "$SYS.REQ.SERVER.PING",
        "$SYS.REQ.SERVER.PING.VARZ",
        "$SYS.REQ.SERVER.NX.STATSZ",
        "$SYS.REQ.SERVER.NX.KICK",
        "$SYS.REQ.ACCOUNT.*.CONNZ",
        "$SYS.SERVER.*.STATSZ",
        "$SYS._INBOX.Dglu96W1.*",
    ] {
        has(AccountId::SYSTEM, subject, Scope::Cluster);
    }
    for account in [AccountId::GLOBAL, A] {
        has(account, "$SYS.REQ.SERVER.PING.CONNZ", Scope::Shard);
    }
    has(AccountId::SYSTEM, "$SYS.REQ.USER.INFO", Scope::Shard);
    let in_system =
        world.subscribed.iter().filter(|(_, account, ..)| *account == AccountId::SYSTEM);
    let mut subjects: Vec<_> = in_system.map(|(_, _, subject, _)| subject).collect();
    let all = subjects.len();
    subjects.sort_unstable();
    subjects.dedup();
    assert_eq!(subjects.len(), all, "no request is answered twice");
}

#[test]
fn an_account_that_is_new_gets_its_subscriptions_once() {
    let mut world = World::new();
    let mut accounts = (*world.events.accounts).clone();
    let new = accounts.add("C", false);
    let out = world.handle(Event::Accounts(Arc::new(accounts.clone())));
    let in_new =
        |action: &Action| matches!(action, Action::Subscribe { account, .. } if *account == new);
    assert!(!out.is_empty() && out.iter().all(in_new));
    assert!(world.handle(Event::Accounts(Arc::new(accounts))).is_empty());
}

#[test]
fn an_account_has_its_subscriptions_only_while_it_is_active() {
    let mut world = World::new();
    let mut accounts = (*world.events.accounts).clone();
    let mut apply = |accounts: &Accounts| world.handle(Event::Accounts(Arc::new(accounts.clone())));
    accounts.reserve("C");
    assert!(apply(&accounts).is_empty());
    for deactivate in [Accounts::remove, Accounts::disable] {
        let account = accounts.add("C", false);
        let out = apply(&accounts);
        assert!(!out.is_empty());
        assert!(out.iter().all(|one| matches!(one, Action::Subscribe { scope: Scope::Shard, .. })));
        deactivate(&mut accounts, account);
        assert!(matches!(apply(&accounts)[..], [Action::Unsubscribe(id)] if id == account));
        assert!(apply(&accounts).is_empty());
    }
}

#[test]
fn heartbeats_back_off_and_are_sequenced() {
    let mut world = World::new();
    let mut last = world.now;
    let mut seq = 0;
    let mut gaps = Vec::new();
    while gaps.len() < 8 {
        let submitted = queries(&world.wait());
        let Some((query_id, Query::Statistics)) = submitted.first().cloned() else { continue };
        gaps.push((world.now - last).as_millis());
        last = world.now;
        let out =
            world.handle(Event::QueryResult { query_id, response: statistics(Query::Statistics) });
        let messages = published(&out);
        assert_eq!(messages[0].0, "$SYS.SERVER.NX.STATSZ");
        assert_eq!(messages[0].1["statsz"]["connections"], 3);
        assert_eq!(messages[0].1["statsz"]["ringmesh"], env!("CARGO_PKG_VERSION"));
        assert!(messages[0].1["server"]["seq"].as_u64() > Some(seq));
        seq = messages[0].1["server"]["seq"].as_u64().unwrap();
    }
    assert_eq!(gaps, [250, 500, 1000, 2000, 4000, 8000, 10_000, 10_000]);
}

#[test]
fn new_peers_trigger_rate_limited_heartbeats() {
    let mut world = World::new();
    for _ in 0..10 {
        for (query_id, query) in queries(&world.wait()) {
            world.handle(Event::QueryResult { query_id, response: statistics(query) });
        }
    }
    let now = world.now;
    world.publish(AccountId::SYSTEM, "$SYS.SERVER.NY.STATSZ", "", "{}");
    // The connection counts go out first.
    for (query_id, query) in queries(&world.wait()) {
        world.handle(Event::QueryResult { query_id, response: statistics(query) });
    }
    assert_eq!(world.events.deadline() - now, Duration::from_secs(1));
    world.now = world.now + Duration::from_secs(5);
    world.publish(AccountId::SYSTEM, "$SYS.SERVER.NZ.STATSZ", "", "{}");
    let responses = world.request("$SYS.REQ.SERVER.PING", "", statistics);
    assert_eq!(responses[0]["statsz"]["active_servers"], 3);
    let out = world.publish(AccountId::SYSTEM, "$SYS.SERVER.NZ.SHUTDOWN", "", "{}");
    let messages = matches!(&out[..], [Action::PeerShutdown { id }] if id == "NZ");
    assert!(messages, "the mesh is notified: {out:?}");
    world.handle(Event::Left { id: "NY".into() });
    let responses = world.request("$SYS.REQ.SERVER.PING", "", statistics);
    assert_eq!(responses[0]["statsz"]["active_servers"], 1);
    world.publish(AccountId::SYSTEM, "$SYS.SERVER.NX.STATSZ", "", "{}");
    let responses = world.request("$SYS.REQ.SERVER.NX.STATSZ", "", statistics);
    assert_eq!(responses[0]["statsz"]["active_servers"], 1, "itself it knows already");
}

#[test]
fn a_new_peer_of_a_supercluster_hears_of_the_leaf_nodes_once() {
    let mut world = World::new();
    world.events.stamper.server.has_gateways = true;
    let announcements_in_a_minute = |world: &mut World| {
        let end = world.now + Duration::from_secs(60);
        let mut out = Vec::new();
        while world.now < end {
            for (query_id, query) in queries(&world.wait()) {
                let report = AccountReport { account: A, leafs: 2, ..AccountReport::default() };
                let response = if query == Query::Accounts {
                    QueryResult::Accounts(vec![report])
                } else {
                    statistics(query)
                };
                out.extend(world.handle(Event::QueryResult { query_id, response }));
            }
        }
        let subjects = published(&out).into_iter().map(|(subject, _)| subject);
        subjects.filter(|subject| subject == "$SYS.ACCOUNT.A.LEAFNODE.CONNECT").count()
    };
    assert_eq!(announcements_in_a_minute(&mut world), 1);
    assert_eq!(announcements_in_a_minute(&mut world), 0);
    world.publish(AccountId::SYSTEM, "$SYS.SERVER.NY.STATSZ", "", "{}");
    assert_eq!(announcements_in_a_minute(&mut world), 1);
}

#[test]
fn filters_select_responding_servers() {
    let mut world = World::new();
    let mut check = |body: &str, responses: usize| {
        let found = world.request("$SYS.REQ.SERVER.PING.STATSZ", body, statistics);
        assert_eq!(found.len(), responses, "{body}");
    };
    check("{}", 1);
    check("", 1);
    check("null", 1);
    check(r#"{"server_name":"X","cluster":"C","host":"127"}"#, 1);
    check(r#"{"server_name":"Y"}"#, 0);
    check(r#"{"cluster":"C","exact_match":true}"#, 0);
    check(r#"{"cluster":"C1","exact_match":true}"#, 1);
    check(r#"{"host":"10."}"#, 0);
    check(r#"{"tags":["GPU"]}"#, 1);
    check(r#"{"tags":["gpu","cpu"]}"#, 0);
    check(r#"{"domain":"d"}"#, 0);
    check(r#"{"tags":null,"server_name":null}"#, 1);
}

#[test]
fn malformed_requests_are_rejected() {
    let mut world = World::new();
    let mut check = |body: &str| {
        let found = world.request("$SYS.REQ.SERVER.NX.VARZ", body, nothing);
        assert_eq!(found[0]["error"]["code"], 400, "{body}");
        assert!(found[0].get("data").is_none() && found[0]["server"]["id"] == "NX");
    };
    check("{bad");
    check("[]");
    check("7");
    check(r#"{"server_name":7}"#);
    check(r#"{"tags":"gpu"}"#);
    check(&"[".repeat(100_000));
    check(&format!(r#"{{"server_name":"{}"}}"#, "x".repeat(70_000)));
}

#[test]
fn unsupported_requests_are_rejected() {
    let mut world = World::new();
    for subject in ["$SYS.REQ.SERVER.NX.PROFILEZ", "$SYS.REQ.SERVER.PING.PROFILEZ"] {
        let found = world.request(subject, r#"{"name":"allocs"}"#, nothing);
        assert_eq!(found[0]["error"]["description"], "profiling is not supported");
    }
    let found = world.request("$SYS.REQ.SERVER.PING.EXPVARZ", "", nothing);
    assert_eq!(found[0]["error"]["description"], "a list of Go's variables is not supported");
}

#[test]
fn serves_monitoring_endpoints() {
    let mut world = World::new();
    let body = |query| match query {
        Query::Body { body: Body::Connz, options } => {
            assert_eq!(options, json!({"sort": "idle", "limit": 2}));
            QueryResult::Body(Ok(json!({"num_connections": 5})))
        }
        _ => panic!("unexpected {query:?}"),
    };
    let found = world.request("$SYS.REQ.SERVER.PING.CONNZ", r#"{"sort":"idle","limit":2}"#, body);
    assert_eq!(found[0]["data"], json!({"num_connections": 5}));
    let refused =
        |_| QueryResult::Body(Err(Refused::InvalidValue("invalid sorting option: nope".into())));
    let found = world.request("$SYS.REQ.SERVER.PING.CONNZ", r#"{"sort":"nope"}"#, refused);
    assert_eq!(found[0]["error"]["code"], 500);
    assert_eq!(found[0].get("data"), Some(&Value::Null));
    let unwell = |_| QueryResult::Body(Ok(json!({"status": "unavailable", "status_code": 503})));
    let found = world.request("$SYS.REQ.SERVER.PING.HEALTHZ", "", unwell);
    assert_eq!(found[0]["data"], json!({"status": "unavailable", "status_code": 503}));
}

#[test]
fn serves_idz() {
    let mut world = World::new();
    let found = world.request("$SYS.REQ.SERVER.PING.IDZ", "{bad", nothing);
    assert_eq!(found, [json!({"name": "X", "host": "127.0.0.1", "id": "NX"})]);
}

#[test]
fn account_requests_are_scoped_to_their_account() {
    let mut world = World::new();
    let submitted = |query| match query {
        Query::Body { options, .. } => QueryResult::Body(Ok(options)),
        _ => panic!("unexpected {query:?}"),
    };
    let found = world.request("$SYS.REQ.ACCOUNT.A.CONNZ", r#"{"acc":"B"}"#, submitted);
    assert_eq!(found[0]["data"]["acc"], "A");
    let found = world.request("$SYS.REQ.ACCOUNT.A.SUBSZ", r#"{"account":"B"}"#, submitted);
    assert_eq!(found[0]["data"]["account"], "A");
    let stats = |query: Query| match query {
        Query::Body { body: Body::Accstatz, options } => {
            let names = options["accounts"].as_array().unwrap().clone();
            let known: Vec<_> = names.into_iter().filter(|name| name == "A").collect();
            QueryResult::Body(Ok(json!({"account_statz": known})))
        }
        _ => panic!("unexpected {query:?}"),
    };
    let found = world.request("$SYS.REQ.ACCOUNT.A.STATZ", r#"{"accounts":["B"]}"#, stats);
    assert_eq!(found[0]["data"]["account_statz"], json!(["A"]));
    assert!(world.request("$SYS.REQ.ACCOUNT.B.STATZ", "", stats).is_empty(), "nobody is there");
    let detail = |query: Query| match query {
        Query::Body { body: Body::Accountz, options } if options["account"] == "A" => {
            QueryResult::Body(Ok(json!({"account_detail": {"client_connections": 2}})))
        }
        _ => QueryResult::Body(Err(Refused::InvalidValue("Account NONE does not exist".into()))),
    };
    let found = world.request("$SYS.REQ.ACCOUNT.NONE.INFO", "", detail);
    assert_eq!(found[0]["error"]["description"], "Account NONE does not exist");
    let found = world.request("$SYS.REQ.ACCOUNT.A.INFO", "", detail);
    assert_eq!(found[0]["data"]["client_connections"], 2);
    let found = world.request("$SYS.REQ.ACCOUNT.PING.STATZ", r#"{"accounts":["A"]}"#, stats);
    assert_eq!(found.len(), 1, "PING is no account's name");
    assert_eq!(world.request("$SYS.REQ.ACCOUNT.A.CONNS", "", |_| clients(A, 2))[0]["conns"], 2);
    assert!(world.request("$SYS.REQ.ACCOUNT.A.CONNS", "", |_| clients(A, 0)).is_empty());
}

/// The resolver queries among `actions`.
fn about_claims(actions: &[Action]) -> Vec<(u64, ClaimsRequest)> {
    let submitted = queries(actions).into_iter();
    submitted
        .filter_map(|(query_id, query)| match query {
            Query::Claims(request) => Some((query_id, request)),
            _ => None,
        })
        .collect()
}

/// A full resolver with an `interval` of 60 s and a `timeout` of 2 s, whose links have come up.
fn resolver_with_links(count: u32) -> World {
    let mut world = World::new();
    let mut out = Vec::new();
    let options =
        ResolverSyncOptions { interval: Duration::from_secs(60), timeout: Duration::from_secs(2) };
    world.subscribed.clear();
    world.events.begin(Some(ResolverApi::Full(options)), &mut out);
    world.note(&out);
    assert!(about_claims(&world.wait()).is_empty(), "there is no other server");
    for slot in 0..count {
        let conn = ConnId { shard: ShardId::FIRST, token: Token::new(slot, 1) };
        world.handle(Event::ResolverLink(conn, ResolverLink::Up));
    }
    world
}

/// Waits for a pack request. Returns the milliseconds until then, its link and its reply subject.
fn next_pack_request(world: &mut World) -> (u128, ConnId, String) {
    let start = world.now;
    loop {
        let [(query_id, ClaimsRequest::Digest)] = about_claims(&world.wait())[..] else { continue };
        let response = QueryResult::Claims(ClaimsResponse::Payloads(vec![b"12".to_vec()]));
        let sent = world.handle(Event::QueryResult { query_id, response });
        let [Action::RequestPack { link, reply, digest }] = &sent[..] else { panic!("{sent:?}") };
        assert_eq!(digest, b"12");
        return ((world.now - start).as_millis(), *link, String::from_utf8(reply.clone()).unwrap());
    }
}

#[test]
fn a_link_is_synchronized_at_once_then_again_and_then_at_each_interval() {
    let mut world = resolver_with_links(1);
    let system = AccountId::SYSTEM;
    for expected in [0, 2000, 60_000, 60_000] {
        let (delay, _, inbox) = next_pack_request(&mut world);
        assert_eq!(delay, expected);
        let to_itself = world.publish(system, "$SYS.REQ.CLAIMS.PACK", &inbox, "12");
        assert!(queries(&to_itself).is_empty(), "the server answers itself");
        let merged = about_claims(&world.publish(system, &inbox, "", "AX|jwt"));
        assert_eq!(merged[0].1, ClaimsRequest::Merge { accounts: vec!["AX|jwt".to_owned()] });
        world.handle(Event::QueryResult { query_id: merged[0].0, response: QueryResult::Nothing });
        assert!(queries(&world.publish(system, &inbox, "", "")).is_empty());
    }
}

#[test]
fn a_pack_is_stored_in_steps_but_before_a_deletion() {
    let mut world = resolver_with_links(1);
    let system = AccountId::SYSTEM;
    let (_, _, inbox) = next_pack_request(&mut world);
    let merge = |count: usize| ClaimsRequest::Merge { accounts: vec!["AX|jwt".to_owned(); count] };
    let first = about_claims(&world.publish(system, &inbox, "", "AX|jwt"));
    for _ in 0..100 {
        assert!(about_claims(&world.publish(system, &inbox, "", "AX|jwt")).is_empty());
    }
    assert!(world.events.resolver_sync.as_ref().unwrap().deadline().is_none());
    let done = Event::QueryResult { query_id: first[0].0, response: QueryResult::Nothing };
    assert_eq!(about_claims(&world.handle(done))[0].1, merge(32));
    let last = about_claims(&world.publish(system, "$SYS.REQ.CLAIMS.DELETE", "reply", "jwt"));
    assert_eq!(last[0].1, merge(68));
    assert_eq!(last[1].1, ClaimsRequest::Delete { jwt: "jwt".to_owned() });
}

#[test]
fn a_silent_link_is_asked_ever_less_often() {
    let mut world = resolver_with_links(1);
    let seconds = [(); 8].map(|()| next_pack_request(&mut world).0 / 1000);
    assert_eq!(seconds, [0, 2, 4, 8, 16, 32, 60, 60]);
}

#[test]
fn links_take_turns_and_none_holds_up_the_others() {
    let mut world = resolver_with_links(5);
    next_pack_request(&mut world);
    let (after_silence, _, inbox) = next_pack_request(&mut world);
    world.publish(AccountId::SYSTEM, &inbox, "", "AX|jwt");
    let (after_endless_pack, _, inbox) = next_pack_request(&mut world);
    world.publish(AccountId::SYSTEM, &inbox, "", "");
    let (after_end, link, _) = next_pack_request(&mut world);
    world.handle(Event::ResolverLink(link, ResolverLink::Closed));
    let (after_close, ..) = next_pack_request(&mut world);
    assert_eq!([after_silence, after_endless_pack, after_end, after_close], [50, 2000, 0, 0]);
    assert_eq!(world.events.other_resolvers(), 4);
    assert!((0..20).all(|_| next_pack_request(&mut world).1 != link));
}

#[test]
fn connection_counts_are_published_on_change_and_periodically() {
    let mut world = World::new();
    world.handle(Event::Changed([A].into()));
    world.handle(Event::Changed([A, AccountId::GLOBAL].into()));
    let messages = |world: &mut World, count| loop {
        for (query_id, query) in queries(&world.wait()) {
            let response =
                if query == Query::Accounts { clients(A, count) } else { statistics(query) };
            let out = world.handle(Event::QueryResult { query_id, response });
            let messages = published(&out);
            if messages.iter().any(|(subject, _)| subject.ends_with("CONNS")) {
                return messages;
            }
        }
    };
    let before = world.now;
    let counts = messages(&mut world, 2);
    let subjects: Vec<_> = counts.iter().map(|(subject, _)| subject.as_str()).collect();
    assert_eq!(subjects, ["$SYS.SERVER.ACCOUNT.A.CONNS", "$SYS.ACCOUNT.A.SERVER.CONNS"]);
    assert_eq!(counts[0].1["conns"], 2);
    assert!(world.now - before < Duration::from_secs(1));
    assert_eq!(messages(&mut world, 2)[0].1["conns"], 2, "the count is republished");
    assert!(world.now - before >= Duration::from_secs(30));
    world.handle(Event::Changed([A].into()));
    assert_eq!(messages(&mut world, 0)[0].1["conns"], 0, "the last one is gone");
}

#[test]
fn a_refresh_of_all_counts_that_falls_due_during_a_query_follows_the_query() {
    let mut world = World::new();
    let next_count = |world: &mut World| loop {
        let due = queries(&world.wait());
        if let Some((id, _)) = due.iter().find(|(_, query)| *query == Query::Accounts) {
            return *id;
        }
    };
    world.handle(Event::Changed([AccountId::SYSTEM].into()));
    let query_id = next_count(&mut world);
    world.now = world.now + Duration::from_secs(30);
    world.wait();
    world.handle(Event::QueryResult { query_id, response: clients(A, 2) });

    let query_id = next_count(&mut world);
    let out = world.handle(Event::QueryResult { query_id, response: clients(A, 2) });
    assert!(published(&out).iter().any(|(subject, _)| subject == "$SYS.ACCOUNT.A.SERVER.CONNS"));
}

#[test]
fn publishes_client_advisories() {
    let mut world = World::new();
    let client = |end| ConnectionReport {
        client_type: "nats",
        mqtt_client: String::new(),
        tls: None,
        cid: 9,
        kind: ConnectionKind::Client,
        peer: "127.0.0.1:5".parse().unwrap(),
        start: Time::ZERO,
        last_activity: Time::ZERO,
        end,
        rtt: Duration::ZERO,
        pending_bytes: 0,
        in_msgs: 4,
        out_msgs: 5,
        in_bytes: 40,
        out_bytes: 50,
        stalls: 0,
        throttled: Duration::ZERO,
        timing: ringmesh_base::report::Timing::default(),
        subscriptions: 0,
        compression: "off",
        name: "n".into(),
        lang: String::new(),
        version: String::new(),
        authorized_user: "a".into(),
        account: "A".into(),
        account_display_name: String::new(),
        issuer: String::new(),
        tags: Vec::new(),
        is_tls_first: false,
        is_isolated: false,
        is_websocket: false,
        closed_subscriptions: None,
    };
    let end = Some(End { at: world.now, reason: CloseReason::Kicked.as_str() });
    let events = |change, end| ClientEvent { change, client: client(end) };
    let out = world.handle(Event::Clients(vec![
        events(ClientChange::Connected, None),
        events(ClientChange::Disconnected, end),
        events(ClientChange::Refused, end),
    ]));
    let messages = published(&out);
    let subjects: Vec<_> = messages.iter().map(|(subject, _)| subject.as_str()).collect();
    let refused = "$SYS.SERVER.NX.CLIENT.AUTH.ERR";
    assert_eq!(subjects, ["$SYS.ACCOUNT.A.CONNECT", "$SYS.ACCOUNT.A.DISCONNECT", refused]);
    assert_eq!(messages[0].1["client"]["user"], "a");
    assert!(messages[0].1.get("reason").is_none());
    assert_eq!(messages[1].1["reason"], "Kicked");
    assert_eq!(
        (&messages[1].1["sent"]["msgs"], &messages[1].1["received"]["bytes"]),
        (&json!(4), &json!(50))
    );
}

#[test]
fn serves_user_info_and_relays_tenant_requests() {
    let mut world = World::new();
    let out = world.publish(A, "$SYS.REQ.USER.INFO", "R", "{bad");
    let data = json!({"user": "a", "account": "A", "account_name": "A"});
    assert_eq!(published(&out)[0].1["data"], data);
    // A client's request about its account goes to all servers, this one among them.
    let out = world.publish(A, "$SYS.REQ.SERVER.PING.CONNZ", "R", r#"{"acc":"B"}"#);
    let [Action::Publish { account, subject, reply: Some(reply), body, .. }] = &out[..] else {
        panic!("one request is passed on: {out:?}")
    };
    assert_eq!((*account, &subject[..]), (AccountId::SYSTEM, &b"$SYS.REQ.ACCOUNT.A.CONNZ"[..]));
    assert_eq!(body, br#"{"acc":"B"}"#);
    let reply = String::from_utf8(reply.clone()).unwrap();
    for server in ["X", "Y"] {
        let response = format!(r#"{{"server":"{server}"}}"#);
        let out = world.publish(AccountId::SYSTEM, &reply, "", &response);
        let [Action::Publish { account, subject, .. }] = &out[..] else { panic!("{out:?}") };
        assert_eq!((*account, &subject[..]), (A, &b"R"[..]));
    }
    assert!(world.publish(AccountId::SYSTEM, "$SYS._INBOX.Dglu96W1.other", "", "{}").is_empty());
}

#[test]
fn sums_subscriptions_across_the_cluster() {
    let mut world = World::new();
    world.publish(AccountId::SYSTEM, "$SYS.SERVER.NY.STATSZ", "", "{}");
    let out = world.publish(AccountId::SYSTEM, "$SYS.DEBUG.SUBSCRIBERS", "R", "foo.bar workers");
    let [Action::Publish { subject, reply: Some(reply), body, .. }] = &out[..] else {
        panic!("{out:?}")
    };
    assert_eq!(&subject[..], b"$SYS.REQ.ACCOUNT.NSUBS");
    let reply = reply.clone();
    let body = String::from_utf8(body.clone()).unwrap();
    let total = |_| QueryResult::Body(Ok(json!({"total": 3})));
    assert_eq!(world.request("$SYS.REQ.ACCOUNT.NSUBS", &body, total), [json!(3)]);
    let reply = String::from_utf8(reply).unwrap();
    assert!(world.publish(AccountId::SYSTEM, &reply, "", "3").is_empty());
    let out = world.publish(AccountId::SYSTEM, &reply, "", "4");
    assert_eq!(published(&out), [("R".to_owned(), json!(7))]);
}

#[test]
fn serves_kick_ldm_and_reload() {
    let mut world = World::new();
    let done = |query| match query {
        Query::Client { cid: 9, command: ClientCommand::Kick } | Query::Reload => {
            QueryResult::Done(Ok(()))
        }
        Query::Client { .. } => QueryResult::Done(Err("no such client id".into())),
        _ => panic!("unexpected {query:?}"),
    };
    let found = world.request("$SYS.REQ.SERVER.NX.KICK", r#"{"cid":9}"#, done);
    assert!(found[0].get("error").is_none() && found[0]["server"]["id"] == "NX");
    let found = world.request("$SYS.REQ.SERVER.NX.LDM", r#"{"cid":8}"#, done);
    assert_eq!(found[0]["error"], json!({"code": 500, "description": "no such client id"}));
    let found = world.request("$SYS.REQ.SERVER.NX.LDM", "{}", done);
    assert_eq!(found[0]["error"], json!({"code": 500, "description": "no such client id"}));
    for unreadable in ["{bad", ""] {
        assert!(world.request("$SYS.REQ.SERVER.NX.KICK", unreadable, done).is_empty());
    }
    assert_eq!(world.request("$SYS.REQ.SERVER.NX.RELOAD", "", done).len(), 1);
}

#[test]
fn publishes_shutdown_events() {
    let mut world = World::new();
    for (event, subject) in [(Event::LameDuck, "LAMEDUCK"), (Event::Shutdown, "SHUTDOWN")] {
        let messages = published(&world.handle(event));
        assert_eq!(messages[0].0, format!("$SYS.SERVER.NX.{subject}"));
        assert_eq!(messages[0].1["name"], "X");
    }
}

#[test]
fn a_refusal_names_its_bound() {
    let body = json!({"user": "x".repeat(50_000)}).to_string();
    for (account, subject, bound) in [
        (A, "$SYS.REQ.ACCOUNT.PING.CONNZ", Bound::Relays),
        (AccountId::SYSTEM, "$SYS.REQ.ACCOUNT.A.CONNZ", Bound::Queries),
    ] {
        let mut world = World::new();
        let mut outputs = (0..200).map(|_| world.publish(account, subject, "R", &body));
        let out = outputs.find(|out| matches!(out[..], [Action::Overflow(_, A), _])).unwrap();
        assert!(matches!(out[1], Action::Publish { account: to, .. } if to == account));
        let error = &published(&out)[0].1["error"];
        assert_eq!(error["code"], 429);
        assert!(error["description"].as_str().unwrap().contains(bound.name()));
    }
}

#[test]
fn request_flood_starts_bounded_queries() {
    let mut world = World::new();
    let mut submitted = 0;
    for number in 0..10_000 {
        let z = ["VARZ", "CONNZ", "STATSZ", "ACCOUNTZ"][number % 4];
        let subject = format!("$SYS.REQ.SERVER.PING.{z}");
        submitted += queries(&world.publish(AccountId::SYSTEM, &subject, "R", "{}")).len();
    }
    assert!(submitted < 20, "{submitted} questions at one time");
}

#[test]
fn arbitrary_input_does_not_panic() {
    let mut random = fastrand::Rng::with_seed(3);
    let mut world = World::new();
    let subscribed = world.subscribed.clone();
    for _ in 0..20_000 {
        let (id, account, filter, _) = random.choice(&subscribed).unwrap().clone();
        let some: Vec<u8> = (0..random.usize(..40)).map(|_| random.u8(..)).collect();
        let bodies = ["{}", "", "{\"cid\":1}", "[[", "{\"limit\":-1,\"offset\":99}", "\u{0}"];
        let body = if random.bool() { some.clone() } else { random.choice(bodies).unwrap().into() };
        let subject = if random.bool() { filter.into_bytes() } else { some };
        let delivered = Delivered {
            subscription: InternalId::System(if random.u8(..10) == 0 {
                random.u32(..)
            } else {
                id
            }),
            account,
            subject: subject.into(),
            reply: random.bool().then(|| b"R".as_slice().into()),
            header_len: if random.u8(..10) == 0 { random.u32(..) } else { 0 },
            body: body.into(),
            requester: random.bool().then(Box::default),
            principal: ringmesh_auth::permissions::Principal::User,
            traced: None,
        };
        let out = world.handle(Event::Deliveries(vec![delivered]));
        for (query_id, _) in queries(&out) {
            let response = match random.u8(..4) {
                0 => statistics(Query::Statistics),
                1 => clients(A, random.u64(..3)),
                2 => QueryResult::Body(Ok(json!({"total": "many"}))),
                _ => QueryResult::Nothing,
            };
            world.handle(Event::QueryResult { query_id, response });
        }
        if random.u8(..20) == 0 {
            world.wait();
        }
    }
}
