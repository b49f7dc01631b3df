//! Corrupt, truncated and missing files.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ringmesh_ring::file::{Access, PAGE};

use super::{A, B, Server};
use crate::checkpoint::Edit;
use crate::frame::{Codec, FILE_HEADER, frame_len};
use crate::io::Fs;
use crate::manifest::{Manifest, Update};
use crate::wal::LogState;
use crate::{Directory, Error, Health, Partition, SendProgress, Verification, blocking};

/// Five messages in each of two partitions, all only in the WAL, and confirmed.
fn stopped_server() -> Server {
    let mut server = Server::with(crate::Options::new("/store".into(), 1), 1);
    let partitions = [server.create(A), server.create(B)];
    for number in 1..=5 {
        for partition in &partitions {
            server.publish(partition, format!("body {} {number}", partition.id().0).as_bytes());
        }
    }
    server.wait(server.options.idle_timeout);
    server.lose_power();
    server
}

fn fs(server: &Server) -> Fs {
    Fs::new(Arc::new(server.disk.clone()))
}

#[test]
fn a_corrupt_block_damages_only_its_partitions_until_that_is_cleared() {
    for (marker, intact) in [("body 2 3", 2), ("body 2 5", 4)] {
        let mut server = stopped_server();
        let (path, at) = server.find(marker.as_bytes()).unwrap();
        server.disk.damage(&path, at);
        server.restart();
        assert!(matches!(server.stores[0].damage(), [Error::Corruption { .. }]), "{marker}");
        server.restart();
        let a = server.partition(A);
        let b = server.partition(B);
        assert_eq!((a.is_damaged(), a.totals().messages), (false, 5));
        assert_eq!((b.is_damaged(), b.last_index()), (true, intact));
        b.clear_damage();
        server.run();
        server.restart();
        assert!(server.stores[0].damage().is_empty() && !server.partition(B).is_damaged());
    }
}

/// A server that has lost power right after it stored a message of several sectors in `A`. Returns
/// the file and the offset of that block.
fn crashed_server() -> (Server, PathBuf, usize) {
    let mut server = Server::with(crate::Options::new("/store".into(), 1), 1);
    let partition = server.create(A);
    server.publish(&partition, b"first");
    server.publish(&partition, &[b"last".as_slice(), &[7; 6000]].concat());
    server.lose_power();
    let (path, at) = server.find(b"last\x07").unwrap();
    (server, path, at - at % PAGE)
}

#[test]
fn a_corrupt_last_block_is_not_taken_for_a_torn_one() {
    // The length, the kind, the checksum, the block's header, and the payload in both pages.
    for at in [0, 2, 4, 8, 13, 600, 5000] {
        let (mut server, path, block) = crashed_server();
        server.disk.damage(&path, block + at);
        server.restart();
        assert!(matches!(server.stores[0].damage(), [Error::Corruption { .. }]), "byte {at}");
        let partition = server.partition(A);
        assert_eq!((partition.is_damaged(), partition.last_index()), (true, 1), "byte {at}");
    }
}

#[test]
fn only_sectors_that_were_not_written_make_a_last_block_torn() {
    for sectors in [0..1, 3..4, 0..8, 8..16] {
        for (byte, is_damaged) in [(0, false), (0xa5, true)] {
            let (mut server, path, block) = crashed_server();
            let (file, _) = fs(&server).open(&path, Access::Cached).unwrap();
            let at = (block + 512 * sectors.start) as u64;
            file.write(at, &vec![byte; 512 * sectors.len()]).unwrap();
            file.sync().unwrap();
            drop(file);
            server.restart();
            let partition = server.partition(A);
            let found = (partition.is_damaged(), partition.last_index());
            assert_eq!(found, (is_damaged, 1), "{sectors:?} of {byte}");
        }
    }
}

#[test]
fn a_flipped_bit_where_no_block_was_written_loses_nothing() {
    // With tiny files, the WAL ends in a recycled one, among stale blocks.
    for count in [3, 200] {
        let mut server = Server::new();
        let partition = server.create(A);
        (0..count).for_each(|_| server.publish(&partition, &[7; 3000]));
        server.publish(&partition, b"the last message");
        server.lose_power();
        let (last, at) = server.find(b"the last message").unwrap();
        for (path, size) in server.files(".wal").into_iter().filter(|(path, _)| *path >= last) {
            let end = if path == last { at.next_multiple_of(PAGE) } else { PAGE };
            if (end as u64) < size {
                server.disk.damage(&path, end + 5);
            }
        }
        server.restart();
        assert!(server.stores[0].damage().is_empty(), "{count}");
        assert_eq!(server.partition(A).totals().messages, count + 1);
    }
}

