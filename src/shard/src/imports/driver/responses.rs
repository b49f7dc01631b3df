//! Subscribes to the responses of imported services, and forwards them to their requesters.
//!
//! Say account B sends a request with the reply subject `_INBOX.1` to a service of account A.
//! `expect_response` records the request, and returns the reply subject that the service will see,
//! `_R_.<shard>.<request>`. This shard has an internal subscription to `_R_.<shard>.>` in A. When
//! the response arrives there, `forward_response` publishes it to `_INBOX.1` in B.
//!
//! A JetStream pull request gets a subscription of its own, which ends when the requester
//! unsubscribes from its inbox. That is how the consumer learns to stop delivering; see
//! `imports::pulls`.

use ringmesh_auth::account::Accounts;
use ringmesh_auth::account::imports::ResponsePolicy;
use ringmesh_auth::permissions::namespace::{JETSTREAM_REPLY_MARK, is_jetstream_reply};
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::memory::Bound;
use ringmesh_base::subject::{Subject, SubjectBuf};
use ringmesh_base::work;
use ringmesh_conn::Timer;
use ringmesh_routing::router::{Delivered, InterestKey, InternalId, Message, Origin};

use crate::NO_CONNECTION;
use crate::drivers::{Pipeline, Subscriptions};
use crate::imports::latency::{self, is_tracked};
use crate::imports::latency_metric::Status;
use crate::imports::pulls;
use crate::imports::responses::{self, Destination, ImportedRequest, Name, name_of};
use crate::imports::rules::ImportRules;

