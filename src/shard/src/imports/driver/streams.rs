//! Stream imports: keeps shadow subscriptions in step with subscriptions and reloads, and passes
//! imported messages to JetStream.
//!
//! Say account B imports `orders.>` from account A, and a client of B subscribes to `orders.new`.
//! That subscription gets a shadow in A, whose messages go to the same client. The shadow is
//! announced to other shards and servers like any subscription in A, so they forward the matching
//! messages here.

use ringmesh_auth::account::crossing::{self, Admission};
use ringmesh_auth::permissions::Rule;
use ringmesh_base::ids::{ConnSlot, SubscriptionId};
use ringmesh_base::subject;
use ringmesh_conn::EngineOptions;
use ringmesh_routing::router::{
    Delivered, ImportingStream, InterestKey, Message, WeightedInterest,
};
use ringmesh_routing::sublist::{Importer, Owner};

use crate::drivers::{Pipeline, Subscriptions};
use crate::imports::stream_import::{affected_by_reload, importer};

impl Subscriptions<'_> {
    /// Adds a shadow subscription for each stream import that a subscription overlaps. Before the
    /// shadows, it announces whether the subscription is a limited queue member, or another shard
    /// could pick it for a message that it refuses.
    pub(crate) fn subscribe_shadows(&mut self, of: SubscriptionId) {
        let added = self.add_shadows(of);
        self.announce_limit(of);
        let Some((importer, shadows)) = added else { return };
        for interest in shadows {
            self.announce_shadow(importer, interest.key(), interest.weight.cast_signed());
        }
    }

    fn add_shadows(&mut self, of: SubscriptionId) -> Option<(Importer, Vec<WeightedInterest>)> {
        let router = &mut self.routing.router;
        let own = router.subscriptions.get(of.index())?;
        let imports = &self.cx.options.accounts.get(own.account).streams;
        if imports.is_empty() {
            return None;
        }
        let importer = importer(&self.conns.sessions, own.owner)?;
        let add = |import| router.subscribe_shadow(of, importer, import);
        Some((importer, imports.iter().filter_map(add).collect()))
    }

    /// Removes the shadows of a subscription.
    pub(crate) fn unsubscribe_shadows(&mut self, of: SubscriptionId) {
        let shadows = self.routing.router.take_shadows(of);
        self.end_shadows(shadows);
    }

    /// Sets the weight of a leaf node's interest and of its shadows: the members of a queue group,
    /// 1 for a plain subscription, or 0 to unsubscribe. Returns the previous weight.
    pub(crate) fn set_leaf_interest(
        &mut self,
        slot: ConnSlot,
        key: InterestKey<'_>,
        weight: u32,
    ) -> u32 {
        let owner = Owner::Leaf(slot);
        if self.cx.options.accounts.get(key.account).streams.is_empty() {
            return self.routing.router.set_interest(owner, key, weight);
        }
        let earlier = self
            .routing
            .router
            .find_interest(owner, key)
            .map(|of| self.routing.router.take_shadows(of));
        // The shadows are replaced by shadows with the new weight. The old shadows end last, so
        // that the interest in the exporting account never lapses.
        let before = self.routing.router.set_interest(owner, key, weight);
        if let Some(of) = self.routing.router.find_interest(owner, key) {
            self.subscribe_shadows(of);
        }
        self.end_shadows(earlier.unwrap_or_default());
        before
    }

    /// Rebuilds shadows after the imports have changed. The new shadows are added before the old
    /// shadows are removed, so that interest which has not changed never lapses.
    pub(crate) fn renew_shadows(&mut self, before: &EngineOptions) {
        for of in
            affected_by_reload(&self.routing.router, &before.accounts, &self.cx.options.accounts)
        {
            let earlier = self.routing.router.take_shadows(of);
            let limited = self.routing.router.departures.take_limited(of);
            self.subscribe_shadows(of);
            self.end_shadows(earlier);
            self.post_limited(limited, -1);
        }
    }

    fn end_shadows(&mut self, ids: Vec<SubscriptionId>) {
        for shadow in self.routing.router.end_shadows(ids) {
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

impl Pipeline<'_> {
    /// Queues a message for the streams that import it.
    ///
    /// The message loses its reply subject: a PubAck would be published in the importing account,
    /// on a subject of the exporter's choice.
    #[cold]
    pub(crate) fn deliver_to_importing_streams(
        &mut self,
        message: &Message<'_>,
        streams: &[ImportingStream],
    ) {
        let header_len = message.header_len.unwrap_or(0);
        for stream in streams {
            let imported = stream.import.local().as_bytes();
            let is_imported = |filter: &[u8]| subject::covers(imported, filter);
            // Remove a roll-up header that would purge the importer's other messages. A message is
            // refused if its headers would make the stream read or write a subject outside the
            // import.
            let (header_len, body) =
                match crossing::to_importer(&stream.subject, header_len, message.body, is_imported)
                {
                    Admission::Unchanged => (header_len, message.body.into()),
                    Admission::Rewritten(header_len, body) => (header_len, body.into()),
                    Admission::Refused => {
                        self.cx.log_withheld(stream.account, &stream.subject, Rule::BeyondImport);
                        continue;
                    }
                };
            self.enqueue_imported(
                message,
                Delivered {
                    subscription: stream.subscription,
                    account: stream.account,
                    subject: stream.subject.as_bytes().into(),
                    reply: None,
                    header_len,
                    body,
                    requester: None,
                    principal: message.principal,
                    traced: None,
                },
            );
        }
    }
}
