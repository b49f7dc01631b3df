//! Messages of clients: those that come in, and the answers by which both sides agree on what has arrived.
//!
//! | level | way of a message that comes in |
//! |---|---|
//! | 0 | to its subscribers |
//! | 1 | to its subscribers and to the stream `$MQTT_msgs`; PUBACK when that has it on disk |
//! | 2 | to the stream `$MQTT_qos2in`, and PUBREC; after PUBREL on as above, and PUBCOMP |

use serde_json::json;

use crate::base::close::CloseReason;
use crate::base::ids::{AccountId, ConnSlot};
use crate::base::subject::Subject;
use crate::conn::{Disconnect, Ingested, Policy};
use crate::proto::headers;
use crate::proto::mqtt::{self, Answer, Publish, Qos, Refusal, topic};
use crate::routing::router::mqtt::{FLAGS_HEADER, QOS_HEADER, RELEASE_HEADER, RETAINED, STORED};
use crate::routing::router::{Message, Origin};

use super::authorize::{authorize_and_publish, retaining_user};
use super::connect::pause_mqtt;
use super::context::{MqttContext, account_at, mqtt_mut};
use super::jetstream::{
    Purpose, Reply, acknowledge_to, ask_api, fail_mqtt, internal_message, mqtt_name,
    publish_headed, reply_for, write_message,
};
use super::read::{break_off, refuse_packet};
use super::retained::{ORIGIN_HEADER, SOURCE_HEADER};
use super::session::{Arrival, Will};

/// A message on its way, under its subject. The id keeps it from being stored twice.
#[derive(Clone, Copy)]
struct Outgoing<'a> {
    subject: &'a str,
    packet: &'a Publish<'a>,
    id: Option<&'a str>,
}

const SUBJECT_HEADER: &str = "Nmqtt-Subject";
/// The error for a message of QoS 2 that comes again.
const IS_THERE: &str = "maximum messages per subject exceeded";

pub(super) fn on_publish_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    packet: &Publish<'_>,
) -> Result<(), Disconnect> {
    let subject = topic::subject(packet.topic)
        .map_err(|refusal| refuse_packet(ctx, slot, Refusal::Topic(refusal)))?;
    if packet.payload.len() > ctx.publish_limits(slot).max_payload as usize {
        ctx.log_error(slot, "maximum payload exceeded");
        return Err(CloseReason::MaxPayloadExceeded.into());
    }
    ctx.count_in(slot, 1, packet.payload.len() as u64);
    if packet.qos == Qos::ExactlyOnce {
        return receive(ctx, slot, packet, &subject);
    }
    let message = Outgoing { subject: &subject, packet, id: None };
    let is_stored = publish_packet(ctx, slot, &message, Purpose::Stored);
    if packet.qos == Qos::AtLeastOnce {
        note_arrival(ctx, slot, (packet.id, Answer::Acknowledged), !is_stored);
    }
    Ok(())
}

/// Publishes a message of a client, if the client may do that. Returns whether it is stored, and an answer comes.
fn publish_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    message: &Outgoing<'_>,
    purpose: Purpose,
) -> bool {
    let (packet, named) = (message.packet, message.subject);
    let Ok(subject) = Subject::parse(named.as_bytes()) else {
        ctx.log_error(slot, "invalid subject in a stored MQTT message");
        return false;
    };
    let Some(client) = ctx.sessions().client(slot) else { return false };
    let (account, origin) = (client.account, Origin::Client { slot, echo: client.options.echo });
    let mut body = std::mem::take(&mut ctx.state_mut().body);
    let header_len = write_message(&mut body, &level_of(packet.qos), packet.payload);
    let publish = Message {
        account,
        subject,
        reply: None,
        header_len,
        body: &body,
        block: None,
        origin,
        principal: Policy::CLIENT.principal,
        traced: None,
    };
    let outcome = authorize_and_publish(ctx, slot, &publish);
    ctx.state_mut().body = body;
    let Ingested::Published { mapped } = outcome else { return false };
    let mapped = mapped.as_ref().map(|it| String::from_utf8_lossy(it));
    let subject = mapped.as_deref().unwrap_or(named);
    let is_stored = packet.qos > Qos::AtMostOnce;
    if is_stored || packet.is_retained {
        let reply = is_stored.then(|| reply_for(ctx, slot, purpose, packet.id));
        let user = packet.is_retained.then(|| retaining_user(ctx, slot, subject)).flatten();
        keep_copies(
            ctx,
            account,
            user.as_deref(),
            &Outgoing { subject, ..*message },
            reply.as_deref(),
        );
    }
    is_stored
}

