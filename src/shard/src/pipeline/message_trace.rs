//! Distributed message tracing (`Nats-Trace-Dest`).
//!
//! Each server that a traced message passes through publishes one *trace*, a list of events
//! (`Step`s), to the trace destination. Within a server the message can reach several shards and
//! streams, so the *ingress shard*, where the message arrived, keeps the trace open until each of
//! them has sent a *report* with its events.
//!
//! For example, a message arrives on shard 0 and is posted to shards 1 and 2. The trace is
//! `missing` three reports, including the report of shard 0 itself. When the last has arrived, the
//! trace goes to the control plane, which publishes it.
//!
//! ```text
//!  PUB, RMSG ─▶ open_trace ─▶ deliver ─▶ note_recipients ─▶ close_trace ─▶ control plane
//!                                └──▶ other shards, streams ──▶ add_to_trace ──┘
//! ```
//!
//! An account's open traces are limited in number and in bytes. At the first limit the oldest trace
//! is published incomplete, and at the second limit traces omit further subscribers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use ringmesh_base::ids::{AccountId, ConnSlot, ShardId};
use ringmesh_base::memory::Bound;
use ringmesh_base::report::{MessageTrace, Peer, Step};
use ringmesh_base::subject::{self, Name, Subject};
use ringmesh_base::work;
use ringmesh_conn::{Policy, Sender, Trust};
use ringmesh_proto::client::Publish;
use ringmesh_proto::encode::{self, Violation};
use ringmesh_proto::headers;
use ringmesh_routing::mailbox::{Inbound, ShardMessage};
use ringmesh_routing::router::{Message, Offer, Origin, Outcome, Provenance, Refusal, Traced};
use ringmesh_routing::sublist::{Importer, Owner};

use crate::drivers::{Pipeline, TraceRecorder};
use crate::owners::{Connections, Context};
use crate::{ShardEvent, dispatch};

/// Open traces per account. Beyond that, the oldest is published with the events that it has.
const OPEN_MAX: usize = 16_384;
/// The id of a trace that is never opened or published, because its destination is invalid.
const UNREPORTED: u32 = 0;
/// The estimated fixed sizes of a trace and of an event.
const TRACE_BYTES: usize = 256;
const STEP_BYTES: usize = 256;

/// The open traces of a shard.
#[derive(Default)]
pub(crate) struct MessageTraces {
    open: VecDeque<Open>,
    /// Open traces by account.
    counts: BTreeMap<AccountId, usize>,
    /// By account, the size of the events for this shard's clients that are in open traces on any
    /// shard. A small message to 5,000 subscribers causes a megabyte of events, and thousands of
    /// traces can wait for the report of one busy shard.
    egress_bytes: BTreeMap<AccountId, Arc<AtomicUsize>>,
    last: u32,
}

struct Open {
    number: u32,
    /// The ingress account.
    account: AccountId,
    listener: Listener,
    steps: Vec<Step>,
    /// Count the events towards `egress_bytes` until the trace is complete.
    charges: Vec<Inbound<()>>,
    /// The reports that are still to come from other shards and streams, plus one while this shard
    /// is still delivering the message.
    missing: u32,
}

/// Who gets a trace when it is complete. The ingress shard publishes its trace. Any other shard
/// opens a trace of its own, and sends it to the ingress shard as its report.
enum Listener {
    /// The subscriber of the trace destination. This is the ingress shard's own trace.
    Subscriber { dest: Box<[u8]>, headers: Box<[u8]>, size: u32 },
    /// The ingress shard, and the trace id there.
    Shard(ShardId, u32),
}

/// The parts of a message that its trace reports.
pub(crate) struct TraceRequest<'a> {
    pub(crate) subject: &'a [u8],
    pub(crate) headers: &'a [u8],
    /// Bytes of headers and payload.
    pub(crate) size: u32,
}

/// Whether a message is traced.
pub(crate) enum TraceDecision {
    /// Publish the message, with this trace if there is one.
    Publish(Option<Traced>),
    /// The message is not traced, and other servers must skip it too.
    Disabled,
    /// The sender may not publish to this trace destination.
    Denied(Box<[u8]>),
}