impl Pipeline<'_> {
    /// Registers a request for `subject` of a service. Returns its reply subject in that account.
    pub(super) fn expect_service_response(
        &mut self,
        (exporter, subject): (AccountId, &Subject),
        payload: &[u8],
        responses: ResponsePolicy,
        request: ImportedRequest,
    ) -> SubjectBuf {
        if pulls::is_pull(exporter, subject, payload) {
            return self.expect_pulled_messages(exporter, responses, request);
        }
        if is_jetstream_reply(&request.reply) {
            let reply = self.expect_response(exporter, responses, request);
            return SubjectBuf::new([reply.as_bytes(), b".", JETSTREAM_REPLY_MARK].concat())
                .expect("a generated reply subject is short");
        }
        let Some(batch) = ringmesh_base::api::fast_batch_tokens(&request.reply).map(<[u8]>::to_vec)
        else {
            return self.expect_response(exporter, responses, request);
        };
        // Most messages of a fast batch publish get no response, so they stay pending until newer
        // requests evict them. Do not record the client, or it would get "no responders" for each
        // eviction. The stream reads the batch's description from the last tokens of the reply
        // subject, so we copy those tokens to the new reply subject.
        let request = ImportedRequest { client: None, ..request };
        let reply = self.expect_response(exporter, responses, request);
        SubjectBuf::new([reply.as_bytes(), &batch].concat()).unwrap_or(reply)
    }

    /// Registers a pull request, and returns its reply subject in the exporting account.
    ///
    /// A client repeats its pulls on the same inbox. Those pulls share one pending request, or each
    /// pull would add another subscription to the exporter's whole cluster.
    fn expect_pulled_messages(
        &mut self,
        exporter: AccountId,
        responses: ResponsePolicy,
        request: ImportedRequest,
    ) -> SubjectBuf {
        if let Some(name) =
            self.routing.imports.responses.renew_pull(exporter, responses, &request, self.cx.now)
        {
            return self.routing.imports.responses.pull_reply_subject(name);
        }
        let account = request.account;
        let inbox: Box<[u8]> = request.reply.as_bytes().into();
        let name = self.register_request(exporter, responses, request);
        let reply = self.routing.imports.responses.pull_reply_subject(name);
        // Subscribe in the exporting account only if the requester listens on its inbox. Otherwise
        // the consumer would see interest, and deliver messages that nobody receives.
        if self.routing.router.has_interest(account, &inbox) {
            let key = InterestKey::plain(exporter, &reply).expect("names are alphanumeric");
            self.subscriptions().announce(key, 1);
            let id = self.subscriptions().subscribe_internal(InternalId::ImportResponses, key);
            let pull = pulls::Key { account, reply: inbox, name };
            if let Some(at) = self.routing.imports.responses.pulls.insert(pull, id, self.cx.now) {
                self.conns.timers.schedule(at, NO_CONNECTION, Timer::ImportedPulls);
            }
        }
        reply
    }

    /// Registers a request and returns its reply subject in the responding account.
    pub(crate) fn expect_response(
        &mut self,
        from: AccountId,
        responses: ResponsePolicy,
        request: ImportedRequest,
    ) -> SubjectBuf {
        let name = self.register_request(from, responses, request);
        self.routing.imports.responses.reply_subject(name)
    }

    /// Removes a request without responders, identified by its generated reply subject.
    pub(crate) fn cancel_request(&mut self, reply: &[u8]) -> Option<ImportedRequest> {
        let name = name_of(reply)?;
        let exporter = self.routing.imports.responses.responder_of(name)?;
        if let Some(finished) = self
            .routing
            .imports
            .latency
            .finish(latency::Key { exporter, name }, Status::NoResponders)
        {
            self.publish_metric(finished);
        }
        let request = self.routing.imports.responses.end(name);
        self.subscriptions().unsubscribe_ended_pulls();
        request
    }

    /// Records a request whose response will come `from` that account, and returns the request's
    /// token in the reply subject.
    ///
    /// This may evict older requests. Their clients get "no responders", if they have asked for
    /// such statuses.
    fn register_request(
        &mut self,
        from: AccountId,
        policy: ResponsePolicy,
        request: ImportedRequest,
    ) -> Name {
        if let Some(subject) =
            self.routing.imports.responses.first_subscription(from, &mut self.cx.secrets)
        {
            let key = InterestKey::plain(from, &subject).expect("names are alphanumeric");
            self.subscriptions().announce(key, 1);
            let id = self.subscriptions().subscribe_internal(InternalId::ImportResponses, key);
            self.routing.imports.responses.subscriptions.insert(from, id);
        }
        let requester = request.client.filter(|slot| self.conns.wants_no_responders(*slot));
        let requester = requester.map(|slot| self.conns.links.token(slot));
        let pending = &mut self.routing.imports.responses;
        let importer = request.account;
        let memory =
            || self.cx.shared.pools.join(importer, Bound::ServiceRequests, self.cx.options.memory);
        let evicted = pending.make_room(importer, self.cx.now);
        let name = pending.register(
            (from, policy),
            request,
            requester,
            self.cx.now,
            &mut self.cx.secrets,
            memory,
        );
        for (client, ImportedRequest { account, subject, reply, .. }) in evicted {
            self.telemetry.note_overflow(self.cx, Bound::ServiceRequests, account);
            if let Some(client) = client.filter(|client| self.conns.links.is_live(*client)) {
                self.responder().send_no_responders(
                    ConnSlot::of(client),
                    account,
                    &reply,
                    &subject,
                );
            }
        }
        self.subscriptions().unsubscribe_ended_pulls();
        name
    }

    /// Forwards a response to the requester's account.
    pub(crate) fn forward_response(&mut self, response: &Delivered) {
        // Forwarding one response can trigger another forwarding. Drop the response if they nest so
        // deeply that the stack could overflow.
        if !self.routing.imports.responses.begin_forwarding() {
            return;
        }
        let destination = self.routing.imports.responses.on_response(
            (response.account, &response.subject),
            response.body.is_empty(),
            self.cx.now,
            |request| ImportRules::of(&self.cx.options).is_still_imported(request),
        );
        self.subscriptions().unsubscribe_ended_pulls();
        if let Some(destination) = destination {
            self.publish_response(response, destination);
        }
        self.routing.imports.responses.end_forwarding();
    }

    fn publish_response(&mut self, response: &Delivered, destination: Destination) {
        let Destination { name, account, reply } = destination;
        let next_reply = self.reply_subject_for_response(response, account);
        let body = [&response.body[..], b"\r\n"].concat();
        self.publish_internal(&Message {
            account,
            subject: &reply,
            reply: next_reply.as_deref(),
            header_len: Some(response.header_len).filter(|len| *len > 0),
            body: &body,
            block: None,
            origin: Origin::Internal,
            principal: responses::principal_of(response.principal, account, &reply),
            traced: None,
        });
        if account != response.account {
            // Do not let the requester's leaf node slow the responder. The requester decides how
            // much is sent, and the responder serves other accounts too, so one tenant with a slow
            // leaf node could stop the service for all. The server's memory limit bounds that link
            // instead.
            self.routing.router.load.forget_leafs(account, &self.conns.links);
        }
        if is_tracked(&response.subject)
            && let Some(finished) = self
                .routing
                .imports
                .latency
                .on_response(latency::Key { exporter: response.account, name }, self.cx.now)
        {
            self.publish_metric(finished);
        }
    }

    /// Maps the reply subject of a response, so that the requester can reply to it.
    fn reply_subject_for_response(
        &mut self,
        response: &Delivered,
        requester: AccountId,
    ) -> Option<SubjectBuf> {
        let next_reply = responses::next_reply(response)?;
        // JetStream acknowledgement subjects pass unchanged.
        if next_reply.starts_with(b"$JS.ACK.") {
            return Some(next_reply.into());
        }
        let account = response.account;
        let subject = SubjectBuf::new(&*response.subject).ok()?;
        let request = ImportedRequest { account, subject, reply: next_reply.into(), client: None };
        Some(self.expect_response(requester, ResponsePolicy::default(), request))
    }
}

