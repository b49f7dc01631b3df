//! Copies a whole stream and its consumers with one restore, while the stream does not change.
//!
//! The tool reads the messages and consumers from the origin, sends them to the destination as a
//! restore, and reads the copy back to verify it. The copy stays marked as unfinished until the
//! cutover opens it to applications.
//!
//! If the stream has sources, the restore may include bookmarks, which are deleted afterwards.
//!
//! `step` is the plan for the stream, and `step.target` is the configuration that the copy gets in
//! the end.

use serde_json::{Value, json};

use crate::api::{RESPONSE_TIMEOUT, System};
use crate::consumers::{self, Consumer};
use crate::error::Result;
use crate::info::Config;
use crate::message::Message;
use crate::plan::Move;
use crate::scale_up::ScaleUp;
use crate::scan::{Kept, Reader};
use crate::sources::Trail;
use crate::verify::{self, Copied, Manifest};
use crate::{Migration, staging};

/// Makes and verifies an unfinished copy.
pub(crate) async fn copy(migration: &Migration, step: &Move) -> Result<Copied> {
    let (info, name) = (&step.origin.info, step.name());
    let (mut consumers, mut kept) = consumers::read(migration, step, true).await?;
    let bookmarks = inspect(migration, step, &mut consumers, &mut kept).await?;
    let mut config = config(migration, step, bookmarks.len());
    // Restore a replicated interest stream with limits retention at first. The replicas of a
    // nats-server cluster learn of restored consumers one by one, and until all have, the stream
    // could drop messages that seem to have no interest.
    let defers_interest = config.text("retention") == "interest"
        && config.number("num_replicas") > 1
        && migration.destination.is_nats_server();
    if defers_interest {
        config.set("retention", "limits");
    }
    let last_seq = transfer(migration, step, &config, &mut consumers, &bookmarks, kept).await?;
    let copied = Copied { last_seq, consumers };
    verify::state(migration, step, &copied).await?;
    if defers_interest {
        config.set("retention", "interest");
        migration.destination.update_stream(&config).await?;
        verify::state(migration, step, &copied).await?;
    }
    // A bookmark takes the sequence of a deleted message if it can. Otherwise it is appended, and
    // the copy's next message gets a higher sequence than it would in the origin.
    if last_seq > info.state.last_seq && !bookmarks.is_empty() {
        let text = format!("continues after sequence {last_seq}, to keep its sources' positions");
        migration.report.note(name, text);
    }
    Ok(copied)
}

/// Whether the copy's mirror or sources, if any, can stay unconfigured until the cutover, so that
/// the copy takes no messages from other streams before then.
///
/// Two kinds of copy cannot wait. A mirror must be restored as a mirror, because no stream can
/// become one later. And on nats-server, sources must be configured during the restore, or the
/// server ignores their bookmarks.
pub(crate) fn is_idle(migration: &Migration, step: &Move) -> bool {
    let needs_sources = step.target.has("sources") && migration.destination.is_nats_server();
    !step.target.has("mirror") && !needs_sources
}

/// The configuration of an unfinished copy, with room for `bookmarks` bookmarks.
pub(crate) fn config(migration: &Migration, step: &Move, bookmarks: usize) -> Config {
    let mut target = step.target.clone();
    if is_idle(migration, step) {
        target.remove(&["sources"]);
    }
    let mut config = staging::config(&target, &step.origin.info.created);
    let count = bookmarks as u64;
    // Raise the limits by one message and 64 KiB per bookmark, so that storing a bookmark evicts no
    // real message.
    for (limit, room) in [("max_msgs", count), ("max_bytes", count << 16)] {
        if config.number(limit) > 0 {
            config.set(limit, config.number(limit) + room);
        }
    }
    config
}

/// Returns the bookmarks that the copy needs, and completes the consumer states in `all`. It reads
/// the whole stream if either requires that, and leaves it in `kept` if it fits.
///
/// A work queue or an interest stream keeps a message on which a consumer has given up at
/// `max_deliver`. If the consumer's state does not list such messages, the copy would take them for
/// acknowledged and drop them. So this adds them to the state's `redelivered`.
async fn inspect(
    migration: &Migration,
    step: &Move,
    all: &mut [Consumer],
    kept: &mut Option<Kept>,
) -> Result<Vec<Message>> {
    let info = &step.origin.info;
    let may_keep = |consumer: &&mut Consumer| {
        let origin = step.origin.consumers.iter().find(|info| info.name == consumer.config.name());
        !info.config.has_limits_retention()
            && origin.is_some_and(|info| consumer.may_have_given_up(info))
    };
    let mut keepers: Vec<_> = all.iter_mut().filter(may_keep).collect();
    if keepers.is_empty() && info.sources.is_empty() {
        return Ok(Vec::new());
    }
    let mut trail = Trail::default();
    let mut visit = |message: &Message| {
        trail.add(message);
        for Consumer { config, state } in keepers.iter_mut().map(|keeper| &mut **keeper) {
            // The message was delivered and is not pending, and yet the stream still has it. We
            // take that to mean that the consumer has given up on it.
            if message.seq <= state.delivered.stream_seq
                && !state.pending.contains_key(&message.seq)
                && config.accepts(&message.subject)
            {
                state.redelivered.insert(message.seq, config.number("max_deliver"));
            }
        }
    };
    let origin = &migration.origin;
    if kept.is_none() && Kept::has_room_for(&info.state) {
        let (reader, state) =
            Reader::open(origin, step.name(), origin.reserve(info.state.bytes).await).await?;
        *kept = Some(Kept::read(reader, state).await?);
    }
    if let Some(kept) = kept {
        kept.messages.iter().for_each(visit);
    } else {
        let mut reader = Reader::without_payloads(origin, info).await?;
        while let Some(message) = reader.next().await? {
            visit(&message);
        }
    }
    Ok(trail.bookmarks(info, &step.positions))
}

