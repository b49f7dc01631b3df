//! The backup format of nats-server 2.15, before compression.
//!
//! An entry is five varints (name length, timestamp, sequence, header length, payload length) and
//! then those three byte strings. The stream's state comes first, then its consumers, its messages
//! and an entry of zeros.

use serde::Serialize;

use crate::consumers::Consumer;
use crate::error::{Error, Result};
use crate::info::State;
use crate::message::Message;

pub(crate) const MAGIC: &[u8] = b"NATSARC1";
const STATE: &str = "state.json";
const CONSUMERS: &str = "consumers/";

#[derive(Debug, PartialEq)]
pub(crate) enum Entry {
    State(State),
    Consumer(Box<Consumer>),
    Message(Message),
    End,
}

/// Writes everything that precedes the messages.
pub(crate) fn write_head(out: &mut Vec<u8>, state: &State, consumers: &[Consumer]) {
    out.extend_from_slice(MAGIC);
    write_json(out, STATE.to_owned(), &State { consumer_count: consumers.len(), ..state.clone() });
    for consumer in consumers {
        write_json(out, format!("{CONSUMERS}{}", consumer.config.name()), consumer);
    }
}

fn write_json(out: &mut Vec<u8>, name: String, value: &impl Serialize) {
    let payload = serde_json::to_vec(value).expect("all keys are strings or numbers");
    write_message(
        out,
        &Message { subject: name, time: crate::now(), payload, ..Message::default() },
    );
}

pub(crate) fn write_message(out: &mut Vec<u8>, message: &Message) {
    let Message { seq, time, subject, headers, payload } = message;
    // The timestamp is zigzag-encoded.
    let numbers =
        [subject.len() as u64, time << 1, *seq, headers.len() as u64, payload.len() as u64];
    for mut number in numbers {
        while number >= 0x80 {
            out.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        out.push(number.to_le_bytes()[0]);
    }
    for bytes in [subject.as_bytes(), headers, payload] {
        out.extend_from_slice(bytes);
    }
}

pub(crate) fn write_end(out: &mut Vec<u8>) {
    write_message(out, &Message::default());
}

/// Reads an entry, and returns it with its length in bytes. `None` if it is incomplete.
pub(crate) fn read(bytes: &[u8]) -> Result<Option<(Entry, usize)>> {
    let mut rest = bytes;
    let mut numbers = [0_u64; 5];
    for number in &mut numbers {
        let Some(last) = rest.iter().position(|byte| byte & 0x80 == 0) else { return Ok(None) };
        let digits = rest[..=last].iter().rev();
        *number = digits.fold(0, |sum, byte| (sum << 7) | u64::from(byte & 0x7f));
        rest = &rest[last + 1..];
    }
    let [name_len, time, seq, header_len, payload_len] = numbers;
    let mut take = |len: u64| rest.split_off(..usize::try_from(len).ok()?);
    let (Some(name), Some(headers), Some(payload)) =
        (take(name_len), take(header_len), take(payload_len))
    else {
        return Ok(None);
    };
    let subject = String::from_utf8(name.to_vec())
        .map_err(|_| Error::failed(format!("the subject of message {seq} is not UTF-8")))?;
    let invalid = |error| Error::failed(format!("invalid entry {subject} in a backup: {error}"));
    let entry = if seq > 0 {
        let (headers, payload) = (headers.to_vec(), payload.to_vec());
        Entry::Message(Message { seq, time: time >> 1, subject, headers, payload })
    } else if subject == STATE {
        Entry::State(serde_json::from_slice(payload).map_err(invalid)?)
    } else if let Some(name) = subject.strip_prefix(CONSUMERS) {
        let mut consumer: Box<Consumer> = serde_json::from_slice(payload).map_err(invalid)?;
        consumer.config.set("name", name);
        Entry::Consumer(consumer)
    } else if numbers == [0; 5] {
        Entry::End
    } else {
        return Err(Error::failed(format!("unknown entry {subject} in a backup")));
    };
    Ok(Some((entry, bytes.len() - rest.len())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_is_read_back_wherever_it_is_cut() {
        let state = State { messages: 1, last_seq: 300, consumer_count: 1, ..State::default() };
        let mut consumer = Consumer::default();
        consumer.config.set("name", "C");
        let message = Message {
            seq: 300,
            time: 1 << 60,
            subject: "a.b".into(),
            headers: b"NATS/1.0\r\n\r\n".into(),
            payload: vec![0xff; 200],
        };
        let mut out = Vec::new();
        write_head(&mut out, &state, &[consumer.clone()]);
        write_message(&mut out, &message);
        write_end(&mut out);
        let mut rest = out.strip_prefix(MAGIC).unwrap();
        let consumer = Entry::Consumer(consumer.into());
        for expected in [Entry::State(state), consumer, Entry::Message(message), Entry::End] {
            let (entry, len) = read(rest).unwrap().unwrap();
            assert_eq!(entry, expected);
            assert!((0..len).all(|cut| read(&rest[..cut]).unwrap().is_none()));
            rest = &rest[len..];
        }
    }
}
