//! Corruption, full and failing disks, erasure and key rotation.

use std::path::PathBuf;
use std::time::Duration;

use super::{ID, Shard, body, message};
use crate::io::Access;
use crate::{Encryption, Error, Lost, Options};

const LEN: usize = 100;

fn stored(count: u64) -> Shard {
    let mut shard = Shard::tiny();
    shard.fill(count, LEN);
    shard.quiesce();
    // Otherwise unlinked files may reappear.
    shard.io.fs().sync_directory("/store/segments".as_ref()).unwrap();
    shard.lose_power()
}

/// Reads everything, checks it against the totals and the losses, and returns the number lost.
fn count_lost(shard: &mut Shard, count: u64) -> u64 {
    (1..=count).for_each(|seq| drop(shard.body(seq)));
    let lost = shard.segments.lost();
    let totals = shard.segments.totals();
    for seq in 1..=count {
        let is_lost = lost.iter().any(|lost| (lost.first..=lost.last).contains(&seq));
        assert_eq!(shard.body(seq), (!is_lost).then(|| body(seq, LEN)), "{seq} of {lost:?}");
    }
    let size = LEN as u64 + 10;
    assert_eq!(totals.bytes, totals.messages * size);
    assert_eq!(totals.bytes + lost.iter().map(|lost| lost.bytes).sum::<u64>(), count * size);
    count - totals.messages
}

#[test]
fn flipped_bit_loses_at_most_one_batch() {
    let (_, len) = stored(40).files()[1];
    for at in (0..usize::try_from(len).unwrap()).step_by(5) {
        let mut shard = stored(40);
        let (path, _) = &shard.files()[1];
        shard.disk.damage(path, at);
        assert_eq!(shard.verify().errors.len(), 1, "byte {at}");
        assert!(count_lost(&mut shard, 40) <= 4, "byte {at}");
        assert_eq!(shard.segments.take_losses(), shard.segments.lost());
    }
}

#[test]
fn a_rollback_that_undoes_a_repair_reports_the_loss_again() {
    #[derive(Debug, PartialEq)]
    enum Step {
        Discovery,
        Repair,
    }
    for checkpoint_after in [None, Some(Step::Discovery), Some(Step::Repair)] {
        let mut shard = stored(400);
        let (path, _) = &shard.files()[0];
        shard.disk.damage(path, 200);
        assert!(count_lost(&mut shard, 400) > 0);
        let [lost] = shard.segments.take_losses()[..] else { panic!("one batch is corrupt") };
        if checkpoint_after == Some(Step::Discovery) {
            shard.checkpoint();
        }
        for seq in lost.first..=lost.last {
            shard.segments.insert(&[message(seq, &body(seq, LEN))]);
            shard.segments.clear_lost(seq, seq);
        }
        assert_eq!(count_lost(&mut shard, 400), 0);
        let is_durable = checkpoint_after == Some(Step::Repair);
        if is_durable {
            shard.checkpoint();
        }
        for _ in 0..2 {
            shard.segments.rollback(&shard.manifest);
            let expected = Vec::from_iter((!is_durable).then_some(lost));
            assert_eq!(shard.segments.lost(), expected, "{checkpoint_after:?}");
        }
        assert_eq!(count_lost(&mut shard, 400) == 0, is_durable);
    }
}

#[test]
fn corrupt_footer_is_rebuilt() {
    let mut shard = stored(400);
    let (path, len) = shard.files().into_iter().max_by_key(|(_, len)| *len).unwrap();
    shard.disk.damage(&path, usize::try_from(len).unwrap() - 1);
    assert_eq!(count_lost(&mut shard, 400), 0);
    shard.quiesce();
    assert!(shard.verify().errors.is_empty());
}

