//! Handles the messages that arrive on the server's system subscriptions: requests from clients and
//! tools, and the heartbeats and responses of other servers.
//!
//! Each subscription has a `Topic`, which selects the handler. Most requests take two steps,
//! because the data is elsewhere. For example, on `$SYS.REQ.SERVER.PING.CONNZ`, `on_request` checks
//! that the request's filter selects this server, and starts a query for the `/connz` report. The
//! query's `Purpose` holds the reply subject. When the report arrives, `on_query_result` wraps it
//! in an envelope and publishes it.
//!
//! Tenants can ask about their own account. Such a request is relayed to all servers.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::AccountId;
use ringmesh_base::memory::Bound;
use ringmesh_base::report::AccountReport;
use ringmesh_base::system::ClientCommand;
use ringmesh_monitor::{Body, Refused};
use ringmesh_proto::headers;
use ringmesh_ring::{Time, WallTime};
use ringmesh_routing::router::{Delivered, InternalId};
use serde::Serialize;
use serde_json::{Value, json};

use super::event::{Action, ClaimsRequest, Query, QueryResult};
use super::pending::{Arrival, RelayRequest};
use super::queries::{EncodedReply, Purpose};
use super::remote_counts::Advisory;
use super::request::{
    self, ApiError, ClientRequest, Content, CountRequest, Envelope, Filter, Identity, UserInfo,
    json,
};
use super::state::{Events, is_token, publication, publish};
use super::topic::{self, ACCOUNT_TOKEN, AccountTopic, INBOX_TOKEN, SERVER_TOKEN, Topic};

/// The status of a malformed request.
const BAD_REQUEST: u16 = 400;
/// The status of a request for which a queue has no room.
const TOO_MANY_REQUESTS: u16 = 429;
/// The status of a request that cannot be served.
pub(super) const INTERNAL_ERROR: u16 = 500;

impl Events {
    /// Dispatches a message by its subscription's topic.
    pub(super) fn on_delivery(&mut self, now: Time, message: &Delivered, out: &mut Vec<Action>) {
        let InternalId::System(number) = message.subscription else { return };
        let Some(topic) = self.topics.get(number as usize).copied() else { return };
        match topic {
            Topic::PeerAlive | Topic::PeerShutdown => self.on_peer(now, topic, message, out),
            Topic::PeerCount => self.on_peer_count(now, message, out),
            Topic::PeerLeaf => {
                let account = topic::token(&message.subject, topic::EVENT_ACCOUNT_TOKEN);
                out.extend(account.map(|name| Action::LoadAccount(name.to_owned())));
            }
            Topic::Inbox => self.on_inbox(now, message, out),
            Topic::UserInfo => self.respond_user_info(now, message, out),
            Topic::OwnConnections => self.relay_request("CONNZ", now, message, out),
            Topic::OwnStats => self.relay_request("STATZ", now, message, out),
            Topic::Claims(topic) => self.on_claims_request(topic, message, out),
            Topic::Client(command) => self.on_client_request(command, message, out),
            Topic::Reload => {
                self.submit(None, Query::Reload, Purpose::Done(EncodedReply::of(message)), out);
            }
            Topic::Identity
            | Topic::Statistics
            | Topic::Body(_)
            | Topic::Nothing
            | Topic::Unsupported(_)
            | Topic::Account(_)
            | Topic::AccountStats
            | Topic::Subscribers
            | Topic::AllSubscribers => self.on_request(now, topic, message, out),
        }
    }

    fn on_peer(&mut self, now: Time, topic: Topic, message: &Delivered, out: &mut Vec<Action>) {
        let id = topic::token(&message.subject, SERVER_TOKEN);
        let Some(id) = id.filter(|id| *id != self.stamper.server.id) else { return };
        if topic == Topic::PeerShutdown {
            self.remove_peer(id);
            out.push(Action::PeerShutdown { id: id.to_owned() });
        } else if self.peers.record_heartbeat(id, now) {
            // The peer is new. Send our heartbeat and connection counts early, because it needs the
            // counts to enforce account limits. The counts also announce our leaf nodes again.
            self.announced_leafs.clear();
            self.advance_heartbeat(now);
            self.advance_counts(now);
        }
    }

