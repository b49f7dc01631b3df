//! The contents of a backup of nats-server 2.15. [`ringmesh_base::backup`] has the framing.
//!
//! A backup is a series of records: the stream's state, its consumers, its messages, and an end
//! marker. A message has its subject as the record's name. The other records have sequence 0, and
//! their name says what they hold.

use ringmesh_base::backup::{CONSUMERS, Record, RecordHead, STATE};
use serde::Serialize;

use crate::consumers::Consumer;
use crate::error::{Error, Result};
use crate::info::StreamState;
use crate::message::Message;

#[derive(Debug, PartialEq)]
pub(crate) enum Entry {
    State(StreamState),
    Consumer(Box<Consumer>),
    Message(Message),
    End,
}

/// Writes what lies between the magic number and the messages.
pub(crate) fn write_head(out: &mut Vec<u8>, state: &StreamState, consumers: &[Consumer]) {
    write_json(out, STATE, &StreamState { consumer_count: consumers.len(), ..state.clone() });
    for consumer in consumers {
        write_json(out, &format!("{CONSUMERS}{}", consumer.config.name()), consumer);
    }
}

fn write_json(out: &mut Vec<u8>, name: &str, value: &impl Serialize) {
    let json = serde_json::to_vec(value).expect("all keys are strings or numbers");
    Record::document(name, crate::now(), &json).encode(out);
}

pub(crate) fn write_message(out: &mut Vec<u8>, message: &Message) {
    let Message { seq, time, subject, headers, payload } = message;
    Record { name: subject, time: *time, seq: *seq, headers, payload }.encode(out);
}

/// Reads an entry, and returns it with its length in bytes. `None` if it is incomplete.
pub(crate) fn read(bytes: &[u8]) -> Result<Option<(Entry, usize)>> {
    let mut rest = bytes;
    let head = RecordHead::parse(&mut rest)
        .map_err(|error| Error::failed(format!("invalid entry in a backup: {error}")))?;
    let Some(record) = head.and_then(|head| head.parse_record(&mut rest)) else { return Ok(None) };
    let Record { name, time, seq, headers, payload } = record;
    let subject = String::from_utf8_lossy(name);
    let invalid = |error| Error::failed(format!("invalid entry {subject} in a backup: {error}"));
    let entry = if seq > 0 {
        let (headers, payload) = (headers.to_vec(), payload.to_vec());
        Entry::Message(Message { seq, time, subject: name.to_vec(), headers, payload })
    } else if subject == STATE {
        Entry::State(serde_json::from_slice(payload).map_err(invalid)?)
    } else if let Some(name) = subject.strip_prefix(CONSUMERS) {
        let mut consumer: Box<Consumer> = serde_json::from_slice(payload).map_err(invalid)?;
        consumer.config.set("name", name);
        Entry::Consumer(consumer)
    } else if record == Record::END {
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
        let state =
            StreamState { messages: 1, last_seq: 300, consumer_count: 1, ..StreamState::default() };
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
        Record::END.encode(&mut out);
        let mut rest = &out[..];
        let consumer = Entry::Consumer(consumer.into());
        for expected in [Entry::State(state), consumer, Entry::Message(message), Entry::End] {
            let (entry, len) = read(rest).unwrap().unwrap();
            assert_eq!(entry, expected);
            assert!((0..len).all(|cut| read(&rest[..cut]).unwrap().is_none()));
            rest = &rest[len..];
        }
    }
}
