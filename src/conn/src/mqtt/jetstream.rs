//! Requests to the streams that back MQTT, and their responses.
//!
//! Reply subjects start with `$MQTT.JSA.<node>` and encode the connection and the purpose in their
//! last token, so no request table is needed. Responses are handled at the end of a turn.

use std::rc::Rc;

use auth::permissions::Principal;
use auth::permissions::namespace::Namespace;
use base::ids::{AccountId, ConnSlot};
use base::subject::Subject;
use data_encoding::BASE64;
use proto::encode::single_line;
use proto::headers;
use proto::route::node_hash;
use ring::Token;
use routing::router::{Delivered, InterestKey, Message, Origin, WITH_CRLF};
use serde::Deserialize;
use serde_json::json;

use super::connect::{
    on_inspected, on_session_persisted, on_step, pause_if_blocked, resume_if_unblocked,
};
use super::context::{MqttContext, account_at, mqtt_mut};
use super::publish::{on_completed, on_released, on_stored, on_unstaged};
use super::read::protocol_violation;
use super::retained::{on_retained, publish_tombstone};
use super::session::Mqtt;
use crate::Timer;

/// Internal subscription ids: for this shard's responses, and for the acknowledgements of session
/// records from any shard or server.
const RESPONSES: u32 = WITH_CRLF - 3;
const TAKEOVERS: u32 = WITH_CRLF - 4;
/// The JetStream error for a get that found nothing.
pub(super) const NO_MESSAGE: u32 = 10037;
/// Tokens of an acknowledgement subject that has no domain and account.
const ACK_TOKENS: usize = 9;

/// Selects the handler of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Part of the session's pending step.
    Step,
    /// Storing an inbound message.
    Stored,
    /// Loading a QoS 2 message after PUBREL.
    Released,
    /// Storing a released QoS 2 message for delivery.
    Completed,
    /// Removing a QoS 2 message from staging.
    Unstaged,
    /// Loading a retained message.
    Retained,
    /// A purge that the client gets no acknowledgement for.
    Purged,
    /// Reading the configuration of an existing stream.
    Inspected,
}

impl Purpose {
    const ALL: [(char, Self); 8] = [
        ('a', Self::Step),
        ('s', Self::Stored),
        ('r', Self::Released),
        ('c', Self::Completed),
        ('u', Self::Unstaged),
        ('t', Self::Retained),
        ('p', Self::Purged),
        ('i', Self::Inspected),
    ];

    /// Encodes the last token of a reply subject.
    fn token(self, client: Token, packet: u16) -> String {
        let tag = Self::ALL.iter().find(|(_, it)| *it == self).map_or('a', |(tag, _)| *tag);
        format!("{tag}{packet}_{}_{}", client.index, client.generation)
    }

    fn read(token: &str) -> Option<(Self, u16, Token)> {
        let (_, purpose) = Self::ALL.iter().find(|(tag, _)| token.starts_with(*tag))?;
        let mut numbers = token[1..].split('_');
        let packet = numbers.next()?.parse().ok()?;
        let (index, generation) = (numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?);
        Some((*purpose, packet, Token::new(index, generation)))
    }
}

/// The fields of a JetStream response that MQTT uses.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Reply {
    pub(super) error: Option<Failure>,
    /// The stream sequence in a publish acknowledgement.
    pub(super) seq: u64,
    pub(super) message: Option<Stored>,
    pub(super) config: Option<StreamConfig>,
}

/// The configuration in a stream's info.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct StreamConfig {
    pub(super) num_replicas: i64,
}

impl Reply {
    /// Parses a response. Invalid JSON becomes an error response.
    fn of(response: &Delivered) -> Self {
        let json = headers::strip(&response.body, response.header_len);
        let failed = |error: serde_json::Error| {
            let description = format!("no response from JetStream: {error}");
            Self { error: Some(Failure { err_code: 0, description }), ..Self::default() }
        };
        serde_json::from_slice(json).unwrap_or_else(failed)
    }
}