    fn on_peer_count(&mut self, now: Time, message: &Delivered, out: &mut Vec<Action>) {
        let payload = headers::strip(&message.body, message.header_len);
        let Ok(advisory) = serde_json::from_slice::<Advisory>(payload) else { return };
        if advisory.server.id != self.stamper.server.id {
            let exceeded = self.remote_counts.record(&self.accounts, advisory, now);
            out.extend(exceeded.map(Action::CloseExcess));
        }
    }

    /// Handles a response on the server's inbox. It answers the account resolver's request for
    /// JWTs, a request that `relay_request` has relayed, or a count of `count_everywhere`.
    fn on_inbox(&mut self, now: Time, message: &Delivered, out: &mut Vec<Action>) {
        let Some(name) = topic::token(&message.subject, INBOX_TOKEN) else { return };
        let payload = headers::strip(&message.body, message.header_len);
        if let Some(resolver_sync) = &mut self.resolver_sync
            && let Some(link) = resolver_sync.link_of(name)
        {
            return resolver_sync.on_response(now, link, payload);
        }
        match self.pending.on_response(name, payload, now, out) {
            Arrival::Relay(account, subject) => {
                let body = (message.header_len, message.body.to_vec());
                out.push(publication(Principal::Response, account, &subject, body));
            }
            Arrival::Sum(reply, sum) => publish(&reply, sum.to_string().into_bytes(), out),
            Arrival::Nothing => {}
        }
    }

    /// Responds to `$SYS.REQ.USER.INFO`.
    fn respond_user_info(&mut self, now: Time, message: &Delivered, out: &mut Vec<Action>) {
        let (Some(requester), Some(reply)) = (&message.requester, &message.reply) else { return };
        let accounts = Arc::clone(&self.accounts);
        let account = accounts.name(message.account);
        let permissions = requester.permissions.as_deref().map(Into::into);
        let account_name = accounts.title(message.account);
        let user = &requester.user;
        let user_name = &requester.display_name;
        // Clients decode `expires` as a signed integer, so it is capped at `i64::MAX`.
        let wall = self.stamper.clocks.wall.unix_nanos();
        let remaining = |at: WallTime| at.unix_nanos().saturating_sub(wall).min(u64::MAX >> 1);
        let expires = requester.expires_at.map(remaining);
        let data = UserInfo { user, account, account_name, user_name, permissions, expires };
        let content = Content::Data { data };
        let body = json(&Envelope { server: self.stamper.stamp(now), content });
        out.push(publication(Principal::Response, message.account, reply, (0, body)));
    }

    /// Relays a tenant's request about its own account to all servers.
    fn relay_request(&mut self, what: &str, now: Time, message: &Delivered, out: &mut Vec<Action>) {
        // Only a local client has a `requester`. A remote client's request is relayed by its own
        // server.
        let (Some(_), Some(reply)) = (&message.requester, &message.reply) else { return };
        let account = self.accounts.name(message.account);
        if !is_token(account) {
            return;
        }
        let body_len = message.body.len();
        if body_len > request::OPTIONS_BYTES_MAX {
            let error =
                ApiError { code: BAD_REQUEST, description: request::OPTIONS_TOO_LONG.into() };
            return self.refuse(message.account, reply, error, out);
        }
        let subject = format!("$SYS.REQ.ACCOUNT.{account}.{what}");
        let name = self.event_id();
        let publish = Action::Publish {
            principal: Principal::Server,
            account: AccountId::SYSTEM,
            subject: subject.into_bytes(),
            reply: Some(self.inbox(&name)),
            header_len: message.header_len,
            body: message.body.to_vec(),
        };
        let request =
            RelayRequest { name, reply: reply.clone(), publish, body_len, arrived_at: now };
        if !self.pending.relay(message.account, request, out) {
            out.push(Action::Overflow(Bound::Relays, message.account));
            self.refuse(message.account, reply, overflow_error(Bound::Relays), out);
        }
    }

