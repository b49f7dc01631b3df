//! The store on particular file systems. Mounting a file system needs root.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use ringmesh_test_support::{Broker, OnPanic, eventually, skipped};
use serde_json::json;
use tempfile::TempDir;

/// A file system on a loop device; unmounted when dropped.
struct Volume(TempDir);

impl Volume {
    /// Reports a skip if this host cannot make or mount XFS.
    fn xfs() -> Option<Self> {
        let home = tempfile::tempdir().unwrap();
        let script = "truncate -s 1G image && mkfs.xfs -q image && mkdir disk && mount image disk";
        let ended = Command::new("sh").args(["-c", script]).current_dir(&home).output().unwrap();
        if !ended.status.success() {
            skipped(&format!("XFS: {}", String::from_utf8_lossy(&ended.stderr).trim()));
            return None;
        }
        Some(Self(home))
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("disk")
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // The kernel closes the files of a killed server a moment after the exit.
        let _ = Command::new("umount").arg("--lazy").arg(self.path()).status();
    }
}

/// The length and the allocated bytes of each segment file in `directory` but the newest, which is
/// still growing.
fn sealed_segments(directory: &Path) -> Vec<(u64, u64)> {
    let mut files: Vec<_> = fs::read_dir(directory).unwrap().map(Result::unwrap).collect();
    files.sort_by_key(fs::DirEntry::file_name);
    files.pop();
    let all = files.iter().map(|file| file.metadata().unwrap());
    all.map(|metadata| (metadata.len(), metadata.blocks() * 512)).collect()
}

#[test]
#[ignore = "slow"]
fn a_sealed_segment_occupies_only_its_length_on_xfs() {
    let Some(volume) = Volume::xfs() else { return };
    let broker = Broker::new(&format!("jetstream {{ store_dir: {:?} }}", volume.path()));
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "max_bytes": 100 << 20}));
    let body = "x".repeat(500_000);
    for seq in 1..=150 {
        client.store("S", seq, &body);
    }
    let directory = volume.path().join("jetstream/store/segments");
    let _segments = OnPanic(|| format!("{:?}", sealed_segments(&directory)));
    eventually("the sealed segments have no excess", || {
        let sealed = sealed_segments(&directory);
        !sealed.is_empty() && sealed.iter().all(|(len, allocated)| *allocated < len + (64 << 10))
    });
}