impl MessageTraces {
    /// The index of a trace in `open`, which is sorted by id.
    fn index_of(&self, number: u32) -> Option<usize> {
        self.open.binary_search_by_key(&number, |open| open.number).ok()
    }

    fn get(&mut self, number: u32) -> Option<&mut Open> {
        let index = self.index_of(number)?;
        self.open.get_mut(index)
    }
}

impl TraceRecorder<'_> {
    fn begin_trace(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
        dest: &[u8],
        request: &TraceRequest<'_>,
    ) -> Traced {
        let TraceRequest { subject, headers, size } = *request;
        let peer = self.conns.peer(slot);
        let hop = headers::value(headers, headers::TRACE_HOP.as_bytes());
        let hop = if peer.kind == Peer::CLIENT { None } else { hop.map(text) };
        self.routing.router.hops.begin(hop.unwrap_or_default());
        let listener = Listener::Subscriber { dest: dest.into(), headers: headers.into(), size };
        let step = Step::Ingress {
            ts: self.cx.wall,
            peer,
            acc: self.cx.options.accounts.name(account).to_owned(),
            subj: text(subject),
            error: String::new(),
        };
        let number = self.open_trace(account, listener, vec![step]);
        Traced { number, is_trace_only: headers::is_trace_only(headers) }
    }

    /// Opens a trace that reports to the ingress shard.
    pub(crate) fn trace_for_shard(
        &mut self,
        from: ShardId,
        traced: Traced,
        message: &Message<'_>,
    ) -> Traced {
        // A hop id names one forwarding of the message to another server. Each shard numbers its
        // hops from 1, so add the shard to the id. Keep the incoming hop id in front, so that the
        // ids also differ from the ids on earlier servers. For example, if the message arrived as
        // hop `2`, the first hop from shard 3 is `2.s3.1`.
        let hop = headers::value(message.headers(), headers::TRACE_HOP.as_bytes());
        let prefix = match hop {
            Some(hop) if message.origin.provenance() != Provenance::Local => text(hop) + ".",
            _ => String::new(),
        };
        self.routing.router.hops.begin(format!("{prefix}s{}", self.cx.mail.shard.0));
        let listener = Listener::Shard(from, traced.number);
        let number = self.open_trace(message.account, listener, Vec::new());
        Traced { number, ..traced }
    }

    fn open_trace(&mut self, account: AccountId, listener: Listener, steps: Vec<Step>) -> u32 {
        let count = self.telemetry.traces.counts.entry(account).or_default();
        *count += 1;
        if *count > OPEN_MAX
            && let Some(index) =
                self.telemetry.traces.open.iter().position(|open| open.account == account)
            && let Some(oldest) = self.telemetry.traces.open.remove(index)
        {
            self.emit_trace(oldest);
        }
        self.telemetry.traces.last = self.telemetry.traces.last.wrapping_add(1).max(UNREPORTED + 1);
        let number = self.telemetry.traces.last;
        let open = Open { number, account, listener, steps, charges: Vec::new(), missing: 1 };
        self.telemetry.traces.open.push_back(open);
        number
    }

    /// Adds an event to a trace.
    pub(crate) fn record_trace_step(
        &mut self,
        traced: Option<Traced>,
        step: impl FnOnce(&Context) -> Step,
    ) {
        if let Some(traced) = traced {
            let step = step(self.cx);
            self.note_steps(traced.number, [step]);
        }
    }

    fn note_steps(&mut self, number: u32, steps: impl IntoIterator<Item = Step>) {
        if let Some(open) = self.telemetry.traces.get(number) {
            let charge = |step: &Step| work::incur((STEP_BYTES + step.text_len()) as u64);
            open.steps.extend(steps.into_iter().inspect(charge));
        }
    }

    /// Records a permissions violation.
    pub(crate) fn record_trace_violation(
        &mut self,
        traced: Option<Traced>,
        violation: Violation<'_>,
    ) {
        self.note_refusal(traced, text(&encode::violation_text(violation)));
    }

    /// Sets the error of the ingress event.
    fn note_refusal(&mut self, traced: Option<Traced>, reason: String) {
        let open = traced.and_then(|traced| self.telemetry.traces.get(traced.number));
        if let Some(Step::Ingress { error, .. }) = open.and_then(|open| open.steps.first_mut()) {
            *error = reason;
        }
    }

    /// Records the egress events of the message that was just delivered.
    pub(crate) fn note_recipients(
        &mut self,
        traced: Traced,
        message: &Message<'_>,
        outcome: &Outcome,
    ) {
        let Some(open) = self.telemetry.traces.get(traced.number) else { return };
        let streams = outcome.internal.iter().filter(|one| one.traced.is_some()).count();
        open.missing += outcome.delivery.shards.len();
        open.missing += u32::try_from(streams).unwrap_or(0);
        let account = open.account;
        let (mut steps, charge) = self.steps_to_clients(account, &outcome.offers);
        self.telemetry.traces.get(traced.number).expect("it is still open").charges.push(charge);
        // Only the ingress shard adds this event, or the trace would list it once per shard.
        if !matches!(message.origin, Origin::Shard { .. }) {
            steps.extend(self.cx.own_service(message));
        }
        for hop in &outcome.hops {
            let leaf = self.conns.sessions.get(hop.slot).filter(|session| session.kind.is_leaf());
            let acc = leaf.map_or("", |leaf| self.cx.options.accounts.name(leaf.account));
            steps.push(Step::Egress {
                ts: self.cx.wall,
                peer: self.conns.peer(hop.slot),
                hop: hop.name.clone(),
                acc: acc.to_owned(),
                sub: String::new(),
                queue: String::new(),
                error: if hop.is_withheld { TRACING_UNSUPPORTED } else { "" },
            });
        }
        self.note_steps(traced.number, steps);
    }

    /// The egress events for clients, and their charge. The open traces of `account` get no more of
    /// these events than would fit into its control backlog.
    fn steps_to_clients(
        &mut self,
        account: AccountId,
        offers: &[Offer],
    ) -> (Vec<Step>, Inbound<()>) {
        let mut charge =
            Inbound::new(self.telemetry.traces.egress_bytes.entry(account).or_default());
        let bytes_max = self.cx.backlog_bytes_max(account);
        let mut steps = Vec::new();
        for offer in offers {
            let counted = steps.len();
            self.add_steps_to_client(offer, &mut steps);
            if !charge.push((), size_of_steps(&steps[counted..]), bytes_max) {
                steps.truncate(counted);
                self.telemetry.note_overflow(self.cx, Bound::ControlBacklog, account);
                break;
            }
        }
        (steps, charge)
    }

    fn add_steps_to_client(&self, offer: &Offer, steps: &mut Vec<Step>) {
        let subscription = self.routing.router.subscriptions.get(offer.subscription.index());
        let Some(subscription) = subscription else { return };
        let (Owner::Client(slot) | Owner::Import(Importer::Client(slot))) = subscription.owner
        else {
            return;
        };
        // The subscriptions of a closed client outlive its session until their teardown.
        let Some(client) = self.conns.sessions.get(slot) else { return };
        let acc = self.cx.options.accounts.name(client.account).to_owned();
        if let Some(subject) = &offer.imported_as {
            steps.push(Step::Export { ts: self.cx.wall, acc: acc.clone(), to: text(subject) });
            // The client is in another account. The publisher may learn who it is only if that
            // account's import has `allow_trace`.
            if !self.routing.router.allows_trace(offer.subscription) {
                return;
            }
        }
        steps.push(Step::Egress {
            ts: self.cx.wall,
            peer: self.conns.peer(slot),
            hop: String::new(),
            acc,
            sub: text(&subscription.subject),
            queue: text(subscription.queue.as_deref().map(Name::as_bytes).unwrap_or_default()),
            error: offer.refusal.map_or("", Refusal::as_str),
        });
    }

    /// Marks local delivery as complete.
    pub(crate) fn close_trace(&mut self, traced: Option<Traced>) {
        if let Some(traced) = traced {
            self.add_to_trace(traced.number, Vec::new());
        }
    }

    /// Like [`add_to_trace`](Self::add_to_trace), and keeps the events charged to their shards.
    pub(crate) fn add_shard_report(
        &mut self,
        number: u32,
        steps: Vec<Step>,
        charges: Vec<Inbound<()>>,
    ) {
        // At `OPEN_MAX`, the trace may have been published without this report.
        if let Some(open) = self.telemetry.traces.get(number) {
            open.charges.extend(charges);
        }
        self.add_to_trace(number, steps);
    }

    /// Adds the report of a shard or stream, and emits the trace if it was the last.
    pub(crate) fn add_to_trace(&mut self, number: u32, steps: Vec<Step>) {
        self.note_steps(number, steps);
        let Some(index) = self.telemetry.traces.index_of(number) else { return };
        self.telemetry.traces.open[index].missing -= 1;
        if self.telemetry.traces.open[index].missing == 0
            && let Some(open) = self.telemetry.traces.open.remove(index)
        {
            self.emit_trace(open);
        }
    }

    fn emit_trace(&mut self, open: Open) {
        let Open { account, listener, mut steps, charges, .. } = open;
        self.telemetry.traces.counts.entry(account).and_modify(|count| *count -= 1);
        match listener {
            Listener::Shard(shard, number) => {
                self.cx.mail.post(shard, ShardMessage::Traced { number, steps, charges });
            }
            Listener::Subscriber { dest, headers, size } => {
                // An egress event names its account only if that differs from the publisher's
                // account.
                let home = self.cx.options.accounts.name(account);
                for step in &mut steps {
                    if let Step::Egress { acc, .. } = step
                        && acc == home
                    {
                        acc.clear();
                    }
                }
                let bytes = TRACE_BYTES + headers.len() + size_of_steps(&steps);
                let trace = MessageTrace { account, dest, headers, size, steps };
                if let Some(batch) = self.notifier().batch_of(account, trace, bytes) {
                    self.cx.pass_traces(batch);
                }
            }
        }
    }
}