    /// Starts or queues the query for a request about `account`, or about the server for `None`.
    /// Refuses the request if there is no room.
    pub(super) fn submit(
        &mut self,
        account: Option<&str>,
        query: Query,
        purpose: Purpose,
        out: &mut Vec<Action>,
    ) {
        // A server that looks up or synchronizes JWTs would take an error for a JWT.
        let expects_jwt = matches!(
            query,
            Query::Claims(ClaimsRequest::Lookup { .. } | ClaimsRequest::Pack { .. })
        );
        if let Err(purpose) = self.queries.submit(account.unwrap_or_default(), query, purpose, out)
        {
            let account = account.and_then(|name| self.accounts.find_present(name));
            out.push(Action::Overflow(Bound::Queries, account.unwrap_or(AccountId::SYSTEM)));
            if let Some(reply) = purpose.reply().filter(|_| !expects_jwt) {
                self.refuse(AccountId::SYSTEM, reply, overflow_error(Bound::Queries), out);
            }
        }
    }

    /// Responds in `account` to a request that is not served.
    fn refuse(&mut self, account: AccountId, reply: &[u8], error: ApiError, out: &mut Vec<Action>) {
        let server = self.stamper.stamp(self.stamper.clocks.now);
        let body = json(&Envelope { server, content: Content::<()>::Error { error } });
        out.push(publication(Principal::Response, account, reply, (0, body)));
    }

    pub(super) fn inbox(&self, name: &str) -> Vec<u8> {
        let mut inbox = topic::inbox(&self.stamper.server.name).into_bytes();
        inbox.extend_from_slice(name.as_bytes());
        inbox
    }

    /// Handles KICK and LDM. Malformed requests get no response.
    fn on_client_request(
        &mut self,
        command: ClientCommand,
        message: &Delivered,
        out: &mut Vec<Action>,
    ) {
        let parsed = request::options(message).ok().filter(|options| !options.is_null());
        if let Some(ClientRequest { cid }) = parsed.and_then(|options| request::read(&options).ok())
        {
            let query = Query::Client { cid, command };
            self.submit(None, query, Purpose::Done(EncodedReply::of(message)), out);
        }
    }

    /// Handles a request, unless its filter excludes this server.
    fn on_request(&mut self, now: Time, topic: Topic, message: &Delivered, out: &mut Vec<Action>) {
        let Some(reply) = message.reply.as_deref() else { return };
        let server = &self.stamper.server;
        if topic == Topic::Identity {
            let identity = Identity { name: &server.name, host: &server.host, id: &server.id };
            return publish(reply, json(&identity), out);
        }
        if topic == Topic::AllSubscribers {
            return self.count_everywhere(now, message, reply, out);
        }
        let parsed = request::options(message);
        let filtered = parsed.and_then(|options| Ok((request::read::<Filter>(&options)?, options)));
        match filtered {
            Ok((filter, _)) if !filter.matches(&self.stamper.server) => {}
            Ok((_, options)) => {
                if let Err(text) = self.start_query(now, topic, message, options, out) {
                    self.respond_error(now, reply, BAD_REQUEST, text, out);
                }
            }
            Err(text) => self.respond_error(now, reply, BAD_REQUEST, text, out),
        }
    }

