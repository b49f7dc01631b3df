//! Gives a consumer of a live copy the state that it has at the origin.
//!
//! Only a restore can set a consumer's state directly, but the final state is known only later,
//! when the applications have stopped. So the tool *replays* the consumer's history, by acting as
//! its worker. For example, the origin has delivered up to 14, and 11 and 13 are pending. The tool
//! moves the consumer to 11, receives 11 to 14, and acknowledges 12 and 14. Delivery counts cannot
//! be reproduced in this way.

use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::api::{PIPELINE, POLL_INTERVAL, RESPONSE_TIMEOUT, System};
use crate::consumers::Consumer;
use crate::direct::AckSubject;
use crate::error::{Error, Kind, Result};
use crate::info::Config;
use crate::pending::nak;

/// Deliveries that are received before any of them is acknowledged.
const BATCH: u64 = 5000;
/// The `ack_wait` during a replay, in nanoseconds.
const ACK_WAIT: u64 = 3_600_000_000_000;

/// Whether `CONSUMER.RESET` can move the consumer. If not, the consumer must be restored with the
/// stream.
pub(crate) fn can_reset(config: &Config) -> bool {
    matches!(config.text("deliver_policy"), "all" | "by_start_sequence" | "by_start_time")
}

/// Whether a replay can reproduce the consumer's state. Its deliveries must follow the stream's
/// order, and the tool must be able to compute how many to receive, and to stop there.
pub(crate) fn is_supported(config: &Config) -> bool {
    // Nothing stops a push consumer without acknowledgements after a given number of deliveries.
    let is_unlimited = config.has("deliver_subject") && config.text("ack_policy") == "none";
    config.metadata("ringmesh.order_by").is_none()
        && (can_reset(config) || (counts_messages(config) && !is_unlimited))
}

/// Whether `num_pending` counts messages. nats-server counts subjects for `last_per_subject`.
pub(crate) fn counts_messages(config: &Config) -> bool {
    config.text("deliver_policy") != "last_per_subject"
}

/// The consumer's temporary configuration while the copy is unfinished. It keeps the consumer from
/// expiring, and removes whatever would slow down or repeat deliveries.
pub(crate) fn config(target: &Config) -> Config {
    let mut config = target.clone();
    config.remove(&["inactive_threshold", "pause_until", "backoff", "rate_limit_bps"]);
    config.remove(&["max_batch", "max_expires", "max_bytes", "sample_freq", "deliver_group"]);
    config.set("headers_only", true);
    if config.has("ack_wait") {
        config.set("ack_wait", ACK_WAIT);
    }
    if !config.has("durable_name") {
        config.set("inactive_threshold", 7 * 86_400_000_000_000_u64);
    }
    config
}

/// Gives a consumer of `stream` at the destination (`system`) the configuration and the state of
/// `consumer`. It replays deliveries only if some are pending, or if the consumer cannot be reset.
pub(crate) async fn establish(system: &System, stream: &str, consumer: &Consumer) -> Result<()> {
    let Consumer { config: target, state } = consumer;
    let name = target.name();
    let reset = format!("CONSUMER.RESET.{stream}.{name}");
    // The first message that the consumer must deliver here: the oldest that is pending at the
    // origin, or else the next new message.
    let start = state.pending.keys().next().copied().unwrap_or(state.delivered.stream_seq + 1);
    let needs_replay = !can_reset(target) || !state.pending.is_empty();
    if can_reset(target) {
        system.delete_consumer(stream, name).await?;
        let first = if needs_replay { config(target) } else { target.clone() };
        if system.put_consumer(stream, &first).await?.delivered.stream_seq + 1 < start {
            system.apply(&reset, &json!({"seq": start})).await?;
        }
    } else {
        // This consumer was restored with the stream, and can only move forward from its ack floor.
        // If it is missing or already past `start`, we cannot reproduce the origin's state.
        let found = system.find_consumer(stream, name).await?;
        let found = found.filter(|found| found.ack_floor.stream_seq < start);
        let found = found.ok_or_else(|| Error::diverged(format!("the consumer {name} is new")))?;
        if found.num_ack_pending > 0 {
            // A reset without a sequence returns to the ack floor, so that we receive the pending
            // messages again.
            system.apply(&reset, &Value::Null).await?;
        }
    }
    if !needs_replay {
        return Ok(());
    }
    // We must receive the messages up to the origin's last delivery, and no more. If the consumer
    // is at 11 in a stream of 20 messages, it has 10 to deliver. If the origin has delivered up to
    // 14, 6 of those come `later`, and we receive 4.
    let later = count_after(system, stream, target, state.delivered.stream_seq).await?;
    let mut left = system.consumer(stream, name).await?.num_pending.saturating_sub(later);
    // The deliveries that stay unacknowledged, because they are pending at the origin.
    let mut held = Vec::new();
    while left > 0 {
        let count = left.min(BATCH);
        let deliveries = receive(system, stream, target, count, held.len() as u64).await?;
        left -= count;
        if deliveries.iter().any(|(seq, _)| *seq > state.delivered.stream_seq) {
            return Err(Error::diverged(format!("the consumer {name} has gone too far")));
        }
        if target.text("ack_policy") == "none" {
            continue;
        }
        let (open, mut done): (Vec<_>, Vec<_>) =
            deliveries.into_iter().partition(|(seq, _)| state.pending.contains_key(seq));
        held.extend(open);
        // Only the last acknowledgement of a batch waits for the server's confirmation.
        let Some((_, last)) = done.pop() else { continue };
        for (_, reply) in done {
            system.client.publish(&reply, None, b"+ACK")?;
        }
        system.request(&last, b"+ACK", RESPONSE_TIMEOUT).await?;
    }
    // Restore the origin's redelivery delays, in two passes. Applying the real configuration
    // shortens `ack_wait` from an hour to, say, 30 s, and nats-server then makes every deadline
    // earlier by the difference. A delivery that has become due cannot be postponed any more. So
    // the first pass adds an hour to each delay, and the second sets the exact delay.
    postpone(system, consumer, &held, ACK_WAIT).await?;
    system.put_consumer(stream, target).await?;
    postpone(system, consumer, &held, 0).await?;
    if target.has("pause_until") {
        let body = json!({"pause_until": target.get("pause_until")});
        system.apply(&format!("CONSUMER.PAUSE.{stream}.{name}"), &body).await?;
    }
    Ok(())
}

