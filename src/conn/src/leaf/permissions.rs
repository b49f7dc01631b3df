//! The subjects that may cross a leaf node connection.
//!
//! Three things restrict them:
//!
//! - **Permissions.** The hub sends the leaf node the permissions of its user, and both ends
//!   enforce them.
//! - **The leaf node's own lists**, `deny_imports` and `deny_exports`.
//! - **Local subjects.** If both ends run their own JetStream, a request to `$JS.API.>` that
//!   crossed would be executed twice. So JetStream's subjects and MQTT's session state normally
//!   stay on their side.
//!
//! `connect` is the leaf node's CONNECT, and its `deny_pub` is the leaf node's `deny_imports`. In
//! the hub's INFO, `import` says what the leaf node may subscribe to, and `export` what it may
//! publish.

use std::sync::Arc;

use ringmesh_auth::permissions::{Lists, Permissions, Rules};
use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::{self, Filter, Name};
use ringmesh_proto::leaf_handshake::LeafInfo;
use ringmesh_proto::route_info::SubjectRules;
use ringmesh_routing::outbound::LeafLink;
use ringmesh_routing::router::{
    InterestKey, SESSIONS, is_jetstream_subject, is_mqtt_session_subject, jetstream_subjects,
};

use super::options::Hub;
use super::session::Leaf;
use super::view::View;
use crate::peer::LOOP_PREFIX;
use crate::{ConnectionKind, EngineOptions, Session};

/// The interest that lets leaf nodes respond to requests from other clusters.
pub(super) const GATEWAY_REPLIES: &str = "_GR_.>";

/// The subjects to which servers subscribe to detect loops of leaf nodes.
pub(super) const LOOP_SUBJECTS: &str = "$LDS.>";

/// Decides which JetStream and MQTT subjects stay on this side of a connection.
pub(super) fn set_jetstream_scope(leaf: &mut Leaf, view: &View<'_>) {
    leaf.shares_jetstream_api = view.account.shares_jetstream_api;
    leaf.has_local_mqtt_sessions = leaf.connect.jetstream && view.account.has_local_mqtt_store;
}

/// Whether a subject or filter is barred from crossing a leaf node connection.
pub fn is_local_only(leaf: &Leaf, account: AccountId, subject: &[u8]) -> bool {
    (!leaf.shares_jetstream_api && is_jetstream_subject(account, subject))
        || (leaf.has_local_mqtt_sessions && is_mqtt_session_subject(subject))
}

/// The restrictions on what this server sends to the peer, whatever the peer subscribes to.
pub(super) fn link_rules(leaf: &Leaf, view: &View<'_>) -> LeafLink {
    LeafLink {
        is_hub: leaf.connect.is_hub,
        hub_cluster: Name::parse(leaf.connect.cluster.as_bytes()).ok().map(Into::into),
        is_isolated: leaf.connect.isolate,
        denied: denied_subjects(leaf, view),
        is_ringmesh: leaf.connect.is_ringmesh,
        takes_stranded: !leaf.connect.is_ringmesh || leaf.connect.ringmesh_trails,
        ..LeafLink::default()
    }
}

/// The filters of the messages that are never sent over a connection.
pub(super) fn denied_subjects(leaf: &Leaf, view: &View<'_>) -> Vec<String> {
    let mut denied = Vec::new();
    if !leaf.shares_jetstream_api {
        denied.extend(jetstream_subjects(view.account.id).map(str::to_owned));
    }
    if leaf.has_local_mqtt_sessions {
        denied.extend(SESSIONS.iter().copied().map(str::to_owned));
    }
    // A peer with the same domain would serve these requests a second time.
    if view.account.serves_domain {
        denied.push(format!("$JS.{}.API.>", view.domain));
    }
    denied.extend_from_slice(&leaf.connect.deny_pub);
    denied
}

/// Whether a permission entry that names a queue group, such as `orders.* workers`, matches
/// `subject`.
pub(super) fn has_queue_rule(lists: &Lists, subject: &[u8]) -> bool {
    let mut entries = lists.allow.iter().chain(&lists.deny).map(|entry| Entry::parse(entry));
    entries.any(|entry| entry.has_queue && subject::matches(entry.filter.as_bytes(), subject))
}

/// An entry of a permission list.
struct Entry<'a> {
    filter: &'a str,
    /// Whether a queue group follows the filter.
    has_queue: bool,
}

impl<'a> Entry<'a> {
    fn parse(entry: &'a str) -> Self {
        let mut words = entry.split_ascii_whitespace();
        Self { filter: words.next().unwrap_or_default(), has_queue: words.next().is_some() }
    }
}

