//! Connections over which a leaf node extends the JetStream of its hub.
//!
//! ```text
//!  leaf ── CONNECT with a request ──▶ hub ── INFO with a verdict ──▶ leaf      accepted
//!  leaf ── INFO with a proof ───────▶ hub ── INFO with a proof ────▶ leaf      active
//! ```
//!
//! A leaf node has one connection per account, and each goes through these two steps. Only an
//! *active* connection lets JetStream's subjects cross.
//!
//! **The system account's connection** carries replication, and so the data of all accounts. Both
//! ends accept it only if no permission or deny list restricts it. The leaf node activates it only
//! once it is an observer. So a leaf node that already has a catalog of streams of its own sends
//! the hub no heartbeats or Raft messages.
//!
//! **The connection of any other account** carries that account's JetStream subjects. Its
//! credentials belong to the account, and do not show that the server is part of the JetStream
//! cluster. So each end sends a *proof*: a hash of the JetStream cluster's id and a challenge that
//! is unique to the connection. A server can have learnt that id only through replication.
//!
//! A leaf node makes the request only on remotes that have the same addresses as its system
//! account's remote. Any other hub could relay the real hub's challenge to the leaf node, and
//! present the leaf node's proof as its own.

use data_encoding::HEXLOWER;
use ringmesh_auth::permissions::{Permissions, Rules};
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::AccountId;
use ringmesh_base::jetstream::replication_prefix;
use ringmesh_proto::leaf_handshake::{
    ExtensionRequest, ExtensionVerdict, LeafConnect, LeafInfo, MemberInfo,
};
use ringmesh_routing::router::is_jetstream_subject;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::action::{Action, Extended, Severity};
use super::permissions::denied_subjects;
use super::session::Leaf;
use super::view::{JetStreamMode, View};
use crate::{Disconnect, Session};

/// The state machine of a connection that both ends have accepted.
#[derive(Debug)]
pub(super) struct Extension {
    end: End,
    phase: Phase,
    /// Ties proofs to this connection, and to one account name on both ends.
    challenge: String,
    /// The last proof that this server sent.
    sent: Option<String>,
    /// The last proof that the peer sent.
    received: Option<String>,
}

/// One end of a connection. The value is part of that end's proof, so a proof cannot be echoed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Leaf = 0,
    Hub = 1,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The peer has not sent a valid proof yet.
    Accepted,
    /// JetStream's subjects cross.
    Active,
}

impl Extension {
    fn new(end: End, hub_id: &str, cid: u64, account: &str) -> Box<Self> {
        let challenge = format!("{hub_id} {cid} {account}");
        Box::new(Self { end, phase: Phase::Accepted, challenge, sent: None, received: None })
    }

    /// The proof that `end` must send; `None` while this server knows no JetStream cluster. On the
    /// system account's connection the proof is empty, because the leaf node learns the cluster's
    /// id only over that connection.
    fn proof(&self, end: End, view: &View<'_>) -> Option<String> {
        if view.is_system() {
            return Some(String::new());
        }
        let digest = Sha256::new().chain_update(view.extension_status.cluster?.to_le_bytes());
        let digest = digest.chain_update([end as u8]).chain_update(&self.challenge);
        Some(HEXLOWER.encode(&digest.finalize()))
    }

    fn has_valid_proof(&self, view: &View<'_>) -> bool {
        let peer = if self.end == End::Hub { End::Leaf } else { End::Hub };
        let proofs = self.proof(peer, view).zip(self.received.as_ref());
        proofs.is_some_and(|(due, received)| due.as_bytes().ct_eq(received.as_bytes()).into())
    }

    /// Checks the peer's proof, and sends this server's proof if it is new and may be revealed.
    /// Returns whether the connection has just become active.
    fn advance(&mut self, view: &View<'_>, out: &mut Vec<Action>) -> Result<bool, Disconnect> {
        // The leaf node sends the first proof, and only once it is an observer of the hub's
        // metadata group.
        if self.end == End::Leaf && !view.extension_status.is_observer {
            return Ok(false);
        }
        let is_valid = self.has_valid_proof(view);
        let next = if is_valid { Phase::Active } else { Phase::Accepted };
        let was_active = std::mem::replace(&mut self.phase, next) == Phase::Active;
        if was_active && !is_valid {
            // The peer is no longer entitled to JetStream's subjects. Closing is the simplest way
            // to withdraw the interest that has been exchanged.
            return Err(CloseReason::PermissionsChanged.into());
        }
        // A hub reveals its proof only to a leaf node that has proven itself.
        if (is_valid || self.end == End::Leaf)
            && let Some(proof) = self.proof(self.end, view)
            && self.sent.as_ref() != Some(&proof)
        {
            out.push(Action::send(|bytes| MemberInfo { ringmesh_member: &proof }.encode(bytes)));
            self.sent = Some(proof);
        }
        Ok(is_valid && !was_active)
    }
}

/// Whether the other end has already applied the service imports to a JetStream request. Both ends
/// belong to one JetStream, so importing the request here too would execute it twice.
pub fn is_imported_by_peer(leaf: &Leaf, account: AccountId, subject: &[u8]) -> bool {
    leaf.extension.as_ref().is_some_and(|extension| extension.phase == Phase::Active)
        && is_jetstream_subject(account, subject)
}

