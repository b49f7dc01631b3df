//! Rules that the compiler cannot check: what the data plane may not touch, and what every file
//! must or must not contain.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A file that no `mod` names is not compiled, so its faults stay unseen.
#[test]
fn every_file_is_a_module() {
    let files: BTreeMap<_, _> = rust_files().collect();
    for path in files.keys().filter(|path| !path.ends_with("lib.rs") && !path.ends_with("main.rs"))
    {
        let module = if path.ends_with("mod.rs") { path.parent().unwrap() } else { path };
        let name = module.file_stem().unwrap().to_string_lossy();
        let above = module.parent().unwrap();
        let mut parents = vec![above.with_extension("rs")];
        parents.extend(["lib.rs", "main.rs", "mod.rs"].map(|parent| above.join(parent)));
        let mut texts = parents.iter().filter_map(|parent| files.get(parent));
        let names_it = |line: &str| line.ends_with(&format!("mod {name};"));
        assert!(texts.any(|text| text.lines().any(names_it)), "no mod names {}", path.display());
    }
}

#[test]
fn only_the_ring_crate_may_be_unsafe() {
    let is_root = |path: &Path| path.ends_with("src/lib.rs") || path.ends_with("src/main.rs");
    for (path, text) in rust_files().filter(|(path, _)| path.starts_with("src") && is_root(path)) {
        let is_safe = text.contains("#![forbid(unsafe_code)]");
        assert!(is_safe, "{} does not forbid unsafe code", path.display());
    }
}

#[test]
fn only_tests_simulate_secrets() {
    for (path, text) in rust_files() {
        let is_test = path.iter().any(|part| part.to_string_lossy().starts_with("tests"));
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        assert!(is_test || !code.contains("Secrets::simulated"), "{}", path.display());
    }
}

/// No test can tell a predictable secret from a good one by looking at it, so this checks the code.
#[test]
fn secrets_do_not_come_from_a_seeded_generator() {
    let makers = [
        "src/auth/src/nkey.rs",
        "src/jetstream/src/node/responses.rs",
        "src/routing/src/router/fence.rs",
        "src/server/src/callout.rs",
        "src/shard/src/handshake/accept.rs",
        "src/shard/src/handshake/websocket.rs",
        "src/shard/src/imports/responses.rs",
    ];
    // These make ids that need only be unique, and a route's nonce, which nobody signs.
    let public_names = [
        "src/mesh/src/accounts.rs",
        "src/mesh/src/state.rs",
        "src/shard/src/imports/driver/latency.rs",
        "src/system-account/src/state.rs",
    ];
    let files: BTreeMap<_, _> = rust_files().collect();
    for maker in makers {
        let text = &files[Path::new(maker)];
        assert!(code_lines(text).any(|(_, line)| line.contains("secrets")), "{maker}");
        for (number, line) in code_lines(text) {
            let is_seeded = ["fastrand", "Rng", ".random"].iter().any(|word| line.contains(word));
            assert!(!is_seeded, "{maker}:{number}: use `Secrets`");
        }
    }
    for (path, text) in &files {
        let is_exempt = path.ends_with("base/src/secrets.rs")
            || public_names.iter().any(|public| path == Path::new(public))
            || path.iter().any(|part| part.to_string_lossy().contains("tests"));
        for (number, line) in code_lines(text).filter(|_| !is_exempt) {
            let is_seeded = line.replace("secrets.alphanumeric()", "").contains(".alphanumeric()");
            assert!(!is_seeded, "{}:{number}: take names from `Secrets`", path.display());
        }
    }
}

#[test]
fn only_the_consensus_module_uses_the_raft_library() {
    let module = Path::new("src/replication/src/group/consensus");
    for (path, text) in rust_files() {
        let is_exempt = path.starts_with(module) || !path.starts_with("src/replication");
        let uses_library = code_lines(&text).any(|(_, line)| line.contains("raft::"));
        assert!(is_exempt || !uses_library, "{} uses the raft library", path.display());
    }
}