#[test]
fn a_corrupt_block_without_records_loses_nothing() {
    for at in [0, 4, 13, 600, PAGE / 2 + 13] {
        let mut server = stopped_server();
        let (path, last) = server.find(b"body 2 5").unwrap();
        let empty = last.next_multiple_of(PAGE);
        assert_ne!(server.disk.content(&path)[empty], 0, "an idle WAL ends in an empty block");
        server.disk.damage(&path, empty + at);
        server.restart();
        assert!(server.stores[0].damage().is_empty(), "byte {at}");
        assert_eq!([A, B].map(|id| server.partition(id).totals().messages), [5, 5]);
    }
}

#[test]
fn a_missing_or_truncated_file_damages_all_partitions() {
    for size in [None, Some(0), Some(6 * 4096), Some(6 * 4096 + 10)] {
        let mut server = stopped_server();
        let (path, _) = server.find(b"body 1 5").unwrap();
        match size {
            None => fs(&server).remove(&path).unwrap(),
            Some(size) => {
                let (file, _) = fs(&server).open(&path, Access::Cached).unwrap();
                file.truncate(size).unwrap();
            }
        }
        server.open(1).unwrap();
        assert!(!server.stores[0].damage().is_empty(), "{size:?}");
        assert!(server.stores[0].partitions().iter().all(Partition::is_damaged));
    }
}

#[test]
fn the_loss_of_all_later_files_is_noticed() {
    let mut server = stopped_server();
    for (path, _) in &server.files(".wal")[1..] {
        fs(&server).remove(path).unwrap();
    }
    server.open(1).unwrap();
    assert!(server.partition(A).is_damaged());
}

#[test]
fn one_copy_of_the_manifest_is_enough_and_none_is_an_error() {
    let mut server = stopped_server();
    server.restart();
    server.shut_down();
    for (copy, eighth) in [(0, 0), (1, 0), (0, 4), (1, 4), (0, 7), (1, 7)] {
        server.lose_power();
        let (path, size) = server.files("manifest").remove(copy);
        server.disk.damage(&path, usize::try_from(size).unwrap() * eighth / 8);
        server.restart();
        assert!(server.stores[0].damage().is_empty());
        assert_eq!(server.partition(A).totals().messages, 5);
    }
    server.lose_power();
    for (path, size) in server.files("manifest") {
        server.disk.damage(&path, usize::try_from(size).unwrap() - 1);
    }
    assert!(matches!(server.open(1), Err(Error::Corruption { .. })));
}

#[test]
fn a_missing_layout_does_not_start_an_empty_store() {
    let mut server = stopped_server();
    let (path, _) = &server.files("layout")[0];
    fs(&server).remove(path).unwrap();
    assert!(matches!(server.open(1), Err(Error::Corruption { .. })));
}

#[test]
fn segments_alone_are_not_taken_for_a_new_store() {
    let mut server = Server::new();
    let partition = server.create(A);
    (0..20).for_each(|_| server.publish(&partition, &[7; 4000]));
    server.shut_down();
    server.lose_power();
    let segments = server.files(".seg");
    for (path, _) in [server.files("layout"), server.files("manifest")].concat() {
        fs(&server).remove(&path).unwrap();
    }
    assert!(matches!(server.open(1), Err(Error::Corruption { .. })));
    assert_eq!(server.files(".seg"), segments);
}

#[test]
fn a_missing_layout_file_is_named_and_a_wrong_one_removes_nothing() {
    let mut server = stopped_server();
    server.open(3).unwrap();
    server.lose_power();
    let (layout, _) = server.files("layout").remove(0);
    fs(&server).remove(&layout).unwrap();
    let error = server.open(3).unwrap_err().to_string();
    assert!(error.contains("layout-2-3"), "{error}");

    let mismatches = ["layout-1-3", "layout-2-2", "layout-2-4", "layout-3-3"];
    let mismatches = mismatches.map(|name| (name, "does not match"));
    for (wrong, reason) in mismatches.into_iter().chain([("layout-3-0", "is missing")]) {
        let path = layout.with_file_name(wrong);
        fs(&server).replace(&path, Vec::new()).unwrap();
        let error = server.open(3).unwrap_err();
        assert!(matches!(error, Error::Corruption { .. }), "{wrong}");
        assert!(error.to_string().contains(reason), "{wrong}: {error}");
        fs(&server).remove(&path).unwrap();
    }
    fs(&server).replace(&layout, Vec::new()).unwrap();
    server.disk.set_free_space(Some(0));
    Directory::open(Arc::new(server.disk.clone()), server.options.clone(), 3).unwrap();
    server.disk.set_free_space(None);
    server.open(3).unwrap();
    server.apply_all();
    assert_eq!([A, B].map(|id| server.partition(id).totals().messages), [5, 5]);
}

