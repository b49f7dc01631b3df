//! The layering of `src`: a module may import only from its own layer or a lower one.
//!
//! The rule sees paths, not method calls: a method that a higher layer adds to a lower type with an
//! `impl` block goes unnoticed. Test code is exempt.

use std::collections::BTreeSet;
use std::path::Path;

use super::{code_lines, is_production, sources};

/// The layers, from low to high. An entry covers its submodules, except those listed themselves.
/// Entries of one layer may not form a cycle, so a cycle can only exist within one entry.
const LAYERS: &[&[&str]] = &[
    // `*` makes each direct submodule an entry of its own.
    &["base", "base::*"],
    &["proto", "transport"],
    &["auth::jwt", "auth::permissions", "routing::outbound", "routing::sublist"],
    &["auth"],
    &["routing::router"],
    &["routing::mailbox", "routing"],
    // JetStream: definitions and data structures that know no stream.
    &["jetstream::bus", "jetstream::error", "jetstream::json", "jetstream::options"],
    &["jetstream::margin", "jetstream::outbox", "jetstream::quotas", "jetstream::time"],
    &["jetstream::stream::cron"],
    &["jetstream::stream::filters", "jetstream::stream::headers"],
    &["jetstream::stream::config", "jetstream::stream::features", "jetstream::consumer::config"],
    &["jetstream::ledger", "jetstream::stream::messages"],
    &["jetstream::stream::scan"],
    &["jetstream::stream::select"],
    // One stream with its consumers and sources. It cannot name `Streams` or an API request.
    &["jetstream::stream"],
    &["jetstream::backup::archive", "jetstream::backup::legacy_archive"],
    &["jetstream::backup::unpack"],
    // All streams: the API, backup jobs and scheduling, which depend on each other.
    &["jetstream::streams"],
    // The catalog and request routing.
    &["jetstream"],
    &["conn"],
    &["shard"],
    &["config"],
    &["server::doctor", "server::logging", "server::signals"],
    &["server::events", "server::mesh", "server::monitor"],
    &["server"],
    &["main"],
];

/// Known cycles: the first module is checked as part of the second.
const MERGED: &[(&str, &str)] = &[
    ("jetstream::mirror::config", "jetstream::stream::config"),
    ("jetstream::stream::matching", "jetstream::stream::messages"),
    ("jetstream::api", "jetstream::streams"),
    ("jetstream::backlog", "jetstream::streams"),
    ("jetstream::backup", "jetstream::streams"),
    ("jetstream::jobs", "jetstream::streams"),
    ("jetstream::overload", "jetstream::streams"),
    ("jetstream::consumer", "jetstream::stream"),
    ("jetstream::core", "jetstream::stream"),
    ("jetstream::limits", "jetstream::stream"),
    ("jetstream::mirror", "jetstream::stream"),
];

/// The lowest layer of the control plane.
const CONTROL_PLANE: &str = "config";

/// An entry of [`LAYERS`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Unit {
    layer: usize,
    name: String,
}

struct Import {
    from: Unit,
    to: Unit,
    /// The file, line and imported path.
    site: String,
}

#[test]
fn modules_import_only_downwards() {
    let upwards = imports().into_iter().filter(|it| it.to.layer > it.from.layer);
    let sites: Vec<_> = upwards.map(|it| it.site).collect();
    assert!(sites.is_empty(), "imports from a higher layer:\n{}", sites.join("\n"));
}

#[test]
fn imports_within_a_layer_are_acyclic() {
    let mut edges = imports();
    edges.retain(|it| it.from != it.to && it.from.layer == it.to.layer);
    // Repeatedly drop the edges into units that import nothing. What remains leads to a cycle.
    loop {
        let importers: BTreeSet<_> = edges.iter().map(|it| it.from.clone()).collect();
        let before = edges.len();
        edges.retain(|it| importers.contains(&it.to));
        if edges.len() == before {
            break;
        }
    }
    let sites: Vec<_> = edges.into_iter().map(|it| it.site).collect();
    assert!(sites.is_empty(), "import cycle:\n{}", sites.join("\n"));
}

/// A renamed module would otherwise silently move up into its parent's layer.
#[test]
fn every_listed_module_exists() {
    let modules: BTreeSet<_> = sources().iter().map(|(path, _)| module_of(path)).collect();
    for name in LAYERS.concat().into_iter().chain(MERGED.iter().map(|(name, _)| *name)) {
        assert!(modules.contains(name.trim_end_matches("::*")), "no module {name}");
    }
}