    /// Starts the query that answers a request, or answers at once if no query is needed. An `Err`
    /// is the text of a "bad request" response.
    fn start_query(
        &mut self,
        now: Time,
        topic: Topic,
        message: &Delivered,
        options: Value,
        out: &mut Vec<Action>,
    ) -> Result<(), String> {
        let Some(reply) = EncodedReply::of(message) else { return Ok(()) };
        match topic {
            Topic::Statistics => {
                self.submit(None, Query::Statistics, Purpose::Statistics(reply.subject), out);
            }
            Topic::Body(body) => self.query_monitor(None, body, options, reply, out),
            Topic::Nothing => {
                self.respond_encoded(now, &reply, &BTreeMap::<&str, &str>::new(), out)
            }
            Topic::Unsupported(what) => return Err(format!("{what} is not supported")),
            Topic::AccountStats => self.query_stats(None, options, reply, out),
            Topic::Subscribers => self.count_here(&request::read(&options)?, &reply.subject, out),
            Topic::Account(topic) => {
                let name = topic::token(&message.subject, ACCOUNT_TOKEN).unwrap_or_default();
                self.query_account(topic, name, reply, options, out);
            }
            Topic::Identity
            | Topic::AllSubscribers
            | Topic::Reload
            | Topic::Claims(_)
            | Topic::Client(_)
            | Topic::PeerAlive
            | Topic::PeerShutdown
            | Topic::PeerCount
            | Topic::PeerLeaf
            | Topic::Inbox
            | Topic::UserInfo
            | Topic::OwnConnections
            | Topic::OwnStats => {}
        }
        Ok(())
    }

    fn query_monitor(
        &mut self,
        account: Option<&str>,
        body: Body,
        options: Value,
        reply: EncodedReply,
        out: &mut Vec<Action>,
    ) {
        self.submit(account, Query::Body { body, options }, Purpose::Data(reply), out);
    }

    fn query_stats(
        &mut self,
        account: Option<&str>,
        options: Value,
        reply: EncodedReply,
        out: &mut Vec<Action>,
    ) {
        let query = Query::Body { body: Body::Accstatz, options };
        self.submit(account, query, Purpose::AccountStats(reply), out);
    }

    /// Starts a query about one account, which may not exist.
    fn query_account(
        &mut self,
        topic: AccountTopic,
        name: &str,
        reply: EncodedReply,
        mut options: Value,
        out: &mut Vec<Action>,
    ) {
        let found = self.accounts.find_present(name);
        match (topic, found) {
            (AccountTopic::Connections, _) => {
                options["acc"] = name.into();
                self.query_monitor(Some(name), Body::Connz, options, reply, out);
            }
            (AccountTopic::Subscriptions, _) => {
                options["account"] = name.into();
                options["subscriptions"] = true.into();
                self.query_monitor(Some(name), Body::Subsz, options, reply, out);
            }
            (AccountTopic::Leafs, _) => {
                options["account"] = name.into();
                self.query_monitor(Some(name), Body::Leafz, options, reply, out);
            }
            (AccountTopic::JetStream, _) => {
                options["account"] = name.into();
                let purpose = Purpose::AccountJetStream { reply, name: name.into() };
                self.submit(Some(name), Query::Body { body: Body::Jsz, options }, purpose, out);
            }
            (AccountTopic::Info, _) => {
                options["account"] = name.into();
                let query = Query::Body { body: Body::Accountz, options };
                self.submit(Some(name), query, Purpose::AccountDetail(reply), out);
            }
            (AccountTopic::Stats, _) => {
                options["accounts"] = vec![name].into();
                self.query_stats(Some(name), options, reply, out);
            }
            (AccountTopic::Count, Some(account)) => {
                let purpose = Purpose::Count { reply: reply.subject, account };
                self.submit(Some(name), Query::Accounts, purpose, out);
            }
            (AccountTopic::Count, None) => {}
        }
    }

    /// Counts the local subscriptions that match a subject.
    fn count_here(&mut self, counted: &CountRequest, reply: &[u8], out: &mut Vec<Action>) {
        if self.accounts.find_present(&counted.acc).is_none() {
            return;
        }
        let CountRequest { acc, subject, .. } = counted;
        // Only `total` is needed, and a limit of 0 would select the default page size.
        let options = json!({ "account": acc, "test": subject, "subscriptions": true, "limit": 1 });
        let query = Query::Body { body: Body::Subsz, options };
        self.submit(None, query, Purpose::Subscribers(reply.into()), out);
    }