/// Publishes an authorized will.
pub(super) fn publish_will(ctx: &mut impl MqttContext, account: AccountId, will: &Will) {
    let (subject, mut body) = (&*will.subject, Vec::new());
    let header_len = write_message(&mut body, &level_of(will.qos), &will.payload);
    let Some(plain) = internal_message(account, subject.as_bytes(), None, &body) else { return };
    ctx.publish_internal(&Message { header_len, ..plain.sent_by(Policy::CLIENT.principal) });
    let Will { qos, is_retained, payload, .. } = will;
    let (qos, is_retained) = (*qos, *is_retained);
    let packet = &Publish { qos, is_retained, payload, ..Publish::default() };
    keep_copies(ctx, account, will.user.as_deref(), &Outgoing { subject, packet, id: None }, None);
}

/// Hands a message to its streams. The answer says that all of them have it.
fn keep_copies(
    ctx: &mut impl MqttContext,
    account: AccountId,
    user: Option<&str>,
    message: &Outgoing<'_>,
    reply: Option<&str>,
) {
    let Outgoing { subject, packet: Publish { qos, is_retained, payload, .. }, id } = *message;
    let kept = format!("{RETAINED}{subject}");
    if *is_retained && payload.is_empty() {
        let body = json!({ "filter": kept }).to_string();
        ask_api(ctx, account, "STREAM.PURGE.$MQTT_rmsgs", None, &body);
    } else if *is_retained {
        let mut topic = Vec::new();
        let _ = topic::write(subject.as_bytes(), &mut topic);
        let (topic, name) = (String::from_utf8_lossy(&topic), mqtt_name(ctx));
        let flags = (qos.bits() << 1 | 1).to_string();
        let mut headers =
            vec![("Nmqtt-RTopic", &*topic), (FLAGS_HEADER, &flags), (ORIGIN_HEADER, &name)];
        headers.extend(user.map(|user| (SOURCE_HEADER, user)));
        publish_headed(ctx, account, &kept, None, &headers, payload);
    }
    if *qos > Qos::AtMostOnce {
        let mut headers = level_of(*qos).to_vec();
        headers.extend(id.map(|id| ("Nats-Msg-Id", id)));
        let subject = format!("{STORED}{subject}");
        publish_headed(ctx, account, &subject, reply, &headers, payload);
    }
}

/// A message came in that must arrive once: it is stored until the client releases it.
fn receive(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    packet: &Publish<'_>,
    subject: &str,
) -> Result<(), Disconnect> {
    if ctx.options().mqtt.as_ref().is_some_and(|rules| rules.rejects_qos2) {
        return Err(break_off(ctx, slot, "QoS2 messages are not accepted by the server"));
    }
    let Some((account, place)) = place_of_received(ctx, slot, packet.id) else { return Ok(()) };
    let flags = format!("2{}", 4 | u8::from(packet.is_retained));
    let headers = [(QOS_HEADER, &*flags), (SUBJECT_HEADER, subject)];
    let reply = reply_for(ctx, slot, Purpose::Stored, packet.id);
    publish_headed(ctx, account, &place, Some(&reply), &headers, packet.payload);
    note_arrival(ctx, slot, (packet.id, Answer::Received), false);
    Ok(())
}

/// The subject under which a message is stored until its client releases it.
fn place_of_received(
    ctx: &impl MqttContext,
    slot: ConnSlot,
    packet: u16,
) -> Option<(AccountId, String)> {
    let client = ctx.sessions().client(slot)?;
    let id = &client.state.mqtt()?.record.id;
    Some((client.account, format!("$MQTT.qos2.in.{id}.{packet}")))
}

/// Notes a message that gets an answer: at once, or when it is stored, but in the order of the messages.
fn note_arrival(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    (id, answer): (u16, Answer),
    is_done: bool,
) {
    if let Some(mqtt) = mqtt_mut(ctx, slot) {
        mqtt.arrivals.push_back(Arrival { id, answer, is_done });
    }
    pause_mqtt(ctx, slot);
    answer_arrivals(ctx, slot);
}

/// Answers the messages that are stored, as far as all before them are.
fn answer_arrivals(ctx: &mut impl MqttContext, slot: ConnSlot) {
    while let Some(mqtt) = mqtt_mut(ctx, slot)
        && let Some(arrival) = mqtt.arrivals.front().copied().filter(|it| it.is_done)
    {
        mqtt.arrivals.pop_front();
        ctx.write(slot, |out| mqtt::acknowledge(out, arrival.answer, arrival.id));
    }
}