/// Sends a delayed NAK for each unacknowledged (`held`) delivery that a NAK or `backoff` has
/// postponed at the origin. The new deadline is the origin's plus `margin` nanoseconds.
async fn postpone(
    system: &System,
    consumer: &Consumer,
    held: &[(u64, String)],
    margin: u64,
) -> Result<()> {
    let naks = stream::iter(held).map(|(seq, reply)| async move {
        let Some(delay) = consumer.postponed_for(*seq) else { return Ok(()) };
        system
            .request(reply, &nak(delay.saturating_add(margin)), RESPONSE_TIMEOUT / 6)
            .await
            .map(drop)
    });
    naks.buffer_unordered(PIPELINE).try_collect().await
}

/// Counts the messages after `seq` that the filters of a consumer accept.
async fn count_after(system: &System, stream: &str, target: &Config, seq: u64) -> Result<u64> {
    let mut config = Config::of(&json!({
        "name": crate::staging::feed_name(target.name()),
        "deliver_policy": "by_start_sequence",
        "opt_start_seq": seq + 1,
        "ack_policy": "none",
        "mem_storage": true,
        "num_replicas": 1,
    }));
    for key in ["filter_subject", "filter_subjects"].into_iter().filter(|key| target.has(key)) {
        config.set(key, target.get(key).clone());
    }
    let count = system.put_consumer(stream, &config).await?.num_pending;
    system.delete_consumer(stream, config.name()).await?;
    Ok(count)
}

/// Receives exactly `count` deliveries while `held` earlier deliveries stay unacknowledged. Returns
/// their stream sequences and acknowledgement subjects.
async fn receive(
    system: &System,
    stream: &str,
    target: &Config,
    count: u64,
    held: u64,
) -> Result<Vec<(u64, String)>> {
    let (name, is_push) = (target.name(), target.has("deliver_subject"));
    let (inbox, mut messages) = system.inbox()?;
    let mut config = config(target);
    if target.text("ack_policy") != "none" {
        // The server then stops after `count` deliveries, even for a push consumer.
        config.set("max_ack_pending", held + count);
    }
    if is_push {
        config.set("deliver_subject", &*inbox);
    }
    system.put_consumer(stream, &config).await?;
    if !is_push {
        let subject = system.subject(&format!("CONSUMER.MSG.NEXT.{stream}.{name}"));
        let mut body = json!({"batch": count, "expires": 60_000_000_000_u64});
        // A consumer with a priority group refuses a request that does not name it.
        if let Some(group) = target.get("priority_groups").get(0) {
            body["group"] = group.clone();
        }
        system.client.publish(&subject, Some(&inbox), body.to_string().as_bytes())?;
    }
    let stalled = || Error::diverged(format!("the consumer {name} does not deliver"));
    let mut deliveries = Vec::new();
    while (deliveries.len() as u64) < count {
        // Heartbeats do not end the wait.
        let delivery = async {
            loop {
                let message = messages.next().await?;
                let Some(reply) = message.reply else { continue };
                match AckSubject::parse(&reply) {
                    Some(ack) => return Ok::<_, Error>((ack.stream_seq, reply)),
                    // The server asks for flow control.
                    None => system.client.publish(&reply, None, b"")?,
                }
            }
        };
        deliveries
            .push(system.client.wait(RESPONSE_TIMEOUT / 12, delivery).await.ok_or_else(stalled)??);
    }
    drop(messages);
    if is_push {
        // Point the consumer at a subject that nobody listens to, or the acknowledgements would
        // release more deliveries. The server accepts that change only once it knows that the old
        // subject has no subscriber, so retry.
        let deadline = Instant::now() + RESPONSE_TIMEOUT / 2;
        config.set("deliver_subject", system.client.new_inbox());
        while let Err(error) = system.put_consumer(stream, &config).await {
            if !matches!(error.kind, Kind::Api(_)) || Instant::now() >= deadline {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(deliveries)
}