/// A JetStream API error.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Failure {
    pub(super) err_code: u32,
    pub(super) description: String,
}

/// A stored message.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Stored {
    pub(super) subject: String,
    pub(super) seq: u64,
    hdrs: String,
    data: String,
    time: String,
}

impl Stored {
    pub(super) fn headers(&self) -> Vec<u8> {
        BASE64.decode(self.hdrs.as_bytes()).unwrap_or_default()
    }

    pub(super) fn payload(&self) -> Vec<u8> {
        BASE64.decode(self.data.as_bytes()).unwrap_or_default()
    }

    /// When it was stored, in nanoseconds of the Unix epoch.
    pub(super) fn nanos(&self) -> u64 {
        let time = self.time.parse::<jiff::Timestamp>();
        time.map_or(0, |time| u64::try_from(time.as_nanosecond()).unwrap_or_default())
    }
}

/// The hash that identifies this server and shard in reply subjects.
fn node_name(ctx: &mut impl MqttContext) -> Rc<str> {
    if ctx.state().name.is_empty() {
        let (server, shard) = (&ctx.options().server_name, ctx.shard().0);
        let name = if shard == 0 { server.to_string() } else { format!("{server}/{shard}") };
        ctx.state_mut().name = node_hash(&name).into();
    }
    Rc::clone(&ctx.state().name)
}

/// Subscribes to responses, once per account.
pub(super) fn subscribe_responses(ctx: &mut impl MqttContext, account: AccountId) {
    if ctx.state().subscribed.contains(&account) {
        return;
    }
    ctx.state_mut().subscribed.push(account);
    let own = format!("$MQTT.JSA.{}.AN.*", node_name(ctx,));
    for (subject, number) in [(&*own, RESPONSES), ("$MQTT.JSA.*.SP.*.*", TAKEOVERS)] {
        let key = InterestKey::plain(account, subject.as_bytes()).expect("a hash is alphanumeric");
        ctx.subscribe_inbox(number, key);
    }
}

/// Registers a request and returns its reply subject. Pauses the connection at the in-flight limit.
pub(super) fn begin_request(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    purpose: Purpose,
    packet: u16,
) -> String {
    let (token, now) = (ctx.links().token(slot), ctx.now());
    if let Some(mqtt) = mqtt_mut(ctx, slot) {
        mqtt.waiting_since = if mqtt.in_flight == 0 { now } else { mqtt.waiting_since };
        mqtt.in_flight += 1;
        if !std::mem::replace(&mut mqtt.has_timer, true) {
            on_request_timeout(ctx, token);
        }
    }
    pause_if_blocked(ctx, slot);
    format!("$MQTT.JSA.{}.AN.{}", node_name(ctx,), purpose.token(token, packet))
}

/// Like [`begin_request`], for a purge. Pauses the connection until all its requests have finished.
pub(super) fn begin_purge(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    purpose: Purpose,
    packet: u16,
) -> String {
    if let Some(mqtt) = mqtt_mut(ctx, slot) {
        mqtt.is_purging = true;
    }
    begin_request(ctx, slot, purpose, packet)
}

/// Sends a request to the JetStream API of the domain that has the account's streams.
pub(super) fn request_api(
    ctx: &mut impl MqttContext,
    account: AccountId,
    call: &str,
    reply: Option<&str>,
    body: &str,
) {
    let is_remote = ctx.options().has_remote_mqtt_store(account);
    let subject = if is_remote {
        format!("$JS.{}.API.{call}", ctx.options().mqtt_domain(account))
    } else {
        format!("$JS.API.{call}")
    };
    let reply = reply.map(str::as_bytes);
    let body = [body.as_bytes(), b"\r\n"].concat();
    let Some(message) = internal_message(account, subject.as_bytes(), reply, &body) else { return };
    publish(ctx, &message);
    if is_remote || ctx.options().has_standalone_jetstream() {
        return;
    }
    // In a cluster, API requests travel in the system account.
    let reply = message.reply.map(|reply| ctx.import_system_reply(&message, reply));
    let name = ctx.options().accounts.name(account);
    // Streams are placed in the requester's cluster.
    let (server, cluster) = (&*ctx.options().server_name, &*ctx.options().cluster_name);
    let info = json!({ "acc": name, "server": server, "cluster": cluster });
    let headers = format!("NATS/1.0\r\nNats-Request-Info: {info}\r\n\r\n");
    let body = [headers.as_bytes(), &body].concat();
    publish(
        ctx,
        &Message {
            account: AccountId::SYSTEM,
            reply: reply.as_deref(),
            header_len: u32::try_from(headers.len()).ok(),
            body: &body,
            ..message
        },
    );
}