    /// Counts matching system account subscriptions across the cluster. The payload is a subject
    /// and an optional queue group.
    ///
    /// Every server, including this one, is asked for its own count. `on_inbox` responds with the
    /// sum.
    fn count_everywhere(
        &mut self,
        now: Time,
        message: &Delivered,
        reply: &[u8],
        out: &mut Vec<Action>,
    ) {
        let payload = headers::strip(&message.body, message.header_len);
        let Ok(text) = std::str::from_utf8(payload) else { return };
        let mut words = text.split_ascii_whitespace();
        let mut word = || words.next().unwrap_or_default().to_owned();
        let acc = self.accounts.name(AccountId::SYSTEM).to_owned();
        let counted = CountRequest { acc, subject: word(), queue: word() };
        let name = self.event_id();
        if self.pending.register_sum(&name, reply, self.peers.len() + 1, now) {
            out.push(Action::Publish {
                principal: Principal::Server,
                account: AccountId::SYSTEM,
                subject: b"$SYS.REQ.ACCOUNT.NSUBS".to_vec(),
                reply: Some(self.inbox(&name)),
                header_len: 0,
                body: json(&counted),
            });
        } else {
            out.push(Action::Overflow(Bound::Relays, AccountId::SYSTEM));
            self.refuse(AccountId::SYSTEM, reply, overflow_error(Bound::Relays), out);
        }
    }

    /// Responds to the request, or publishes the event, for which a query was started.
    pub(super) fn on_query_result(
        &mut self,
        now: Time,
        purpose: Purpose,
        response: QueryResult,
        out: &mut Vec<Action>,
    ) {
        match (purpose, response) {
            (Purpose::ResolverMerge, _) => self.on_merged(out),
            (Purpose::Heartbeat, QueryResult::Statistics(statistics)) => {
                self.publish_statsz(now, *statistics, None, out);
            }
            (Purpose::Statistics(reply), QueryResult::Statistics(statistics)) => {
                self.publish_statsz(now, *statistics, Some(reply), out);
            }
            (Purpose::Counts { accounts, all }, QueryResult::Accounts(reports)) => {
                self.publish_counts(now, accounts, all, &reports, out);
            }
            (Purpose::Count { reply, account }, QueryResult::Accounts(reports)) => {
                let report = AccountReport::find(&reports, account);
                if report.clients > 0 {
                    let id = self.event_id();
                    publish(&reply, self.count_of(now, &report, id), out);
                }
            }
            (Purpose::Subscribers(reply), QueryResult::Body(body)) => {
                let total = body.ok().and_then(|body| body.get("total").and_then(Value::as_u64));
                publish(&reply, total.unwrap_or(0).to_string().into_bytes(), out);
            }
            (Purpose::Data(reply), QueryResult::Body(Ok(data))) => {
                self.respond_encoded(now, &reply, &data, out)
            }
            (Purpose::AccountStats(reply), QueryResult::Body(Ok(stats))) => {
                // Only servers with statistics for the account respond.
                if stats["account_statz"].as_array().is_some_and(|all| !all.is_empty()) {
                    self.respond_encoded(now, &reply, &stats, out);
                }
            }
            (Purpose::AccountDetail(reply), QueryResult::Body(Ok(list))) => {
                self.respond_encoded(now, &reply, &list.get("account_detail"), out);
            }
            (Purpose::AccountJetStream { reply, name }, QueryResult::Body(Ok(jsz))) => {
                self.respond_account_jsz(now, &reply, &name, &jsz, out);
            }
            (
                Purpose::Data(reply)
                | Purpose::AccountJetStream { reply, .. }
                | Purpose::AccountStats(reply)
                | Purpose::AccountDetail(reply),
                QueryResult::Body(Err(refused)),
            ) if refused != Refused::NotLeader => {
                self.respond_error(now, &reply.subject, refused.status(), refused.to_string(), out);
            }
            (Purpose::Done(Some(reply)), QueryResult::Done(done)) => {
                self.respond_done(now, &reply, done, out);
            }
            (Purpose::ResolverSync(link), QueryResult::Claims(response)) => {
                self.send_digest(link, response, out)
            }
            (Purpose::Claims(Some(reply)), QueryResult::Claims(response)) => {
                self.respond_claims(now, &reply, response, out);
            }
            // We ignore a result that does not fit its purpose, and a refusal of a request that
            // only the leader answers.
            (
                _,
                QueryResult::Statistics(_)
                | QueryResult::Accounts(_)
                | QueryResult::Body(_)
                | QueryResult::Done(_)
                | QueryResult::Claims(_)
                | QueryResult::Nothing,
            ) => {}
        }
    }

