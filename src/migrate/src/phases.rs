//! The two runs: the copy while the applications run, and the cutover.
//!
//! The first run creates or updates the live copies, and can be repeated. All other streams are
//! copied whole by the cutover. An unfinished copy is marked as such in its metadata, and normally
//! lacks the stream's subjects, so that no application can publish to it.
//!
//! The cutover runs after the applications have stopped:
//!
//! 1. It waits until the origin is quiet.
//! 2. It completes and verifies every copy, upstreams before the streams that mirror or source
//!    them.
//! 3. It checks that the origin has not changed meanwhile.
//! 4. It opens the copies.
//! 5. It waits until mirrors and sources have resumed, and verifies the copies once more.
//!
//! A run can be killed at any point, and the next run continues from what it finds at the
//! destination.
//!
//! A `Move`, usually named `step`, is the plan for one stream. Its `target` is the configuration
//! that the copy gets in the end. Its `level` is higher than the levels of its upstreams.
//! `Method::Done` means that an earlier cutover has already opened the copy.
//!
//! `check_consent` fails if the report lists something that is not carried over, unless the
//! operator has passed `--accept-loss`.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep, sleep_until};

use crate::api::{
    POLL_INTERVAL, RESPONSE_TIMEOUT, STORE_FAILED, STREAM_NOT_FOUND, System, Topology,
};
use crate::error::{Error, Kind, Result};
use crate::info::{Config, ConsumerInfo};
use crate::plan::{Method, Move};
use crate::verify::Copied;
use crate::{Migration, consumers, dry_run, live, quiet, report, sources, staging, verify, whole};

/// Streams that are copied at once. Ringmesh allows an account eight restores.
pub(crate) const PARALLEL: usize = 6;
/// Attempts to copy a stream, and rounds of catching up.
const ATTEMPTS: usize = 3;
/// A nats-server 2.15 cluster repeats parts of a restore after five seconds. Two more seconds allow
/// for a late timer.
const RESTORE_CHECK: Duration = Duration::from_secs(7);

pub(crate) async fn run(migration: &Migration) -> Result<()> {
    let Migration { options, report, .. } = migration;
    let streams = if options.cutover && !options.dry_run {
        quiet::await_quiet(migration).await?
    } else {
        migration.survey().await?
    };
    let moves = migration.plan(streams).await?;
    let rest = moves.iter().filter(|step| step.method == Method::Whole);
    let rest = indicatif::HumanBytes(rest.map(|step| step.origin.info.state.bytes).sum());
    report.line(format!("{} streams; the cutover copies {rest} and what is new", moves.len()));
    if options.dry_run {
        dry_run::check(migration, &moves).await?;
        report.check_consent()?;
        report.line("This was a dry run: nothing has changed.");
        return Ok(());
    }
    report.check_consent()?;
    dry_run::remove_leftovers(&migration.destination).await?;
    remove_orphans(migration, &moves).await?;
    if options.cutover {
        cut_over(migration, &moves).await?;
    } else {
        for level in moves.chunk_by(|one, next| one.level == next.level) {
            let live = stream::iter(level.iter().filter(|step| step.method == Method::Live));
            let copies = live.map(|step| copy_live(migration, step)).buffer_unordered(PARALLEL / 2);
            copies.try_collect::<()>().await?;
        }
    }
    report.finish();
    report.line(if options.cutover {
        "The move is complete. Start the applications on the destination."
    } else {
        "Next, stop the applications and run this command with --cutover."
    });
    Ok(())
}

/// Removes the unfinished copies of streams that the origin no longer has.
async fn remove_orphans(migration: &Migration, moves: &[Move]) -> Result<()> {
    let is_orphan = |name: &str| {
        migration.options.selects(name)
            && !name.starts_with(staging::FEED_PREFIX)
            && !moves.iter().any(|step| step.name() == name)
    };
    for copy in migration.destination.streams(is_orphan).await? {
        if staging::is_marked(&copy) {
            staging::remove(&migration.destination, &staging::feed_name(copy.name())).await?;
            staging::remove(&migration.destination, copy.name()).await?;
        }
    }
    Ok(())
}

