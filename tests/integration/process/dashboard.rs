//! The dashboard at `/ui`.

use std::process::Command;

use support::{Kind, root, skipped};

#[test]
fn the_dashboard_shows_stalls_and_missing_routes_in_a_browser() {
    let is_installed = |name: &&str| Command::new(name).arg("--version").output().is_ok();
    let Some(chromium) = ["chromium", "google-chrome"].into_iter().find(is_installed) else {
        return skipped("the dashboard in a browser: Chromium is not installed");
    };
    let script = root().join("tests/data/browser/dashboard.py");
    let (mut command, home) = (Command::new("python3"), support::cluster_dir());
    command.env("TMPDIR", home.path());
    let output = command.arg(script).arg(Kind::DEFAULT.binary()).arg(chromium).output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
}
