//! Finds the commit for `ringmesh -v`, INFO and `/varz`. Only this package depends on it, so a
//! commit rebuilds none of the crates below.

use std::path::Path;
use std::process::Command;

/// `git archive` replaces this with the commit; see `.gitattributes`.
const ARCHIVED: &str = "$Format:%H$";
const DIGITS: usize = 12;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=RINGMESH_COMMIT");
    let commit = std::env::var("RINGMESH_COMMIT")
        .ok()
        .filter(|commit| !commit.is_empty())
        .or_else(|| (!ARCHIVED.starts_with('$')).then(|| ARCHIVED.into()))
        .or_else(checked_out);
    let commit: String = commit.unwrap_or_default().chars().take(DIGITS).collect();
    println!("cargo::rustc-env=RINGMESH_COMMIT={commit}");
}

fn checked_out() -> Option<String> {
    // Git would otherwise find the repository of a project that has vendored these sources.
    if !Path::new(".git").exists() {
        return None;
    }
    for name in ["HEAD", "logs/HEAD", "reftable"] {
        // Cargo takes a missing file for a changed one, and would run this script every time.
        if let Some(path) = git(&["--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().into())
}
