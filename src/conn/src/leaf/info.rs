//! The INFO that is sent to inbound leaf nodes.
//!
//! A leaf node gets one INFO before its CONNECT, and a second, the *binding*, once it has
//! authenticated. The binding tells it the account to which the connection is bound, and its
//! permissions there. Each function pushes an `Action`, which the shard carries out. Nothing is
//! sent if the server has no leaf node listener.

use std::sync::Arc;

use ringmesh_auth::permissions::{Lists, Permissions, Rules};
use ringmesh_base::close::CloseReason;
use ringmesh_proto::leaf_handshake::{ExtensionVerdict, LeafInfo};
use ringmesh_proto::route_info::SubjectRules;
use ringmesh_transport::Mode;

use super::action::{Action, Severity};
use super::permissions::LOOP_SUBJECTS;
use super::view::View;
use crate::{Disconnect, Session};

/// Sends the INFO that opens the handshake, with the nonce and the compression mode.
pub fn send_first_info(session: &Session, view: &View<'_>, out: &mut Vec<Action>) {
    let Some(listener) = view.listener else { return };
    // WebSocket has its own compression.
    let mode = if session.is_websocket_leaf() { Mode::Off } else { listener.compression.mode };
    send_info(session, view, out, |info| {
        info.nonce = session.nonce.as_deref().unwrap_or_default().to_owned();
        if mode != Mode::NotSupported {
            info.compression = mode.as_str().to_owned();
        }
    });
}

/// Sends the listener's current INFO to a leaf node that has completed its handshake.
pub fn send_updated_info(session: &Session, view: &View<'_>, out: &mut Vec<Action>) {
    send_info(session, view, out, |_| {});
}

/// Sends the INFO that completes the handshake, with the leaf node's account and permissions.
///
/// `verdict` answers the leaf node's request to join this server's JetStream cluster, and is `None`
/// if it has made no such request.
pub(super) fn send_binding(
    verdict: Option<ExtensionVerdict>,
    session: &Session,
    view: &View<'_>,
    out: &mut Vec<Action>,
) {
    send_info(session, view, out, |info| {
        bind(info, session.permissions.as_deref(), session, view);
        info.ringmesh_extension = verdict;
    });
}

/// Gives an open connection new permissions, and repeats the binding with them. Closing the
/// connection instead would lose the messages on all subjects until the leaf node is back.
///
/// A nats-server is not told, and keeps to its old permissions as well until it reconnects. It
/// would replace all its deny rules, including those that keep its JetStream apart from ours.
///
/// # Errors
/// The change needs a new handshake: it decides whether the connection extends JetStream, or the
/// peer is a nats-server that acts as the hub, and so punishes what its old permissions forbid.
pub fn change_permissions(
    permissions: Option<Arc<Permissions>>,
    session: &Session,
    view: &View<'_>,
    out: &mut Vec<Action>,
) -> Result<(), Disconnect> {
    let is_unrestricted = permissions.as_ref().is_none_or(|new| *new.rules() == Rules::default());
    let needs_handshake = session.state.leaf().is_none_or(|leaf| {
        !leaf.has_joined
            || (leaf.connect.is_hub && !leaf.connect.is_ringmesh)
            || leaf.extension.is_some()
            || (leaf.connect.ringmesh_extension.is_some() && is_unrestricted)
    });
    if needs_handshake {
        return Err(CloseReason::PermissionsChanged.into());
    }
    if session.state.leaf().is_some_and(|leaf| leaf.connect.is_ringmesh) {
        send_info(session, view, out, |info| bind(info, permissions.as_deref(), session, view));
    } else {
        let text = "A nats-server makes use of added permissions only once it reconnects";
        out.push(Action::Log(Severity::Info, text.into()));
    }
    out.push(Action::SetPermissions(permissions));
    Ok(())
}

/// Makes an INFO the binding.
fn bind(
    info: &mut LeafInfo,
    permissions: Option<&Permissions>,
    session: &Session,
    view: &View<'_>,
) {
    info.connect_info = true;
    info.remote_account = view.account.name.to_owned();
    info.acc_is_sys = view.is_system();
    if let Some(permissions) = permissions {
        // Seen from the leaf node: it imports what it may subscribe to, and exports what it may
        // publish.
        info.import = subject_rules(&permissions.rules().subscribe);
        info.export = subject_rules(&permissions.rules().publish);
    }
    info.is_ringmesh = session.state.leaf().is_some_and(|leaf| leaf.connect.is_ringmesh);
    info.ringmesh_trails = session.state.leaf().is_some_and(|leaf| leaf.connect.ringmesh_trails);
}

fn send_info(
    session: &Session,
    view: &View<'_>,
    out: &mut Vec<Action>,
    complete: impl FnOnce(&mut LeafInfo),
) {
    let Some(listener) = view.listener else { return };
    let mut info = LeafInfo { client_id: session.cid, ..listener.info.clone() };
    if let Some(limit) = session.limits.payload {
        // The leaf node can then drop an oversized message instead of losing its connection.
        info.max_payload = info.max_payload.min(limit);
    }
    complete(&mut info);
    out.push(Action::send(|bytes| info.encode(bytes)));
}

fn subject_rules(lists: &Lists) -> SubjectRules {
    let Lists { mut allow, deny } = lists.clone();
    if !allow.is_empty() {
        // Leaf nodes detect loops by subscribing to `$LDS.` subjects, which an allow list must not
        // exclude.
        allow.push(LOOP_SUBJECTS.to_owned());
    }
    SubjectRules { allow, deny }
}
