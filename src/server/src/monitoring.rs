//! Two services that the control plane provides to the monitor.
//!
//! - It checks the bcrypt passwords of `http_users`, away from the control thread.
//! - It carries the messages with which the dashboards of a cluster ask each other for data. They
//!   travel over the routes, in the system account.

use std::net::IpAddr;
use std::rc::Rc;

use ringmesh_auth::HashJob;
use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::AccountId;
use ringmesh_base::system::Scope;
use ringmesh_proto::headers;
use ringmesh_routing::router::{Delivered, InternalId};
use ringmesh_shard::{InternalCommand, ShardCommand};
use tokio::sync::oneshot;
use tokio::task::{spawn_blocking, spawn_local};

use super::control::Control;
use super::fair_queue::FairSlots;

/// Verifies the hashed passwords of the monitoring port, one at a time on a worker thread.
///
/// The waiting IP addresses take turns, so that one address cannot keep the others out. The workers
/// that serve the logins of clients are not involved.
pub(super) struct HttpHasher(Rc<FairSlots>);

impl HttpHasher {
    pub(super) fn new() -> Self {
        Self(FairSlots::new(1))
    }

    /// Whether the password matches. Dropping the future gives up its place in the queue.
    pub(super) async fn verify(&self, address: IpAddr, job: HashJob) -> bool {
        let slot = self.0.acquire(address.into()).await;
        let (sender, verdict) = oneshot::channel();
        // The hash keeps running if the peer disconnects. A separate task holds the slot until the
        // hash is done, or a peer could start many hashes at once by disconnecting.
        spawn_local(async move {
            let started = crate::read_clocks().now;
            let is_right = spawn_blocking(move || job.is_right()).await.unwrap_or(false);
            // The peer may have disconnected.
            crate::ignore_closed(sender.send(is_right));
            if !is_right {
                // After a wrong password, pause for as long as the hash took. Someone who guesses
                // passwords then uses at most half a core.
                tokio::time::sleep(crate::read_clocks().now.since(started)).await;
            }
            drop(slot);
        });
        verdict.await.unwrap_or(false)
    }
}

impl Control {
    /// Subscribes to the questions and answers of other servers' dashboards, if there can be any.
    pub(super) fn subscribe_dashboard(&self) {
        let has_peers = self.options().has_routes() || self.options().has_replicated_jetstream();
        if has_peers && let Some(monitor) = self.monitor() {
            self.send_to_first(ShardCommand::Internal(InternalCommand::Subscribe {
                id: InternalId::Dashboard,
                account: AccountId::SYSTEM,
                subject: monitor.peer_filter().into_bytes().into(),
                queue: None,
                scope: Scope::Cluster,
            }));
        }
    }

    /// Removes the dashboard's messages from `messages`, and passes them to the monitor.
    pub(super) fn take_dashboard_messages(&self, messages: &mut Vec<Delivered>) {
        let Some(monitor) = self.monitor() else { return };
        for message in
            messages.extract_if(.., |message| message.subscription == InternalId::Dashboard)
        {
            let payload = headers::strip(&message.body, message.header_len);
            monitor.on_peer_message(&message.subject, payload);
        }
    }

    /// Publishes in the system account, which routes carry even if no user can log in to it.
    pub(super) fn publish_to_peer(&self, subject: String, reply: Option<String>, payload: String) {
        let mut body = payload.into_bytes();
        body.extend_from_slice(b"\r\n");
        self.send_to_first(ShardCommand::Internal(InternalCommand::Publish {
            principal: Principal::Server,
            account: AccountId::SYSTEM,
            subject: subject.into_bytes(),
            reply: reply.map(String::into_bytes),
            header_len: 0,
            body,
        }));
    }
}
