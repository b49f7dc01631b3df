//! Publishes latency metrics, and the reports that shards and servers exchange for them.
//!
//! An exporter can ask for the latency of a sample of its service's requests. The requester's shard
//! starts the measurement, and marks the request's reply subject. The responder may be on another
//! shard or server. When it publishes to a marked subject, its shard sends a report with the
//! responder's side of the timing, through the system account. The requester's shard combines both
//! sides into one *metric*, and publishes that in the exporter's account. `imports::latency` keeps
//! the state.

use ringmesh_auth::account::crossing::Disclosure;
use ringmesh_auth::account::imports::ServiceImport;
use ringmesh_auth::permissions::{Principal, namespace};
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::memory::Bound;
use ringmesh_base::subject::{Subject, SubjectBuf};
use ringmesh_conn::Timer;
use ringmesh_proto::encode::CRLF;
use ringmesh_proto::headers;
use ringmesh_routing::router::{Delivered, InterestKey, InternalId, Message, Origin};

use crate::NO_CONNECTION;
use crate::drivers::Pipeline;
use crate::imports::latency::{Answered, Finished, Key, Sampled, ServiceLatency, measurable_name};
use crate::imports::latency_metric::{Metric, ResponderReport, Status};
use crate::imports::request_info::RequestInfo;
use crate::imports::responses::name_of;

impl Pipeline<'_> {
    /// Starts to measure a request if it is sampled. Returns the reply subject that the exporter is
    /// to see: `reply`, with a mark if the request is measured.
    #[cold]
    pub(super) fn measure_request(
        &mut self,
        (slot, request): (ConnSlot, &Message<'_>),
        (exporter, service): (AccountId, &ServiceImport),
        reply: Option<SubjectBuf>,
    ) -> Option<SubjectBuf> {
        let Some(tracking) = service.latency.clone() else { return reply };
        let header = ServiceLatency::sample(&tracking, request, &mut self.cx.random);
        let Some(header) = header else { return reply };
        let importer = request.account;
        if self.routing.imports.latency.is_full(importer, exporter) {
            self.telemetry.note_overflow(self.cx, Bound::LatencySamples, importer);
            return reply;
        }
        let by = Disclosure::Account { by: importer };
        let disclosure = if service.shares_client_info { Disclosure::Client } else { by };
        let requester = RequestInfo::new(&self.conns.sessions, &self.cx.options, self.cx.clocks())
            .json(slot, disclosure);
        let text_bytes = requester.to_string().len()
            + request.headers().len()
            + request.reply.map_or(0, |inbox| inbox.len());
        let metric = Metric::of_request(requester, header, self.cx.wall);
        let Some(reply) = reply else {
            self.publish_metric(Finished {
                exporter,
                tracking,
                metric,
                status: Status::NoReplySubject,
            });
            return None;
        };
        // Pull requests and fast batches have special reply subjects, and are not measured.
        let Some(name) = measurable_name(&reply) else { return Some(reply) };
        // If the requester subscribes to its reply subject now, the loss of that subscription later
        // shows that the requester has given up.
        let inbox = request.reply.filter(|inbox| self.routing.router.has_interest(importer, inbox));
        let timeout = service.responses.threshold;
        let sampled = Sampled {
            tracking,
            metric,
            importer,
            inbox: inbox.map(Into::into),
            timeout,
            text_bytes,
        };
        let memory =
            || self.cx.shared.pools.join(importer, Bound::LatencySamples, self.cx.options.memory);
        let latency = &mut self.routing.imports.latency;
        if let Some(at) = latency.start(Key { exporter, name }, sampled, self.cx.now, memory) {
            self.conns.timers.schedule(at, NO_CONNECTION, Timer::ServiceLatency);
        }
        // At its first measurement, the shard subscribes to the responders' reports.
        if let Some(subject) =
            latency.first_subscription(&self.cx.options.server_id, self.cx.mail.shard)
        {
            let key = InterestKey::plain(AccountId::SYSTEM, subject.as_bytes());
            let key = key.expect("a hash is alphanumeric");
            self.subscriptions().announce(key, 1);
            self.subscriptions().subscribe_internal(InternalId::LatencyReports, key);
        }
        Some(self.routing.imports.latency.mark(reply))
    }

    /// Sends the report for a connection's response to a marked reply subject. The caller delivers
    /// the response itself afterwards.
    #[cold]
    pub(crate) fn report_tracked_response(&mut self, slot: ConnSlot, response: &Message<'_>) {
        let answered =
            self.routing.imports.latency.take_delivery(response.account, response.subject);
        let Some(Answered { report_to, req_id, delivered_at }) = answered else { return };
        let responder = RequestInfo::new(&self.conns.sessions, &self.cx.options, self.cx.clocks())
            .json(slot, Disclosure::Client);
        let m2 = Metric::of_response(responder, self.cx.now.since(delivered_at), self.cx.wall);
        let account = self.cx.options.accounts.name(response.account).to_owned();
        let body = serde_json::to_vec(&ResponderReport { account, req_id, m2 });
        self.publish_json(AccountId::SYSTEM, &report_to, &body.unwrap_or_default());
    }

    /// Handles a responder's report.
    pub(crate) fn on_latency_report(&mut self, message: &Delivered) {
        let payload = headers::strip(&message.body, message.header_len);
        let Ok(report) = serde_json::from_slice::<ResponderReport>(payload) else { return };
        let exporter = self.cx.options.accounts.find(report.account.as_bytes());
        let name = name_of(namespace::strip_gateway_prefix(report.req_id.as_bytes()));
        let (Some(exporter), Some(name)) = (exporter, name) else { return };
        let key = Key { exporter, name };
        if let Some(finished) = self.routing.imports.latency.on_report(key, report.m2) {
            self.publish_metric(finished);
        }
    }

    /// Publishes the metrics of the requests that have timed out or lost their requester.
    pub(crate) fn sweep_measurements(&mut self) {
        let has_interest = |account, inbox: &[u8]| self.routing.router.has_interest(account, inbox);
        for finished in self.routing.imports.latency.sweep(self.cx.now, has_interest) {
            self.publish_metric(finished);
        }
        if let Some(at) = self.routing.imports.latency.next_sweep(self.cx.now) {
            self.conns.timers.schedule(at, NO_CONNECTION, Timer::ServiceLatency);
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the id need only be unique")]
    pub(super) fn publish_metric(&mut self, finished: Finished) {
        /// The length of a NUID.
        const ID_LEN: usize = 22;
        let Finished { exporter, tracking, metric, status } = finished;
        let id = (0..ID_LEN).map(|_| self.cx.random.alphanumeric()).collect();
        self.publish_json(exporter, &tracking.results, &metric.encode(status, id, self.cx.wall));
    }

    fn publish_json(&mut self, account: AccountId, subject: &Subject, json: &[u8]) {
        self.publish_internal(&Message {
            account,
            subject,
            reply: None,
            header_len: None,
            body: &[json, CRLF].concat(),
            block: None,
            origin: Origin::Internal,
            // A tenant chooses the subject of its metrics, so publish with a principal that cannot
            // reach the server's APIs.
            principal: Principal::Delivery,
            traced: None,
        });
    }
}