/// Whether the peer may publish to at least one subject that the subscription `key` matches.
pub(super) fn may_publish_to(
    leaf: &Leaf,
    permissions: Option<&Permissions>,
    key: &InterestKey<'_>,
) -> bool {
    // Two subscriptions must cross whatever the permissions say: the subscription that detects
    // loops of leaf nodes, and the subscription to gateway replies. The latter opens no hole,
    // because each reply is checked when it arrives, by its subject without the `_GR_.` prefix.
    if key.subject.starts_with(LOOP_PREFIX) || key.subject.as_bytes() == GATEWAY_REPLIES.as_bytes()
    {
        return true;
    }
    // JetStream's replication traffic may cross even if other JetStream subjects stay local.
    (!is_local_only(leaf, key.account, key.subject) || leaf.replicates(key.subject))
        && permissions.is_none_or(|permissions| permissions.may_publish_to_some(key.subject))
}

/// The permissions that this server applies to its hub; `None` if there are no restrictions. They
/// mirror the permissions that the hub has granted: the hub may publish what this server may
/// subscribe to, and subscribe to what this server may publish.
pub(super) fn hub_permissions(info: &LeafInfo, hub: &Hub) -> Option<Arc<Permissions>> {
    let lists = |rules: &SubjectRules, denied: &[String]| Lists {
        allow: rules.allow.clone(),
        deny: [&rules.deny, denied].concat(),
    };
    let rules = Rules {
        publish: without_queues(&lists(&info.import, &hub.connect.deny_pub), info),
        subscribe: lists(&info.export, &hub.denied_exports),
        responses: None,
    };
    (rules != Rules::default()).then(|| Arc::new(Permissions::new(rules)))
}

/// The subscription `$JS.API.>`, if a newly accepted leaf node is to be sent it.
///
/// A nats-server hub that leads to a JetStream sends it in every account but the system account.
/// A leaf node with an empty `default_js_domain` then sends its API requests to the hub. Any other
/// leaf node withholds them. Only a Ringmesh leaf node tells us which kind it is.
pub fn api_offer(session: &Session, options: &EngineOptions) -> Option<&'static Filter> {
    let leaf = session.state.leaf()?;
    let has_effect = !leaf.connect.is_ringmesh || leaf.connect.ringmesh_uses_api;
    let account = options.accounts.get(session.account);
    let is_relayed = account.jetstream && (options.routes.enabled || options.has_gateways());
    (has_effect && may_offer_api(session) && (options.jetstream.is_some() || is_relayed))
        .then(|| Filter::parse(b"$JS.API.>").expect("the filter is valid"))
}

/// Whether a message from a leaf node is a request that follows the [`api_offer`]. The hub takes it
/// although its subject [is local](is_local_only). The leaf node's permissions still apply.
#[inline]
pub fn is_offered_request(session: &Session, subject: &[u8]) -> bool {
    subject.starts_with(b"$JS.API.") && may_offer_api(session)
}

fn may_offer_api(session: &Session) -> bool {
    session.kind == ConnectionKind::InboundLeaf
        && session.account != AccountId::SYSTEM
        // Otherwise the API crosses in both directions, and its real interest is announced.
        && session.state.leaf().is_some_and(|leaf| !leaf.shares_jetstream_api)
}

/// The subscribe lists without their queue groups: the subjects to which `hub` lets a subscription
/// in at least one queue group cross. The hub checks the group itself.
///
/// A deny entry `orders.* workers` is dropped, because other groups may still receive those
/// subjects. For a Ringmesh hub, the same entry in the allow list becomes `orders.*`. A nats-server
/// hub disregards that entry, and closes the connection if we subscribe to `orders.new`, even in
/// the group `workers`.
fn without_queues(lists: &Lists, hub: &LeafInfo) -> Lists {
    let filters = |entries: &[String], keeps_queue_entries: bool| -> Vec<String> {
        let entries = entries.iter().map(|entry| Entry::parse(entry));
        let kept = entries.filter(|entry| keeps_queue_entries || !entry.has_queue);
        kept.map(|entry| entry.filter.to_owned()).collect()
    };
    let mut allow = filters(&lists.allow, hub.is_ringmesh);
    if allow.is_empty() && !lists.allow.is_empty() {
        // An empty list would allow everything. Loop detection is allowed in any case.
        allow.push(LOOP_SUBJECTS.to_owned());
    }
    Lists { allow, deny: filters(&lists.deny, false) }
}

/// Whether the subjects and queue groups of a hub's permissions are valid.
pub(super) fn are_valid(rules: &SubjectRules) -> bool {
    let entries = rules.allow.iter().chain(&rules.deny);
    entries
        .flat_map(|entry| entry.split_ascii_whitespace())
        .all(|word| subject::is_valid_filter(word.as_bytes()))
}