impl Pipeline<'_> {
    /// Starts a trace if the headers request one and the sender may publish to its destination.
    pub(crate) fn start_trace(
        &mut self,
        sender: Sender,
        request: &TraceRequest<'_>,
    ) -> TraceDecision {
        let Sender { slot, account, policy } = sender;
        let headers = request.headers;
        // The header can occur twice, and servers may disagree on which value counts. So the sender
        // must be allowed to publish to every value.
        let mut named =
            headers::trace_dests(headers).filter(|dest| subject::is_valid_literal(dest));
        if let Some(dest) = named.find(|dest| !self.authorizer().may_trace_to(sender, dest)) {
            return TraceDecision::Denied(dest.into());
        }
        let is_sampled = || headers::trace_dest(headers).is_none() && headers::is_sampled(headers);
        if headers::contains(headers, headers::TRACE_ORIGIN_ACCOUNT)
            && (headers::requests_trace(headers) || is_sampled())
        {
            // An older nats-server on the path would publish the events in whichever account this
            // header names, even if the sender has no access to that account.
            let name = headers::TRACE_ORIGIN_ACCOUNT;
            self.conns
                .log(self.cx)
                .error(slot, format_args!("Message not traced: it has the header {name}"));
            return TraceDecision::Disabled;
        }
        let Some((dest, sampling)) = self.dest_of(account, headers) else {
            return TraceDecision::Publish(None);
        };
        let is_first_server = policy.trust == Trust::Client;
        if !subject::is_valid_literal(&dest) {
            if is_first_server {
                let dest = String::from_utf8_lossy(&dest);
                let problem = "is not valid, won't be able to trace events";
                self.conns.log(self.cx).error(slot, format_args!("Destination {dest:?} {problem}"));
            }
            return TraceDecision::Publish(unreported(headers));
        }
        // Only the server to which the publisher is connected draws the sample. If every server
        // drew its own, traces would have gaps.
        if is_first_server && sampling < 100 && self.cx.random.u8(..100) >= sampling {
            return TraceDecision::Disabled;
        }
        // Destinations in the headers were authorized above, but the account's `msg_trace` was not.
        let is_account_default = headers::trace_dest(headers).is_none();
        if is_account_default && !self.authorizer().may_trace_to(sender, &dest) {
            return TraceDecision::Denied(dest);
        }
        TraceDecision::Publish(Some(
            self.trace_recorder().begin_trace(slot, account, &dest, request),
        ))
    }

    /// The trace destination for these headers, and its sampling percentage. Without
    /// `Nats-Trace-Dest`, the account's `msg_trace` applies if a `traceparent` header has the
    /// sampled flag.
    fn dest_of(&self, account: AccountId, headers: &[u8]) -> Option<(Box<[u8]>, u8)> {
        if let Some(dest) = headers::trace_dest(headers) {
            return (dest != headers::TRACE_DISABLED).then(|| (dest.into(), 100));
        }
        let rule = self.cx.options.accounts.get(account).msg_trace.as_ref()?;
        headers::is_sampled(headers).then(|| (rule.dest.as_bytes().into(), rule.sampling))
    }

    /// Traces a `max_payload` violation, if the headers have arrived.
    pub(crate) fn trace_too_large(&mut self, slot: ConnSlot, publish: &Publish<'_>, rest: &[u8]) {
        let headers = rest.get(..publish.header_len.unwrap_or(0) as usize).unwrap_or_default();
        let Some(client) = self.conns.sessions.known(slot) else { return };
        let sender = Sender { slot, account: client.account, policy: Policy::CLIENT };
        let request = TraceRequest { subject: publish.subject, headers, size: publish.size };
        if let TraceDecision::Publish(traced) = self.start_trace(sender, &request) {
            self.trace_recorder().note_refusal(traced, "maximum payload exceeded".to_owned());
            self.trace_recorder().close_trace(traced);
        }
    }
}

