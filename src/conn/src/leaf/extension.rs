//! Connections over which a leaf node extends the JetStream of its hub.
//!
//! ```text
//!  leaf ── CONNECT with a request ──▶ hub ── INFO with a verdict ──▶ leaf      accepted
//!  leaf ── INFO with a proof ───────▶ hub ── INFO with a proof ────▶ leaf      active
//! ```
//!
//! The system account's connection carries replication, and so the data of all accounts. Both ends
//! accept it only if nothing restricts it. The leaf node activates it once it is an observer, so
//! a server that has a catalog of its own sends the hub no heartbeats or Raft messages.
//!
//! The connection of any other account then carries that account's JetStream subjects. Its
//! credentials say nothing about the server, so each end proves that it knows the id of the
//! JetStream cluster, which it can have learnt only through replication. A leaf node makes its
//! request only on remotes with the addresses of the system account's: any other hub could pass on
//! the real hub's challenge, and present the proof as its own.

use auth::permissions::Rules;
use base::close::CloseReason;
use base::ids::{AccountId, ConnSlot};
use base::jetstream::{ExtensionStatus, replication_prefix};
use data_encoding::HEXLOWER;
use proto::hub_handshake::HubInfo;
use proto::leaf_handshake::{ExtensionRequest, ExtensionVerdict, MemberInfo};
use routing::router::is_jetstream_subject;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::context::LeafContext;
use super::outbound::HubEvent;
use super::permissions::denied_subjects;
use super::session::Leaf;
use crate::peer::SyncCursor;
use crate::{EngineOptions, Session};

/// The state of a connection that both ends have accepted.
#[derive(Debug, Default)]
pub(super) struct Accepted {
    /// Ties proofs to this connection, and to one account name on both ends.
    challenge: String,
    /// The last proof in each direction.
    sent: Option<String>,
    received: Option<String>,
    is_active: bool,
}

impl Accepted {
    fn new(hub_id: &str, cid: u64, account: &str) -> Box<Self> {
        Box::new(Self { challenge: format!("{hub_id} {cid} {account}"), ..Self::default() })
    }

    /// The proof that the hub or the leaf node sends; `None` without a cluster. The system account
    /// needs an empty one, because the leaf node learns the cluster's id over that connection.
    fn proof(&self, account: AccountId, cluster: Option<u64>, of_hub: bool) -> Option<String> {
        if account == AccountId::SYSTEM {
            return Some(String::new());
        }
        let digest = Sha256::new().chain_update(cluster?.to_le_bytes());
        let digest = digest.chain_update([u8::from(of_hub)]).chain_update(&self.challenge);
        Some(HEXLOWER.encode(&digest.finalize()))
    }
}

/// Whether a message has been through the service imports of the other end, which lead to the same
/// JetStream as those of this server.
pub fn is_imported_by_peer(leaf: &Leaf, account: AccountId, subject: &[u8]) -> bool {
    leaf.extension.as_ref().is_some_and(|it| it.is_active) && is_jetstream_subject(account, subject)
}

/// Decides the request of an authenticated leaf node, if it has made one.
pub(super) fn on_request(ctx: &mut impl LeafContext, slot: ConnSlot) -> Option<ExtensionVerdict> {
    let (options, session) = (ctx.options(), ctx.sessions().get(slot)?);
    let leaf = session.state.leaf()?;
    let ExtensionRequest { is_system } = leaf.connect.ringmesh_extension?;
    let verdict = decide(options, session, leaf, &leaf.connect.domain, is_system);
    if session.account == AccountId::SYSTEM && verdict != ExtensionVerdict::Accepted {
        tracing::info!("{} - JetStream is not extended: {verdict}", ctx.label(session));
    }
    if verdict == ExtensionVerdict::Accepted {
        let account = options.accounts.name(session.account);
        let accepted = Accepted::new(&options.server_id, session.cid, account);
        ctx.sessions_mut().get_mut(slot)?.state.leaf_mut()?.extension = Some(accepted);
    }
    Some(verdict)
}

/// Handles the INFO that completes the handshake with a hub. Its verdict is checked again here.
pub(super) fn on_verdict(ctx: &mut impl LeafContext, slot: ConnSlot, info: &HubInfo) {
    let Some(link) = ctx.leafs_mut().hub_mut(slot) else { return };
    let (index, acts_as_hub) = (link.hub.index, link.hub.connect.is_hub);
    let has_requested = link.hub.connect.ringmesh_extension.is_some();
    let Some(session) = ctx.sessions().get(slot) else { return };
    let Some(leaf) = session.state.leaf() else { return };
    let (options, label) = (ctx.options(), ctx.label(session));
    let is_system = session.account == AccountId::SYSTEM;
    let shares_domain = info.jetstream && info.acc_is_sys && options.own_domain() == info.domain;
    ctx.emit_hub(index, HubEvent::Bound { account: info.remote_account.clone(), shares_domain });
    if !has_requested {
        return;
    }
    let verdict = match info.ringmesh_extension.unwrap_or(ExtensionVerdict::Unsupported) {
        ExtensionVerdict::Accepted if acts_as_hub => ExtensionVerdict::Restricted,
        ExtensionVerdict::Accepted => decide(options, session, leaf, &info.domain, info.acc_is_sys),
        refusal => refusal,
    };
    let is_accepted = verdict == ExtensionVerdict::Accepted;
    if is_system && !is_accepted {
        tracing::warn!("{label} - JetStream is not extended: {verdict}");
    }
    let account = options.accounts.name(session.account);
    let accepted = is_accepted.then(|| Accepted::new(&info.server_id, info.client_id, account));
    if is_system && is_accepted {
        ctx.on_hub_accepted();
    }
    if let Some(leaf) = ctx.sessions_mut().get_mut(slot).and_then(|it| it.state.leaf_mut()) {
        leaf.extension = accepted;
    }
    reconcile(ctx, slot);
}