#[test]
fn the_data_plane_reads_no_clock_and_hashes_with_a_seed() {
    // Simulations replay only when time and the order of maps come from the ring's seed.
    let banned =
        ["Instant::now", "SystemTime::now", "Clocks::read", "RandomState::new", "thread_local!"];
    for (path, text) in rust_files().filter(|(path, _)| in_data_plane(path)) {
        // The converter drives a store itself, before any shard has started.
        if path.ends_with("jetstream/src/convert/writer.rs") {
            continue;
        }
        for (number, line) in code_lines(&text) {
            // Each turn resets this counter, so shards that share a thread do not affect each other.
            let is_work_counter = path.ends_with("base/src/work.rs") && line == "thread_local! {";
            for word in banned.into_iter().filter(|_| !is_work_counter) {
                assert!(!line.contains(word), "{}:{number}: {word}", path.display());
            }
            let std_map = line.contains("std::collections") && line.contains("Hash");
            assert!(!std_map, "{}:{number}: a std hash map has no seed", path.display());
        }
    }
}

#[test]
fn nothing_is_left_to_do_and_no_test_is_switched_off() {
    let marks = [
        ["TO", "DO"],
        ["FIX", "ME"],
        ["XX", "X:"],
        ["todo", "!("],
        ["unimpl", "emented!("],
        ["#[ign", "ore"],
    ];
    for (path, text) in tracked_text_files() {
        for mark in marks.map(|halves| halves.concat()) {
            assert!(!text.contains(&mark), "{}: {mark}", path.display());
        }
    }
}

#[test]
fn every_markdown_file_has_one_title() {
    for (path, text) in tracked_text_files() {
        if path.extension().is_some_and(|extension| extension == "md") {
            let titles = outside_code(&text).filter(|line| line.starts_with("# ")).count();
            assert_eq!(titles, 1, "titles in {}", path.display());
            assert!(text.starts_with("# "), "{} does not begin with its title", path.display());
        }
    }
}

/// A newcomer follows these steps from file to file.
#[test]
fn the_functions_that_the_architecture_names_are_there() {
    let text = std::fs::read_to_string(repository().join("ARCHITECTURE.md")).unwrap();
    let mut steps = 0;
    for line in text.lines().filter(|line| line.starts_with("| ")) {
        let cells: Vec<_> = line.split(" | ").collect();
        let [_, file, functions] = cells[..] else { continue };
        let file = file.trim_matches('`');
        if !file.ends_with(".rs") {
            continue;
        }
        let source = std::fs::read_to_string(repository().join(file)).expect(file);
        for function in functions.split('`').skip(1).step_by(2) {
            let is_there =
                ["(", "<"].iter().any(|next| source.contains(&format!("fn {function}{next}")));
            assert!(is_there, "ARCHITECTURE.md names {function} in {file}");
            steps += 1;
        }
    }
    assert!(steps > 10, "only {steps} functions are named");
}

#[test]
fn every_direct_dependency_has_its_reason_in_contributing() {
    let text = std::fs::read_to_string(repository().join("CONTRIBUTING.md")).unwrap();
    let (_, section) = text.split_once("## Dependencies").expect("a section on dependencies");
    let section = section.split("\n## ").next().unwrap();
    let reasons: BTreeSet<_> = section
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once('`'))
        .inspect(|(name, reason)| assert!(reason.len() > 20, "no reason for {name}"))
        .map(|(name, _)| name.to_owned())
        .collect();
    let manifests =
        tracked_text_files().into_iter().filter(|(path, _)| path.ends_with("Cargo.toml"));
    let used: BTreeSet<_> = manifests.flat_map(|(_, text)| dependencies(&text)).collect();
    assert_eq!(used.difference(&reasons).collect::<Vec<_>>(), [""; 0], "without a reason");
    assert_eq!(reasons.difference(&used).collect::<Vec<_>>(), [""; 0], "not used");
}

