//! Keys that a block has more than once, in one spelling or in several.
//!
//! nats-server treats the two cases differently, and working files rely on both:
//!
//! - Of two keys with the same spelling, the later *replaces* the earlier, which is how a file
//!   overrides an include. Its author may as well have meant to add to the block. So a replacement
//!   that drops keys gets a warning, and one that drops a restriction is an error. One that drops a
//!   login is an error if a listener ends up open; see `authorization::lost`.
//! - Two spellings of one block, such as `leafnodes` and `leaf`, both apply. This module merges
//!   them, so that the reader of each block sees it once.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use ringmesh_base::duration::quote;

use crate::authorization::lost::names_login;
use crate::keys::ConfigReader;
use crate::syntax::tree::{Map, Node, Value};

/// The `parent` of the keys at the top level.
pub(crate) const TOP: &str = "";

/// The one name of all spellings of `key`, in a block or a list that has the name `parent`.
///
/// The keys of blocks such as `accounts` are the user's own names. They all get the name
/// [`USER_DEFINED`], so that an account called `tls` is not taken for that option.
pub(crate) fn name_of<'a>(parent: &str, key: &'a str) -> Cow<'a, str> {
    if HAS_USER_DEFINED_KEYS.contains(&parent) {
        return USER_DEFINED.into();
    }
    let is_lower = key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    let lower = if is_lower { Cow::Borrowed(key) } else { key.to_lowercase().into() };
    let name = match (parent, &*lower) {
        (TOP, "leaf") => "leafnodes",
        (TOP, "ws") => "websocket",
        (TOP, "operators" | "root" | "roots" | "root_operator" | "root_operators") => "operator",
        (TOP, "trusted_keys") => "trusted",
        ("users", "permission" | "authorization") => "permissions",
        ("users", "connection_types" | "clients") => "allowed_connection_types",
        ("authorization", "default_permission" | "permissions") => "default_permissions",
        ("authorization", "auth_hook") => "auth_callout",
        ("permissions" | "default_permissions", "pub" | "import") => "publish",
        ("permissions" | "default_permissions", "sub" | "export") => "subscribe",
        ("leafnodes" | "websocket" | "mqtt", "authentication") => "authorization",
        (_, "maps") => "mappings",
        (_, "username") => "user",
        (_, "pass") => "password",
        (_, "deny_import") => "deny_imports",
        (_, "deny_export") => "deny_exports",
        _ => return lower,
    };
    name.into()
}

/// What tells `key` from the other keys of its block: its name, or the key itself if the user has
/// chosen it.
pub(crate) fn identity(parent: &str, key: &str) -> String {
    let name = name_of(parent, key);
    if name == USER_DEFINED { key.to_owned() } else { name.into_owned() }
}

/// Merges the spellings of each block in `map`, at every level.
pub(crate) fn merge_spellings(parent: &str, map: &mut Map) {
    for [name, earlier, later] in successive_spellings(parent, map) {
        if are_combined(&name, &map[&earlier], &map[&later])
            && let Some(earlier) = map.remove(&earlier)
            && let Some(later) = map.get_mut(&later)
        {
            combine(&name, *earlier, later);
        }
    }
    for (key, node) in map {
        merge_within(&name_of(parent, key), node);
    }
}

/// Each name that has several spellings, with a key and the next key in the file that has the name.
fn successive_spellings(parent: &str, map: &Map) -> Vec<[String; 3]> {
    // A variable may be named like an option, as in `USERS = [...], users: $USERS`.
    let options = map.iter().filter(|(_, node)| !node.used);
    let mut keys: Vec<_> = options
        .map(|(key, node)| (name_of(parent, key), node.order, key))
        .filter(|(name, ..)| name != USER_DEFINED)
        .collect();
    keys.sort();
    let pairs = keys.iter().zip(keys.iter().skip(1)).filter(|(one, next)| one.0 == next.0);
    pairs
        .map(|((name, _, one), (.., next))| [name.to_string(), (*one).clone(), (*next).clone()])
        .collect()
}

fn merge_within(name: &str, node: &mut Node) {
    match &mut node.value {
        Value::Map(map) => merge_spellings(name, map),
        Value::Array(items) => items.iter_mut().for_each(|item| merge_within(name, item)),
        Value::Text(_) | Value::Integer(_) | Value::Float(_) | Value::Bool(_) | Value::Date(_) => {}
    }
}

/// Whether two spellings become one value. The reader visits any others in turn, so that
/// `JetStream: enabled` keeps the `store_dir` of an earlier `jetstream` block.
fn are_combined(name: &str, earlier: &Node, later: &Node) -> bool {
    matches!((&earlier.value, &later.value), (Value::Map(_), Value::Map(_)))
        || JOINED_LISTS.contains(&name)
        || matches!(name, "publish" | "subscribe" | "allow" | "pinned_certs")
}

