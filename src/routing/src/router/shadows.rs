//! Shadow subscriptions, which implement stream imports.
//!
//! Say account B imports `orders.>` from account A under the prefix `shop`, and a client of B
//! subscribes to `shop.orders.new`. That subscription gets a *shadow* in A's sublist, on
//! `orders.new`. When a message in A matches the shadow, the router renames the subject to
//! `shop.orders.new` and delivers the message on the client's own subscription, where it counts
//! towards the auto-unsubscribe limit.
//!
//! A subscription of a client, leaf node or stream has one shadow for each import that it overlaps.
//!
//! Invariant: an imported message reaches a stream or a leaf node only on an application subject,
//! never on a reserved subject such as `$JS.API.>`. So an exporter cannot call the importer's APIs
//! or write its MQTT state.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringmesh_auth::account::imports::StreamImport;
use ringmesh_auth::permissions::Rule;
use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_base::ids::{AccountId, ConnSlot, SubscriptionId};
use ringmesh_base::subject::{Name, NameBuf, SubjectBuf};
use ringmesh_base::work;

use super::forward::may_go_to_leaf;
use super::publish::Publication;
use super::{InternalId, Message, Router, WeightedInterest, fence};
use crate::outbound::LinkTable;
use crate::sublist::{Importer, Owner, Subscription};

/// The links between subscriptions and their shadows. They are in trees, because a hash table with
/// a million entries would stall the shard whenever it doubles.
#[derive(Default)]
pub(super) struct Shadows {
    by_id: BTreeMap<SubscriptionId, Shadow>,
    /// The shadows of each subscription that has any.
    of: BTreeMap<SubscriptionId, Vec<SubscriptionId>>,
}

struct Shadow {
    /// The importer's own subscription.
    of: SubscriptionId,
    /// The importing account.
    account: AccountId,
    import: Arc<StreamImport>,
}

/// A stream in another account that imports the message being routed.
#[derive(Debug)]
pub struct ImportingStream {
    /// The stream's internal subscription id.
    pub subscription: InternalId,
    /// The importing account.
    pub account: AccountId,
    /// The subject in that account.
    pub subject: SubjectBuf,
    /// The import that matched.
    pub import: Arc<StreamImport>,
}

/// A leaf node in another account that imports the message being routed. It gets one copy per
/// local subject, however many of its subscriptions match.
#[derive(Debug)]
pub(super) struct ImportingLeaf {
    pub(super) slot: ConnSlot,
    pub(super) account: AccountId,
    pub(super) subject: SubjectBuf,
    /// The queue groups that the leaf node must serve.
    pub(super) groups: Vec<NameBuf>,
    /// Whether the leaf node also has a subscriber outside any queue group.
    pub(super) has_plain: bool,
}

/// Whether a message passes through stream imports. A reply subject under `_R_.` marks a request
/// that has entered the exporting account through a service import, and goes no further.
pub(super) fn may_be_imported(message: &Message<'_>) -> bool {
    !message.reply.is_some_and(|reply| reply.starts_with(b"_R_."))
}

impl Shadows {
    /// The shadows of a subscription, with their imports.
    pub(super) fn imports_of(
        &self,
        of: SubscriptionId,
    ) -> impl Iterator<Item = (SubscriptionId, &Arc<StreamImport>)> {
        let ids = self.of.get(&of).into_iter().flatten();
        ids.filter_map(|id| Some((*id, &self.by_id.get(id)?.import)))
    }

    /// Looks up the shadow `id`, and translates the message's subject into the importing account.
    /// Returns `None` if the message is not imported.
    fn rename(
        &self,
        links: &LinkTable,
        id: SubscriptionId,
        message: &Message<'_>,
    ) -> Option<(&Shadow, SubjectBuf)> {
        if !may_be_imported(message) {
            return None;
        }
        let shadow = self.by_id.get(&id)?;
        let Some(subject) = shadow.import.rename(message.subject) else {
            links.withheld_by.set(Some(Rule::SubjectBounds));
            return None;
        };
        Some((shadow, subject))
    }

    /// Like [`rename`](Self::rename), for a stream or leaf node. Returns `None` also for a message
    /// that is only traced and not delivered, and if the new subject is reserved.
    fn rename_for_server(
        &self,
        links: &LinkTable,
        id: SubscriptionId,
        message: &Message<'_>,
    ) -> Option<(&Shadow, SubjectBuf)> {
        let (shadow, subject) =
            self.rename(links, id, message).filter(|_| !message.is_trace_only())?;
        if Namespace::of(shadow.account, &subject) != Namespace::Application {
            links.withheld_by.set(Some(Rule::ApiImport));
            return None;
        }
        Some((shadow, subject))
    }
}

impl Router {
    /// Adds a shadow if the subscription `of` overlaps `import`. Returns the new interest in the
    /// exporting account.
    pub fn subscribe_shadow(
        &mut self,
        of: SubscriptionId,
        importer: Importer,
        import: &Arc<StreamImport>,
    ) -> Option<WeightedInterest> {
        let own = self.subscriptions.get(of.index())?;
        let subject = import.wanted_by(&own.subject)?;
        let account = self.accounts.find(import.exporter.as_bytes())?;
        // A stream subscribes in a fence group. A queue group gets a message only once, but a
        // stream that imports the message under two subjects must store it twice. So each import
        // gets a group of its own. The same goes for a stream behind a leaf node.
        let queue = own.queue.as_deref().map(|name| match importer {
            Importer::Stream(_) => fence::imported_group(name, import),
            Importer::Leaf(..) if fence::is_group(name) => fence::imported_group(name, import),
            Importer::Client(_) | Importer::Leaf(..) => name.into(),
        });
        let interest = WeightedInterest { account, subject, queue, weight: own.weight };
        let shadow = Shadow { of, account: own.account, import: Arc::clone(import) };
        let id = self.subscribe(Subscription {
            owner: Owner::Import(importer),
            account,
            weight: interest.weight,
            sid: Box::default(),
            subject: interest.subject.clone(),
            queue: interest.queue.clone(),
            max: 0,
            delivered: 0,
        });
        self.shadows.by_id.insert(id, shadow);
        self.shadows.of.entry(of).or_default().push(id);
        Some(interest)
    }