/// Runs `step` up to `ATTEMPTS` times, while it fails for a reason that may be temporary.
pub(crate) async fn persist<T>(
    migration: &Migration,
    name: &str,
    step: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    let mut attempt = 1;
    loop {
        match step().await {
            // A cluster removes a stream whose restore has failed, and may do so late.
            Err(error)
                if matches!(
                    error.kind,
                    Kind::Unavailable | Kind::Diverged | Kind::Api(STREAM_NOT_FOUND)
                ) && attempt < ATTEMPTS =>
            {
                migration.report.line(format!("{name}: trying again: {error}"));
            }
            result => return result.map_err(|error| error.about(name)),
        }
        attempt += 1;
        sleep(10 * POLL_INTERVAL).await;
    }
}

async fn copy_live(migration: &Migration, step: &Move) -> Result<()> {
    let (destination, name) = (&migration.destination, step.name());
    persist(migration, name, async || {
        let copy = destination.find_stream(name).await?;
        // The watermark is the sequence up to which a live copy has been verified. If there is
        // none, the destination has no live copy of this stream that we could continue.
        if copy.is_none_or(|copy| live::watermark(&copy, &step.origin.info).is_none()) {
            live::start(migration, step).await?;
        }
        let result = follow(migration, step).await;
        if result.as_ref().is_err_and(|error| error.kind == Kind::Diverged) {
            staging::remove(destination, name).await?;
            // Do not try again. A mirror keeps messages that its upstream has deleted, and its copy
            // cannot get those from the upstream's copy. The cutover copies it whole.
            if step.target.has("mirror") {
                return Ok(());
            }
        }
        result
    })
    .await?;
    migration.report.line(match destination.find_stream(name).await? {
        Some(copy) => format!("{name}: copied up to sequence {}", copy.state.last_seq),
        None => format!("{name}: differs from the stream that it mirrors: copied at the cutover"),
    });
    Ok(())
}

/// Copies new messages in rounds, until a round finds fewer than 1,000 or `ATTEMPTS` rounds have
/// run.
async fn follow(migration: &Migration, step: &Move) -> Result<()> {
    for _ in 0..ATTEMPTS {
        let mut state = migration.origin.stream(step.name()).await?.state;
        if step.target.has("mirror") {
            // The copy cannot get ahead of the copy that it follows.
            let copy = migration.destination.stream(step.name()).await?;
            state.last_seq = state.last_seq.min(copy.state.last_seq);
        }
        if live::catch_up(migration, step, &state).await? < 1000 {
            break;
        }
    }
    Ok(())
}