/// Decides the request of an authenticated leaf node, if it has made one.
pub(super) fn on_request(
    session: &mut Session,
    view: &View<'_>,
    out: &mut Vec<Action>,
) -> Option<ExtensionVerdict> {
    let leaf = session.state.leaf_mut()?;
    let ExtensionRequest { is_system } = leaf.connect.ringmesh_extension?;
    let permissions = session.permissions.as_deref();
    let verdict = decide(&leaf.connect, permissions, &leaf.connect.domain, is_system, view);
    if verdict == ExtensionVerdict::Accepted {
        leaf.extension =
            Some(Extension::new(End::Hub, view.server_id, session.cid, view.account.name));
    } else if view.is_system() {
        out.push(Action::Log(Severity::Info, format!("JetStream is not extended: {verdict}")));
    }
    Some(verdict)
}

/// Handles a hub's verdict on this server's request. The leaf node does not rely on the hub's
/// acceptance, but checks the same conditions itself.
///
/// `acts_as_hub` is the remote's `hub: true`, which reverses the roles of the two servers. Such a
/// connection never extends JetStream.
pub(super) fn on_verdict(
    info: &LeafInfo,
    acts_as_hub: bool,
    permissions: Option<&Permissions>,
    leaf: &mut Leaf,
    view: &View<'_>,
    out: &mut Vec<Action>,
) {
    let verdict = match info.ringmesh_extension.unwrap_or(ExtensionVerdict::Unsupported) {
        ExtensionVerdict::Accepted if acts_as_hub => ExtensionVerdict::Restricted,
        ExtensionVerdict::Accepted => {
            decide(&leaf.connect, permissions, &info.domain, info.acc_is_sys, view)
        }
        refusal => refusal,
    };
    if verdict == ExtensionVerdict::Accepted {
        leaf.extension =
            Some(Extension::new(End::Leaf, &info.server_id, info.client_id, view.account.name));
        if view.is_system() {
            out.push(Action::NotifyJetStream);
        }
    } else if view.is_system() {
        out.push(Action::Log(Severity::Warning, format!("JetStream is not extended: {verdict}")));
    }
}

/// The conditions that both ends check. `domain` is the other end's JetStream domain, and
/// `is_system` says whether that end has bound the connection to its system account.
fn decide(
    connect: &LeafConnect,
    permissions: Option<&Permissions>,
    domain: &str,
    is_system: bool,
    view: &View<'_>,
) -> ExtensionVerdict {
    let is_restricted = permissions.is_some_and(|granted| *granted.rules() != Rules::default())
        || !connect.deny_pub.is_empty()
        || connect.isolate;
    if view.jetstream == JetStreamMode::Disabled {
        ExtensionVerdict::NoJetStream
    } else if view.domain != domain {
        ExtensionVerdict::OtherDomain
    } else if view.jetstream == JetStreamMode::Standalone {
        ExtensionVerdict::Standalone
    } else if is_system != view.is_system() {
        ExtensionVerdict::OtherAccount
    } else if connect.is_hub || (is_system && is_restricted) {
        ExtensionVerdict::Restricted
    } else {
        ExtensionVerdict::Accepted
    }
}

/// Handles the other end's proof. It is ignored unless the connection was accepted.
pub(super) fn on_proof(
    proof: String,
    session: &mut Session,
    view: &View<'_>,
    out: &mut Vec<Action>,
) -> Result<(), Disconnect> {
    if let Some(extension) = session.state.leaf_mut().and_then(|leaf| leaf.extension.as_mut()) {
        extension.received = Some(proof);
    }
    reconcile_extension(session, view, out)
}

/// Applies the current state of this server's JetStream to a connection: sends this server's proof
/// if necessary, and lets JetStream's subjects cross once the other end's proof is valid.
///
/// # Errors
/// The other end's proof has ceased to be valid.
pub fn reconcile_extension(
    session: &mut Session,
    view: &View<'_>,
    out: &mut Vec<Action>,
) -> Result<(), Disconnect> {
    let Some(leaf) = session.state.leaf_mut() else { return Ok(()) };
    let Some(extension) = &mut leaf.extension else { return Ok(()) };
    if !extension.advance(view, out)? {
        return Ok(());
    }
    if view.is_system() {
        let prefix: Box<str> = format!("{}.", replication_prefix(view.domain)).into();
        leaf.replication = Some(prefix.clone());
        out.push(Action::Extend(Extended::Replication(prefix)));
        let text = format!("Extending JetStream domain {:?}", view.domain);
        out.push(Action::Log(Severity::Info, text));
    } else {
        leaf.shares_jetstream_api = true;
        // Both ends now have one JetStream, and so one store of MQTT sessions. The subjects of
        // those sessions must therefore cross too.
        leaf.has_local_mqtt_sessions = false;
        out.push(Action::Extend(Extended::Api { denied: denied_subjects(leaf, view) }));
    }
    Ok(())
}