/// Adds `earlier` to `later`. If they cannot both apply, `later` replaces `earlier`.
fn combine(name: &str, mut earlier: Node, later: &mut Node) {
    later.replaced.append(&mut earlier.replaced);
    if earlier.value.is_same(&later.value) {
        return;
    }
    if is_denial(name) {
        // A single subject stands for a list of one.
        for node in [&mut earlier, &mut *later] {
            if matches!(node.value, Value::Text(_)) {
                let item = Node { replaced: Vec::new(), ..node.clone() };
                node.value = Value::Array(vec![item]);
            }
        }
    }
    match (&mut earlier.value, &mut later.value) {
        (Value::Map(from), Value::Map(into)) => {
            for (key, node) in std::mem::take(from) {
                match into.get_mut(&key) {
                    Some(other) => combine(&name_of(name, &key), *node, other),
                    None => _ = into.insert(key, node),
                }
            }
        }
        (Value::Array(from), Value::Array(into)) if JOINED_LISTS.contains(&name) => {
            from.append(into);
            std::mem::swap(from, into);
        }
        _ => later.replaced.push(earlier),
    }
}

impl ConfigReader {
    /// Reports what a value of `key` drops of the values that it replaces.
    ///
    /// A variable's value is in the tree once for each use, so `reported` has the texts so far.
    pub(crate) fn report_replacements(
        &mut self,
        key: &str,
        name: &str,
        node: &Node,
        reported: &mut BTreeSet<String>,
    ) {
        // To define a variable again is the way to override it.
        for earlier in node.replaced.iter().filter(|earlier| !earlier.used && !node.used) {
            let replaces = format!("{} replaces the one at {}", quote(key), earlier.position);
            let remedy = "merge the two, or remove one";
            let (list, report) = if let Some(lost) = lost_restriction(name, earlier, node) {
                let text = format!("{replaces}, whose {lost} would have no effect: {remedy}");
                (&mut self.errors, node.error(text))
            } else if let Some(lost) = lost_settings(name, earlier, node) {
                let text = format!("{replaces}, which loses {lost}: {remedy}");
                (&mut self.ignored, node.warning(&text))
            } else {
                continue;
            };
            if reported.insert(report.to_string()) {
                list.push(report);
            }
        }
    }
}

/// Describes a restriction that `earlier` has and `later` lacks.
fn lost_restriction(name: &str, earlier: &Node, later: &Node) -> Option<String> {
    // A block that brings logins of its own is complete, and is meant to take the other's place.
    if names_login(name, earlier) && names_login(name, later) {
        return None;
    }
    let [earlier, later] = [earlier, later].map(|node| {
        let mut found = BTreeMap::new();
        restrictions(name, name, node, &mut found);
        found
    });
    earlier.into_iter().find(|(what, is_on)| *is_on && !later.contains_key(what)).map(|(it, _)| it)
}

/// Collects the restrictions in a value, each with whether it is turned on.
fn restrictions(path: &str, name: &str, node: &Node, found: &mut BTreeMap<String, bool>) {
    let is_on = !matches!(node.value, Value::Bool(false));
    let items = node.items();
    match name {
        _ if is_denial(name) => {
            let rule = |item: &Node| (format!("rule {} in {path}", item.value), true);
            found.extend(items.iter().map(rule));
        }
        // An empty list allows everything.
        "allow" | "pinned_certs" | "allowed_connection_types" | "resolver_pinned_accounts" => {
            if !items.is_empty() {
                found.insert(path.to_owned(), true);
            }
        }
        "publish" | "subscribe" if !matches!(node.value, Value::Map(_)) => {
            restrictions(&format!("{path}.allow"), "allow", node, found);
        }
        "verify" | "verify_and_map" => {
            *found.entry(path.trim_end_matches("_and_map").to_owned()).or_default() |= is_on;
        }
        _ => {
            for (key, child) in node.entries() {
                let path = format!("{path}.{}", identity(name, key));
                restrictions(&path, &name_of(name, key), child, found);
            }
        }
    }
}

/// Describes what only `earlier` sets. A single value that overrides another loses nothing.
fn lost_settings(name: &str, earlier: &Node, later: &Node) -> Option<String> {
    if let Value::Array(items) = &earlier.value {
        let is_lost = !items.is_empty() && !earlier.value.is_same(&later.value);
        return is_lost.then(|| "its entries".to_owned());
    }
    let kept: BTreeMap<String, &Node> =
        later.entries().into_iter().map(|(key, node)| (identity(name, key), node)).collect();
    let is_lost = |(key, node): &(&String, &Node)| match kept.get(&identity(name, key)) {
        Some(other) => lost_settings(&name_of(name, key), node, other).is_some(),
        None => !node.used,
    };
    let lost: Vec<String> =
        earlier.entries().into_iter().filter(is_lost).map(|(key, _)| quote(key)).collect();
    (!lost.is_empty()).then(|| format!("its {}", lost.join(", ")))
}

fn is_denial(name: &str) -> bool {
    matches!(name, "deny" | "deny_imports" | "deny_exports")
}

/// The name of a key that the user has chosen, such as the name of an account.
const USER_DEFINED: &str = "*";

const HAS_USER_DEFINED_KEYS: &[&str] = &[
    "accounts",
    "default_js_domain",
    "feature_flags",
    "headers",
    "mappings",
    "resolver_preload",
    "server_metadata",
];

/// The lists whose entries all apply if there are several spellings.
const JOINED_LISTS: &[&str] = &["users", "deny", "deny_imports", "deny_exports"];
