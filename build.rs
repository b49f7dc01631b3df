//! Compiles the executable's allocator, and finds the commit for `ringmesh -v`, INFO and `/varz`.
//! Only this package depends on them, so a commit rebuilds none of the crates below.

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
    link_mimalloc();
}

/// Links mimalloc into the executable, and not into programs that embed the library.
///
/// By default, mimalloc packs blocks of 84 to 512 KiB into pages of 4 MiB, and one live block keeps
/// its whole page resident. A burst of messages of varied sizes would leave many such pages behind.
/// `libmimalloc-sys` has no feature that turns them off, so only its sources are used.
fn link_mimalloc() {
    let include = std::env::var("DEP_MIMALLOC_INCLUDE_DIR").expect("libmimalloc-sys sets it");
    let objects = cc::Build::new()
        .file(Path::new(&include).join("../src/static.c"))
        .include(&include)
        .define("MI_ENABLE_LARGE_PAGES", "0")
        .define("MI_NO_THP", "1")
        .define("MI_DEBUG", "0")
        .define("MI_BUILD_RELEASE", None)
        .define("NDEBUG", None)
        .flag("-ftls-model=initial-exec")
        .flag("-Wno-error=date-time")
        // Unoptimised, every allocation of every test would be many times slower.
        .opt_level(if std::env::var("PROFILE").is_ok_and(|name| name == "release") { 3 } else { 1 })
        .compile_intermediates();
    for object in objects {
        println!("cargo::rustc-link-arg-bins={}", object.display());
    }
    // Cargo puts these objects after the system's libraries, and GNU ld does not go back to an
    // archive. The executable would lack whatever only mimalloc needs from them. At this point `-lc`
    // selects the shared library, with which a static executable links, but crashes.
    let features = std::env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    let libc = if features.contains("crt-static") { "-l:libc.a" } else { "-lc" };
    println!("cargo::rustc-link-arg-bins=-Wl,--start-group,-lgcc,{libc},--end-group");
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