#[test]
fn paths_are_resolved_in_every_form() {
    let check = |code: &str, expected: &[&str]| {
        let found: Vec<_> = paths("a::b", code).into_iter().map(|(_, path)| path).collect();
        assert_eq!(found, expected, "{code}");
    };
    check("use crate::x::Y;", &["x::Y"]);
    check("use crate::{\n    x::{self, Y as Z},\n    w,\n};", &["x", "x::Y", "w"]);
    check("use super::{C, d::*};", &["a::C", "a::d"]);
    check("use super::super::x::Y;", &["x::Y"]);
    check("use self::c::D;", &["a::b::c::D"]);
    check("fn f(a: crate::x::Y) -> super::Z { g() }", &["x::Y", "a::Z"]);
    check("#[cfg(test)]\nmod tests;\nuse crate::x::Y;", &["x::Y"]);
    check("#[cfg(test)]\nmod tests {\n    use crate::x::Y;\n}", &[]);
    check("// crate::x\npub(in super::super) struct S;", &[]);
}

pub(super) fn in_data_plane(path: &Path) -> bool {
    unit_of(&module_of(path)).layer < unit_of(CONTROL_PLANE).layer
}

fn imports() -> Vec<Import> {
    let mut imports = Vec::new();
    for (file, text) in sources().into_iter().filter(|(file, _)| is_production(file)) {
        let module = module_of(&file);
        let from = unit_of(&module);
        for (line, path) in paths(&module, &text) {
            let site = format!("{}:{line}: {path}", file.display());
            imports.push(Import { from: from.clone(), to: unit_of(&path), site });
        }
    }
    imports
}

/// `src/a/b.rs` and `src/a/b/mod.rs` are both `a::b`.
fn module_of(file: &Path) -> String {
    let path = file.strip_prefix("src").unwrap().with_extension("");
    path.to_str().unwrap().trim_end_matches("/mod").replace('/', "::")
}

/// The most specific entry that covers `path`.
fn unit_of(path: &str) -> Unit {
    let name = MERGED.iter().find(|(merged, _)| *merged == path).map_or(path, |(_, into)| into);
    let parent = name.rsplit_once("::").map(|(parent, _)| parent);
    let covers =
        |entry: &&str| *entry == name || (parent.is_some() && entry.strip_suffix("::*") == parent);
    match LAYERS.iter().position(|entries| entries.iter().any(covers)) {
        Some(layer) => Unit { layer, name: name.to_owned() },
        None => unit_of(parent.unwrap_or_else(|| panic!("`{path}` is in no layer"))),
    }
}

/// The crate-internal paths in the source of `module`, made absolute, with their line numbers.
fn paths(module: &str, text: &str) -> Vec<(usize, String)> {
    let (numbers, lines): (Vec<_>, Vec<_>) = code_lines(text).unzip();
    let code = lines.join("\n");
    let mut found = Vec::new();
    for root in ["crate::", "ringmesh::", "self::", "super::"] {
        for (at, _) in code.match_indices(root) {
            let (before, mut rest) = code.split_at(at);
            if before.ends_with(is_path_char) || before.ends_with("pub(in ") {
                continue;
            }
            let line = numbers[before.matches('\n').count()];
            found.extend(expand(&mut rest).iter().map(|path| (line, resolve(module, path))));
        }
    }
    found
}

/// Consumes a path or a `use` tree from `text`, and returns its leaves.
fn expand(text: &mut &str) -> Vec<String> {
    let (prefix, rest) = text.split_at(text.find(|c| !is_path_char(c)).unwrap_or(text.len()));
    *text = rest;
    if !prefix.ends_with("::") || !rest.starts_with('{') {
        return vec![prefix.to_owned()];
    }
    let mut leaves = Vec::new();
    while !text.starts_with('}') {
        *text = text[1..].trim_start();
        if !text.starts_with('}') {
            leaves.extend(expand(text).iter().map(|leaf| format!("{prefix}{leaf}")));
            *text = &text[text.find([',', '}']).unwrap()..];
        }
    }
    *text = &text[1..];
    leaves
}

fn resolve(module: &str, path: &str) -> String {
    let mut segments: Vec<_> = module.split("::").collect();
    for segment in path.split("::") {
        match segment {
            "crate" | "ringmesh" => segments.clear(),
            "super" => segments.truncate(segments.len() - 1),
            "self" | "" => {}
            name => segments.push(name),
        }
    }
    segments.join("::")
}

fn is_path_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_' || c == ':'
}
