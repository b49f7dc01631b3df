//! Finds the pending deliveries of a consumer whose backup omits them, as in a nats-server cluster.
//!
//! The API reports how many deliveries are pending, but not which. So the tool sends a NAK with a
//! delay for each sequence between the ack floor and the last delivery. For a pending message, the
//! server sets the new deadline and publishes an advisory with its sequence. For any other sequence
//! it does nothing.
//!
//! For example, the ack floor is 10, the last delivery is 14, and two messages are pending. NAKs
//! for 11 to 14 produce advisories for 11 and 13. The result is exact, because it must have as many
//! entries as the server counts. The former deadlines are lost, unless the caller knows them.

use roaring::RoaringTreemap;
use serde::Deserialize;

use crate::api::{RESPONSE_TIMEOUT, System};
use crate::error::{Error, Kind, Result};
use crate::info::ConsumerInfo;

/// How many NAKs are sent at a time. Only the last of them waits for the server's response.
const BATCH: usize = 2048;

#[derive(Deserialize)]
struct Advisory {
    stream_seq: u64,
}

/// The pending sequences of a consumer whose workers have been stopped. `present` has the sequences
/// of the stream's messages.
///
/// Afterwards, each pending message is due after the nanoseconds that `delay` gives for it, or else
/// after `ack_wait`.
pub(crate) async fn find(
    system: &System,
    stream: &str,
    info: &ConsumerInfo,
    present: &RoaringTreemap,
    delay: impl Fn(u64) -> Option<u64>,
) -> Result<RoaringTreemap> {
    let (name, number) = (&info.name, info.delivered.consumer_seq);
    let events = advisory_subject(stream, name);
    let mut advisories = system.client.subscribe(&events)?;
    // After the names, an ack subject has the delivery count, the stream sequence, the consumer
    // sequence, a timestamp and the number of messages left. We know only the stream sequence of
    // each message, and fill the other tokens with stand-ins.
    let subject = |seq: &u64| format!("$JS.ACK.{stream}.{name}.1.{seq}.{number}.1.0");
    let ack_wait = info.config.number("ack_wait");
    let body = |seq: &u64| nak(delay(*seq).unwrap_or(ack_wait));

    let range = info.ack_floor.stream_seq + 1..=info.delivered.stream_seq;
    // Try the sequences of removed messages too, but last. The server may still count such a
    // delivery as pending.
    let removed = range.clone().filter(|seq| !present.contains(*seq));
    let mut candidates = present.iter().filter(|seq| range.contains(seq)).chain(removed);
    let mut found = RoaringTreemap::new();
    while found.len() < info.num_ack_pending {
        let batch: Vec<u64> = candidates.by_ref().take(BATCH).collect();
        let Some((last, others)) = batch.split_last() else { break };
        for seq in others {
            system.client.publish(&subject(seq), None, &body(seq))?;
        }
        // The server sends the advisories of the batch before this response, so the loop below can
        // collect them without waiting.
        system.request(&subject(last), &body(last), RESPONSE_TIMEOUT / 6).await?;
        while let Some(message) = advisories.try_next() {
            let advisory = serde_json::from_slice::<Advisory>(&message.payload);
            found.insert(advisory.map_err(Error::failed)?.stream_seq);
        }
    }

    let after = system.consumer(stream, name).await?;
    if after.delivered.consumer_seq > number {
        let text = format!("the consumer {name} still delivers: stop its workers");
        return Err(Error::new(Kind::OriginChanged, text));
    }
    // The result cannot be trusted if advisories are missing, or if the consumer has moved back. A
    // leader election can lose acknowledgements, and our permissions may deny us the advisories.
    if found.len() < after.num_ack_pending || after.delivered.consumer_seq != number {
        return Err(system.silence(&events));
    }
    Ok(found)
}

/// The subject of the advisories that [`find`] needs.
pub(crate) fn advisory_subject(stream: &str, consumer: &str) -> String {
    format!("$JS.EVENT.ADVISORY.CONSUMER.MSG_NAKED.{stream}.{consumer}")
}

/// A negative acknowledgement with a delay in nanoseconds.
pub(crate) fn nak(delay: u64) -> Vec<u8> {
    format!(r#"-NAK {{"delay":{}}}"#, delay.min(i64::MAX.unsigned_abs())).into_bytes()
}
