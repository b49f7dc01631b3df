//! Stream imports: keeps shadow subscriptions in step with subscriptions and reloads, and passes
//! imported messages to JetStream.
//!
//! A shadow's interest propagates in the exporting account as its original's does in its own.

use std::sync::Arc;

use auth::permissions::namespace;
use base::ids::{AccountId, ConnSlot, SubscriptionId};
use base::subject;
use conn::EngineOptions;
use proto::headers;
use routing::router::{Delivered, ImportingStream, InterestKey, Message, OriginClusters};
use routing::sublist::{Importer, Owner};

use crate::Engine;
use crate::pipeline::stream_access::StreamAccess;

impl Engine {
    /// Adds a shadow subscription for each stream import that a subscription overlaps.
    pub(crate) fn subscribe_shadows(&mut self, of: SubscriptionId) {
        let Some(own) = self.router.subscriptions.get(of.index()) else { return };
        if self.options.accounts.get(own.account).streams.is_empty() {
            return;
        }
        let Some(importer) = self.importer(own.owner) else { return };
        let (account, accounts) = (own.account, Arc::clone(&self.options.accounts));
        for import in &accounts.get(account).streams {
            if let Some(interest) = self.router.subscribe_shadow(of, importer, import) {
                self.announce_shadow(importer, interest.key(), interest.weight.cast_signed());
            }
        }
    }

    /// Removes the shadows of a subscription.
    pub(crate) fn unsubscribe_shadows(&mut self, of: SubscriptionId) {
        let shadows = self.router.take_shadows(of);
        self.end_shadows(shadows);
    }

    /// Sets the weight of a leaf node's interest and of its shadows. Returns the previous weight.
    pub(crate) fn set_leaf_interest(
        &mut self,
        slot: ConnSlot,
        key: InterestKey<'_>,
        weight: u32,
    ) -> u32 {
        let owner = Owner::Leaf(slot);
        if self.options.accounts.get(key.account).streams.is_empty() {
            return self.router.set_interest(owner, key, weight);
        }
        let earlier = self.router.find_interest(owner, key).map(|of| self.router.take_shadows(of));
        let before = self.router.set_interest(owner, key, weight);
        if let Some(of) = self.router.find_interest(owner, key) {
            self.subscribe_shadows(of);
        }
        self.end_shadows(earlier.unwrap_or_default());
        before
    }

    /// Rebuilds shadows after the imports have changed. New ones are added before old ones are
    /// removed, so unchanged interest never lapses.
    pub(crate) fn renew_shadows(&mut self, before: &EngineOptions) {
        // Account ids are stable, and a new account has no earlier subscriptions.
        let pairs = before.accounts.iter().zip(self.options.accounts.iter());
        let changed = pairs.filter(|((_, old), (_, new))| old.streams != new.streams);
        let changed: Vec<AccountId> = changed.map(|((id, _), _)| id).collect();
        if changed.is_empty() {
            return;
        }
        // Shadows are left out, because their ids are reused during the loop below.
        let originals = self.router.subscriptions.iter().filter(|(_, it)| {
            changed.binary_search(&it.account).is_ok() && !matches!(it.owner, Owner::Import(_))
        });
        let originals: Vec<_> = originals.map(|(index, _)| SubscriptionId::at(index)).collect();
        for of in originals {
            let earlier = self.router.take_shadows(of);
            self.subscribe_shadows(of);
            self.end_shadows(earlier);
        }
    }

    /// Queues the message that was just matched for the streams that import it.
    ///
    /// It loses its reply subject: a PubAck would be published in the importing account, on a
    /// subject of the exporter's choice.
    #[cold]
    pub(crate) fn deliver_to_importing_streams(&mut self, message: &Message<'_>) {
        let rewritten = without_stream_rollup(message);
        let message = message.with_body(rewritten.as_ref());
        let mut streams = std::mem::take(&mut self.router.targets.importing_streams);
        for stream in streams.drain(..).filter(|it| stays_within_import(it, message.headers())) {
            self.enqueue_imported(Delivered {
                subscription: stream.subscription,
                account: stream.account,
                subject: stream.subject.as_bytes().into(),
                reply: None,
                header_len: message.header_len.unwrap_or(0),
                body: message.body.into(),
                requester: None,
                principal: message.principal,
                traced: None,
            });
        }
        self.router.targets.importing_streams = streams;
    }

    /// The importer behind a subscription; `None` if its kind does not import. Other servers and
    /// shards have their own shadows, and APIs must not be reachable from another account.
    fn importer(&self, owner: Owner) -> Option<Importer> {
        match owner {
            Owner::Client(slot) => self.sessions.get(slot).map(|_| Importer::Client(slot)),
            Owner::Leaf(slot) => {
                let cluster = self.sessions.get(slot)?.state.leaf()?.cluster;
                Some(Importer::Leaf(slot, OriginClusters::of_shadows(cluster)))
            }
            Owner::Internal(id) => jetstream::is_stream_id(id).then_some(Importer::Stream(id)),
            Owner::Import(_)
            | Owner::Route(_)
            | Owner::RouteLeafs(..)
            | Owner::Gateway(_)
            | Owner::Shard(_)
            | Owner::ShardRoutes(_)
            | Owner::ShardRouteLeafs(..)
            | Owner::ShardLeafs(..)
            | Owner::ShardGateway(..) => None,
        }
    }

    fn end_shadows(&mut self, ids: Vec<SubscriptionId>) {
        for shadow in self.router.end_shadows(ids) {
            let Owner::Import(importer) = shadow.owner else { unreachable!("it is a shadow") };
            self.announce_shadow(importer, shadow.key(), -shadow.weight.cast_signed());
        }
    }

    fn announce_shadow(&mut self, importer: Importer, key: InterestKey<'_>, change: i32) {
        match importer {
            Importer::Client(slot) => self.announce_client(slot, key, change),
            Importer::Leaf(_, cluster) => self.propagate_leaf_interest(cluster, key, change),
            Importer::Stream(_) => drop(self.announce(key, change)),
        }
    }
}

/// The header length and body without a roll-up that is not limited to the message's subject, if it
/// has one. That would purge the importer's own messages, and those of other exporters.
fn without_stream_rollup(message: &Message<'_>) -> Option<(u32, Vec<u8>)> {
    const ROLLUP: &str = "Nats-Rollup";
    let header_len = message.header_len?;
    headers::pairs(message.headers())
        .any(|(name, value)| name == ROLLUP.as_bytes() && !value.eq_ignore_ascii_case(b"sub"))
        .then(|| headers::without(message.body, header_len, ROLLUP))
}

/// Whether the headers of an imported message make the stream access only imported subjects.
fn stays_within_import(stream: &ImportingStream, block: &[u8]) -> bool {
    let is_imported = |filter: &[u8]| subject::covers(stream.import.local().as_bytes(), filter);
    !headers::has_directives(block)
        || StreamAccess::authorize(&namespace::normalize(&stream.subject), block, |it| match it {
            StreamAccess::Write(filter) => is_imported(&filter),
            StreamAccess::Read(source) => is_imported(source),
        })
}
