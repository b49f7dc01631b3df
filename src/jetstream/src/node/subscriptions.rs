//! The subscriptions through which a server's first shard receives API requests.
//!
//! In a cluster they form a queue group, so that exactly one server takes each request. The router
//! prefers the publisher's own server.

use std::sync::Arc;

use ringmesh_auth::account::imports::ServiceImport;
use ringmesh_auth::account::{Discovery, Status};
use ringmesh_base::api::{ENDPOINTS, JsOp, Operation, Scope};
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::subject::API_QUEUE;

use super::context::Context;
use crate::bus::{MessageBus, Subscription, subscribe};

/// The subjects under `$JS.API.` to which each account subscribes. To keep the number of
/// subscriptions low, they are coarser than [`ENDPOINTS`], which decides what is served. Subjects
/// to which streams subscribe themselves are left out.
const REQUESTS: &[&str] = &[
    "*",
    "STREAM.>",
    "CONSUMER.CREATE.>",
    "CONSUMER.DURABLE.>",
    "CONSUMER.NAMES.>",
    "CONSUMER.LIST.>",
    "CONSUMER.INFO.>",
    "CONSUMER.DELETE.>",
    "CONSUMER.PAUSE.>",
    "CONSUMER.UNPIN.>",
    "CONSUMER.REDRIVE.>",
    "CONSUMER.LEADER.>",
    "CONSUMER.PEER.>",
];

/// Subscriptions by account id.
#[derive(Default)]
pub(super) struct Subscriptions(Vec<Vec<SubscriptionId>>);

impl Subscriptions {
    /// Subscribes for the accounts that this server serves, and unsubscribes for the others.
    pub(super) fn update(&mut self, ctx: &Context, bus: &mut dyn MessageBus) {
        let accounts = &ctx.streams.core.accounts;
        let queue = ctx.is_clustered().then_some(API_QUEUE);
        let (tenant, system) = (tenant_subjects(ctx), system_subjects(ctx));
        let global = [tenant.clone(), owner_subjects(ctx)].concat();
        self.0.resize_with(accounts.len(), Vec::new);
        for (id, account) in accounts.iter() {
            let held = &mut self.0[id.index()];
            let covers_api =
                |import: &Arc<ServiceImport>| import.request(b"$JS.API.INFO").is_some();
            // Whether someone else answers the account's requests: the other side of a leaf node
            // connection, or an account from which it imports the API.
            let is_served_elsewhere = || {
                account.shares_jetstream_api()
                    || account.delegates_domain(&ctx.options().domain)
                    || account.services.iter().any(covers_api)
            };
            // With an on-demand resolver, keep the subscriptions of an account that is not loaded.
            // If all its clients are on servers without JetStream, only a request makes this server
            // load it.
            let is_gone =
                account.status != Status::Active && accounts.discovery != Discovery::OnDemand;
            // An account without JetStream normally stays subscribed, so that its requests get an
            // error. The exceptions are an account whose JWT has limits above the server's
            // (`is_jetstream_refused`), and an account that someone else answers.
            let is_declined =
                !account.jetstream && (account.is_jetstream_refused || is_served_elsewhere());
            if id != AccountId::SYSTEM && (is_gone || is_declined) {
                held.drain(..).for_each(|id| bus.unsubscribe(id));
            } else if held.is_empty() {
                let subjects = match id {
                    AccountId::SYSTEM => &system,
                    AccountId::GLOBAL => &global,
                    _ => &tenant,
                };
                for (subject, tag) in subjects {
                    // Every server must get a copy of a `META.RESCUE` request, so that it can
                    // refuse an invalid request as nats-server does.
                    let queue = if *tag == Subscription::Rescue { None } else { queue };
                    held.extend(subscribe(bus, id, subject, queue, *tag));
                }
            }
        }
    }

    pub(super) fn clear(&mut self, bus: &mut dyn MessageBus) {
        self.0.drain(..).flatten().for_each(|id| bus.unsubscribe(id));
    }
}

/// The subjects of an ordinary account. `requires_domain_prefix` is set if the cluster has members
/// of another domain. This server then takes only the requests that name its own domain.
fn tenant_subjects(ctx: &Context) -> Vec<(String, Subscription)> {
    if ctx.options().requires_domain_prefix {
        return domain_subject(ctx).into_iter().collect();
    }
    REQUESTS
        .iter()
        .map(|request| (format!("$JS.API.{request}"), Subscription::Api))
        .chain(domain_subject(ctx))
        .collect()
}

/// The administrative requests that the global account may send, unlike other ordinary accounts. A
/// server without configured accounts has no system user who could send them.
fn owner_subjects(ctx: &Context) -> Vec<(String, Subscription)> {
    if ctx.options().requires_domain_prefix {
        return Vec::new();
    }
    let rows = ENDPOINTS.iter().filter(|row| row.scope == Scope::Owner);
    rows.map(|row| (row.pattern.to_owned(), Subscription::Api)).collect()
}

/// The subjects of the system account. As in nats-server, a standalone server does not subscribe to
/// requests about clusters.
fn system_subjects(ctx: &Context) -> Vec<(String, Subscription)> {
    if ctx.options().requires_domain_prefix {
        return domain_subject(ctx).into_iter().collect();
    }
    let is_served = |op| {
        ctx.is_clustered()
            || matches!(op, JsOp::AccountPurge | JsOp::MetaRescue | JsOp::MetaFinalize)
    };
    let rows = ENDPOINTS.iter().filter(|row| {
        matches!(row.operation, Operation::JetStream(op) if row.scope != Scope::Tenant && is_served(op))
    });
    let mut all: Vec<_> = rows.map(|row| (row.pattern.to_owned(), Subscription::Api)).collect();
    if ctx.is_clustered() {
        all.extend(
            JsOp::MetaRescue.patterns().map(|pattern| (pattern.to_owned(), Subscription::Rescue)),
        );
    }
    all.extend(domain_subject(ctx));
    all
}

fn domain_subject(ctx: &Context) -> Option<(String, Subscription)> {
    let domain = &ctx.options().domain;
    (!domain.is_empty()).then(|| (format!("$JS.{domain}.API.>"), Subscription::DomainApi))
}
