//! External tools, which `scripts/tools` installs on first use.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use crate::Kind;

/// `None` if the tool is unavailable on this machine.
fn tool(name: &str) -> Option<PathBuf> {
    let script = root().join("scripts/tools");
    let output = Command::new(script).arg(name).stderr(Stdio::inherit()).output().unwrap();
    let path = String::from_utf8(output.stdout).unwrap();
    const UNAVAILABLE: i32 = 3;
    assert!(matches!(output.status.code(), Some(0 | UNAVAILABLE)), "cannot install {name}");
    output.status.success().then(|| PathBuf::from(path.trim()))
}

/// The nats-server executable.
pub fn nats_server() -> PathBuf {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| tool("server").expect("scripts/tools makes nats-server")).clone()
}

/// A Python that has nats-py.
pub fn python() -> PathBuf {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| tool("python").expect("scripts/tools makes a Python")).clone()
}

/// Runs modules or classes of `tests/data/python` with the environment variables in `more`. Panics
/// if a test fails or none is found.
#[track_caller]
pub fn run_nats_py(kind: Kind, names: &[&str], more: &[(&str, &OsStr)]) {
    let mut broker = vec![kind.binary().to_str().unwrap().to_owned()];
    if let Kind::Ringmesh { shards } = kind {
        broker.extend(["--shards".to_owned(), shards.to_string()]);
    }
    let output = Command::new(python())
        .args(["-W", "ignore::ResourceWarning", "-m", "unittest", "-v"])
        .args(names)
        .current_dir(root().join("tests/data/python"))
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

/// The `nats` command line client; `None` where Go is not installed.
pub fn nats_cli() -> Option<PathBuf> {
    static PATH: OnceLock<Option<PathBuf>> = OnceLock::new();
    PATH.get_or_init(|| tool("cli")).clone()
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