/// A stream has a message that came in, or does not take it.
pub(super) fn on_stored(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16, reply: &Reply) {
    if let Some(error) = reply.error.as_ref().filter(|error| error.description != IS_THERE) {
        return fail_mqtt(ctx, slot, &error.description);
    }
    note_stored(ctx, slot, packet);
    answer_arrivals(ctx, slot);
}

fn note_stored(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16) {
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    let mut waiting = mqtt.arrivals.iter_mut().filter(|arrival| !arrival.is_done);
    if let Some(arrival) = waiting.find(|arrival| arrival.id == packet) {
        arrival.is_done = true;
    }
}

/// A client has answered a packet, or releases one of its own.
pub(super) fn on_answer_packet(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    answer: Answer,
    packet: u16,
) {
    let Some(account) = account_at(ctx, slot) else { return };
    match answer {
        Answer::Acknowledged | Answer::Completed => {
            let link = ctx.links_mut().at_mut(slot).and_then(|link| link.mqtt.as_mut());
            let ack = link.and_then(|link| link.answered(packet));
            if let Some(ack) = ack.filter(|ack| !ack.is_empty()) {
                acknowledge_to(ctx, account, &ack, b"");
            }
        }
        Answer::Received => release_packet(ctx, slot, account, packet),
        Answer::Released => {
            let Some((account, place)) = place_of_received(ctx, slot, packet) else { return };
            let reply = reply_for(ctx, slot, Purpose::Released, packet);
            let body = json!({ "last_by_subj": place }).to_string();
            ask_api(ctx, account, "STREAM.MSG.GET.$MQTT_qos2in", Some(&reply), &body);
        }
    }
}

/// A client has a message that must arrive once. It is told to forget the packet, by way of a stream, so that it hears of
/// it also after a break.
fn release_packet(ctx: &mut impl MqttContext, slot: ConnSlot, account: AccountId, packet: u16) {
    let link = ctx.links_mut().at_mut(slot).and_then(|link| link.mqtt.as_mut());
    let ack = link.and_then(|link| {
        let ack = link.answered(packet)?;
        link.take(packet, b"");
        Some(ack)
    });
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    let (Some(ack), Some(_)) = (ack, &mqtt.record.releases) else {
        return ctx.write(slot, |out| mqtt::acknowledge(out, Answer::Released, packet));
    };
    let subject = format!("$MQTT.out.pubrel.{}", mqtt.hash);
    let headers = [(RELEASE_HEADER, &*packet.to_string())];
    publish_headed(ctx, account, &subject, None, &headers, b"");
    if !ack.is_empty() {
        acknowledge_to(ctx, account, &ack, b"");
    }
}

/// A message was read that its client has released: it goes on its way.
pub(super) fn on_released(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16, reply: &Reply) {
    let Some(stored) = &reply.message else {
        // It has gone out before.
        return ctx.write(slot, |out| mqtt::acknowledge(out, Answer::Completed, packet));
    };
    let block = stored.headers();
    let text =
        |header: &str| headers::value(&block, header.as_bytes()).map(String::from_utf8_lossy);
    let is_retained = text(QOS_HEADER).is_some_and(|flags| flags.ends_with('5'));
    let (subject, payload) = (text(SUBJECT_HEADER).unwrap_or_default(), stored.payload());
    let (qos, payload) = (Qos::ExactlyOnce, &*payload);
    let publish = &Publish { qos, is_retained, id: packet, payload, ..Publish::default() };
    let id = format!("q2-{}", stored.seq);
    let message = Outgoing { subject: &subject, packet: publish, id: Some(&id) };
    if !publish_packet(ctx, slot, &message, Purpose::Completed) {
        end_exchange(ctx, slot, packet);
    }
}

/// A message that its client has released has gone out.
pub(super) fn on_completed(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16, reply: &Reply) {
    match &reply.error {
        Some(error) => fail_mqtt(ctx, slot, &error.description),
        None => end_exchange(ctx, slot, packet),
    }
}

fn end_exchange(ctx: &mut impl MqttContext, slot: ConnSlot, packet: u16) {
    let Some((account, place)) = place_of_received(ctx, slot, packet) else { return };
    let body = json!({ "filter": place }).to_string();
    ask_api(ctx, account, "STREAM.PURGE.$MQTT_qos2in", None, &body);
    ctx.write(slot, |out| mqtt::acknowledge(out, Answer::Completed, packet));
}

/// The header that says how surely a message was published.
const fn level_of(qos: Qos) -> [(&'static str, &'static str); 1] {
    let level = match qos {
        Qos::AtMostOnce => "0",
        Qos::AtLeastOnce => "1",
        Qos::ExactlyOnce => "2",
    };
    [(QOS_HEADER, level)]
}
