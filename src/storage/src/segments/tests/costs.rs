//! Bytes read, written and stored, with the production sizes.

use super::{Shard, body, message};
use crate::{Options, Scan, Settings};

fn shard() -> Shard {
    Shard::new(Options::new("/store".into(), 1))
}

fn cold(count: u64, len: usize) -> Shard {
    let mut shard = shard();
    shard.fill(count, len);
    shard.checkpoint();
    let before = shard.disk.counts().read_bytes;
    let shard = shard.lose_power();
    assert_eq!(shard.disk.counts().read_bytes, before, "the start reads no segment");
    shard
}

#[test]
fn cold_get_reads_a_footer_and_one_batch() {
    let mut shard = cold(50_000, 128);
    shard.disk.set_cached_rate(0);
    for seq in [7, 20_000, 31_000, 49_000] {
        let before = shard.disk.counts().read_bytes;
        assert!(shard.wait(|segments| segments.get(seq)).is_some());
        assert_eq!(shard.body(seq), Some(body(seq, 128)));
        assert!(shard.disk.counts().read_bytes - before < 24 << 10);
    }
}

#[test]
fn a_search_backwards_goes_far_only_in_cached_batches() {
    const COUNT: u64 = 5000;
    let mut shard = cold(COUNT, 128);
    let examined = |shard: &mut Shard, wanted| {
        shard.wait(|segments| {
            let mut count = 0;
            let found = segments.find_back(COUNT, 2000, &mut |_| {
                count += 1;
                count == wanted
            })?;
            Ok((count, found))
        })
    };
    let (count, found) = examined(&mut shard, 1000);
    assert!(found.is_none() && (32..300).contains(&count), "{count}");
    for seq in 1..=COUNT {
        assert!(shard.wait(|segments| segments.get(seq)).is_some());
    }
    assert_eq!(examined(&mut shard, 1000), (1000, Some(COUNT - 999)));
    let (count, found) = examined(&mut shard, 3000);
    assert!(found.is_none() && count < 2200, "{count}");
}

#[test]
fn small_store_is_scrubbed_within_seconds_of_its_start() {
    let mut shard = cold(8000, 128);
    let (path, _) = &shard.files()[0];
    shard.disk.damage(path, 200);
    shard.sleep(std::time::Duration::from_secs(3));
    assert_eq!(shard.segments.take_losses().len(), 1);
}

#[test]
fn replay_reads_each_byte_once_and_rarely_waits() {
    for (count, len) in [(8000, 1024), (100, 128 << 10)] {
        let mut shard = cold(count, len);
        let before = shard.disk.counts().read_bytes;
        let mut waits = 0;
        for seq in 1..=count {
            waits += u64::from(shard.segments.next_from(seq).is_err());
            waits += u64::from(shard.segments.read_body(seq, &mut Vec::new()).is_err());
            assert_eq!(shard.body(seq), Some(body(seq, len)));
            shard.run_until_idle();
        }
        let read = shard.disk.counts().read_bytes - before;
        assert!(read * 10 < count * len as u64 * 11, "{read} bytes for {count} x {len}");
        assert!(waits < 20, "{waits} waits for {count} x {len}");
    }
}

#[test]
fn scans_and_removals_do_not_read_large_bodies() {
    let mut shard = cold(100, 64 << 10);
    let before = shard.disk.counts().read_bytes;
    let scan = crate::blocking(|| Ok(shard.segments.scan(1, 1000, &mut |_, _| false)));
    assert_eq!(scan, Scan::End);
    assert!((1..=100).all(|seq| shard.segments.remove(seq).is_some()));
    shard.run_until_idle();
    assert!(shard.disk.counts().read_bytes - before < 64 << 10);
}

#[test]
fn a_scan_does_not_load_small_bodies_either() {
    let mut shard = cold(5000, 256);
    let scan = crate::blocking(|| Ok(shard.segments.scan(1, 5000, &mut |_, _| false)));
    assert_eq!(scan, Scan::End);
    shard.run_until_idle();
    assert!(shard.store.cached_bytes() < 5000 * 128, "{}", shard.store.cached_bytes());
}