#[test]
fn truncated_and_missing_files_are_reported_as_lost() {
    for is_missing in [false, true] {
        let mut shard = stored(400);
        let (path, len) = shard.files().into_iter().max_by_key(|(_, len)| *len).unwrap();
        if is_missing {
            shard.io.fs().remove(&path).unwrap();
        } else {
            let (file, _) = shard.io.fs().open(&path, Access::Cached).unwrap();
            file.truncate(len / 2).unwrap();
        }
        let expected = shard.verify().lost;
        let lost = count_lost(&mut shard, 400);
        assert!(lost > 0 && (is_missing || lost * (LEN as u64) < len * 2 / 3));
        shard.quiesce();
        assert_eq!(shard.lose_power().segments.lost(), expected);
    }
}

#[test]
fn scrubber_finds_corruption_at_its_rate() {
    let mut shard = stored(2000);
    shard.options.scrub_bytes_per_second = 10_000;
    let mut shard = shard.lose_power();
    let (path, _) = &shard.files()[0];
    shard.disk.damage(path, 200);
    shard.sleep(Duration::from_secs(3));
    assert!(shard.store.scrubbed_bytes() < 40_000);
    shard.sleep(Duration::from_secs(100));
    assert_eq!(shard.segments.take_losses().len(), 1);
    let before = shard.store.scrubbed_bytes();
    shard.sleep(shard.options.scrub_interval / 2);
    assert_eq!(shard.store.scrubbed_bytes(), before);
    shard.sleep(shard.options.scrub_interval);
    assert!(shard.store.scrubbed_bytes() > before + 200_000);
}

#[test]
fn outage_of_the_disk_loses_nothing() {
    let mut shard = stored(400);
    shard.disk.set_error_rate(10_000);
    assert!(shard.segments.get(200).is_err());
    shard.sleep(Duration::from_secs(30));
    shard.disk.set_error_rate(0);
    assert_eq!(count_lost(&mut shard, 400), 0);
}

#[test]
fn failed_sync_is_never_reported_durable() {
    let mut shard = Shard::tiny();
    shard.fill(100, LEN);
    shard.store.poll();
    shard.run_until_idle();
    let checkpoint = shard.segments.checkpoint(false);
    shard.disk.set_error_rate(10_000);
    shard.run_until_idle();
    shard.disk.set_error_rate(0);
    shard.sleep(Duration::from_secs(5));
    assert!(!checkpoint.is_durable());
    assert!(matches!(shard.io.take_errors()[..], [Error::Io { .. }, ..]));
}

#[test]
fn full_disk_keeps_unflushed_messages_until_there_is_space() {
    let mut shard = Shard::tiny();
    shard.disk.set_free_space(Some(0));
    shard.fill(1000, LEN);
    let checkpoint = shard.segments.checkpoint(false);
    assert_eq!(count_lost(&mut shard, 1000), 0);
    assert!(!checkpoint.is_durable() && shard.io.take_errors().iter().all(Error::is_disk_full));
    shard.disk.set_free_space(None);
    shard.sleep(Duration::from_secs(1));
    assert!(checkpoint.is_durable());
    assert_eq!(shard.store.unflushed_bytes(), 0);
}

#[test]
fn removal_frees_space_on_a_full_disk() {
    let mut shard = stored(1000);
    shard.disk.set_free_space(Some(0));
    shard.fill(1000, LEN);
    shard.segments.clear();
    shard.checkpoint();
    assert_eq!((shard.disk_use(), shard.store.unflushed_bytes()), (0, 0));
}

#[test]
fn erased_body_leaves_every_file() {
    for (seq, is_restarted) in [(1, false), (200, false), (400, false), (200, true)] {
        let mut shard = stored(400);
        assert!(shard.holds(&body(seq, LEN)));
        shard.segments.erase(seq);
        if is_restarted {
            let checkpoint = shard.segments.checkpoint(false);
            shard.manifest = checkpoint.state().to_vec();
            shard = shard.lose_power();
        }
        assert!(shard.segments.has_pending_erasure());
        shard.quiesce();
        assert!(!shard.segments.has_pending_erasure());
        assert!(!shard.lose_power().holds(&body(seq, LEN)), "{seq}");
    }
}

