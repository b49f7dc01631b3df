//! Adding a key to a store, and unencrypted data that somebody plants in an encrypted one.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::{A, Server, encryption};
use crate::frame::{Codec, Place};
use crate::io::{Access, Fs};
use crate::manifest::Manifest;
use crate::{Error, Options, blocking, verify};

const SHARD: &str = "/store/shards/1-0";

/// A stopped server with messages in segments, in a direct write and in the WAL.
fn stopped_server(key: Option<&str>, body: &[u8]) -> Server {
    let encryption = key.map(|key| encryption(key, None));
    let mut server = Server::with(Options { encryption, ..Options::tiny("/store".into(), 1) }, 1);
    let partition = server.store(A).create(A);
    (0..30).for_each(|_| server.publish(&partition, &body.repeat(100)));
    server.wait(Duration::from_secs(5));
    server.publish(&partition, &body.repeat(1000));
    server.publish(&partition, body);
    server.lose_power();
    server
}

fn fs(server: &Server) -> Fs {
    Fs::new(Arc::new(server.disk.clone()))
}

/// The messages that contain `text`.
fn count(server: &mut Server, text: &[u8]) -> usize {
    let partition = server.partition(A);
    let mut body = Vec::new();
    let has =
        |seq: &u64| blocking(|| partition.read_body(*seq, &mut body)) && body.starts_with(text);
    (1..=40).filter(has).count()
}

/// Replaces the frames of a segment or a WAL file with unencrypted ones of the same length.
fn decrypt_frames(server: &Server, path: &Path) {
    let codec = Codec::new(server.options.encryption.as_ref());
    let mut bytes = server.disk.content(path);
    let file = crate::frame::u64_at(&bytes, 20);
    for at in 0..bytes.len() {
        let place = Place { file, offset: at as u64 };
        if let Ok(frame) = codec.open(place, &mut bytes[at..]) {
            let sealer = Codec::default().sealer();
            sealer.seal(&mut bytes[at..at + frame.payload.end], frame.kind, place);
        }
    }
    fs(server).replace(path, bytes).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_key_can_be_added_at_every_crash_point() {
    for (cut, shards) in (0..).zip([1, 1, 2].into_iter().cycle()) {
        let mut server = stopped_server(None, b"secret");
        server.options.encryption = Some(encryption("key", None));
        let found = verify(Arc::new(server.disk.clone()), &server.options, &mut |_, _| {});
        assert_eq!(found.unwrap().errors, []);
        server.disk.cut_power_after(cut);
        let is_complete = server.open(shards).is_ok() && !server.disk.is_off();
        server.restart();
        assert_eq!(count(&mut server, b"secret"), 32, "cut {cut}");
        server.wait(Duration::from_secs(5));
        assert!(
            server.stores.iter().all(|store| store.has_current_key() && store.damage().is_empty())
        );
        assert_eq!(server.find(b"secret"), None, "cut {cut}");
        server.restart();
        assert_eq!(count(&mut server, b"secret"), 32, "cut {cut}");
        if is_complete && shards == 2 {
            return;
        }
    }
}

#[test]
fn unencrypted_frames_in_segments_and_the_wal_are_not_served() {
    for (part, served_max) in [(".seg", 1), (".wal", 30)] {
        let mut server = stopped_server(Some("key"), b"secret");
        server.files(part).iter().for_each(|(path, _)| decrypt_frames(&server, path));
        server.restart();
        let served = count(&mut server, b"secret");
        // The manifest may have the last message of the checkpoint.
        assert!(served <= served_max + usize::from(part == ".seg"), "{part}: {served}");
    }
}

#[test]
fn an_unencrypted_copy_of_the_manifest_is_ignored() {
    let mut server = stopped_server(Some("key"), b"secret");
    let mut forger = stopped_server(None, b"forged");
    for _ in 0..20 {
        forger.restart();
        let partition = forger.partition(A);
        forger.publish(&partition, b"forged");
        forger.shut_down();
    }
    let path = Path::new(SHARD).join("manifest-b");
    fs(&server).replace(&path, forger.disk.content(&path)).unwrap();
    server.restart();
    assert_eq!((count(&mut server, b"secret"), count(&mut server, b"forged")), (32, 0));
}

#[test]
fn an_unencrypted_manifest_cannot_name_encrypted_files() {
    let mut server = stopped_server(Some("key"), b"secret");
    let fs = fs(&server);
    let codec = Codec::new(server.options.encryption.as_ref());
    let real = Manifest::open(&fs, &codec, Path::new(SHARD), 0).unwrap();
    let partitions =
        real.partitions().map(|(id, state, image)| (id, (state.clone(), image.clone())));
    let shard = real.shard().clone();
    Manifest::create(&fs, &Codec::default(), real.directory(), 9, shard, partitions.collect())
        .unwrap();
    assert!(matches!(server.open(1), Err(Error::WrongKey { .. })), "the WAL is encrypted");
    for (path, _) in server.files(".wal") {
        let (file, _) = fs.open(&path, Access::Cached).unwrap();
        file.truncate(0).unwrap();
    }
    assert!(server.open(1).unwrap_err().to_string().contains("names encrypted files"));
}