#[test]
fn quiet_partition_needs_no_file() {
    let mut shard = shard();
    shard.fill(10, 100);
    let before = shard.disk.counts();
    shard.checkpoint();
    assert_eq!(shard.disk.counts(), before);
    assert_eq!(shard.lose_power().body(10), Some(body(10, 100)));
}

#[test]
fn segments_that_die_between_checkpoints_are_never_synced() {
    let mut shard = shard();
    shard
        .segments
        .configure(Settings { retained_bytes_hint: Some(2 << 20), ..Settings::default() });
    let before = shard.disk.counts().syncs;
    for seq in 1..=10_000 {
        shard.fill(1, 1024);
        shard.segments.remove(seq - seq.min(2000));
    }
    shard.run_until_idle();
    assert_eq!(shard.disk.counts().syncs, before);
    assert!(shard.disk_use() < 3 << 20);
}

#[test]
fn compaction_makes_disk_use_follow_the_data() {
    let mut shard = Shard::tiny();
    shard.fill(5000, 100);
    shard.checkpoint();
    (1..=5000).filter(|seq| seq % 50 != 0).for_each(|seq| drop(shard.segments.remove(seq)));
    shard.quiesce();
    assert!(shard.disk_use() < 2 * shard.segments.totals().bytes, "{:?}", shard.files());
    assert!(shard.files().len() < 16, "{:?}", shard.files());
    assert_eq!(shard.lose_power().body(2500), Some(body(2500, 100)));
}

#[test]
fn caches_stay_within_their_budget() {
    let mut shard = Shard::tiny();
    shard.fill(5000, 100);
    for seq in 1..=5000 {
        shard.body(seq);
        shard.run_until_idle();
        assert!(shard.store.cached_bytes() <= 4 * shard.options.cache_bytes);
    }
}

#[test]
fn caches_do_not_grow_with_the_messages_that_were_removed() {
    let mut shard = shard();
    for seq in 1..=100_000 {
        shard.fill(1, 128);
        shard.segments.remove(seq - seq.min(1000));
    }
    shard.run_until_idle();
    assert!(shard.store.cached_bytes() < 2 << 20, "{}", shard.store.cached_bytes());
}

#[test]
fn compression_shrinks_json() {
    let mut shard = shard();
    let mut rng = fastrand::Rng::with_seed(1);
    shard.segments.configure(Settings { compress: true, ..Settings::default() });
    for seq in 1..=500 {
        let reading = |_| {
            let sensor = rng.u32(..100);
            let value = f64::from(rng.u32(..400)) / 10.0;
            format!(r#"{{"sensor": "a{sensor}", "temperature": {value}, "unit": "C"}}, "#)
        };
        let body: String = (0..32).map(reading).collect();
        shard.segments.append(message(seq, body.as_bytes()));
    }
    shard.checkpoint();
    assert!(shard.disk_use() * 7 < shard.segments.totals().bytes);
}

#[test]
fn new_bodies_are_cached_only_while_the_partition_has_readers() {
    let mut shard = shard();
    shard.fill(800, 10_000);
    shard.run_until_idle();
    assert!(shard.store.cached_bytes() < 3 << 20);
    assert_eq!(shard.body(700), Some(body(700, 10_000)));
    shard.fill(800, 10_000);
    shard.run_until_idle();
    assert_eq!(shard.segments.read_body(1500, &mut Vec::new()), Ok(true));
}

#[test]
fn long_bodies_are_written_without_a_copy() {
    let mut shard = shard();
    let long = bytes::Bytes::from(body(2, 100 << 10));
    shard.segments.append(message(1, b"before"));
    shard.segments.append_from(&message(2, &long), Some(&long));
    shard.segments.append(message(3, b"after"));
    assert!(!long.is_unique(), "the queue of writes shares it");
    shard.checkpoint();
    assert!(long.is_unique(), "nothing keeps it once it is written");

    let mut shard = shard.lose_power();
    assert_eq!(shard.verify().errors, []);
    assert_eq!([1, 2, 3].map(|seq| shard.body(seq).unwrap()), [b"before", &long[..], b"after"]);
}
