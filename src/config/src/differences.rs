//! Finds the settings that are valid, but behave differently than in nats-server.
//!
//! Each warning has an entry in docs/reference/differences.md. Keys that have no effect at all are
//! in [`unsupported`](super::unsupported).

use super::keys::ConfigReader;
use super::syntax::tree::{Map, Node, Value};

/// The keys that lead to a setting, separated by dots.
///
/// `|` separates the alternatives for one key, so `leafnodes|leaf.remotes` matches
/// `leafnodes.remotes` and `leaf.remotes`. `*` is any key. If a value on the way is a list, the
/// path continues into each of its items.
type Path = &'static str;

/// A setting, the condition under which it differs, and the warning.
struct Difference {
    path: Path,
    applies: fn(root: &Map, node: &Node) -> bool,
    text: &'static str,
}

const DIFFERENCES: &[Difference] = &[
    Difference {
        path: "jetstream",
        applies: |root, _| has(root, "cluster.routes") || has(root, "gateway.name"),
        text: "JetStream replicates only between Ringmesh servers, and consumers share the \
               replicas of their stream: migrate all servers at once, as in \
               docs/start/migration.md",
    },
    Difference {
        path: "jetstream",
        applies: |root, _| has_system_remote(root) && !has(root, "jetstream.extension_hint"),
        text: "this leaf node does not extend the JetStream of its hub: set extension_hint to \
               will_extend or no_extend",
    },
    Difference {
        path: "jetstream.max_buffered_msgs|max_buffered_size",
        applies: always,
        text: "the limit applies per account, not per stream: size it for all streams",
    },
    Difference {
        path: "jetstream.limits.max_ack_pending",
        applies: is_positive,
        text: ACK_PENDING,
    },
    Difference {
        path: "accounts.*.jetstream.max_ack_pending",
        applies: is_positive,
        text: ACK_PENDING,
    },
    Difference {
        path: "jetstream.limits.max_ha_assets",
        applies: is_positive,
        text: "only streams count, not their consumers: lower the limit accordingly",
    },
    Difference {
        path: "jetstream.limits.batch.max_inflight_total",
        applies: is_positive,
        text: "the limit applies per account and shard: lower it accordingly",
    },
    Difference {
        path: "mqtt.max_ack_pending|max_pending|max_inflight",
        applies: is_positive,
        text: "the limit applies per subscription, not per session",
    },
    Difference {
        path: "mqtt|leafnodes|leaf.tls.verify|verify_and_map|pinned_certs",
        applies: |root, node| {
            !matches!(node.value, Value::Bool(false) | Value::Text(_)) && has(root, "websocket|ws")
        },
        text: "this also applies to connections by WebSocket: if there are any, set verify in the \
               tls block of websocket",
    },
    Difference {
        path: "websocket|ws.authorization|authentication.user|username|token",
        applies: |root, _| has(root, "mqtt") || has(root, "leafnodes|leaf.listen|port"),
        text: "MQTT clients and leaf nodes that connect by WebSocket need these credentials, \
               unless their own block has some",
    },
    Difference {
        path: "resolver|account_resolver|accounts_resolver.type",
        applies: |root, node| {
            text_of(node).eq_ignore_ascii_case("cache") && !has(root, "resolver_preload")
        },
        text: "system users can log in only once their account's JWT is cached: put it in \
               resolver_preload",
    },
    Difference {
        path: "cluster.pool_size",
        applies: |_, node| matches!(node.value, Value::Integer(-1)),
        text: "-1 selects the default, unless the program is named nats-server: use -2 to disable \
               pooling",
    },
];

const ACK_PENDING: &str =
    "a consumer with max_ack_pending -1 gets this limit: raise it if such consumers need more";

impl ConfigReader {
    /// Adds a warning for each setting that behaves differently. All keys must have been read.
    pub(super) fn note_differences(&mut self, root: &Map) {
        let has_jetstream = self.settings.jetstream.enabled == Some(true);
        for Difference { path, applies, text } in DIFFERENCES {
            if path.starts_with("jetstream") && !has_jetstream {
                continue;
            }
            for (key, node) in find(root, path).into_iter().filter(|(_, node)| applies(root, node))
            {
                let text = format!("{key:?} differs from nats-server: {text}");
                self.differences.push(node.warning(&text));
            }
        }
        if self.settings.users.is_none() && self.settings.strict_permissions != Some(true) {
            let path = "authorization.default_permissions|default_permission|permissions";
            for (key, node) in find(root, path) {
                self.ignored.push(node.warning(&format!(
                    "{key:?} is ignored without a users list, as in nats-server: add one, or set \
                     strict_permissions"
                )));
            }
        }
    }
}

/// The settings at a path, each with its key as written.
fn find(map: &Map, path: Path) -> Vec<(&str, &Node)> {
    let (names, rest) = path.split_once('.').unwrap_or((path, ""));
    let mut found = Vec::new();
    for (key, node) in map {
        let node: &Node = node;
        if !names.split('|').any(|name| name == "*" || key.eq_ignore_ascii_case(name)) {
            continue;
        }
        if rest.is_empty() {
            found.push((key.as_str(), node));
            continue;
        }
        let items = node.items();
        for item in items {
            if let Value::Map(map) = &item.value {
                found.extend(find(map, rest));
            }
        }
    }
    found
}

fn has(root: &Map, path: Path) -> bool {
    !find(root, path).is_empty()
}

/// Whether a leaf node remote is bound to the system account.
fn has_system_remote(root: &Map) -> bool {
    let named = find(root, "system_account|system");
    let system = named.first().map_or("$SYS", |(_, node)| text_of(node));
    let accounts = find(root, "leafnodes|leaf.remotes.account|local");
    accounts.iter().any(|(_, node)| text_of(node) == system)
}

/// A string's text; empty for any other value.
fn text_of(node: &Node) -> &str {
    if let Value::Text(text) = &node.value { text } else { "" }
}

const fn always(_root: &Map, _node: &Node) -> bool {
    true
}

const fn is_positive(_root: &Map, node: &Node) -> bool {
    matches!(node.value, Value::Integer(1..))
}