#[test]
fn a_layout_file_that_hides_a_lost_shard_removes_nothing() {
    // Partition 2 is in the lost shard. Partition 3 is in the first of three shards, but would be
    // in the second of two.
    for (ids, evidence) in [([1, 2], "no shard owns"), ([1, 3], "a layout with more shards")] {
        let mut server = Server::with(crate::Options::tiny("/store".into(), 1), 3);
        for id in ids {
            let partition = server.create(crate::PartitionId(id));
            (0..20).for_each(|_| server.publish(&partition, &[7; 4000]));
        }
        server.shut_down();
        server.lose_power();
        let segments = server.files(".seg");
        let (layout, _) = server.files("layout").remove(0);
        fs(&server).remove(&layout).unwrap();
        fs(&server).remove_directory("/store/shards/1-2".as_ref()).unwrap();
        remove_labels(&server);
        let error = server.open(3).unwrap_err().to_string();
        assert!(error.contains(evidence), "{error}");

        fs(&server).replace(&layout.with_file_name("layout-1-2"), Vec::new()).unwrap();
        for shards in [2, 3] {
            let error = server.open(shards).unwrap_err().to_string();
            assert!(error.contains(evidence), "{error}");
        }
        assert_eq!(server.files(".seg"), segments);
    }
}

#[test]
fn a_renamed_layout_file_does_not_hide_a_lost_shard() {
    // With one message, the lost shard's partition has no segment that would betray the loss.
    for messages in [1, 20] {
        let mut server = Server::with(crate::Options::tiny("/store".into(), 1), 3);
        let partition = server.create(crate::PartitionId(2));
        (0..messages).for_each(|_| server.publish(&partition, &[7; 4000]));
        server.lose_power();
        let segments = server.files(".seg");
        let (layout, _) = server.files("layout").remove(0);
        let contents = fs(&server).read(&layout).unwrap();
        fs(&server).remove_directory("/store/shards/1-2".as_ref()).unwrap();
        fs(&server).remove(&layout).unwrap();
        fs(&server).replace(&layout.with_file_name("layout-1-2"), contents).unwrap();
        for shards in [2, 3] {
            let error = server.open(shards).unwrap_err().to_string();
            assert!(error.contains("is shard 0 of 3"), "{error}");
        }
        assert_eq!(server.files(".seg"), segments);
    }
}

#[test]
fn a_shard_directory_with_another_shards_label_removes_nothing() {
    let mut server = Server::with(crate::Options::tiny("/store".into(), 1), 3);
    let partition = server.create(crate::PartitionId(2));
    (0..20).for_each(|_| server.publish(&partition, &[7; 4000]));
    server.lose_power();
    let segments = server.files(".seg");
    remove_labels(&server);
    fs(&server).replace("/store/shards/1-2/shard-1-of-3".as_ref(), Vec::new()).unwrap();
    let error = server.open(3).unwrap_err().to_string();
    assert!(error.contains("shards/1-2 is shard 1 of 3"), "{error}");
    let disk = Arc::new(server.disk.clone());
    let verified = crate::verify(disk, &server.options, &mut |_, _| {}).unwrap();
    assert_eq!(verified.errors.first().map(ToString::to_string), Some(error));
    assert_eq!(server.files(".seg"), segments);
}

#[test]
fn a_store_that_has_lost_its_labels_opens_despite_what_a_crash_has_left() {
    let mut server = stopped_server();
    server.open(3).unwrap();
    server.lose_power();
    remove_labels(&server);
    // An interrupted change of the shard count.
    fs(&server).replace("/store/shards/3-0/manifest-a".as_ref(), Vec::new()).unwrap();
    server.open(3).unwrap();
    server.apply_all();
    assert_eq!([A, B].map(|id| server.partition(id).totals().messages), [5, 5]);
}

