//! The positions of a stream's sources: how far the stream has copied each of its upstreams.
//!
//! A server reads a source's position from the `Nats-Stream-Source` header of the last message that
//! it has stored from that source. If that message is gone, as after its acknowledgement in a work
//! queue, the migrated stream would take old messages from the upstream again. The tool then
//! restores a *bookmark*, an empty message with just that header, and deletes it afterwards.
//!
//! A legacy origin does not report positions, so the tool infers them. Say the last matching
//! message of the upstream is 90, and the source has caught up. Its position is then at least 90,
//! and resuming there copies nothing twice and skips nothing.

use std::collections::BTreeMap;

use ringmesh_proto::route::node_hash;
use roaring::RoaringTreemap;

use crate::Migration;
use crate::api::System;
use crate::error::Result;
use crate::info::{Config, StreamInfo, nanos};
use crate::message::{Message, SOURCE};

/// How `Nats-Stream-Source` identifies a source: its name, and its filters and destinations.
pub(crate) type Key = (String, String);

/// The key of a source. As in the header, `>` stands for a missing filter or destination, and a
/// form feed separates the rules of several transforms.
fn key(source: &Config) -> Key {
    let name = match source.get("external")["api"].as_str() {
        Some(api) => format!("{}:{}", source.name(), node_hash(api)),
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

/// The last sequence that each source has delivered. A source that reads through a user-managed
/// consumer is omitted, because that consumer holds its position.
pub(crate) fn positions(stream: &StreamInfo) -> BTreeMap<Key, u64> {
    let own = stream.config.sources().filter(|source| !source.has("consumer"));
    let own: Vec<Key> = own.map(|source| key(&source)).collect();
    let all = stream.sources.iter().map(|link| (key(link), link.number("seq")));
    all.filter(|(key, _)| own.contains(key)).collect()
}

/// The positions at which the sources of a migrated stream must resume.
#[derive(Default)]
pub(crate) struct Positions {
    pub(crate) seqs: BTreeMap<Key, u64>,
    /// Whether the origin has reported the positions. Inferred positions are lower bounds, and the
    /// stream's messages may show a later position.
    is_exact: bool,
}

impl Positions {
    /// Reads or infers the source positions of a stream at the origin. A position that cannot be
    /// found is reported as a loss.
    pub(crate) async fn find(migration: &Migration, stream: &StreamInfo) -> Result<Self> {
        let mut seqs = positions(stream);
        if !migration.origin.is_legacy() {
            return Ok(Self { seqs, is_exact: true });
        }
        // The number of messages that the stream has ever stored.
        let stored =
            (stream.state.last_seq + 1).saturating_sub(stream.config.number("first_seq").max(1));
        for source in stream.config.sources().filter(|source| !source.has("consumer")) {
            let source_key = key(&source);
            let link = stream.sources.iter().find(|link| key(link) == source_key);
            match infer(migration, stream, &source, link).await? {
                Some(seq) => drop(seqs.insert(source_key, seq)),
                // The stream has never removed a message, so the last message from this source is
                // still there, and has the position.
                None if stream.state.messages >= stored => {}
                None => {
                    let text = format!(
                        "how far it has copied {}, if it has removed the last message from there: \
                         it then copies some again. Let it catch up, or upgrade the origin to 2.15",
                        source.name()
                    );
                    migration.report.loss(stream.name(), text);
                }
            }
        }
        Ok(Self { seqs, is_exact: false })
    }

    /// The positions that the stream's messages do not show, and that therefore need a bookmark.
    /// `recorded` gives the position in the last message from a source, or 0 if there is none.
    pub(crate) fn unrecorded(&self, recorded: impl Fn(&Key) -> u64) -> Vec<(Key, u64)> {
        // An inferred position is only a lower bound, so a message with a later position is better
        // than a bookmark.
        let lacking = self.seqs.iter().filter(|(key, seq)| {
            if self.is_exact { recorded(key) != **seq } else { recorded(key) < **seq }
        });
        lacking.map(|(key, seq)| (key.clone(), *seq)).collect()
    }
}

/// Infers a source's position: the sequence of the last message that it has to copy. `None` unless
/// the source has evidently copied that message.
async fn infer(
    migration: &Migration,
    stream: &StreamInfo,
    source: &Config,
    link: Option<&Config>,
) -> Result<Option<u64>> {
    // The messages of another account or domain cannot be read.
    let Some(link) = link.filter(|link| !link.has("external")) else { return Ok(None) };
    let Some(last) = last_to_copy(&migration.origin, source).await? else { return Ok(Some(0)) };
    let (config, state) = (&stream.config, &stream.state);
    let exceeds = |limit, used| (1..used).contains(&config.number(limit));
    // If a full stream has refused only the upstream's last message, it reports no lag, although it
    // lacks that message. So infer nothing for a stream that may have had no room for it.
    let is_full = config.text("discard") == "new"
        && (exceeds("max_msgs", state.messages + 1)
            || exceeds("max_bytes", state.bytes + last.size() as u64 + 1024)
            || config.has("discard_new_per_subject"));
    // `active` is the time since the last delivery or heartbeat, or -1.
    let Some(silence) = link.get("active").as_u64().filter(|_| !is_full && !link.has("error"))
    else {
        return Ok(None);
    };
    // The lag says nothing about messages that the upstream stored while the link was down. So the
    // source must also have heard from the upstream since `last` was stored. `ts` is the time of
    // the stream's info.
    let heard_at = nanos(&stream.ts).unwrap_or(0).saturating_sub(silence);
    let has_caught_up = !link.has("lag") && heard_at >= last.time;
    // During a dry run the applications still publish, so some lag is normal. Assume that the
    // source will have caught up by the real run.
    Ok((has_caught_up || migration.options.dry_run).then_some(last.seq))
}

/// The last message in the upstream of a source that passes its filters and its start position.
///
/// This is a binary search, because `last_by_subj` in 2.10 finds nothing once the last message of a
/// stream has been deleted.
async fn last_to_copy(origin: &System, source: &Config) -> Result<Option<Message>> {
    let Some(upstream) = origin.find_stream(source.name()).await? else { return Ok(None) };
    let (mut last, mut low) = (None, upstream.state.start().max(source.number("opt_start_seq")));
    // `low` carries over from one filter to the next, because only a later match can replace
    // `last`.
    for filter in source.filters() {
        // No match is at `end` or later.
        let mut end = upstream.state.last_seq + 1;
        while low < end {
            let middle = low.midpoint(end);
            match origin.next_match(source.name(), filter, middle).await? {
                Some(message) => {
                    low = message.seq + 1;
                    last = Some(message);
                }
                None => end = middle,
            }
        }
    }
    let start_time = nanos(source.text("opt_start_time")).unwrap_or(0);
    Ok(last.filter(|message| message.time >= start_time))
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
    /// The sequences that have a message, and that a bookmark therefore cannot take.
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

    /// The bookmarks in ascending order, without timestamps. Each bookmark takes the sequence of a
    /// deleted message, behind the last message of its source. If no such sequence is free, it is
    /// appended to the stream.
    pub(crate) fn bookmarks(self, stream: &StreamInfo, positions: &Positions) -> Vec<Message> {
        let last = |key: &Key| self.last.get(key).copied().unwrap_or_default();
        let mut needed = positions.unrecorded(|key| last(key).seq_in_source);
        // Free sequences are handed out from the highest down. The source with the newest last
        // message goes first, because the fewest of them lie behind that message.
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
            let subject = format!("{}.{seq}", crate::staging::FEED_PREFIX).into();
            let headers = format!("NATS/1.0\r\n{SOURCE}: {name} {position} {rules}\r\n\r\n").into();
            bookmarks.push(Message { seq, subject, headers, ..Message::default() });
        }
        bookmarks.sort_by_key(|bookmark| bookmark.seq);
        bookmarks
    }
}