/// Publishes an internal message with headers.
pub(super) fn publish_with_headers(
    ctx: &mut impl MqttContext,
    account: AccountId,
    subject: &str,
    reply: Option<&str>,
    headers: &[(&str, &str)],
    payload: &[u8],
) {
    let mut body = std::mem::take(&mut ctx.state_mut().body);
    let header_len = write_message(&mut body, headers, payload);
    let message = internal_message(account, subject.as_bytes(), reply.map(str::as_bytes), &body);
    if let Some(message) = message {
        publish(ctx, &Message { header_len, ..message });
    }
    ctx.state_mut().body = body;
}

/// Publishes with backpressure on the client whose packet is being handled, if any.
pub(super) fn publish(ctx: &mut impl MqttContext, message: &Message<'_>) {
    if let Some(slot) = ctx.state().publisher {
        ctx.publish_for(slot, message);
    } else {
        ctx.publish_internal(message);
    }
}

/// Whether a delivery belongs to one of MQTT's internal subscriptions.
pub const fn is_response(delivery: &Delivered) -> bool {
    matches!(delivery.subscription, RESPONSES | TAKEOVERS)
}

/// Sends the acknowledgements and handles the responses queued in this turn.
pub fn process_responses(ctx: &mut impl MqttContext) {
    for (account, ack) in std::mem::take(&mut ctx.router_mut().settled) {
        ack_delivery(ctx, account, &ack, b"");
    }
    for response in std::mem::take(&mut ctx.state_mut().responses) {
        on_response(ctx, &response);
    }
}

fn on_response(ctx: &mut impl MqttContext, response: &Delivered) {
    let subject = String::from_utf8_lossy(&response.subject);
    let mut tokens = subject.split('.').skip(2);
    let from = tokens.next().unwrap_or_default();
    if response.subscription == TAKEOVERS && from != &*ctx.state().name {
        let client = tokens.nth(1).unwrap_or_default();
        return on_session_persisted(ctx, response.account, client, &Reply::of(response));
    }
    let Some((purpose, packet, token)) = tokens.last().and_then(Purpose::read) else { return };
    let slot = ConnSlot::of(token);
    // Another account can publish to the same subject.
    if ctx.links().is_live(token) && account_at(ctx, slot) == Some(response.account) {
        on_reply(ctx, slot, purpose, packet, &Reply::of(response));
    }
}

fn on_reply(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    purpose: Purpose,
    packet: u16,
    reply: &Reply,
) {
    let now = ctx.now();
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    (mqtt.in_flight, mqtt.waiting_since) = (mqtt.in_flight.saturating_sub(1), now);
    mqtt.is_purging &= mqtt.in_flight > 0;
    if !mqtt.is_purging
        && let Some(subject) = mqtt.cleared.take()
    {
        publish_tombstone(ctx, slot, &subject);
    }
    match purpose {
        Purpose::Step => on_step(ctx, slot, packet, reply),
        Purpose::Stored => on_stored(ctx, slot, packet, reply),
        Purpose::Released => on_released(ctx, slot, packet, reply),
        Purpose::Completed => on_completed(ctx, slot, packet, reply),
        Purpose::Unstaged => on_unstaged(ctx, slot, packet, reply),
        Purpose::Retained => on_retained(ctx, slot, reply),
        Purpose::Purged => reply.error.iter().for_each(|it| fail(ctx, slot, &it.description)),
        Purpose::Inspected => on_inspected(ctx, slot, packet, reply),
    }
    resume_if_unblocked(ctx, slot);
}