/// Restores the `kept` messages, or else those of the origin, under `config`, and reads them back.
/// Returns the last sequence.
pub(crate) async fn transfer(
    migration: &Migration,
    step: &Move,
    config: &Config,
    consumers: &mut [Consumer],
    bookmarks: &[Message],
    kept: Option<Kept>,
) -> Result<u64> {
    let (destination, name) = (&migration.destination, step.name());
    // Twice the size, because the origin is read, and then the copy.
    migration.report.expect(2 * step.origin.info.state.bytes);
    let scale_up = ScaleUp::new(destination, step, config);
    let initial = scale_up.as_ref().map_or_else(|| config.clone(), ScaleUp::initial_config);
    // Start the restore first, and only then open the origin's snapshot. Starting a restore can
    // take long, and the snapshot would pile up in memory.
    let (origin, bytes) = (&migration.origin, step.origin.info.state.bytes);
    let (mut restore, (mut reader, mut state)) = if let Some(Kept { state, messages }) = kept {
        (
            staging::replace(destination, &initial).await?,
            (Reader::Kept(messages.into_iter()), state),
        )
    } else {
        let share = origin.reserve(bytes).await;
        let mut restore = staging::replace(destination, &initial).await?;
        let opened = restore.keep_alive(Reader::open(origin, name, share)).await?;
        (restore, opened)
    };
    if let (Some(first), Some(last)) = (bookmarks.first(), bookmarks.last()) {
        state.first_seq = state.start().min(first.seq);
        state.last_seq = state.last_seq.max(last.seq);
    }
    consumers.iter_mut().for_each(|consumer| consumer.start_at(state.first_seq));
    match &scale_up {
        Some(scale_up) => restore.begin(&state, &scale_up.initial_consumers(consumers)).await?,
        None => restore.begin(&state, consumers).await?,
    }
    let mut manifest = Manifest::default();
    let mut waiting = bookmarks.iter().peekable();
    // Bookmarks have no timestamps. Each takes the time of the message after it, or of the last
    // message, so that the stream's timestamps stay in order.
    let mut time = crate::now();
    while let Some(message) = restore.keep_alive(reader.next()).await? {
        let message = message.without_source_identity();
        time = message.time;
        while let Some(bookmark) = waiting.next_if(|bookmark| bookmark.seq < message.seq) {
            restore.push(&Message { time, ..bookmark.clone() }).await?;
        }
        if report_dropped(migration, step, &message) {
            manifest.add_removable(&message);
        } else {
            manifest.add(&message, config);
        }
        migration.report.advance(message.size());
        restore.push(&message).await?;
    }
    // This returns its share of the budget to the other streams.
    drop(reader);
    for bookmark in waiting {
        restore.push(&Message { time, ..bookmark.clone() }).await?;
    }
    restore.finish().await?;
    if let Some(scale_up) = &scale_up {
        scale_up.finish(destination, consumers).await?;
    }
    staging::await_replicas(destination, name).await?;
    for bookmark in bookmarks {
        destination.delete_message(name, bookmark.seq).await?;
    }
    // The copy should reject duplicates of its recent messages. But the nats-server that receives a
    // restore does not learn the message ids from it. Its followers do, unless the stream is a
    // mirror.
    let lacks_ids = manifest.has_recent_ids && destination.is_nats_server();
    let followers_have_ids = config.number("num_replicas") > 1 && !config.has("mirror");
    manifest.check(migration, step, state.last_seq).await?;
    // An election puts a follower that has the message ids in charge. But a new leader may not know
    // all restored consumers yet, and with interest or work queue retention it could drop their
    // messages. So we call an election for the ids only with limits retention. A scale-up may need
    // an election for a reason of its own, and has waited for the consumers.
    let is_elected = scale_up.is_some_and(|scale_up| scale_up.needs_election())
        || (lacks_ids && followers_have_ids && step.target.has_limits_retention());
    if is_elected {
        elect_leader(destination, name).await?;
    }
    if lacks_ids && !step.target.has("mirror") {
        // The server that received the restore may become the leader again.
        let who = if is_elected && followers_have_ids { "one replica" } else { "nats-server" };
        let text = format!("{who} recognizes its recent message ids only after a restart");
        migration.report.note(name, text);
    }
    Ok(state.last_seq)
}

/// Whether the destination will drop a message that the origin keeps. If so, the migration's report
/// lists a loss.
///
/// This concerns the messages of a work queue that precede the start of the mirror or source that
/// reads it. Ringmesh keeps those messages, but nats-server does not.
pub(crate) fn report_dropped(migration: &Migration, step: &Move, message: &Message) -> bool {
    let is_dropped = consumers::is_passed_over(step, message)
        && migration.destination.is_nats_server()
        && !migration.origin.is_nats_server();
    if is_dropped {
        let text = "its jobs from before the start of a mirror or source: nats-server drops them";
        migration.report.loss(step.name(), text);
    }
    is_dropped
}

/// Makes the leader of a copy step down, and waits for the next one.
async fn elect_leader(destination: &System, name: &str) -> Result<()> {
    let call = format!("STREAM.LEADER.STEPDOWN.{name}");
    // A repeated request could hand the stream back to its first leader.
    destination.call_once::<Value>(&call, &json!({}), RESPONSE_TIMEOUT / 6).await?;
    staging::await_replicas(destination, name).await.map(drop)
}
