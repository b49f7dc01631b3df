//! The internal client, through which the control plane subscribes and publishes.
//!
//! The control plane is a thread without a router, but must answer requests such as
//! `$SYS.REQ.SERVER.PING`. So it sends `InternalCommand`s to a shard, which subscribes and
//! publishes on its behalf. An internal subscription has a number instead of a connection.
//! `dispatch_internal` uses that number to hand each matching message to JetStream, to MQTT, to the
//! code for service imports, or to the control plane.

use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::memory::Bound;
use ringmesh_base::subject::Subject;
use ringmesh_base::system::Scope;
use ringmesh_routing::router::{
    ClientDetails, Delivered, InterestKey, InternalId, Message, Origin, Requester,
};

use crate::drivers::Pipeline;
use crate::owners::Connections;

/// An operation of the internal client.
#[derive(Debug)]
pub enum InternalCommand {
    /// Adds a subscription.
    Subscribe {
        /// The internal subscription id.
        id: InternalId,
        /// The account.
        account: AccountId,
        /// The subject, possibly with wildcards.
        subject: Box<[u8]>,
        /// The queue group to join.
        queue: Option<Box<[u8]>>,
        /// How far the interest is propagated.
        scope: Scope,
    },
    /// Removes the subscriptions of an account that have the scope [`Scope::Shard`].
    Unsubscribe(AccountId),
    /// Counts and logs that the control plane has refused a request about an account.
    Overflow(Bound, AccountId),
    /// Publishes a message.
    Publish {
        /// The authority with which the message is published.
        principal: Principal,
        /// The account.
        account: AccountId,
        /// The subject.
        subject: Vec<u8>,
        /// The reply subject.
        reply: Option<Vec<u8>>,
        /// The length of the header block in `body`.
        header_len: u32,
        /// Headers, payload and CRLF.
        body: Vec<u8>,
    },
}

impl Pipeline<'_> {
    pub(crate) fn on_internal_command(&mut self, command: InternalCommand) {
        match command {
            InternalCommand::Subscribe { id, account, subject, queue, scope } => {
                let key = match InterestKey::new(account, &subject, queue.as_deref()) {
                    Ok(key) => key,
                    Err(error) => {
                        return tracing::warn!("System subscription skipped: subject {error}");
                    }
                };
                match scope {
                    Scope::Cluster => {
                        self.conns.tracer(self.cx).own_subscription(id, key);
                        self.subscriptions().announce(key, 1);
                    }
                    // Other shards and servers must not learn of this subscription.
                    Scope::Shard => drop(self.routing.interest.unannounced.insert(id)),
                }
                let subscription = self.subscriptions().subscribe_internal(id, key);
                if scope == Scope::Shard {
                    self.routing.shard_scoped.entry(account).or_default().push(subscription);
                }
            }
            InternalCommand::Unsubscribe(account) => {
                for id in self.routing.shard_scoped.remove(&account).unwrap_or_default() {
                    self.subscriptions().remove_internal(id);
                }
            }
            InternalCommand::Overflow(bound, account) => {
                self.telemetry.note_overflow(self.cx, bound, account)
            }
            InternalCommand::Publish { principal, account, subject, reply, header_len, body } => {
                let (subject, reply) = match Subject::with_reply(&subject, reply.as_deref()) {
                    Ok(subjects) => subjects,
                    Err(error) => return tracing::warn!("System message dropped: subject {error}"),
                };
                let message = Message {
                    account,
                    subject,
                    reply,
                    header_len: Some(header_len).filter(|len| *len > 0),
                    body: &body,
                    block: None,
                    origin: Origin::Internal,
                    principal,
                    traced: None,
                };
                self.conns.tracer(self.cx).own_message(&message);
                self.publish_internal(&message);
            }
        }
    }

    /// Hands out `copies`, which has one copy of `message` per matching internal subscription.
    ///
    /// JetStream, MQTT and service imports each take their copies, and the control plane gets the
    /// rest.
    pub(crate) fn dispatch_internal(&mut self, message: &Message<'_>, copies: &mut Vec<Delivered>) {
        let client = message.origin.client();
        self.enqueue_for_jetstream(message, copies);
        if copies.is_empty() {
            return;
        }
        let mut inbox = std::mem::take(copies);
        self.services.mqtt.take_responses(&mut inbox);
        for response in inbox.extract_if(.., |one| one.subscription == InternalId::ImportResponses)
        {
            self.forward_response(&response);
        }
        for report in inbox.extract_if(.., |one| one.subscription == InternalId::LatencyReports) {
            self.on_latency_report(&report);
        }
        if let Some(requester) = client.and_then(|slot| self.conns.requester(slot, message.account))
        {
            inbox
                .iter_mut()
                .for_each(|delivered| delivered.requester = Some(Box::new(requester.clone())));
        }
        self.notifier().note_deliveries(inbox);
    }
}

impl Connections {
    /// The identity of a client, for the internal request handlers of `account`.
    ///
    /// A client of another account is anonymous, except to the handlers of the system account.
    /// Whatever the service import discloses about an anonymous client is in the request's
    /// `Nats-Request-Info`.
    pub(crate) fn requester(&self, slot: ConnSlot, account: AccountId) -> Option<Requester> {
        // A message that came over a route has no requester.
        let client = self.sessions.get(slot)?;
        if ![client.account, AccountId::SYSTEM].contains(&account) {
            return Some(Requester::default());
        }
        let metadata = client.metadata.as_ref();
        Some(Requester {
            cid: client.cid,
            user: metadata.map(|metadata| metadata.user.clone()).unwrap_or_default(),
            display_name: metadata
                .map(|metadata| metadata.display_name.clone())
                .unwrap_or_default(),
            expires_at: client.expiry.and_then(|expiry| expiry.user_at),
            permissions: client.permissions.clone(),
            details: ClientDetails {
                host: Some(client.peer.ip()),
                name: metadata.map(|metadata| metadata.name.clone()).unwrap_or_default(),
                lang: metadata.map(|metadata| metadata.lang.clone()).unwrap_or_default(),
                ver: metadata.map(|metadata| metadata.version.clone()).unwrap_or_default(),
            },
        })
    }
}