/// Acknowledges a delivery from an MQTT stream. An empty payload is an ACK.
pub(super) fn ack_delivery(
    ctx: &mut impl MqttContext,
    account: AccountId,
    ack: &[u8],
    payload: &[u8],
) {
    // `ack` is the reply subject of a delivery, which a leaf node can choose freely.
    let tokens: Vec<&[u8]> = ack.split(|byte| *byte == b'.').collect();
    let stream = tokens.get(if tokens.len() > ACK_TOKENS { 4 } else { 2 });
    let is_ours = stream.is_some_and(|name| name.starts_with(b"$MQTT_"));
    if !is_ours || Namespace::of(account, ack) != Namespace::Ack {
        return;
    }
    let body = [payload, b"\r\n"].concat();
    if let Some(message) = internal_message(account, ack, None, &body) {
        publish(ctx, &message);
    }
}

/// Closes the connection if its requests have timed out; otherwise rearms the timer as needed.
pub fn on_request_timeout(ctx: &mut impl MqttContext, token: Token) {
    let slot = ConnSlot::of(token);
    let Some(timeout) = ctx.options().mqtt.as_ref().map(|rules| rules.api_timeout) else {
        return;
    };
    let now = ctx.now();
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    let Mqtt { in_flight, waiting_since, has_timer, .. } = mqtt;
    if *in_flight == 0 {
        *has_timer = false;
    } else if now - *waiting_since < timeout {
        let due = *waiting_since + timeout;
        ctx.schedule(due, token, Timer::MqttRequest);
    } else {
        fail(ctx, slot, "timeout: JetStream does not answer");
    }
}

/// Closes a connection after a JetStream failure.
pub(super) fn fail(ctx: &mut impl MqttContext, slot: ConnSlot, why: &str) {
    let is_connecting = ctx.links().at(slot).is_some_and(|link| link.kind.mqtt().is_none());
    let prefix = if is_connecting { "unable to connect: " } else { "" };
    let end = protocol_violation(ctx, slot, format_args!("{prefix}{why}"));
    ctx.close(slot, end);
}

/// An internal message without headers; `None` if a subject is invalid.
pub(super) fn internal_message<'a>(
    account: AccountId,
    subject: &'a [u8],
    reply: Option<&'a [u8]>,
    body: &'a [u8],
) -> Option<Message<'a>> {
    let (subject, reply) = Subject::with_reply(subject, reply)
        .inspect_err(|error| tracing::warn!("MQTT message dropped: subject {error}"))
        .ok()?;
    let origin = Origin::Internal;
    Some(Message {
        account,
        subject,
        reply,
        header_len: None,
        body,
        block: None,
        origin,
        principal: Principal::Mqtt,
        traced: None,
    })
}

/// Encodes headers, payload and CRLF into `body`. Returns the header length.
pub(super) fn write_message(
    body: &mut Vec<u8>,
    headers: &[(&str, &str)],
    payload: &[u8],
) -> Option<u32> {
    body.clear();
    body.extend_from_slice(b"NATS/1.0\r\n");
    for (name, value) in headers {
        // nats-server puts no space after the colon.
        for part in [name, ":", value] {
            single_line(body, part.as_bytes());
        }
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(b"\r\n");
    let header_len = u32::try_from(body.len()).ok();
    body.extend_from_slice(payload);
    body.extend_from_slice(b"\r\n");
    header_len
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_token_round_trips() {
        for (_, purpose) in Purpose::ALL {
            let client = Token::new(7, 3);
            assert_eq!(Purpose::read(&purpose.token(client, 9)), Some((purpose, 9, client)));
        }
        assert_eq!(Purpose::read("x1_2_3"), None);
        assert_eq!(Purpose::read(""), None);
    }
}
