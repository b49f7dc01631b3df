//! External programs: the reference programs of `scripts/tools`, and those of the system.
//!
//! A test that lacks a program is reported as skipped. With `RINGMESH_REQUIRE_TOOLS` set, as in the
//! workflows, it fails instead, so that a mistake in their set-up cannot switch tests off.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use crate::{Kind, skipped};

/// Whether `program` is on the `PATH`. If not, the caller must skip what needs it.
#[track_caller]
pub fn has_program(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = std::env::split_paths(&path).any(|dir| dir.join(program).is_file());
    if !is_installed {
        report_missing(program);
    }
    is_installed
}

#[track_caller]
fn report_missing(program: &str) {
    assert!(std::env::var_os("RINGMESH_REQUIRE_TOOLS").is_none(), "{program} is not installed");
    skipped(&format!("{}: {program} is not installed", std::panic::Location::caller()));
}

/// Runs `scripts/tools`; `None` if it reports that the program is unavailable.
fn tool(args: &[&str]) -> Option<PathBuf> {
    const UNAVAILABLE: i32 = 3;
    let script = root().join("scripts/tools");
    let output = Command::new(script).args(args).stderr(Stdio::inherit()).output().unwrap();
    assert!(matches!(output.status.code(), Some(0 | UNAVAILABLE)), "scripts/tools {args:?} failed");
    let path = String::from_utf8(output.stdout).unwrap();
    output.status.success().then(|| PathBuf::from(path.trim()))
}

/// The nats-server executable, which is installed on first use. `NATS_SERVER_BIN` overrides it.
pub fn nats_server() -> PathBuf {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    if let Some(path) = std::env::var_os("NATS_SERVER_BIN") {
        return path.into();
    }
    PATH.get_or_init(|| tool(&["server"]).expect("scripts/tools makes nats-server")).clone()
}

/// A nats-server of the oldest supported series; `None`, and a skip, where Go is not installed.
#[track_caller]
pub fn oldest_nats_server() -> Option<PathBuf> {
    static PATH: OnceLock<Option<PathBuf>> = OnceLock::new();
    let path = PATH.get_or_init(|| tool(&["oldest"])).clone();
    if path.is_none() {
        report_missing("Go");
    }
    path
}

/// The nats-server executable, if `scripts/tools` has already installed it. This is for the tests
/// that `cargo test` runs by default, which must work without Python and without a network.
#[track_caller]
pub fn installed_nats_server() -> Option<PathBuf> {
    let path = tool(&["--installed", "server"]);
    if path.is_none() {
        report_missing("nats-server");
    }
    path
}

/// A Python that has nats-py.
pub fn python() -> PathBuf {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| tool(&["python"]).expect("scripts/tools makes a Python")).clone()
}

/// Runs modules or classes of `tests/python` with the environment variables in `more`. Panics
/// if a test fails or none is found.
#[track_caller]
pub fn run_nats_py(kind: Kind, names: &[&str], more: &[(&str, &OsStr)]) {
    let mut broker = vec![kind.binary().to_str().unwrap().to_owned()];
    broker.extend(kind.flags());
    let output = Command::new(python())
        .args(["-W", "ignore::ResourceWarning", "-m", "unittest", "-v"])
        .args(names)
        .current_dir(root().join("tests/python"))
        .env("BROKER", serde_json::to_string(&broker).unwrap())
        .envs(more.iter().copied())
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let report = [&output.stderr[..], &output.stdout].map(String::from_utf8_lossy).concat();
    assert!(output.status.success(), "{kind}:\n{report}");
    assert!(!report.contains("Ran 0 tests"), "{kind}: no Python test was found\n{report}");
}

/// The `nats` command line client; `None`, and a skip, where Go is not installed.
#[track_caller]
pub fn nats_cli() -> Option<PathBuf> {
    static PATH: OnceLock<Option<PathBuf>> = OnceLock::new();
    let path = PATH.get_or_init(|| tool(&["cli"])).clone();
    if path.is_none() {
        report_missing("Go");
    }
    path
}

/// The environment that keeps the contexts of the `nats` CLI in `dir`. With `HOME` alone, the CLI
/// would share them with other tests and with the user.
pub fn cli_home(dir: &Path) -> [(&'static str, &Path); 2] {
    [("HOME", dir), ("XDG_CONFIG_HOME", dir)]
}

/// The checkout.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}