async fn cut_over(migration: &Migration, moves: &[Move]) -> Result<()> {
    let destination = &migration.destination;
    // First remove the unfinished copies that an earlier run has left of mirrors and of streams
    // with sources. They may be reading their upstreams, and would take messages from the new copy
    // of a work queue.
    for step in moves.iter().filter(|step| step.method == Method::Whole && step.level > 0) {
        staging::remove(destination, step.name()).await?;
    }
    verify::upstreams(migration, moves).await?;
    let levels: BTreeSet<usize> = moves.iter().map(|step| step.level).collect();
    let at = |level: usize| stream::iter(moves.iter().filter(move |step| step.level == level));
    let mut ends = Vec::new();
    let copied = async {
        for level in &levels {
            let copies =
                at(*level).map(|step| complete(migration, step)).buffer_unordered(PARALLEL);
            ends.extend(copies.try_collect::<Vec<_>>().await?);
        }
        Ok::<_, Error>(())
    }
    .await;
    let copied_at = Instant::now();
    // Check the origin before reporting a failed copy, because a change there would explain the
    // failure.
    let before: Vec<_> = moves.iter().map(|step| step.origin.clone()).collect();
    quiet::compare(migration, &before, &migration.survey().await?).await?;
    copied?;
    migration.report.check_consent()?;
    // Open the copies, upstreams first.
    for level in levels {
        let updates = at(level).map(|step| async {
            if step.method == Method::Done {
                return Ok(());
            }
            staging::remove(destination, &staging::feed_name(step.name())).await?;
            destination.update_stream(&step.target).await.map_err(|error| error.about(step.name()))
        });
        updates.buffer_unordered(PARALLEL).try_collect::<()>().await?;
    }
    let links = stream::iter(moves).map(|step| await_links(migration, step));
    links.buffer_unordered(PARALLEL).try_collect::<()>().await?;
    await_restores(destination, copied_at).await;
    for step in moves {
        remove_replaced_consumers(migration, step).await?;
    }
    // Opening the copies and removing consumers could have removed messages, so the copies are
    // verified again last.
    let checks = stream::iter(&ends).map(|(step, copied)| check_open(migration, step, copied));
    checks.buffer_unordered(PARALLEL).try_collect::<()>().await?;
    // Check for consent once more. For a copy that an earlier run has opened, only the last check
    // compares the consumers, so it may have found new losses.
    migration.report.check_consent()
}

/// Waits until a nats-server cluster has finished the restores that it had confirmed by
/// `copied_at`. Its API shows neither of the two things that it may still do:
///
/// - It recreates each restored consumer that it does not find, even a consumer that we deleted.
/// - A follower asks for the messages again. The leader tells its followers to catch up before it
///   subscribes to their requests, so a quick follower gets no response. That follower is reported
///   as current, but an application whose consumer it serves would find the stream empty.
async fn await_restores(destination: &System, copied_at: Instant) {
    let is_standalone = matches!(destination.topology(), Some(Topology::Standalone));
    if destination.is_nats_server() && !is_standalone {
        sleep_until(copied_at + RESTORE_CHECK).await;
    }
}

/// Removes the restored consumers of mirrors and sources, if the mirrors and sources at the
/// destination have created their own. The consumer names depend on the account and the domain,
/// which may differ there, and an unused consumer would keep every message of an interest stream
/// forever.
async fn remove_replaced_consumers(migration: &Migration, step: &Move) -> Result<()> {
    let (destination, name) = (&migration.destination, step.name());
    if !step.origin.consumers.iter().any(ConsumerInfo::is_sourcing) {
        return Ok(());
    }
    let all = destination.consumers(name).await?;
    let (unused, created) = consumers::find_unclaimed(&step.origin.consumers, &all);
    // A killed run may have deleted some replaced consumers already.
    let deleted = consumers::find_deleted(&step.origin.consumers, &all).count();
    for consumer in &unused {
        // Delete only if there are as many new consumers as restored consumers to replace. With
        // fewer, a mirror or source may still come to use this consumer.
        if deleted + unused.len() == created.len() {
            destination.delete_consumer(name, consumer).await?;
        } else {
            let text = format!(
                "{consumer} keeps messages, but no mirror or source uses it yet. Delete it if that \
                 is still so when all streams have moved"
            );
            migration.report.note(name, text);
        }
    }
    // In a work queue, the deleted consumers may leave messages behind that their mirror or source
    // has already copied. The new consumers start after those and would never remove them.
    consumers::remove_copied_jobs(migration, step).await
}