#[test]
fn erased_body_leaves_a_corrupt_batch() {
    let mut shard = stored(400);
    let erased = body(200, LEN);
    let find = |(path, _): (PathBuf, u64)| {
        let at = shard.disk.content(&path).windows(LEN).position(|window| window == erased)?;
        Some((path, at))
    };
    let (path, at) = shard.files().into_iter().find_map(find).unwrap();
    shard.disk.damage(&path, at);
    assert_eq!(shard.body(200), None);
    assert!(shard.holds(&erased[1..]));
    shard.segments.erase_lost(200, 200);
    assert!(shard.segments.has_pending_erasure());
    shard.quiesce();
    assert!(!shard.segments.has_pending_erasure());
    assert!(!shard.lose_power().holds(&erased[1..]));
}

#[test]
fn an_erasure_in_place_keeps_a_message_that_was_just_inserted_into_its_batch() {
    // A batch has several messages, so one of two neighbouring gaps lies inside a batch.
    for missing in [301, 302] {
        let mut shard = Shard::tiny();
        shard.fill(missing - 1, LEN);
        shard.segments.skip_to(missing);
        shard.fill(100, LEN);
        shard.quiesce();
        // The disk has room to copy a batch, but not a segment.
        shard.store.set_free_bytes(shard.options.reserve_bytes / 2 + 4000);
        shard.segments.insert(&[message(missing, &body(missing, LEN))]);
        shard.segments.erase(missing - 1);
        shard.quiesce();
        assert!(!shard.holds(&body(missing - 1, LEN)));
        assert_eq!(shard.body(missing), Some(body(missing, LEN)));
    }
}

#[test]
fn erase_overwrites_the_old_file() {
    let mut shard = stored(400);
    let holds = |content: Vec<u8>| content.windows(LEN).any(|window| window == body(1, LEN));
    let (path, _) =
        shard.files().into_iter().find(|(path, _)| holds(shard.disk.content(path))).unwrap();
    let (file, len) = shard.io.fs().open(&path, Access::Cached).unwrap();
    shard.segments.erase(1);
    shard.quiesce();
    let len = usize::try_from(len).unwrap();
    assert!(file.read(0, len).unwrap() == vec![0; len]);
}

#[test]
fn key_rotation_rewrites_every_segment() {
    let key = |key: &str, previous: Option<&str>| {
        Some(Encryption {
            key: key.into(),
            previous: previous.map(Into::into),
            ..Default::default()
        })
    };
    let options = Options::tiny("/store".into(), 1);
    let mut shard = Shard::new(Options { encryption: key("one", None), ..options });
    shard.fill(400, LEN);
    shard.quiesce();
    assert!(!shard.holds(&body(1, LEN)));
    for encryption in [key("two", Some("one")), key("two", None)] {
        shard.options.encryption = encryption;
        shard = shard.lose_power();
        shard.quiesce();
    }
    assert_eq!(count_lost(&mut shard, 400), 0);
}

#[test]
fn files_of_destroyed_and_unknown_partitions_are_removed() {
    let mut shard = stored(400);
    shard.fill(100, LEN);
    shard.segments.destroy();
    shard.run_until_idle();
    assert_eq!(shard.files(), []);

    let mut shard = stored(400);
    for (is_owned, is_removed) in [(false, false), (true, true)] {
        let codec = crate::frame::Codec::default();
        shard.store = super::SegmentStore::new(&shard.io, codec, &shard.options).unwrap();
        shard.store.remove_orphans(|id| id == ID && is_owned);
        shard.run_until_idle();
        assert_eq!(shard.files().is_empty(), is_removed);
    }
}

#[test]
fn lost_ranges_merge_and_split() {
    let (shard, lost) = (Shard::tiny(), |first, last, bytes| Lost { first, last, bytes });
    for range in [lost(10, 19, 1), lost(30, 39, 2), lost(20, 25, 4), lost(31, 32, 8)] {
        shard.segments.mark_lost(range);
    }
    assert_eq!(shard.segments.lost(), [lost(10, 25, 5), lost(30, 39, 2)]);
    shard.segments.clear_lost(12, 13);
    shard.segments.clear_lost(25, 39);
    assert_eq!(shard.segments.lost(), [lost(10, 11, 5), lost(14, 24, 0)]);
}