#[test]
fn a_store_of_another_version_is_refused_and_left_untouched() {
    // Without its layout file, the store is recognised by its manifests.
    for has_layout in [true, false] {
        let mut server = stopped_server();
        if !has_layout {
            fs(&server).remove(&server.files("layout")[0].0).unwrap();
        }
        let contents = |server: &Server| -> Vec<_> {
            let paths = server.files("").into_iter().map(|(path, _)| path);
            paths.map(|path| (server.disk.content(&path).to_vec(), path)).collect()
        };
        for (mut bytes, path) in contents(&server) {
            if bytes.starts_with(b"RINGMESH") {
                bytes[10] = 1;
                let checksum = crc32c::crc32c(&bytes[..28]);
                bytes[28..32].copy_from_slice(&checksum.to_le_bytes());
                fs(&server).replace(&path, bytes).unwrap();
            }
        }
        let before = contents(&server);
        for shards in [1, 2] {
            assert!(matches!(server.open(shards), Err(Error::UnsupportedVersion { .. })));
        }
        assert!(contents(&server) == before, "has_layout: {has_layout}");
    }
}

fn remove_labels(server: &Server) {
    server.files("-of-").iter().for_each(|(path, _)| fs(server).remove(path).unwrap());
}

#[test]
fn a_snapshot_is_aborted_if_its_sender_finds_corruption_meanwhile() {
    let mut server = Server::new();
    let sender = server.create(A);
    (0..20).for_each(|_| server.publish(&sender, &[7; 4000]));
    server.shut_down();
    server.restart();
    let sender = server.partition(A);
    let receiving = Partition::volatile(B).begin_snapshot();
    let mut sending = sender.send_snapshot(&receiving.request()).unwrap();
    let (path, _) = &server.files(".seg")[0];
    server.disk.damage(path, 600);
    assert!(!blocking(|| sender.read_body(1, &mut Vec::new())));
    assert_eq!(sending.poll(1 << 20), SendProgress::Aborted);
    let mut sending = sender.send_snapshot(&receiving.request()).unwrap();
    assert_ne!(sending.poll(1 << 20), SendProgress::Aborted, "known losses are passed on");
}

#[test]
fn a_failed_write_is_final() {
    let mut server = Server::new();
    let partition = server.create(A);
    server.publish(&partition, b"one");
    server.disk.set_error_rate(10_000);
    super::append(&partition, b"two");
    assert!(!server.commit(&partition));
    server.disk.set_error_rate(0);
    server.wait(Duration::from_secs(100));
    assert!(matches!(server.stores[0].health(), Health::Failed(Error::Io { .. })));
    assert!(partition.durable_mark() < partition.log_mark());
    server.shut_down();
}

#[test]
fn a_large_transaction_of_the_manifest_counts_only_with_its_last_frame() {
    let server = stopped_server();
    let (fs, shards) = (fs(&server), Path::new("/store/shards"));
    let directory = shards.join(&fs.list_directories(shards).unwrap()[0]);
    let [a, b] = ["manifest-a", "manifest-b"].map(|name| directory.join(name));
    let open = || Manifest::open(&fs, &Codec::default(), &directory, 0).unwrap();
    let id = crate::PartitionId(99);
    let keys_in = |copy_a: &[u8], copy_b: &[u8]| {
        fs.replace(&a, copy_a).and_then(|()| fs.replace(&b, copy_b)).unwrap();
        open()
            .partitions()
            .find(|(other, ..)| *other == id)
            .map(|(.., image)| image.lock().fields.len())
    };
    let first_frame =
        |file: &[u8], at: usize| file[..at + frame_len(&file[at..]).unwrap()].to_vec();

    let mut manifest = open();
    let before = fs.read(&b).unwrap();
    let edits = (0..6).map(|key| Edit::Put(vec![key], vec![key; 100_000])).collect();
    let updates = vec![Update::Partition(id, LogState::default(), edits)];
    manifest
        .commit(&fs, manifest.shard().clone(), updates, &BTreeMap::new(), BTreeMap::new())
        .unwrap();
    let appended = fs.read(&a).unwrap();
    assert!(manifest.compact(&fs, true).unwrap());
    let rewritten = [&a, &b].map(|path| fs.read(path).unwrap());

    assert_eq!(keys_in(&appended, &before), Some(6));
    assert_eq!(keys_in(&first_frame(&appended, before.len()), &before), None);
    // A copy with a part of the whole state has the same sequence as the intact copy.
    let part = first_frame(&rewritten[0], FILE_HEADER);
    assert!(part.len() < rewritten[0].len());
    assert_eq!(keys_in(&part, &rewritten[1]), Some(6));
}

/// A stopped store whose disk was so full that only the first copy of its manifest is current.
struct LoneCopy {
    fs: Fs,
    paths: [PathBuf; 2],
    /// Where the last checkpoint is in the lone copy.
    checkpoint: Range<usize>,
}