/// Brings a copy up to date and verifies it, but does not yet give it the origin's configuration.
async fn complete<'a>(migration: &Migration, step: &'a Move) -> Result<(&'a Move, Copied)> {
    let name = step.name();
    if step.method == Method::Done {
        // The run that opened the copy may have been killed before its last check.
        let read = async || consumers::read(migration, step, false).await;
        let (mut consumers, _) = persist(migration, name, read).await?;
        consumers.iter_mut().for_each(|consumer| consumer.start_at(step.origin.info.state.start()));
        let last_seq = migration.destination.stream(name).await?.state.last_seq;
        return Ok((step, Copied { last_seq, consumers }));
    }
    let mut finished = None;
    if step.method == Method::Live {
        let finish = async || match live::finish(migration, step).await {
            Err(error) if error.kind == Kind::Unavailable => Err(error),
            // Another attempt would find the same difference, so wrap any other error in `Ok`,
            // which stops `persist` from retrying.
            result => Ok(result),
        };
        match persist(migration, name, finish).await? {
            Ok(copied) if copied.last_seq == step.origin.info.state.last_seq => {
                finished = Some(copied)
            }
            Ok(_) => migration.report.line(format!("{name}: copying it again: it ends elsewhere")),
            Err(error) if matches!(error.kind, Kind::Diverged | Kind::Api(_)) => {
                migration.report.line(format!("{name}: copying it again: {error}"));
            }
            // The live copy is kept for the next run.
            Err(error) => return Err(error.about(name)),
        }
    }
    let copied = match finished {
        Some(copied) => copied,
        // An idle copy does not read from any upstream until it is opened, so it is safe to retry.
        None if whole::is_idle(migration, step) => {
            persist(migration, name, async || whole::copy(migration, step).await).await?
        }
        // Make only one attempt. This copy reads its upstreams at once, and may take messages out
        // of the copy of a work queue, which a second attempt would lose. A failure ends the run,
        // and the next run copies both streams again.
        None => whole::copy(migration, step).await.map_err(|error| error.about(name))?,
    };
    migration.report.line(format!("{name}: verified {}", report::size(&step.origin.info.state)));
    Ok((step, copied))
}

/// Waits until an opened stream has resumed its mirror or its sources, at the origin's positions.
async fn await_links(migration: &Migration, step: &Move) -> Result<()> {
    let (name, origin) = (step.name(), &step.origin.info);
    let is_left_behind =
        |upstream: Config| upstream.has("external") || !migration.options.selects(upstream.name());
    let is_broken = |link: &Config| {
        // A full stream has resumed its sources too. They wait for room, as they did at the origin.
        let is_full = link.get("error")["err_code"] == STORE_FAILED;
        // `active` is -1 while the link has never heard from its upstream.
        !is_full && (link.has("error") || link.get("active").as_i64() == Some(-1))
    };
    // Do not wait if an upstream is not part of this migration, or if the stream could not reach an
    // upstream at the origin either.
    if step.target.upstreams().any(is_left_behind) || origin.links().any(is_broken) {
        return Ok(());
    }
    let (wanted, deadline) = (&step.positions.seqs, Instant::now() + RESPONSE_TIMEOUT);
    loop {
        let copy = migration.destination.stream(name).await?;
        let found = sources::positions(&copy);
        if copy.links().count() == origin.links().count()
            && !copy.links().any(is_broken)
            && wanted.iter().all(|(key, seq)| found.get(key).is_some_and(|found| found >= seq))
        {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(Error::failed(format!(
                "{name} has not resumed the streams that it copies. Run this again"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that an opened stream has copied nothing twice, and has kept its messages and the state
/// of its consumers.
async fn check_open(migration: &Migration, step: &Move, copied: &Copied) -> Result<()> {
    let name = step.name();
    let checked = async {
        verify::state(migration, step, copied).await?;
        let (end, wanted) =
            (migration.destination.stream(name).await?.state.last_seq, copied.last_seq);
        if end != wanted && !verify::may_grow(&step.origin.info) {
            return Err(Error::diverged(format!("it ends at sequence {end} instead of {wanted}")));
        }
        Ok(())
    };
    checked.await.map_err(|error: Error| match error.kind {
        Kind::Diverged => Error::failed(format!(
            "{name}: {error}. Unless an application has used it already, delete it at the \
             destination and run this again"
        )),
        _ => error.about(name),
    })
}