impl Context {
    /// A subject mapping event.
    pub(crate) fn mapped(&self, subject: &Subject) -> Step {
        Step::Mapped { ts: self.wall, to: text(subject.reported()) }
    }

    /// A service import event.
    pub(crate) fn service_event(&self, account: AccountId, from: &[u8], to: &[u8]) -> Step {
        let acc = self.options.accounts.name(account).to_owned();
        Step::Service { ts: self.wall, acc, from: text(from), to: text(to) }
    }

    /// The event for a request to a built-in API. nats-server serves these APIs through a service
    /// import from the system account, so the trace shows such an import.
    fn own_service(&self, message: &Message<'_>) -> Option<Step> {
        let is_own =
            message.subject.starts_with(b"$JS.API.") || message.subject == b"$SYS.REQ.USER.INFO";
        is_own.then(|| self.service_event(AccountId::SYSTEM, message.subject, message.subject))
    }

    /// Passes finished traces to the control plane by way of the first shard. That shard will
    /// publish them. Our interest in the trace destination travels in the same mailbox, so the
    /// first shard is sure to know that interest by then.
    fn pass_traces(&mut self, list: Inbound<MessageTrace>) {
        if self.mail.shard == ShardId::FIRST {
            self.emit(ShardEvent::Traces(list));
        } else {
            self.mail.post(ShardId::FIRST, ShardMessage::ControlTraces(list));
        }
    }
}

