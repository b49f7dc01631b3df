//! The configuration and the mark of an unfinished copy.
//!
//! The tool keeps no files, so it must recognize its own work at the destination. An unfinished
//! copy has a *mark* in its metadata, and normally none of its origin's subjects, so no application
//! can publish to it. Only a marked stream is ever deleted or replaced.

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::api::{POLL_INTERVAL, RESPONSE_TIMEOUT, System};
use crate::error::{Error, Result};
use crate::info::{Config, StreamInfo, StreamState};
use crate::message::Message;
use crate::transfer::Restore;

/// The metadata key that marks an unfinished copy. Its value is the creation time of the stream at
/// the origin.
pub(crate) const MARK: &str = "migration.unfinished";
/// The metadata key for the sequence up to which a live copy has been verified.
pub(crate) const VERIFIED: &str = "migration.verified";
/// The start of the names of the temporary streams that feed live copies.
pub(crate) const FEED_PREFIX: &str = "_MIGRATE_";

pub(crate) fn is_marked(stream: &StreamInfo) -> bool {
    stream.config.metadata(MARK).is_some()
}

pub(crate) fn feed_name(stream: &str) -> String {
    format!("{FEED_PREFIX}{}", ringmesh_proto::route::node_hash(stream))
}

/// The configuration of an unfinished copy: it allows deletions, and takes no publishes unless it
/// has schedules.
pub(crate) fn config(target: &Config, created: &str) -> Config {
    let mut config = target.clone();
    config.remove(&["sealed", "deny_delete", "deny_purge", "republish"]);
    // The limit may have been lowered after a larger message was stored.
    config.remove(&["max_msg_size"]);
    // Give the copy a private subject, because a stream without subjects would subscribe to its own
    // name. There are two exceptions. A stream that only mirrors or sources other streams
    // subscribes to nothing. A stream with message schedules keeps its subjects, because the
    // schedules need their targets.
    let takes_publishes = config.has("subjects") || config.upstreams().next().is_none();
    if takes_publishes && !config.has("allow_msg_schedules") {
        config.remove(&["subject_transform"]);
        config.set("subjects", json!([format!("{}.copy", feed_name(target.name()))]));
    }
    config.set_metadata(MARK, created);
    config
}

/// Deletes an unfinished copy, and refuses to delete any other stream.
pub(crate) async fn remove(destination: &System, name: &str) -> Result<()> {
    match destination.find_stream(name).await? {
        // After a failed restore, a nats-server cluster keeps the name taken, but reports no such
        // stream. The name of a feed can only be ours, so delete it without seeing a mark.
        None if name.starts_with(FEED_PREFIX) => destination.delete_stream(name).await,
        None => Ok(()),
        Some(stream) if is_marked(&stream) => destination.delete_stream(name).await,
        Some(_) => Err(Error::failed("the destination has another stream of this name")),
    }
}

/// Deletes the unfinished copy of a stream, if there is one, and starts to restore a snapshot under
/// its name. Retries for up to `RESPONSE_TIMEOUT` while the name is taken.
pub(crate) async fn replace<'a>(destination: &'a System, config: &Config) -> Result<Restore<'a>> {
    let start = Instant::now();
    loop {
        remove(destination, config.name()).await?;
        if let Some(restore) = Restore::open(destination, config).await? {
            return Ok(restore);
        }
        if start.elapsed() >= RESPONSE_TIMEOUT {
            return Err(Error::failed(
                "another restore of this stream is in progress, or has failed. In that case, \
                 delete the stream at the destination",
            ));
        }
        // The name of a failed restore stays taken in a nats-server cluster, but `remove` finds no
        // stream to delete. So try to create the stream, which succeeds only if the failed restore
        // had this configuration. The next `remove` then sees the mark, and deletes the stream.
        if destination.is_nats_server() && start.elapsed() >= RESPONSE_TIMEOUT / 10 {
            let call = format!("STREAM.CREATE.{}", config.name());
            // nats-server 2.15.1 drops the duplicate window of a mirror that it restores, so try
            // the configuration without the window too.
            let mut without_window = config.clone();
            without_window.remove(&["duplicate_window"]);
            for config in [config, &without_window] {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "the next `remove` shows the effect"
                )]
                let _ = destination
                    .call_once::<Value>(&call, &json!(config), RESPONSE_TIMEOUT / 30)
                    .await;
            }
        }
        sleep(3 * POLL_INTERVAL).await;
    }
}

/// [Replaces](replace) a temporary stream with one that has these messages.
pub(crate) async fn restore(
    destination: &System,
    config: &Config,
    messages: &[Message],
) -> Result<()> {
    let seq = |message: Option<&Message>| message.map_or(0, |message| message.seq);
    let (first_seq, last_seq) = (seq(messages.first()), seq(messages.last()));
    let mut restore = replace(destination, config).await?;
    restore.begin(&StreamState { first_seq, last_seq, ..StreamState::default() }, &[]).await?;
    for message in messages {
        restore.push(message).await?;
    }
    restore.finish().await
}

/// Waits until all replicas of a copy are current.
pub(crate) async fn await_replicas(destination: &System, name: &str) -> Result<StreamInfo> {
    let start = Instant::now();
    loop {
        let stream = destination.stream(name).await?;
        if stream.is_replicated() {
            return Ok(stream);
        }
        // A large stream takes longer to replicate, so allow one more second for each MiB.
        if start.elapsed().as_secs() > RESPONSE_TIMEOUT.as_secs() + (stream.state.bytes >> 20) {
            return Err(Error::failed("the replicas at the destination do not catch up"));
        }
        sleep(POLL_INTERVAL).await;
    }
}
