//! Counter streams, which keep one arbitrary-precision counter per subject.
//!
//! A publisher sends an increment and the stream stores the total. The current value is read from
//! the subject's last message.
//!
//! A counter can also sum the counters of its sources. It remembers the last total of each source,
//! and adds the difference: if a source's total goes from 10 to 13, this counter grows by 3.

use std::collections::BTreeMap;

use num_bigint::BigInt;
use ringmesh_proto::headers;
use ringmesh_storage::blocking;
use serde::Deserialize;

use super::headers::PublishHeaders;
use super::publish::Origin;
use super::validate::{Rewritten, Validator};
use crate::error::{
    ApiError, COUNTER_BROKEN, COUNTER_DISABLED, COUNTER_INVALID, COUNTER_MISSING, COUNTER_PAYLOAD,
    Cause, MESSAGE_TOO_LARGE,
};
use crate::json;

/// The most characters in an increment or a total. Decimal conversion takes quadratic time.
/// A number of 256 bits has only 78 digits.
const NUMBER_LEN_MAX: usize = 1024;

/// The last totals of source counters, by stream and subject.
type Sources = BTreeMap<String, BTreeMap<String, String>>;

/// The state of a counter after one message.
#[derive(Clone, Debug, Default)]
pub(crate) struct Count {
    sum: BigInt,
    /// [`Sources`] as JSON, which takes a fraction of the memory of the maps; empty for none.
    sources: Box<[u8]>,
}

/// The payload of a message.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Payload {
    val: String,
}

impl Count {
    /// Decodes a stored message; `None` if it is not a valid counter message.
    fn of(headers: &PublishHeaders<'_>, payload: &[u8]) -> Option<Self> {
        let sources = headers.counter_sources.map(serde_json::from_slice).transpose().ok()?;
        Some(Self {
            sum: read_sum(payload)?,
            sources: encode_sources(&sources.unwrap_or_default()),
        })
    }

    /// The total in decimal, as returned in the PubAck.
    pub(crate) fn text(&self) -> String {
        self.sum.to_string()
    }
}

fn encode_sources(sources: &Sources) -> Box<[u8]> {
    let mut text = Vec::new();
    if !sources.is_empty() {
        json::write(&mut text, sources);
    }
    text.into()
}

/// Parses decimal digits after an optional sign, at most [`NUMBER_LEN_MAX`] bytes in all.
fn parse_integer(text: &[u8]) -> Option<BigInt> {
    let ([b'+' | b'-', digits @ ..] | digits) = text;
    // `BigInt` would also accept underscores.
    let is_valid = text.len() <= NUMBER_LEN_MAX && digits.iter().all(u8::is_ascii_digit);
    if is_valid { BigInt::parse_bytes(text, 10) } else { None }
}

/// Decodes a total. A missing or non-numeric value counts as 0.
fn read_sum(payload: &[u8]) -> Option<BigInt> {
    let payload: Payload = serde_json::from_slice(payload).ok()?;
    let text = payload.val.as_bytes();
    (text.len() <= NUMBER_LEN_MAX).then(|| parse_integer(text).unwrap_or_default())
}

