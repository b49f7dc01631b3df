//! The positions of a stream's sources.
//!
//! A server takes a source's position from the last message that it has stored from it. If that
//! message is gone, as a finished job is, a *bookmark* is restored in its place and then deleted.

use std::collections::BTreeMap;

use roaring::RoaringTreemap;
use sha2::{Digest, Sha256};

use crate::info::{Config, StreamInfo};
use crate::message::{Message, SOURCE};

/// The hash that servers use in the names of sources.
pub(crate) fn hash(text: &str) -> String {
    const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let digest = Sha256::digest(text.as_bytes());
    digest[..8].iter().map(|byte| char::from(DIGITS[usize::from(*byte) % DIGITS.len()])).collect()
}

/// How `Nats-Stream-Source` identifies a source: its name, and its filters and destinations.
type Key = (String, String);

fn key(source: &Config) -> Key {
    let name = match source.get("external")["api"].as_str() {
        Some(api) => format!("{}:{}", source.name(), hash(api)),
        None => source.name().to_owned(),
    };
    let or_all = |text: &str| if text.is_empty() { ">".to_owned() } else { text.to_owned() };
    let rules = source.get("subject_transforms").as_array().filter(|rules| !rules.is_empty());
    let Some(rules) = rules else {
        return (name, format!("{} >", or_all(source.text("filter_subject"))));
    };
    let join = |part: &str| {
        let parts = rules.iter().map(|rule| or_all(rule[part].as_str().unwrap_or("")));
        parts.collect::<Vec<_>>().join("\x0c")
    };
    (name, format!("{} {}", join("src"), join("dest")))
}

/// The last sequence that each source has delivered. A source with a consumer of the user's is
/// omitted, because that consumer holds its position.
pub(crate) fn positions(stream: &StreamInfo) -> BTreeMap<Key, u64> {
    let own = stream.config.sources().filter(|source| !source.has("consumer"));
    let own: Vec<Key> = own.map(|source| key(&source)).collect();
    let all = stream.sources.iter().map(|link| (key(link), link.number("seq")));
    all.filter(|(key, _)| own.contains(key)).collect()
}

/// The source of a message, and the sequence that the message has there.
pub(crate) fn read(message: &Message) -> Option<(Key, u64)> {
    let mut fields = message.header(SOURCE)?.split(' ');
    let (name, seq) = (fields.next()?, fields.next()?.parse().ok()?);
    Some(((name.to_owned(), format!("{} {}", fields.next()?, fields.next()?)), seq))
}

/// Finds the sources that need a bookmark, from all messages of a stream.
#[derive(Default)]
pub(crate) struct Trail {
    last: BTreeMap<Key, LastMessage>,
    used: RoaringTreemap,
}

/// The last message from a source.
#[derive(Clone, Copy, Default)]
struct LastMessage {
    seq: u64,
    seq_in_source: u64,
}

impl Trail {
    pub(crate) fn add(&mut self, message: &Message) {
        self.used.insert(message.seq);
        if let Some((key, seq)) = read(message) {
            self.last.insert(key, LastMessage { seq: message.seq, seq_in_source: seq });
        }
    }

    /// The bookmarks in ascending order, without timestamps. Each takes a deleted sequence after
    /// the last message of its source, or a new one if there is none.
    pub(crate) fn bookmarks(self, stream: &StreamInfo) -> Vec<Message> {
        let last = |key: &Key| self.last.get(key).copied().unwrap_or_default();
        let mut needed: Vec<_> = positions(stream).into_iter().collect();
        needed.retain(|(key, position)| last(key).seq_in_source != *position);
        needed.sort_by_key(|(key, _)| std::cmp::Reverse(last(key).seq));
        let mut end = stream.state.last_seq;
        let mut holes = (1..=end).rev().filter(|seq| !self.used.contains(*seq)).peekable();
        let mut bookmarks = Vec::new();
        for (key, position) in needed {
            let seq = holes.next_if(|hole| *hole > last(&key).seq).unwrap_or_else(|| {
                end += 1;
                end
            });
            let (name, rules) = key;
            let subject = format!("{}.{seq}", crate::staging::FEED_PREFIX);
            let headers = format!("NATS/1.0\r\n{SOURCE}: {name} {position} {rules}\r\n\r\n").into();
            bookmarks.push(Message { seq, subject, headers, ..Message::default() });
        }
        bookmarks.sort_by_key(|bookmark| bookmark.seq);
        bookmarks
    }
}
