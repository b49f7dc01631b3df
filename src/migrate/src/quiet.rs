//! Checks that no client is changing the origin.
//!
//! Whatever a client changes during the cutover would be missing at the destination. So the tool
//! takes *surveys*, which list the state of all streams and consumers. It compares two surveys a
//! second apart before the cutover, and compares again after copying. Changes that servers make by
//! themselves, such as expiry, do not count. Nor do advisories, which the surveys themselves cause.

use std::time::Duration;

use ringmesh_base::subject;
use tokio::time::sleep;

use crate::Migration;
use crate::error::{Error, Kind, Result};
use crate::message::EVENTS;
use crate::plan::Stream;
use crate::sources;

/// How long nothing may change before a cutover begins.
const QUIET: Duration = Duration::from_secs(1);
/// How many periods of `QUIET` to try. Sources and their acknowledgements may need a few periods to
/// come to rest.
const ATTEMPTS: usize = 5;

/// Waits for a quiet period, and returns the streams as they are then.
pub(crate) async fn await_quiet(migration: &Migration) -> Result<Vec<Stream>> {
    let mut before = migration.survey().await?;
    let mut attempt = 1;
    loop {
        sleep(QUIET).await;
        let after = migration.survey().await?;
        match compare(migration, &before, &after).await {
            Err(error) if error.kind == Kind::OriginChanged && attempt < ATTEMPTS => attempt += 1,
            result => return result.map(|()| after),
        }
        before = after;
    }
}

/// Fails if a client has changed something between two surveys.
pub(crate) async fn compare(
    migration: &Migration,
    before: &[Stream],
    after: &[Stream],
) -> Result<()> {
    let mut changed = Vec::new();
    for new in after {
        let old = before.iter().find(|old| old.info.name() == new.info.name());
        if !(match old {
            Some(old) => is_same(old, new, after) && !has_publishes(migration, old, new).await?,
            None => false,
        }) {
            changed.push(new.info.name());
        }
    }
    let is_gone = |name: &&str| !after.iter().any(|new| new.info.name() == *name);
    changed.extend(before.iter().map(|old| old.info.name()).filter(is_gone));
    if changed.is_empty() {
        return Ok(());
    }
    let names = changed.join(", ");
    let text = format!(
        "the origin still changes: {names}. Stop the publishers and workers, and run this again"
    );
    Err(Error::new(Kind::OriginChanged, text))
}

/// Whether two surveys of a stream agree, apart from new messages and from what servers change by
/// themselves. `all` has every stream of the later survey.
fn is_same(old: &Stream, new: &Stream, all: &[Stream]) -> bool {
    let count_differs = old.info.state.messages != new.info.state.messages;
    // Expiry also ends pending deliveries, and moves the floor of acknowledgements.
    // So does an advisory that displaces an older message.
    let has_expired =
        (count_differs && new.info.config.expires_messages()) || new.info.config.records_events();
    // A *copier* is the consumer through which a mirror or source reads this stream. While the
    // copying stream is full, its copier keeps changing, because each attempt to resume resets the
    // copier. Ignore the copiers if all copying streams are migrated too: the positions of those
    // streams show any real progress.
    //
    // `links` are the mirrors and sources in the survey that read this stream. If there are more
    // copiers than that, some copier belongs to a stream that is not migrated.
    let links = all.iter().flat_map(|stream| stream.info.links());
    let links = links.filter(|link| link.name() == new.info.name() && !link.has("external"));
    let copiers = new.consumers.iter().filter(|consumer| consumer.config.is_flow_controlled());
    let all_copiers_move = copiers.count() <= links.count();
    let consumers = |stream: &Stream| {
        let lasting = stream.consumers.iter().filter(|consumer| !consumer.is_transient());
        let states = lasting.map(|consumer| {
            let is_copier = consumer.config.is_flow_controlled();
            // Ignore the acknowledgements of a source. It acknowledges what it has copied only at
            // its next heartbeat.
            let acks = (!has_expired && !is_copier)
                .then_some((consumer.ack_floor.consumer_seq, consumer.num_ack_pending));
            let config = consumer.config.clone().without_server_metadata();
            let state = (config, consumer.delivered.consumer_seq, acks);
            (consumer.name.clone(), (!is_copier || !all_copiers_move).then_some(state))
        });
        states.collect::<Vec<_>>()
    };
    let config = |stream: &Stream| stream.info.config.clone().without_server_metadata();
    old.info.created == new.info.created
        && config(old) == config(new)
        // A work queue or an interest stream may shrink, because nats-server removes some consumed
        // messages late. Any other removal from it is noticed when its copy is verified.
        && (!count_differs || has_expired || !new.info.config.has_limits_retention())
        && sources::positions(&old.info) == sources::positions(&new.info)
        && consumers(old) == consumers(new)
}

/// Whether clients have published to the stream. Advisories, delete markers and scheduled
/// messages do not count, because the destination generates them too.
async fn has_publishes(migration: &Migration, old: &Stream, new: &Stream) -> Result<bool> {
    let (from, to) = (old.info.state.last_seq, new.info.state.last_seq);
    // Unless the server adds messages itself, any change of the last sequence is a client's doing.
    // So is a sequence that has gone back.
    if to < from || !new.info.config.generates_messages() {
        return Ok(from != to);
    }
    // A transform may have changed the subjects of advisories.
    if new.info.config.subjects().all(|filter| subject::covers(EVENTS, filter.as_bytes()))
        && new.info.config.records_events()
    {
        return Ok(false);
    }
    let mut seq = from + 1;
    while seq <= to
        && let Some(message) = migration.origin.next_message(new.info.name(), seq).await?
    {
        if message.seq <= to && !message.is_generated() {
            return Ok(true);
        }
        seq = message.seq + 1;
    }
    Ok(false)
}

/// Fails if our own requests would keep changing a stream in a way that no copy can follow.
pub(crate) fn check_can_rest(migration: &Migration, streams: &[Stream]) -> Result<()> {
    let (origin, report) = (&migration.origin, &migration.report);
    let own = [origin.client.new_inbox(), origin.client.reply_subject(1)];
    for Stream { info, .. } in streams {
        let (name, remedy) = (info.name(), "--exclude it, and create it anew at the destination");
        let request = origin.subject(&format!("STREAM.INFO.{name}"));
        let stores = |own: &String| {
            info.config.subjects().any(|filter| subject::matches(filter.as_bytes(), own.as_bytes()))
        };
        if own.iter().chain([&request]).any(stores) {
            report.obstacle(
                name,
                format!("it stores the requests of this tool, or their responses: {remedy}"),
            );
        }
        // Each side appends advisories of its own to the upstream, under the same sequences. The
        // position in the origin's upstream would be wrong for the upstream's copy.
        for link in info.config.upstreams().filter(|link| !link.has("external")) {
            let upstream = streams.iter().find(|upstream| upstream.info.name() == link.name());
            if upstream.is_some_and(|upstream| upstream.info.config.records_events()) {
                let upstream = link.name();
                let text =
                    format!("it copies {upstream}, to which this tool's requests add advisories");
                report.obstacle(name, format!("{text}: {remedy}"));
            }
        }
    }
    report.check_obstacles()
}