/// The conditions that each end checks, given the domain and the account of the other.
fn decide(
    options: &EngineOptions,
    session: &Session,
    leaf: &Leaf,
    domain: &str,
    is_system: bool,
) -> ExtensionVerdict {
    let Some(jetstream) = &options.jetstream else { return ExtensionVerdict::NoJetStream };
    let is_restricted =
        session.permissions.as_ref().is_some_and(|it| *it.rules() != Rules::default())
            || !leaf.connect.deny_pub.is_empty()
            || leaf.connect.isolate;
    if jetstream.domain != domain {
        ExtensionVerdict::OtherDomain
    } else if !jetstream.is_replicated {
        ExtensionVerdict::Standalone
    } else if is_system != (session.account == AccountId::SYSTEM) {
        ExtensionVerdict::OtherAccount
    } else if leaf.connect.is_hub || (is_system && is_restricted) {
        ExtensionVerdict::Restricted
    } else {
        ExtensionVerdict::Accepted
    }
}

/// Handles the other end's proof. It is ignored unless the connection was accepted.
pub(super) fn on_proof(ctx: &mut impl LeafContext, slot: ConnSlot, proof: String) {
    let leaf = ctx.sessions_mut().get_mut(slot).and_then(|it| it.state.leaf_mut());
    if let Some(accepted) = leaf.and_then(|leaf| leaf.extension.as_mut()) {
        accepted.received = Some(proof);
        reconcile(ctx, slot);
    }
}

/// Applies the current state of this server's JetStream to the connections of this shard.
pub fn set_extension_status(ctx: &mut impl LeafContext, status: ExtensionStatus) {
    if std::mem::replace(&mut ctx.leafs_mut().extension_status, status) != status {
        for slot in ctx.leafs().joined.clone() {
            reconcile(ctx, slot);
        }
    }
}

/// Sends the proof that is due, and activates the connection once the other end's is valid. If that
/// ceases to be valid, the connection is closed, which withdraws its interest.
fn reconcile(ctx: &mut impl LeafContext, slot: ConnSlot) {
    let ExtensionStatus { is_observer, cluster } = ctx.leafs().extension_status;
    let is_hub = !ctx.leafs().is_outbound(slot);
    let Some(session) = ctx.sessions_mut().get_mut(slot) else { return };
    let account = session.account;
    let accepted = session.state.leaf_mut().and_then(|leaf| leaf.extension.as_mut());
    let Some(accepted) = accepted.filter(|_| is_hub || is_observer) else { return };
    let expected = accepted.proof(account, cluster, !is_hub);
    let is_valid = (expected.zip(accepted.received.as_ref()))
        .is_some_and(|(expected, received)| expected.as_bytes().ct_eq(received.as_bytes()).into());
    let was_active = std::mem::replace(&mut accepted.is_active, is_valid);
    if was_active && !is_valid {
        return ctx.close(slot, CloseReason::ClientClosed.into());
    }
    let own = accepted.proof(account, cluster, is_hub).filter(|_| is_valid || !is_hub);
    if let Some(proof) = own.filter(|own| accepted.sent.as_ref() != Some(own)) {
        accepted.sent = Some(proof.clone());
        ctx.send(slot, |out| MemberInfo { ringmesh_member: &proof }.encode(out));
    }
    if is_valid && !was_active {
        activate(ctx, slot, account);
    }
}

/// Lets JetStream's subjects cross, and sends the interest that was withheld.
fn activate(ctx: &mut impl LeafContext, slot: ConnSlot, account: AccountId) {
    let parts = ctx.parts();
    let leaf = parts.sessions.get_mut(slot).and_then(|it| it.state.leaf_mut());
    let link = parts.links.at_mut(slot).and_then(|link| link.kind.leaf_mut());
    let (Some(leaf), Some(link)) = (leaf, link) else { return };
    if account == AccountId::SYSTEM {
        let domain = parts.options.own_domain().to_owned();
        leaf.replication = Some(format!("{}.", replication_prefix(&domain)).into());
        link.replication.clone_from(&leaf.replication);
        ctx.log_notice(slot, &format!("Extending JetStream domain {domain:?}"));
    } else {
        (leaf.shares_jetstream_api, leaf.has_local_mqtt_sessions) = (true, false);
        link.denied = denied_subjects(leaf, parts.options, account);
    }
    let token = ctx.links().token(slot);
    ctx.leafs_mut().syncs.push_back(SyncCursor::new(token));
}