impl Validator<'_> {
    /// Validates `Nats-Incr` and rejects the headers that conflict with it.
    pub(crate) fn check_increment(
        &self,
        headers: &PublishHeaders<'_>,
        has_payload: bool,
    ) -> Result<(), ApiError> {
        let Some(increment) = headers.increment.filter(|text| !text.is_empty()) else {
            return Ok(());
        };
        let others = [
            headers.rollup,
            headers.stream,
            headers.last_msg_id,
            headers.last_subject,
            headers.last_seq,
            headers.last_subject_seq,
        ];
        if increment.len() > NUMBER_LEN_MAX {
            Err(Cause::CounterTooLong.into())
        } else if parse_integer(increment).is_none() {
            Err(COUNTER_INVALID)
        } else if !self.config.allow_msg_counter {
            Err(COUNTER_DISABLED)
        } else if has_payload {
            Err(COUNTER_PAYLOAD)
        } else if others.iter().any(|header| header.is_some_and(|value| !value.is_empty())) {
            Err(COUNTER_INVALID)
        } else {
            Ok(())
        }
    }

    /// The current state of a subject's counter, which starts at 0.
    fn last_count(&self, subject: &[u8]) -> Result<Count, ApiError> {
        let Some(state) = self.messages.of_subject(subject) else { return Ok(Count::default()) };
        let meta = blocking(|| self.messages.get(state.last)).ok_or(COUNTER_BROKEN)?;
        let mut body = Vec::new();
        blocking(|| self.messages.read_body(state.last, &mut body));
        self.messages.spend_work(body.len() / 16);
        let parts = body.split_at_checked(meta.header_len as usize);
        let count =
            parts.and_then(|(block, payload)| Count::of(&PublishHeaders::of(block), payload));
        count.ok_or(COUNTER_BROKEN)
    }

    /// Applies an increment and returns the message to store. In an atomic batch, `before` is the
    /// count after the batch's previous increment of this subject, which is not stored yet.
    pub(crate) fn count(
        &self,
        headers: &PublishHeaders<'_>,
        subject: &[u8],
        before: Option<&Count>,
        header_len: u32,
        body: &[u8],
        origin: Origin,
    ) -> Result<Rewritten, ApiError> {
        // `body` ends with CR LF.
        let (header_block, payload) = body[..body.len() - 2].split_at(header_len as usize);
        let increment = headers.increment.filter(|text| !text.is_empty()).ok_or(COUNTER_MISSING)?;
        let mut increment = parse_integer(increment).ok_or(COUNTER_INVALID)?;
        let before =
            before.map_or_else(|| self.last_count(subject), |before| Ok(before.clone()))?;
        let mut sources = before.sources;
        let mut block = header_block.to_vec();
        // A message from a source carries that source's total. We add how much the total has
        // changed since we last saw it, instead of the message's own `Nats-Incr`.
        if matches!(origin, Origin::Source(_))
            && let Some(source) = headers.source
        {
            let sum = read_sum(payload).ok_or(COUNTER_BROKEN)?;
            let mut decoded = serde_json::from_slice(&sources).unwrap_or_default();
            increment = &sum - update_source(&mut decoded, source, subject, &sum);
            sources = encode_sources(&decoded);
            headers::set(&mut block, "Nats-Incr", increment.to_string().as_bytes());
        }
        let count = Count { sum: before.sum + increment, sources };
        let sum = count.text();
        if sum.len() > NUMBER_LEN_MAX {
            return Err(Cause::CounterTooLong.into());
        }
        if !count.sources.is_empty() {
            headers::set(&mut block, "Nats-Counter-Sources", &count.sources);
        }
        let header_len = u32::try_from(block.len()).map_err(|_| MESSAGE_TOO_LARGE)?;
        block.extend_from_slice(format!("{{\"val\":\"{sum}\"}}\r\n").as_bytes());
        self.check_shape(header_len, block.len() - 2)?;
        Ok(Rewritten { header_len, body: block.into(), count: Some(count) })
    }
}

/// Records a source's new total and returns its previous total, or 0.
///
/// `header` is the value of `Nats-Stream-Source`: `<stream> <seq> <filter> <destination> <subject>
/// ...`. If it names no subject, `subject` is used.
fn update_source(sources: &mut Sources, header: &[u8], subject: &[u8], sum: &BigInt) -> BigInt {
    let header = String::from_utf8_lossy(header);
    let mut fields = header.split(' ');
    let stream = fields.next().unwrap_or_default().to_owned();
    let own = String::from_utf8_lossy(subject);
    let subject = fields.nth(3).unwrap_or(&own).to_owned();
    let before = sources.entry(stream).or_default().insert(subject, sum.to_string());
    before.and_then(|sum| parse_integer(sum.as_bytes())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_signed_decimals_of_bounded_length() {
        let read = |text: &str| parse_integer(text.as_bytes()).map(|number| number.to_string());
        assert_eq!(read("+007"), Some("7".into()));
        assert_eq!(read("-0"), Some("0".into()));
        let longest = "9".repeat(NUMBER_LEN_MAX);
        assert_eq!(read(&longest).as_ref(), Some(&longest));
        for text in ["", "-", "+-1", "1.5", "1 ", "0x1", "1_000", &format!("{longest}9")] {
            assert_eq!(read(text), None, "{text:?}");
        }
    }
}
