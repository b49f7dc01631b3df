//! Carries requests to the streams that back MQTT. Responses are handled at the end of a turn.

use ringmesh_auth::account::imports::ResponsePolicy;
use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::Subject;
use ringmesh_mqtt::{
    Action, Attempt, FollowUp, Job, Recipient, Reply, Request, Session, write_message,
};
use ringmesh_routing::router::{Delivered, InterestKey, Message, Origin};
use serde_json::json;

use super::publish::flush_acks;
use super::{account_at, drive, registry, resume_if_unblocked};
use crate::Engine;
use crate::imports::responses::ImportedRequest;

/// Sends a request in an account.
pub(super) fn send(
    engine: &mut Engine,
    account: AccountId,
    request: &Request<'_>,
    reply: Option<&str>,
) {
    let reply = reply.map(str::as_bytes);
    match request {
        Request::Api { call, body } => call_api(engine, account, call, reply, body),
        Request::Store { subject, headers, payload } => {
            let mut body = std::mem::take(&mut engine.mqtt.body);
            let header_len = write_message(&mut body, headers, payload);
            if let Some(message) = internal_message(account, subject.as_bytes(), reply, &body) {
                publish(engine, &Message { header_len, ..message });
            }
            engine.mqtt.body = body;
        }
        Request::Ack { subject, body } => {
            if let Some(message) = internal_message(account, subject, reply, body) {
                publish(engine, &message);
            }
        }
    }
}

/// Subscribes to responses in an account.
pub(super) fn listen(engine: &mut Engine, account: AccountId, id: u32, subject: &str) {
    let key = InterestKey::plain(account, subject.as_bytes()).expect("a hash is alphanumeric");
    engine.announce(key, 1);
    engine.subscribe_internal(id, key);
}

/// Sends a job's request at once, which keeps it in order with the client's other messages.
pub(super) fn submit(engine: &mut Engine, account: AccountId, job: Job) {
    // An account that imports a message may have no session on this shard.
    let mut actions = Vec::new();
    engine.mqtt.node.listen(engine.mail.shard, account, &mut actions);
    for action in actions {
        if let Action::Listen { id, subject } = action {
            listen(engine, account, id, &subject);
        }
    }
    engine.mqtt.node.submit(engine.now, account, job);
    run_jobs(engine);
}

/// Makes the attempts of jobs that are due.
fn run_jobs(engine: &mut Engine) {
    // Only a server with an `mqtt` block has jobs, and a reload cannot remove that block.
    let Some(timeout) = engine.options.mqtt.as_ref().map(|rules| rules.sessions.api_timeout) else {
        return;
    };
    while let Some(attempt) = engine.mqtt.node.poll_jobs(engine.now, timeout) {
        match attempt {
            Attempt::Send { account, request, reply } => {
                send(engine, account, &request, reply.as_deref());
            }
            Attempt::GiveUp { account, request } => tracing::warn!(
                "MQTT request {:?} in account '{}' is abandoned: JetStream does not answer",
                request.name(),
                engine.options.accounts.name(account)
            ),
        }
    }
}

/// Sends a request to the JetStream API of the domain that has the account's streams.
fn call_api(engine: &mut Engine, account: AccountId, call: &str, reply: Option<&[u8]>, body: &str) {
    let is_remote = engine.options.has_remote_mqtt_store(account);
    let subject = if is_remote {
        format!("$JS.{}.API.{call}", engine.options.mqtt_domain(account))
    } else {
        format!("$JS.API.{call}")
    };
    let body = [body.as_bytes(), b"\r\n"].concat();
    let Some(message) = internal_message(account, subject.as_bytes(), reply, &body) else { return };
    publish(engine, &message);
    if is_remote || engine.options.has_standalone_jetstream() {
        return;
    }
    // In a cluster, API requests travel in the system account.
    let reply = message.reply.map(|reply| {
        let request = ImportedRequest::of(&message, reply);
        engine.expect_response(AccountId::SYSTEM, ResponsePolicy::default(), request)
    });
    let info = json!({
        "acc": engine.options.accounts.name(account),
        "server": &*engine.options.server_name,
        // Streams are placed in the requester's cluster.
        "cluster": &*engine.options.cluster_name,
    });
    let headers = format!("NATS/1.0\r\nNats-Request-Info: {info}\r\n\r\n");
    let body = [headers.as_bytes(), &body].concat();
    publish(
        engine,
        &Message {
            account: AccountId::SYSTEM,
            reply: reply.as_deref(),
            header_len: u32::try_from(headers.len()).ok(),
            body: &body,
            ..message
        },
    );
}