#[test]
fn no_file_names_a_machine_or_a_registry() {
    let hosts = ["crates", "pypi", "npmjs", "pythonhosted", "proxy.golang", "deb.debian"];
    let hosts = hosts.map(|host| ["io", "org", "com"].map(|end| format!("{host}.{end}"))).concat();
    let homes = [["/ro", "ot/"], ["/ho", "me/"], ["/wo", "rk/"]].map(|halves| halves.concat());
    for (path, text) in tracked_text_files() {
        for (number, line) in text.lines().enumerate().map(|(index, line)| (index + 1, line)) {
            // Cargo's lock file names Cargo's own index, which is what it means to be public.
            let line = line.replace(&format!("github.com/rust-lang/{}-index", hosts[0]), "");
            for named in hosts.iter().chain(&homes) {
                assert!(!line.contains(named.as_str()), "{}:{number}: {named}", path.display());
            }
        }
    }
}

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The Rust files of the broker's crates, by path below the repository.
fn rust_files() -> impl Iterator<Item = (PathBuf, String)> {
    tracked_text_files().into_iter().filter(|(path, _)| {
        let is_rust = path.extension().is_some_and(|extension| extension == "rs");
        is_rust && (path.starts_with("src") || path.starts_with("ring/src"))
    })
}

/// Whether a file belongs to a crate that runs on the shards, between the ring and the control
/// plane.
fn in_data_plane(path: &Path) -> bool {
    let others = [
        "config",
        "mesh",
        "migrate",
        "monitor",
        "system-account",
        "server",
        "storage",
        "replication",
    ];
    path.starts_with("src") && !others.iter().any(|name| path.starts_with(format!("src/{name}")))
}

/// Files that git tracks or would track, as far as they are text.
fn tracked_text_files() -> Vec<(PathBuf, String)> {
    let list = ["ls-files", "--cached", "--others", "--exclude-standard"];
    let output = Command::new("git").args(list).current_dir(repository()).output().unwrap();
    assert!(output.status.success(), "git cannot list the files");
    let names = String::from_utf8(output.stdout).unwrap();
    let read = |name: &str| {
        let text = std::fs::read_to_string(repository().join(name)).ok()?;
        Some((PathBuf::from(name), text))
    };
    names.lines().filter_map(read).collect()
}

/// The text before the first `#[cfg(test)]` item with a body. A declaration such as `mod tests;`
/// usually precedes production code, and does not end it.
fn without_tests(text: &str) -> &str {
    let has_body = |at: &usize| {
        let starts_line = *at == 0 || text[..*at].ends_with('\n');
        starts_line && text[*at..].lines().nth(1).is_some_and(|item| !item.ends_with(';'))
    };
    let end = text.match_indices("#[cfg(test)]").map(|(at, _)| at).find(has_body);
    &text[..end.unwrap_or(text.len())]
}

/// Lines that are code, numbered from 1; a test module at a file's end is not data plane.
fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    without_tests(text)
        .lines()
        .enumerate()
        .map(|(index, line)| (index + 1, line))
        .filter(|(_, line)| !line.trim_start().starts_with("//"))
}

/// The lines of a Markdown file that do not stand in a fenced block.
fn outside_code(text: &str) -> impl Iterator<Item = &str> {
    let mut fenced = false;
    text.lines().filter(move |line| {
        let fence = line.trim_start().starts_with("```");
        fenced ^= fence;
        !fenced && !fence
    })
}

/// The third-party crates for which a manifest gives a version, also for tests.
fn dependencies(manifest: &str) -> Vec<String> {
    let mut in_section = false;
    let mut names = Vec::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            in_section = line.ends_with("dependencies]");
        } else if let Some((name, value)) = line.split_once('=').filter(|_| in_section) {
            let name = name.trim().split('.').next().unwrap();
            let is_inherited = line.contains("workspace = true");
            if !name.starts_with('#') && !value.contains("path =") && !is_inherited {
                names.push(name.to_owned());
            }
        }
    }
    names
}
