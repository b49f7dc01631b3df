//! The subjects that may cross a leaf node connection.

use std::sync::Arc;

use auth::permissions::{Lists, Permissions, Rules};
use base::close::CloseReason;
use base::ids::{AccountId, ConnSlot};
use base::subject::{self, Name, SharedName};
use proto::encode::Violation;
use proto::hub_handshake::HubInfo;
use proto::route_info::SubjectRules;
use routing::outbound::LeafLink;
use routing::router::{
    InterestKey, SESSIONS, is_jetstream_subject, is_mqtt_session_subject, jetstream_subjects,
};

use super::context::LeafContext;
use super::loop_detection::{loop_subject, reject_loop};
use super::options::Hub;
use super::session::Leaf;
use crate::peer::LOOP_PREFIX;
use crate::{Disconnect, EngineOptions};

/// The interest that lets leaf nodes respond to requests from other clusters.
pub(super) const GATEWAY_REPLIES: &str = "_GR_.>";

/// Decides which JetStream and MQTT subjects stay on this side of a connection.
pub(super) fn set_jetstream_scope(leaf: &mut Leaf, options: &EngineOptions, account: AccountId) {
    leaf.shares_jetstream_api = options.accounts.get(account).shares_jetstream_api();
    leaf.has_local_mqtt_sessions = leaf.connect.jetstream && options.has_local_mqtt_store(account);
}

/// Whether a subject or filter is barred from crossing a leaf node connection.
pub fn is_local_only(leaf: &Leaf, account: AccountId, subject: &[u8]) -> bool {
    (!leaf.shares_jetstream_api && is_jetstream_subject(account, subject))
        || (leaf.has_local_mqtt_sessions && is_mqtt_session_subject(subject))
}

/// The delivery restrictions of a leaf node, which apply whatever it subscribes to.
pub(super) fn link_rules(
    leaf: &Leaf,
    options: &EngineOptions,
    account: AccountId,
    cluster_name: Option<SharedName>,
) -> LeafLink {
    LeafLink {
        cluster: leaf.cluster,
        cluster_name,
        is_hub: leaf.connect.is_hub,
        hub_cluster: Name::parse(leaf.connect.cluster.as_bytes()).ok().map(Into::into),
        denied: denied_subjects(leaf, options, account),
        max_payload: None,
        replication: None,
        supports_trace_only: false,
    }
}

/// The filters of the messages that are never sent over a connection.
pub(super) fn denied_subjects(
    leaf: &Leaf,
    options: &EngineOptions,
    account: AccountId,
) -> Vec<String> {
    let sessions = SESSIONS.iter().filter(|_| leaf.has_local_mqtt_sessions);
    let streams = jetstream_subjects(account).filter(|_| !leaf.shares_jetstream_api);
    let denied = streams.chain(sessions.copied()).map(str::to_owned);
    // A peer with the same domain would serve these requests a second time.
    let domain = options.own_domain();
    let is_served = !domain.is_empty() && !options.accounts.get(account).delegates_domain(domain);
    let denied = denied.chain(is_served.then(|| format!("$JS.{domain}.API.>")));
    denied.chain(leaf.connect.deny_pub.iter().cloned()).collect()
}

/// Authorizes a subscription and detects loops. Returns false if it is to be ignored. Wildcards are
/// filtered on delivery instead.
pub(super) fn authorize_interest(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    account: AccountId,
    subject: &[u8],
    queue: Option<&[u8]>,
) -> Result<bool, Disconnect> {
    if subject.starts_with(LOOP_PREFIX) {
        if *loop_subject(ctx, account) != *subject {
            return Ok(true);
        }
        return reject_loop(ctx, slot, account).map(|()| false);
    }
    let permissions = ctx.sessions().get(slot).and_then(|it| it.permissions.as_ref());
    let is_allowed = subject::has_wildcard(subject)
        || permissions.is_none_or(|permissions| permissions.may_subscribe(subject, queue));
    if is_allowed || ctx.leafs().is_outbound(slot) {
        return Ok(true);
    }
    // Not every leaf node applies rules for queue groups, and one client's subscription must not
    // disconnect all others.
    if permissions.is_some_and(|it| has_queue_rule(&it.rules().subscribe, subject)) {
        return Ok(false);
    }
    reject_violation(ctx, slot, Violation::Subscription { subject, queue: None }).map(|()| false)
}