impl LoneCopy {
    /// The second copy is empty if `is_released`, and outdated otherwise.
    fn new(is_released: bool) -> Self {
        let server = stopped_server();
        let (fs, shards) = (fs(&server), Path::new("/store/shards"));
        let directory = shards.join(&fs.list_directories(shards).unwrap()[0]);
        let paths = ["manifest-a", "manifest-b"].map(|name| directory.join(name));
        let mut manifest = Manifest::open(&fs, &Codec::default(), &directory, 0).unwrap();
        if is_released {
            manifest.release_space(&fs, u64::MAX).unwrap();
        } else {
            // Only the first copy has room for the transaction.
            server.disk.set_free_space(Some(30_000));
        }
        let start = fs.read(&paths[0]).unwrap().len();
        let edits = vec![Edit::Put(vec![1], vec![1; 20_000])];
        let updates = vec![Update::Partition(crate::PartitionId(99), LogState::default(), edits)];
        manifest
            .commit(&fs, manifest.shard().clone(), updates, &BTreeMap::new(), BTreeMap::new())
            .unwrap();
        let checkpoint = start..fs.read(&paths[0]).unwrap().len();
        manifest.compact(&fs, false).unwrap();
        server.disk.set_free_space(None);
        Self { fs, paths, checkpoint }
    }

    fn open(&self) -> Result<Manifest, Error> {
        Manifest::open(&self.fs, &Codec::default(), self.paths[0].parent().unwrap(), 0)
    }

    /// The number of errors that `verify` reports, and the vacant copies.
    fn inspect(&self) -> (usize, Vec<PathBuf>) {
        let (directory, mut found) = (self.paths[0].parent().unwrap(), Verification::default());
        Manifest::inspect(&self.fs, &Codec::default(), directory, &mut found).unwrap();
        (found.errors.len(), found.vacant_manifests)
    }
}

#[test]
fn damage_to_a_lone_copy_of_the_manifest_does_not_pass_for_a_torn_write() {
    for is_released in [true, false] {
        let store = LoneCopy::new(is_released);
        let (fs, [a, b], Range { start, end }) =
            (&store.fs, &store.paths, store.checkpoint.clone());
        let [lone, other] = [a, b].map(|path| fs.read(path).unwrap());

        let partitions_in = |bytes: &[u8]| {
            fs.replace(a, bytes).and_then(|()| fs.replace(b, &other[..])).unwrap();
            store.open().map(|manifest| manifest.partitions().count())
        };
        for at in [0, FILE_HEADER, start, start + 100, end - 1] {
            let mut damaged = lone.clone();
            damaged[at] ^= 1;
            assert!(partitions_in(&damaged).is_err(), "{is_released}, byte {at}");
            assert!(fs.read(a).unwrap() == damaged, "the evidence is kept");
            assert_eq!(store.inspect(), (1, vec![b.clone()]));
        }
        // A crash can tear the transaction, or the empty transaction behind it.
        let torn = partitions_in(&lone[..end - 1]).unwrap();
        assert_eq!(partitions_in(&lone[..lone.len() - 1]).unwrap(), torn + 1);
    }
}

#[test]
fn a_vacant_copy_of_the_manifest_is_no_damage() {
    for is_released in [true, false] {
        let store = LoneCopy::new(is_released);
        let (fs, [a, b]) = (&store.fs, &store.paths);
        assert_eq!(store.inspect(), (0, vec![b.clone()]), "{is_released}");

        let vacated = fs.read(b).unwrap();
        fs.replace(b, vec![0; 4096]).unwrap();
        assert_eq!(store.inspect(), (1, vec![]), "only a faulty disk returns zeros");

        // The store never vacates both copies.
        fs.replace(a, &vacated[..]).and_then(|()| fs.replace(b, &vacated[..])).unwrap();
        assert_eq!(store.inspect(), (1, vec![]));
        assert!(matches!(store.open(), Err(Error::Corruption { .. })));
    }
}

#[test]
fn a_read_error_does_not_pass_for_the_loss_of_the_manifest() {
    let server = stopped_server();
    server.disk.set_error_rate(500);
    let find = || Directory::find_fatal_damage(Arc::new(server.disk.clone()), &server.options);
    let results: Vec<_> = (0..500).map(|_| find()).collect();
    assert!(results.contains(&Ok(None)) && results.iter().any(Result::is_err));
    assert_eq!(results.into_iter().flatten().flatten().next(), None);
}
