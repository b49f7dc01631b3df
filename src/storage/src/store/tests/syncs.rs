//! What starts, stops and removals cost in syncs, and that the remaining syncs suffice.

use std::time::Duration;

use ringmesh_ring::file::Disk;
use ringmesh_ring::sim::SimDisk;
use ringmesh_ring::{Op, Time};

use super::{A, B, Server, append, propose};
use crate::{Health, Options, PartitionId};

fn syncs_of(server: &mut Server, act: impl FnOnce(&mut Server)) -> u64 {
    let before = server.disk.counts().syncs;
    act(server);
    server.disk.counts().syncs - before
}

#[test]
fn an_unused_shard_takes_syncs_only_to_open() {
    let [one, eight] = [1, 8].map(|shards| {
        let mut server = Server::with(Options::new("/store".into(), 1), shards);
        let first_start = server.disk.counts().syncs;
        let partition = server.create(PartitionId(0));
        server.publish(&partition, b"body");
        let rest = syncs_of(&mut server, |server| server.wait(Duration::from_secs(200)));
        let stop = syncs_of(&mut server, Server::shut_down);
        [first_start, rest, stop, syncs_of(&mut server, Server::restart)]
    });
    let further: Vec<_> = eight.iter().zip(one).map(|(eight, one)| eight - one).collect();
    assert_eq!(further, [8, 0, 0, 1].map(|per_shard| 7 * per_shard));
}

#[test]
fn a_first_start_can_be_interrupted_at_any_point() {
    for loses_power in [false, true] {
        for cut in 0.. {
            let options =
                Options { refuses_missing_data: true, ..Options::tiny("/store".into(), cut) };
            let disk = SimDisk::new(cut);
            let mut server = Server { disk, options, stores: Vec::new(), now: Time::ZERO };
            server.disk.cut_power_after(cut);
            let is_complete = server.open(3).is_ok() && !server.disk.is_off();
            server.stores.clear();
            if loses_power {
                server.disk.lose_power();
            } else {
                server.disk.crash();
            }
            server.open(3).unwrap();
            let partition = server.create(A);
            server.publish(&partition, b"body");
            server.restart();
            assert_eq!(server.partition(A).totals().messages, 1, "cut {cut}");
            assert!(server.stores.iter().all(|store| store.damage().is_empty()), "cut {cut}");
            assert_eq!(server.files("-of-3").len(), 3, "cut {cut}");
            if is_complete {
                break;
            }
        }
    }
}

#[test]
fn a_series_of_removals_shares_its_syncs() {
    for sync_interval in [None, Some(Duration::from_secs(120))] {
        let options = Options { sync_interval, ..Options::new("/store".into(), 1) };
        let mut server = Server::with(options, 1);
        let ids = (0..200).map(PartitionId);
        for id in ids.clone() {
            let partition = server.create(id);
            server.publish(&partition, b"secret");
        }
        server.wait(Duration::from_secs(1));
        let syncs = syncs_of(&mut server, |server| {
            for id in ids {
                server.store(id).remove(id);
                server.wait(Duration::from_millis(1));
            }
            server.wait(Duration::from_secs(2));
        });
        assert!(syncs < 100, "{syncs} with {sync_interval:?}");
        server.lose_power();
        assert_eq!(server.find(b"secret"), None);
        server.restart();
        assert!(server.stores[0].partitions().is_empty());
    }
}

#[test]
fn a_full_disk_and_a_shutdown_do_not_wait_for_further_removals() {
    for is_full in [false, true] {
        let mut server = Server::new();
        for id in [A, B] {
            let partition = server.create(id);
            (0..20).for_each(|_| server.publish(&partition, &[7; 2000]));
        }
        server.wait(Duration::from_secs(5));
        server.store(A).remove(A);
        server.run();
        if is_full {
            server.stores[0].await_room(u64::MAX);
            assert_eq!(server.stores[0].health(), Health::Full);
        } else {
            server.shut_down();
        }
        assert!(server.bytes("segments/") > 0);
        server.store(B).remove(B);
        server.run();
        assert_eq!(server.bytes("segments/"), 0, "full: {is_full}");
    }
}

#[test]
fn a_removed_partition_keeps_its_files_until_the_wal_has_the_removal() {
    let options = Options { refuses_missing_data: true, ..Options::tiny("/store".into(), 1) };
    let mut server = Server::with(options, 1);
    // An entry that never commits keeps the WAL from before the creation of `A`.
    let neighbour = server.create(B);
    append(&neighbour, b"uncommitted");
    propose(&neighbour);
    let partition = server.create(A);
    (0..3).for_each(|_| server.publish(&partition, &vec![7; 20_000]));
    server.wait(Duration::from_secs(1));

    let Server { disk, stores, now, .. } = &mut server;
    let store = &mut stores[0];
    store.remove(A);
    store.durable.as_ref().unwrap().wal.request_sync();
    let mut hung = Vec::new();
    store.take_ops(*now, &mut hung);
    assert!(!hung.is_empty());
    for _ in 0..100 {
        *now = *now + Duration::from_millis(10);
        store.end_turn(*now);
        let mut ops = Vec::new();
        store.take_ops(*now, &mut ops);
        for (token, op) in ops {
            let Op::File(op) = op else { panic!("a store submits only file operations") };
            store.complete(token, disk.run(op));
        }
    }
    server.restart();
    assert_eq!(server.partition(A).totals().messages, 3);
    assert_eq!(server.stores[0].damage(), []);
}

#[test]
fn a_removal_frees_its_files_although_the_wal_is_out_of_space() {
    let mut server = Server::new();
    let partition = server.create(A);
    (0..50).for_each(|_| server.publish(&partition, &[7; 2000]));
    server.wait(Duration::from_secs(5));
    let filler = server.create(B);
    while !server.stores[0].is_read_only() {
        assert!(filler.totals().messages < 1000, "the WAL never runs out of room");
        server.disk.set_free_space(Some(0));
        append(&filler, &[0; 1500]);
        server.commit(&filler);
        server.wait(Duration::from_millis(50));
    }
    let files_of_a = format!("segments/{:016x}", A.0);
    assert!(server.bytes(&files_of_a) > 0);
    server.store(A).remove(A);
    server.wait(Duration::from_secs(5));
    assert_eq!(server.files(&files_of_a), []);
}