impl Subscriptions<'_> {
    /// Called when a subscription has been removed. Ends the pulls whose inbox now has no
    /// subscriber.
    #[inline]
    pub(crate) fn end_abandoned_pulls(&mut self, removed: InterestKey<'_>) {
        let pulls = &self.routing.imports.responses.pulls;
        if !pulls.is_empty() {
            let keys = pulls.affected_by(removed.account, removed.subject.as_bytes());
            self.flow.budget.spend(keys.len() as u64 * work::MESSAGE);
            self.check_pulls(keys);
        }
    }

    /// Ends the requests from and to the accounts that were active `before`, and no longer are.
    pub(crate) fn end_requests_of_removed_accounts(&mut self, before: &Accounts) {
        let now = &self.cx.options.accounts;
        let has_left = |account| before.is_active(account) && !now.is_active(account);
        for id in self.routing.imports.responses.remove_accounts(has_left) {
            self.unsubscribe_internal(id);
        }
        self.unsubscribe_ended_pulls();
    }

    /// Runs `check_pulls` on the next batch of pulls, and schedules the following batch.
    pub(crate) fn sweep_pulls(&mut self) {
        let (batch, next) = self.routing.imports.responses.pulls.begin_sweep();
        self.check_pulls(batch);
        if let Some(at) = self.routing.imports.responses.pulls.end_sweep(next, self.cx.now) {
            self.conns.timers.schedule(at, NO_CONNECTION, Timer::ImportedPulls);
        }
    }

    /// Ends each of these pulls that is no longer pending, or whose inbox has no subscriber.
    fn check_pulls(&mut self, keys: Vec<pulls::Key>) {
        for pulls::Key { account, reply, name } in keys {
            if !self.routing.imports.responses.is_pending(name, self.cx.now)
                || !self.routing.router.has_interest(account, &reply)
            {
                self.routing.imports.responses.end(name);
                self.unsubscribe_ended_pulls();
            }
        }
    }

    /// Withdraws the interest of the pulls that have ended.
    fn unsubscribe_ended_pulls(&mut self) {
        while let Some(id) = self.routing.imports.responses.pulls.pop_ended() {
            self.unsubscribe_internal(id);
        }
    }
}