/// Publishes with backpressure on the client whose packet is being handled, if any.
pub(super) fn publish(engine: &mut Engine, message: &Message<'_>) {
    let Some(slot) = engine.mqtt.publisher else {
        engine.publish_internal(message);
        return;
    };
    let shards = engine.deliver(engine.links.token(slot), false, message).shards;
    engine.backpressure.note_shards(shards);
    if let Some(publisher) = engine.sessions.publisher_mut(slot) {
        publisher.touched_shards |= shards;
    }
}

/// Acknowledges a delivery from an MQTT stream, given its reply subject.
pub(super) fn ack_delivery(engine: &mut Engine, account: AccountId, subject: Box<[u8]>) {
    if let Some(request) = Request::ack(account, subject) {
        send(engine, account, &request, None);
    }
}

/// Asks the consumer to repeat a delivery, given its reply subject.
fn nak_delivery(engine: &mut Engine, account: AccountId, subject: Box<[u8]>) {
    if let Some(request) = Request::nak(account, subject) {
        send(engine, account, &request, None);
    }
}

/// Returns a stored message to its consumer if the client disconnected while the message was
/// crossing shards. It would otherwise be redelivered only after `ack_wait`.
pub(crate) fn on_undelivered(engine: &mut Engine, message: &Message<'_>) {
    // With interest left, the consumer would redeliver the message at once, in a loop.
    if message.subject.starts_with(b"$MQTT.")
        && let (_, Some(ack)) = message.subject.delivered_as(message.reply)
        && !engine.router.has_subscription_to(message.account, message.subject, None)
    {
        nak_delivery(engine, message.account, ack.as_bytes().into());
    }
}

/// Sends the acknowledgements and handles the responses queued in this turn, and repeats jobs.
pub(crate) fn process_responses(engine: &mut Engine) {
    for follow_up in engine.mqtt.follow_ups.take() {
        match follow_up {
            FollowUp::Ack { account, subject } => ack_delivery(engine, account, subject),
            FollowUp::Nak { account, subject } => nak_delivery(engine, account, subject),
            FollowUp::Release { conn, packet } if engine.links.is_live(conn) => {
                let slot = ConnSlot::of(conn);
                drive(engine, slot, |session, env| session.on_pubrel_delivered(env, packet));
            }
            FollowUp::SaveIds(conn) if engine.links.is_live(conn) => {
                drive(engine, ConnSlot::of(conn), Session::save_ids);
            }
            FollowUp::Release { .. } | FollowUp::SaveIds(_) => {}
        }
    }
    for response in std::mem::take(&mut engine.mqtt.responses) {
        on_response(engine, &response);
    }
    run_jobs(engine);
}

fn on_response(engine: &mut Engine, response: &Delivered) {
    match Recipient::of(response, &engine.mqtt.node) {
        Some(Recipient::Requester { conn: token, tag }) => {
            let slot = ConnSlot::of(token);
            let reply = Reply::of(response);
            engine.mqtt.node.on_late_reply(engine.now, response.account, (token, tag), &reply);
            // Another account can publish to the same subject.
            if engine.links.is_live(token) && account_at(engine, slot) == Some(response.account) {
                drive(engine, slot, |session, env| session.on_reply(env, tag, &reply));
                flush_acks(engine, slot);
                resume_if_unblocked(engine, slot);
            }
        }
        Some(Recipient::Job(tag)) => {
            let reply = Reply::of(response);
            engine.mqtt.node.on_job_reply(engine.now, response.account, tag, &reply);
        }
        Some(Recipient::Holder(key)) => {
            engine.mqtt.node.on_session_started(&key);
            let holder = registry(&engine.shared).holder(&key);
            if let Some(holder) = holder.filter(|holder| holder.shard == engine.mail.shard) {
                drive(engine, ConnSlot::of(holder.token), |session, env| {
                    session.on_foreign_record(env, &Reply::of(response));
                });
            }
        }
        None => {}
    }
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
    Some(Message {
        account,
        subject,
        reply,
        header_len: None,
        body,
        block: None,
        origin: Origin::Internal,
        principal: Principal::Mqtt,
        traced: None,
    })
}