    /// Whether a shadow's import has `allow_trace`.
    #[must_use]
    pub fn allows_trace(&self, shadow: SubscriptionId) -> bool {
        self.shadows.by_id.get(&shadow).is_some_and(|shadow| shadow.import.allow_trace)
    }

    /// Detaches the shadows of the subscription `of`, and returns their ids. They still match
    /// messages until they are [removed](Self::end_shadows).
    pub fn take_shadows(&mut self, of: SubscriptionId) -> Vec<SubscriptionId> {
        self.shadows.of.remove(&of).unwrap_or_default()
    }

    /// Removes shadows, and returns them.
    pub fn end_shadows(&mut self, ids: Vec<SubscriptionId>) -> Vec<Subscription> {
        ids.into_iter()
            .filter_map(|id| {
                self.shadows.by_id.remove(&id);
                self.unsubscribe(id)
            })
            .collect()
    }
}

impl Publication<'_> {
    /// Handles a message that matched a shadow. Returns whether the importer takes it. A client
    /// gets it immediately; streams and leaf nodes are recorded in the outcome.
    pub(super) fn publish_to_importer(
        &mut self,
        id: SubscriptionId,
        importer: Importer,
        message: &Message<'_>,
    ) -> bool {
        match importer {
            Importer::Client(slot) => self.publish_to_importing_client(id, slot, message),
            Importer::Leaf(slot, _) => self.select_importing_leaf(id, slot, message),
            // This subscription only makes other servers send us the message. It receives nothing.
            Importer::Stream(InternalId::INTEREST_ONLY) => false,
            Importer::Stream(subscription) => {
                let Some((shadow, subject)) =
                    self.router.shadows.rename_for_server(self.links, id, message)
                else {
                    return false;
                };
                let account = shadow.account;
                let import = Arc::clone(&shadow.import);
                let stream = ImportingStream { subscription, account, subject, import };
                self.outcome.importing_streams.push(stream);
                self.outcome.delivery.own += 1;
                self.router.work += work::bytes(message.body.len() as u64);
                true
            }
        }
    }

    fn publish_to_importing_client(
        &mut self,
        id: SubscriptionId,
        slot: ConnSlot,
        message: &Message<'_>,
    ) -> bool {
        let Some((shadow, subject)) = self.router.shadows.rename(self.links, id, message) else {
            return false;
        };
        let message = Message { subject: &subject, ..*message };
        let is_delivered = self.publish_to_client(shadow.of, slot, &message, false);
        // `publish_to_client` has recorded the attempt for the trace, under the client's own
        // subscription. Make the trace show the import instead.
        if message.traced.is_some()
            && let Some(offer) = self.outcome.offers.last_mut()
        {
            offer.subscription = id;
            offer.imported_as = Some(subject.as_bytes().into());
        }
        is_delivered
    }

    /// The account and subject under which a leaf node gets a message through a shadow, if it may.
    pub(super) fn rename_for_leaf(
        &self,
        (id, slot): (SubscriptionId, ConnSlot),
        message: &Message<'_>,
        queue: Option<&Name>,
    ) -> Option<(AccountId, SubjectBuf)> {
        let (shadow, subject) = self.router.shadows.rename_for_server(self.links, id, message)?;
        let imported = Message { account: shadow.account, subject: &subject, ..*message };
        let excluded = self.scope.excluded.after_import();
        may_go_to_leaf(self.links, slot, &imported, excluded, queue.map(Name::as_bytes))
            .then_some((shadow.account, subject))
    }

    fn select_importing_leaf(
        &mut self,
        id: SubscriptionId,
        slot: ConnSlot,
        message: &Message<'_>,
    ) -> bool {
        let mut queue = self.router.subscriptions[id.index()].queue.as_deref();
        if queue.is_some_and(|name| fence::is_group(name)) {
            // The shadow's fence group has a suffix per import, which the leaf node does not know.
            // Name the group of the leaf node's own subscription instead.
            let shadow = self.router.shadows.by_id.get(&id);
            let own = shadow.and_then(|shadow| self.router.subscriptions.get(shadow.of.index()));
            let Some(own) = own else { return false };
            queue = own.queue.as_deref();
        }
        let renamed = self.rename_for_leaf((id, slot), message, queue);
        let Some((account, subject)) = renamed else { return false };
        let leafs = &mut self.outcome.importing_leafs;
        let known = leafs.iter().position(|leaf| leaf.slot == slot && leaf.subject == subject);
        let index = known.unwrap_or_else(|| {
            let groups = Vec::new();
            leafs.push(ImportingLeaf { slot, account, subject, groups, has_plain: false });
            leafs.len() - 1
        });
        leafs[index].has_plain |= queue.is_none();
        leafs[index].groups.extend(queue.map(NameBuf::from));
        true
    }
}
