//! Runs one step of a leaf node state machine, and applies its actions.

use ringmesh_base::ids::{ConnId, ConnSlot};
use ringmesh_base::subject::Name;
use ringmesh_conn::leaf::{Action, Extended, Leafs, Severity, View};
use ringmesh_conn::{Disconnect, Session, Timer};
use ringmesh_routing::outbound::{LeafLink, LinkKind};

use super::interest::register;
use super::{compress, lift_decompression_limit, start_tls};
use crate::{Engine, ShardEvent};

/// Calls `step` unless the connection has closed, and applies the actions that it pushes, even if
/// it fails. On an error, the caller must close the connection.
pub(super) fn run(
    engine: &mut Engine,
    slot: ConnSlot,
    step: impl FnOnce(&mut Leafs, &mut Session, &View<'_>, &mut Vec<Action>) -> Result<(), Disconnect>,
) -> Result<(), Disconnect> {
    let Some(session) = engine.sessions.get_mut(slot) else { return Ok(()) };
    let conn = ConnId { shard: engine.mail.shard, token: engine.links.token(slot) };
    let status = engine.leafs.extension_status;
    let view =
        View::new(&engine.options, &engine.shared.leafs, status, conn, session.account, engine.now);
    let mut actions = Vec::new();
    let outcome = step(&mut engine.leafs, session, &view, &mut actions);
    for action in actions {
        apply(engine, slot, action)?;
    }
    outcome
}

/// Like [`run`], and closes the connection on an error.
pub(super) fn run_or_close(
    engine: &mut Engine,
    slot: ConnSlot,
    step: impl FnOnce(&mut Leafs, &mut Session, &View<'_>, &mut Vec<Action>) -> Result<(), Disconnect>,
) {
    if let Err(end) = run(engine, slot, step) {
        engine.close(slot, end);
    }
}

fn apply(engine: &mut Engine, slot: ConnSlot, action: Action) -> Result<(), Disconnect> {
    // An earlier action may have closed the connection.
    let Some(session) = engine.sessions.get_mut(slot) else { return Ok(()) };
    let token = engine.links.token(slot);
    match action {
        Action::Send(bytes) => engine.send(slot, |out| out.extend_from_slice(&bytes)),
        Action::Log(severity, text) => log(engine, slot, severity, &text),
        Action::SetTimer(at) => engine.timers.schedule(at, token, Timer::Login),
        Action::StartTls(tls) => start_tls(engine, slot, &tls)?,
        Action::RequestUpgrade(handshake, key) => engine.request_upgrade(slot, &handshake, &key),
        Action::PauseInput => engine.await_turn(slot),
        Action::SealOutput => {
            if let Some((link, pool)) = engine.links.with_pool(slot) {
                link.seal_before_upgrade(pool);
            }
        }
        Action::Compress(compression) => {
            // The handshake so far is the only estimate of the round-trip time.
            let rtt = engine.now - session.start;
            compress(engine, slot, &compression, rtt);
        }
        Action::Pong => engine.on_ping(slot),
        Action::SetHeaders(headers) => {
            if let Some(link) = engine.links.at_mut(slot) {
                link.headers = headers;
            }
        }
        Action::Authenticate(connect) => engine.authenticate(slot, *connect)?,
        Action::OpenSession(identity) => {
            session.pings.first_scheduled = true;
            engine.open_session(slot, *identity);
            engine.schedule_first_ping(token, engine.options.ping_interval);
        }
        Action::Evict(earlier) => engine.evict(earlier),
        Action::Join { origin, link } => join(engine, slot, origin.as_deref(), link),
        Action::Advertise => register(engine, slot),
        Action::Extend(extended) => {
            if let Some(link) = engine.links.at_mut(slot).and_then(|link| link.kind.leaf_mut()) {
                match extended {
                    Extended::Replication(prefix) => link.replication = Some(prefix),
                    Extended::Api { denied } => link.denied = denied,
                }
                engine.leafs.advertiser.start_sync(token);
            }
        }
        Action::NotifyJetStream => engine.jetstream_host.on_hub_accepted(),
        Action::Report(index, event) => engine.emit(ShardEvent::Hub { index, event }),
        Action::PublishConnectEvent => engine.note_leaf_connected(slot),
    }
    Ok(())
}

fn join(engine: &mut Engine, slot: ConnSlot, origin: Option<&Name>, mut rules: Box<LeafLink>) {
    let Some(session) = engine.sessions.get_mut(slot) else { return };
    let leaf = session.state.init_leaf();
    leaf.cluster = engine.router.origins.acquire(origin);
    leaf.has_joined = true;
    rules.cluster = leaf.cluster;
    rules.cluster_name = engine.router.origins.cluster_name(leaf.cluster);
    if let Some(link) = engine.links.at_mut(slot) {
        link.kind = LinkKind::Leaf(rules);
    }
    lift_decompression_limit(engine, slot);
}

fn log(engine: &Engine, slot: ConnSlot, severity: Severity, text: &str) {
    match severity {
        Severity::Debug => engine.log_debug(slot, text),
        Severity::Info => engine.log_notice(slot, text),
        Severity::Warning => {
            if let Some(session) = engine.sessions.get(slot) {
                tracing::warn!("{} - {text}", engine.label(session));
            }
        }
        Severity::Error => engine.log_error(slot, text),
    }
}