/// Whether an entry with a queue group matches a subject.
fn has_queue_rule(lists: &Lists, subject: &[u8]) -> bool {
    let mut entries = lists.allow.iter().chain(&lists.deny).map(|entry| split_queue(entry));
    entries.any(|(filter, has_queue)| has_queue && subject::matches(filter.as_bytes(), subject))
}

/// The filter of a permission entry, and whether a queue group follows it.
fn split_queue(entry: &str) -> (&str, bool) {
    let mut words = entry.split_ascii_whitespace();
    (words.next().unwrap_or_default(), words.next().is_some())
}

/// Whether the leaf node may publish to any subject that the interest matches.
pub(super) fn may_publish_to(
    leaf: &Leaf,
    permissions: Option<&Permissions>,
    key: &InterestKey<'_>,
) -> bool {
    // A loop must be found whatever the permissions. Gateway replies are authorized one by one,
    // without their prefix.
    if key.subject.starts_with(LOOP_PREFIX) || key.subject.as_bytes() == GATEWAY_REPLIES.as_bytes()
    {
        return true;
    }
    let is_granted = |granted: &Permissions| {
        subject::has_wildcard(key.subject)
            || granted.may_subscribe(key.subject, key.queue.map(Name::as_bytes))
    };
    (!is_local_only(leaf, key.account, key.subject) || leaf.replicates(key.subject))
        && permissions.is_none_or(|it| it.may_publish_to_some(key.subject))
        && leaf.granted.as_deref().is_none_or(is_granted)
}

/// Rejects a permission violation. It is fatal, because the leaf node was sent its permissions.
fn reject_violation(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    violation: Violation<'_>,
) -> Result<(), Disconnect> {
    ctx.deny(slot, violation, b"");
    Err(Disconnect { reason: CloseReason::ProtocolViolation, error: None })
}

/// The hub's local permissions, which mirror those that it grants: it may publish what this server
/// may import. `None` if unrestricted.
pub(super) fn hub_permissions(info: &HubInfo, hub: &Hub) -> Option<Arc<Permissions>> {
    let lists = |rules: &SubjectRules, denied: &[String]| Lists {
        allow: rules.allow.clone(),
        deny: [&rules.deny, denied].concat(),
    };
    let rules = Rules {
        publish: without_queues(&lists(&info.import, &hub.connect.deny_pub)),
        subscribe: lists(&info.export, &hub.denied),
        responses: None,
    };
    (rules != Rules::default()).then(|| Arc::new(Permissions::new(rules)))
}

/// The subjects that a subscription in at least one queue group may receive.
fn without_queues(lists: &Lists) -> Lists {
    Lists {
        allow: lists.allow.iter().map(|entry| split_queue(entry).0.to_owned()).collect(),
        deny: lists.deny.iter().filter(|entry| !split_queue(entry).1).cloned().collect(),
    }
}

/// This server's subscribe permissions at a hub, if they depend on queue groups.
pub(super) fn granted_subscriptions(info: &HubInfo) -> Option<Box<Permissions>> {
    let subscribe = Lists { allow: info.import.allow.clone(), deny: info.import.deny.clone() };
    let has_queues = subscribe.allow.iter().chain(&subscribe.deny).any(|it| split_queue(it).1);
    has_queues.then(|| Box::new(Permissions::new(Rules { subscribe, ..Rules::default() })))
}

/// Whether the subjects and queue groups of a hub's permissions are valid.
pub(super) fn are_valid(rules: &SubjectRules) -> bool {
    let entries = rules.allow.iter().chain(&rules.deny);
    entries
        .flat_map(|entry| entry.split_ascii_whitespace())
        .all(|word| subject::is_valid_filter(word.as_bytes()))
}
