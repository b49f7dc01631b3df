//! What subjects with random ids cost, in bytes and in runs.

use ringmesh_ring::sim::SimDisk;

use super::{DurableIndex, Shard, disk_use, job, only};

#[test]
#[ignore = "slow"]
fn ten_times_the_subjects_cost_each_less_than_two_more_writes() {
    let writes_per_subject = |count| {
        let disk = SimDisk::new(1);
        let mut shard = Shard::small(&disk);
        let index = shard.index(0);
        shard.change(&index, 1..=count, DurableIndex::insert);
        assert!(shard.run_count() <= 16, "{} runs", shard.run_count());
        assert!(shard.store.memory_bytes() <= shard.options.cache_bytes);
        disk.counts().written_bytes as f64 / disk_use(&disk) as f64
    };
    let (few, many) = (writes_per_subject(4000), writes_per_subject(40_000));
    assert!(many < few + 2.0, "{few} and {many}");
}

#[test]
fn the_lookup_of_a_new_subject_rarely_reads() {
    let disk = SimDisk::new(1);
    let mut shard = Shard::small(&disk);
    let index = shard.index(0);
    shard.change(&index, 1..=8000, DurableIndex::insert);
    assert!(disk_use(&disk) > 4 * shard.options.cache_bytes && shard.run_count() > 1);
    disk.set_cached_rate(10_000);
    let before = disk.counts().cache_hits;
    (10_000..12_000).for_each(|seq| assert_eq!(index.subject(&job(seq)), Ok(None)));
    let reads = disk.counts().cache_hits - before;
    assert!(reads < 200, "{reads} reads");
    assert_eq!(index.subject(&job(77)), Ok(only(77)));
}

#[test]
fn the_files_of_a_queue_follow_its_backlog() {
    let disk = SimDisk::new(1);
    let mut shard = Shard::small(&disk);
    let index = shard.index(0);
    shard.change(&index, 1..=1000, DurableIndex::insert);
    let size = disk_use(&disk);
    for first in (1..5000).step_by(200) {
        shard.change(&index, first + 1000..first + 1200, DurableIndex::insert);
        shard.change(&index, first..first + 200, DurableIndex::remove);
        assert!(disk_use(&disk) < 3 * size, "{} for {size}", disk_use(&disk));
    }
}