    /// Responds with the only account in a `/jsz` response.
    fn respond_account_jsz(
        &mut self,
        now: Time,
        reply: &EncodedReply,
        name: &str,
        jsz: &Value,
        out: &mut Vec<Action>,
    ) {
        let text = match jsz["account_details"].get(0) {
            Some(detail) => return self.respond_encoded(now, reply, detail, out),
            None if jsz["disabled"] == true => "jetstream not enabled".into(),
            None if self.accounts.find_present(name).is_none() => {
                format!("account {name:?} not found")
            }
            None => format!("account {name:?} not jetstream enabled"),
        };
        self.respond_error(now, &reply.subject, INTERNAL_ERROR, text, out);
    }

    /// Responds with the outcome of a command.
    fn respond_done(
        &mut self,
        now: Time,
        reply: &EncodedReply,
        done: Result<(), String>,
        out: &mut Vec<Action>,
    ) {
        let server = self.stamper.stamp(now);
        match done {
            Ok(()) => {
                let envelope = Envelope { server, content: Content::<()>::Done {} };
                publish_encoded(reply, json(&envelope), out);
            }
            Err(description) => {
                let error = ApiError { code: INTERNAL_ERROR, description };
                let envelope = Envelope { server, content: Content::<()>::Error { error } };
                publish(&reply.subject, json(&envelope), out);
            }
        }
    }

    /// Publishes a success response.
    pub(super) fn respond(
        &mut self,
        now: Time,
        reply: &[u8],
        data: &impl Serialize,
        out: &mut Vec<Action>,
    ) {
        let content = Content::Data { data };
        publish(reply, json(&Envelope { server: self.stamper.stamp(now), content }), out);
    }

    /// Publishes monitoring data in the requested encoding.
    fn respond_encoded(
        &mut self,
        now: Time,
        reply: &EncodedReply,
        data: &impl Serialize,
        out: &mut Vec<Action>,
    ) {
        let content = Content::Data { data };
        publish_encoded(reply, json(&Envelope { server: self.stamper.stamp(now), content }), out);
    }

    pub(super) fn respond_error(
        &mut self,
        now: Time,
        reply: &[u8],
        code: u16,
        description: String,
        out: &mut Vec<Action>,
    ) {
        let error = ApiError { code, description };
        let content: Content<()> = if code == BAD_REQUEST {
            Content::Error { error }
        } else {
            Content::Refused { data: (), error }
        };
        publish(reply, json(&Envelope { server: self.stamper.stamp(now), content }), out);
    }
}

fn overflow_error(bound: Bound) -> ApiError {
    let description = format!("the limit on {} is reached", bound.name());
    ApiError { code: TOO_MANY_REQUESTS, description }
}

fn publish_encoded(reply: &EncodedReply, payload: Vec<u8>, out: &mut Vec<Action>) {
    let body = reply.encoding.encode(payload);
    out.push(publication(Principal::Response, AccountId::SYSTEM, &reply.subject, body));
}
