//! Requests to the streams that MQTT stands on, and their answers.
//!
//! A shard's replies are `$MQTT.JSA.<shard>.…`, and end with what the answer is for. So requests need no table. All
//! answers are handled when a turn ends.

use std::rc::Rc;

use data_encoding::BASE64;
use ring::Token;
use serde::Deserialize;
use serde_json::json;

use crate::auth::permissions::Principal;
use crate::auth::permissions::namespace::Namespace;
use crate::base::ids::{AccountId, ConnSlot};
use crate::base::subject::Subject;
use crate::conn::Timer;
use crate::proto::encode::single_line;
use crate::proto::route::node_hash;
use crate::routing::router::{Delivered, InterestKey, Message, Origin, WITH_LINE_END};

use super::connect::{on_step, pause_mqtt, resume_mqtt, taken_over};
use super::context::{MqttContext, account_at, mqtt_mut};
use super::publish::{on_completed, on_released, on_stored};
use super::read::break_off;
use super::retained::on_retained;
use super::session::Mqtt;

/// The server's numbers for its subscriptions: to answers, and to answers that sessions of other shards and
/// servers get when they are written down.
const ANSWERS: u32 = WITH_LINE_END - 3;
const TAKEN_OVER: u32 = WITH_LINE_END - 4;
/// Tokens of an acknowledgement subject that has no domain and account.
const ACK_TOKENS: usize = 9;

/// The use of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The session goes on with it.
    Step,
    /// A message that came in is stored.
    Stored,
    /// A message is read again that the client releases.
    Released,
    /// That one has gone out.
    Completed,
    /// A message that was there before the client subscribed.
    Retained,
}

impl Purpose {
    const ALL: [(char, Self); 5] = [
        ('a', Self::Step),
        ('s', Self::Stored),
        ('r', Self::Released),
        ('c', Self::Completed),
        ('t', Self::Retained),
    ];

    /// The last token of a reply.
    fn token(self, client: Token, packet: u16) -> String {
        let letter =
            Self::ALL.iter().find(|(_, it)| *it == self).map_or('a', |(letter, _)| *letter);
        format!("{letter}{packet}_{}_{}", client.index, client.generation)
    }

    fn read(token: &str) -> Option<(Self, u16, Token)> {
        let (_, purpose) = Self::ALL.iter().find(|(letter, _)| token.starts_with(*letter))?;
        let mut numbers = token[1..].split('_');
        let packet = numbers.next()?.parse().ok()?;
        let (index, generation) = (numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?);
        Some((*purpose, packet, Token::new(index, generation)))
    }
}

/// An answer of JetStream, as far as it matters here.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Reply {
    pub(super) error: Option<Failure>,
    /// The place of a message that was stored.
    pub(super) seq: u64,
    pub(super) message: Option<Stored>,
}

impl Reply {
    /// Reads an answer; one that cannot be read counts as a refusal.
    fn of(answer: &Delivered) -> Self {
        let json = answer.body.get(answer.header_len as usize..).unwrap_or_default();
        let failed = |error: serde_json::Error| {
            let description = format!("JetStream gives no answer: {error}");
            Self { error: Some(Failure { err_code: 0, description }), ..Self::default() }
        };
        serde_json::from_slice(json).unwrap_or_else(failed)
    }
}

/// Why JetStream did not do something.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Failure {
    pub(super) err_code: u32,
    pub(super) description: String,
}

/// A message of a stream.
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

/// The short name of this shard, as others see it.
pub(super) fn mqtt_name(ctx: &mut impl MqttContext) -> Rc<str> {
    if ctx.state().name.is_empty() {
        let (server, shard) = (&ctx.options().server_name, ctx.shard().0);
        let name = if shard == 0 { server.to_string() } else { format!("{server}/{shard}") };
        ctx.state_mut().name = node_hash(&name).into();
    }
    Rc::clone(&ctx.state().name)
}

/// Listens to answers in an account.
pub(super) fn hear_streams(ctx: &mut impl MqttContext, account: AccountId) {
    if ctx.state().heard_in.contains(&account) {
        return;
    }
    ctx.state_mut().heard_in.push(account);
    let own = format!("$MQTT.JSA.{}.AN.*", mqtt_name(ctx,));
    for (subject, number) in [(&*own, ANSWERS), ("$MQTT.JSA.*.SP.*.*", TAKEN_OVER)] {
        let key = InterestKey::plain(account, subject.as_bytes()).expect("a hash is alphanumeric");
        ctx.subscribe_inbox(number, key);
    }
}

/// The subject for an answer that a client waits for. One that waits for too many says nothing more meanwhile.
pub(super) fn reply_for(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    purpose: Purpose,
    packet: u16,
) -> String {
    let (token, now) = (ctx.links().token(slot), ctx.now());
    if let Some(mqtt) = mqtt_mut(ctx, slot) {
        mqtt.owed_since = if mqtt.owed == 0 { now } else { mqtt.owed_since };
        mqtt.owed += 1;
        if !std::mem::replace(&mut mqtt.is_timed, true) {
            on_request_timeout(ctx, token);
        }
    }
    pause_mqtt(ctx, slot);
    format!("$MQTT.JSA.{}.AN.{}", mqtt_name(ctx,), purpose.token(token, packet))
}

