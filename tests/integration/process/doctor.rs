//! What `--doctor` says about the store, and what it leaves there.

use std::fs;
use std::path::{Path, PathBuf};

use ringmesh_test_support::{Broker, Kind, run};
use serde_json::json;

/// The exit code and the report for a store directory.
fn examine(store_dir: &Path) -> (Option<i32>, String) {
    let args = ["--doctor", "-js", "-sd", store_dir.to_str().unwrap()];
    let ended = run(&Kind::DEFAULT.binary(), &args, Path::new("."));
    (ended.status.code(), String::from_utf8(ended.stdout).unwrap())
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> =
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

#[test]
fn a_new_store_is_tried_and_nothing_is_left() {
    let dir = tempfile::tempdir().unwrap();
    let (code, report) = examine(&dir.path().join("new/store"));
    assert_eq!(code, Some(0), "{report}");
    for part in ["is writable", "fsync takes", "memory limit"] {
        assert!(report.contains(part), "{part}: {report}");
    }
    let is_epoll = report.contains("epoll serves") || report.contains("io is set to epoll");
    for part in ["Registered buffers", "Zero-copy"] {
        assert_eq!(report.contains(part), !is_epoll, "{part}: {report}");
    }
    assert!(entries(dir.path()).is_empty());
}

#[test]
fn a_store_that_cannot_be_created_fails_the_check() {
    let dir = tempfile::tempdir().unwrap();
    let (file, link) = (dir.path().join("file"), dir.path().join("link"));
    fs::write(&file, "").unwrap();
    std::os::unix::fs::symlink("absent", &link).unwrap();
    for store_dir in [file.join("store"), link, "/proc/store".into()] {
        let (code, report) = examine(&store_dir);
        assert_eq!(code, Some(1), "{report}");
        let verdict = format!("cannot serve here: the store {}", store_dir.display());
        assert!(report.contains(&verdict), "{report}");
    }
}

#[test]
fn the_store_of_a_running_server_is_left_as_it_was() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start(Kind::DEFAULT, &["-js", "-sd", dir.path().to_str().unwrap()]);
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    client.store("S", 1, "before");
    let before = entries(&dir.path().join("jetstream"));
    let (code, report) = examine(dir.path());
    assert_eq!(code, Some(0), "{report}");
    assert_eq!(entries(&dir.path().join("jetstream")), before);
    client.store("S", 2, "after");
}