impl Connections {
    /// The other end of a connection, as traces name it.
    fn peer(&self, slot: ConnSlot) -> Peer {
        if let Some(route) = self.sessions.route(slot) {
            let name = route
                .registration
                .as_ref()
                .map(|registration| registration.remote_name.to_string());
            return Peer { kind: Peer::ROUTE, cid: route.rid, name: name.unwrap_or_default() };
        }
        // The router records a hop without checking that its link is still open.
        let Some(client) = self.sessions.get(slot) else {
            return Peer { kind: Peer::CLIENT, cid: 0, name: String::new() };
        };
        let kind = dispatch::trace_kind(client);
        let name =
            client.metadata.as_ref().map(|metadata| metadata.name.to_string()).unwrap_or_default();
        Peer { kind, cid: client.cid, name }
    }
}

/// The egress error of a trace-only message for a server without tracing support.
const TRACING_UNSUPPORTED: &str = "Not delivered because remote does not support message tracing";

/// Marks a message that has an invalid trace destination and `Nats-Trace-Only`. That header forbids
/// its delivery, even though no trace can be published.
fn unreported(headers: &[u8]) -> Option<Traced> {
    headers::is_trace_only(headers).then_some(Traced { number: UNREPORTED, is_trace_only: true })
}

fn size_of_steps(steps: &[Step]) -> usize {
    // A client chooses its name, and JSON takes six bytes for a control character.
    let escapes = |step: &Step| match step {
        Step::Egress { peer, .. } => 5 * peer.name.bytes().filter(u8::is_ascii_control).count(),
        _ => 0,
    };
    steps.iter().map(|step| STEP_BYTES + step.text_len() + escapes(step)).sum()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