/// Asks JetStream for something.
pub(super) fn ask_api(
    ctx: &mut impl MqttContext,
    account: AccountId,
    call: &str,
    reply: Option<&str>,
    body: &str,
) {
    let (subject, reply) = (format!("$JS.API.{call}"), reply.map(str::as_bytes));
    let body = [body.as_bytes(), b"\r\n"].concat();
    let Some(message) = internal_message(account, subject.as_bytes(), reply, &body) else { return };
    ctx.publish_internal(&message);
    if ctx.options().answers_jetstream() {
        return;
    }
    // Other servers hear such requests in the system account.
    let reply = message.reply.map(|reply| ctx.import_system_reply(&message, reply));
    let name = ctx.options().accounts.name(account);
    // Streams are placed in the cluster of those who ask.
    let (server, cluster) = (&*ctx.options().server_name, &*ctx.options().cluster_name);
    let info = json!({ "acc": name, "server": server, "cluster": cluster });
    let headers = format!("NATS/1.0\r\nNats-Request-Info: {info}\r\n\r\n");
    let body = [headers.as_bytes(), &body].concat();
    ctx.publish_internal(&Message {
        account: AccountId::SYSTEM,
        reply: reply.as_deref(),
        header_len: u32::try_from(headers.len()).ok(),
        body: &body,
        ..message
    });
}

/// Publishes a message of the server with headers.
pub(super) fn publish_headed(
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
        ctx.publish_internal(&Message { header_len, ..message });
    }
    ctx.state_mut().body = body;
}

/// Sets aside the answers for sessions of this shard. Returns whether `one` was such an answer.
pub(crate) const fn is_response(one: &Delivered) -> bool {
    matches!(one.subscription, ANSWERS | TAKEN_OVER)
}

/// Handles the answers of this turn.
pub(crate) fn process_responses(ctx: &mut impl MqttContext) {
    for (account, ack) in std::mem::take(&mut ctx.router_mut().settled) {
        acknowledge_to(ctx, account, &ack, b"");
    }
    for answer in std::mem::take(&mut ctx.state_mut().answers) {
        hear_answer(ctx, &answer);
    }
}

fn hear_answer(ctx: &mut impl MqttContext, answer: &Delivered) {
    let subject = String::from_utf8_lossy(&answer.subject);
    let mut tokens = subject.split('.').skip(2);
    let from = tokens.next().unwrap_or_default();
    if answer.subscription == TAKEN_OVER && from != &*ctx.state().name {
        let client = tokens.nth(1).unwrap_or_default();
        return taken_over(ctx, answer.account, client, &Reply::of(answer));
    }
    let Some((purpose, packet, token)) = tokens.last().and_then(Purpose::read) else { return };
    let slot = ConnSlot::of(token);
    // Clients of other accounts may publish there, too.
    if ctx.links().is_live(token) && account_at(ctx, slot) == Some(answer.account) {
        on_reply(ctx, slot, purpose, packet, &Reply::of(answer));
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
    (mqtt.owed, mqtt.owed_since) = (mqtt.owed.saturating_sub(1), now);
    match purpose {
        Purpose::Step => on_step(ctx, slot, packet, reply),
        Purpose::Stored => on_stored(ctx, slot, packet, reply),
        Purpose::Released => on_released(ctx, slot, packet, reply),
        Purpose::Completed => on_completed(ctx, slot, packet, reply),
        Purpose::Retained => on_retained(ctx, slot, reply),
    }
    resume_mqtt(ctx, slot);
}

/// Tells a stream what became of a message.
pub(super) fn acknowledge_to(
    ctx: &mut impl MqttContext,
    account: AccountId,
    ack: &[u8],
    what: &[u8],
) {
    // `ack` is the reply subject of a delivery, which a leaf node can choose freely.
    let tokens: Vec<&[u8]> = ack.split(|byte| *byte == b'.').collect();
    let stream = tokens.get(if tokens.len() > ACK_TOKENS { 4 } else { 2 });
    let is_ours = stream.is_some_and(|name| name.starts_with(b"$MQTT_"));
    if !is_ours || Namespace::of(account, ack) != Namespace::Ack {
        return;
    }
    let body = [what, b"\r\n"].concat();
    if let Some(message) = internal_message(account, ack, None, &body) {
        ctx.publish_internal(&message);
    }
}

/// Streams should have answered by now.
pub(crate) fn on_request_timeout(ctx: &mut impl MqttContext, token: Token) {
    let slot = ConnSlot::of(token);
    let Some(timeout) = ctx.options().mqtt.as_ref().map(|rules| rules.api_timeout) else {
        return;
    };
    let now = ctx.now();
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    let Mqtt { owed, owed_since, is_timed, .. } = mqtt;
    if *owed == 0 {
        *is_timed = false;
    } else if now - *owed_since < timeout {
        let due = *owed_since + timeout;
        ctx.schedule(due, token, Timer::Streams);
    } else {
        fail_mqtt(ctx, slot, "timeout: JetStream does not answer");
    }
}

/// Ends a connection because of what JetStream has answered.
pub(super) fn fail_mqtt(ctx: &mut impl MqttContext, slot: ConnSlot, why: &str) {
    let is_out = ctx.links().at(slot).is_some_and(|link| link.mqtt.is_none());
    let what = if is_out { "unable to connect: " } else { "" };
    let end = break_off(ctx, slot, format_args!("{what}{why}"));
    ctx.close(slot, end);
}

/// A message of the server without headers.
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

/// Writes a message as other clients get it: headers, payload, and a line end. Returns how many bytes are headers.
pub(super) fn write_message(
    body: &mut Vec<u8>,
    headers: &[(&str, &str)],
    payload: &[u8],
) -> Option<u32> {
    body.clear();
    body.extend_from_slice(b"NATS/1.0\r\n");
    for (name, value) in headers {
        // As nats-server writes them.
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
    fn a_reply_says_what_its_answer_is_for() {
        for (_, purpose) in Purpose::ALL {
            let client = Token::new(7, 3);
            assert_eq!(Purpose::read(&purpose.token(client, 9)), Some((purpose, 9, client)));
        }
        assert_eq!(Purpose::read("x1_2_3"), None);
        assert_eq!(Purpose::read(""), None);
    }
}
