//! Tests of the leaf node state machines. [`Endpoint`] stands in for the shard.

mod handshake;
mod interest;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringmesh_auth::Identity;
use ringmesh_auth::permissions::{Lists, Permissions, Rules};
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnId, ConnSlot, ShardId};
use ringmesh_base::jetstream::ExtensionStatus;
use ringmesh_proto::hub_handshake::HubConnect;
use ringmesh_proto::leaf_handshake::{LeafInfo, Version};
use ringmesh_proto::route::{RouteOp, Step, next_of_leaf};
use ringmesh_ring::{Time, Token};
use ringmesh_routing::outbound::LeafLink;
use ringmesh_transport::{Compression, Mode};

use super::view::{JetStreamMode, Listener, LocalAccount};
use super::*;
use crate::peer::OutboundTls;
use crate::{ConnectionKind, Disconnect, Session};

const ACCOUNT: AccountId = AccountId(2);
const TLS_TIMEOUT: Duration = Duration::from_secs(3);

/// The configuration and shared state from which a [`View`] is made.
struct Server {
    name: &'static str,
    cluster: &'static str,
    account: AccountId,
    leafs_max: Option<u32>,
    permissions: Option<Arc<Permissions>>,
    compression: Compression,
    min_version: Option<Version>,
    jetstream: JetStreamMode,
    domain: &'static str,
    status: ExtensionStatus,
    info: LeafInfo,
    registry: Arc<Mutex<Registry>>,
}

impl Server {
    fn new(name: &'static str) -> Self {
        let info = LeafInfo {
            server_id: name.into(),
            server_name: name.into(),
            cluster: name.into(),
            headers: true,
            max_payload: 1024,
            ..LeafInfo::own()
        };
        Self {
            name,
            cluster: name,
            account: ACCOUNT,
            leafs_max: None,
            permissions: None,
            compression: Compression::of(Mode::Off),
            min_version: None,
            jetstream: JetStreamMode::Disabled,
            domain: "",
            status: ExtensionStatus::default(),
            info,
            registry: Arc::default(),
        }
    }

    fn view(&self, conn: ConnId) -> View<'_> {
        View {
            now: Time::ZERO,
            conn,
            server_id: self.name,
            server_name: self.name,
            cluster_name: self.cluster,
            headers: true,
            jetstream: self.jetstream,
            domain: self.domain,
            extension_status: self.status,
            listener: Some(Listener {
                are_isolated: false,
                compression: &self.compression,
                min_version: self.min_version,
                info: &self.info,
            }),
            account: LocalAccount {
                id: self.account,
                name: "A",
                leafs_max: self.leafs_max,
                shares_jetstream_api: false,
                has_local_mqtt_store: self.jetstream != JetStreamMode::Disabled,
                serves_domain: false,
            },
            registry: &self.registry,
        }
    }

    /// A remote of this server, without TLS or WebSocket.
    fn remote(&self) -> Hub {
        Hub {
            url: String::new(),
            expected: crate::peer::ExpectedServer::Any,
            index: 4,
            account: self.account,
            connect: HubConnect {
                name: self.name.into(),
                cluster: self.cluster.into(),
                headers: true,
                ..HubConnect::default()
            },
            key: None,
            is_isolated: false,
            dial_timeout: Duration::from_secs(1),
            is_proxied: false,
            first_info_timeout: Duration::from_secs(1),
            denied_exports: Vec::new(),
            tls: OutboundTls {
                connector: Err("the state machines do not use the connector".into()),
                is_required: false,
                handshake_first: false,
                timeout: TLS_TIMEOUT,
                name: String::new(),
            },
            compression: self.compression.clone(),
            websocket: None,
        }
    }
}

/// One end of a connection. It accepts all credentials, and records the other actions.
struct Endpoint {
    server: Server,
    conn: ConnId,
    leafs: Leafs,
    session: Session,
    /// Everything that this end has sent.
    sent: Vec<u8>,
    /// The number of bytes that this end has parsed.
    consumed: usize,
    /// The values of `sent.len()` and `consumed` when compression started.
    compressed_from: Option<(usize, usize)>,
    /// The actions so far, except logging. A line that was sent appears as its verb.
    steps: Vec<String>,
    link: Option<Box<LeafLink>>,
    closed: Option<CloseReason>,
}

impl Endpoint {
    fn new(server: Server, kind: ConnectionKind, slot: u32) -> Self {
        let mut session = Session::new(7, SocketAddr::from(([192, 0, 2, 1], 7422)), Time::ZERO);
        session.kind = kind;
        session.account = server.account;
        Self {
            server,
            conn: ConnId { shard: ShardId::FIRST, token: Token::new(slot, 1) },
            leafs: Leafs::default(),
            session,
            sent: Vec::new(),
            consumed: 0,
            compressed_from: None,
            steps: Vec::new(),
            link: None,
            closed: None,
        }
    }

    fn accept(server: Server, slot: u32) -> Self {
        let mut end = Self::new(server, ConnectionKind::InboundLeaf, slot);
        end.run(|_, session, view, out| {
            send_first_info(session, view, out);
            Ok(())
        });
        end
    }

    fn dial(server: Server, slot: u32, configure: impl FnOnce(&mut Hub)) -> Self {
        let mut hub = server.remote();
        configure(&mut hub);
        let mut end = Self::new(server, ConnectionKind::OutboundLeaf, slot);
        let slot = end.slot();
        end.run(|leafs, session, view, out| {
            let outbound = Outbound::start(Arc::new(hub), Default::default(), session, view, out);
            leafs.insert_outbound(slot, outbound);
            Ok(())
        });
        end
    }

    const fn slot(&self) -> ConnSlot {
        ConnSlot::of(self.conn.token)
    }

    fn run(
        &mut self,
        step: impl FnOnce(
            &mut Leafs,
            &mut Session,
            &View<'_>,
            &mut Vec<Action>,
        ) -> Result<(), Disconnect>,
    ) {
        let mut actions = Vec::new();
        let view = self.server.view(self.conn);
        let outcome = step(&mut self.leafs, &mut self.session, &view, &mut actions);
        for action in actions {
            self.apply(action);
        }
        if let Err(end) = outcome {
            self.closed = Some(end.reason);
        }
    }

    fn apply(&mut self, action: Action) {
        let slot = self.slot();
        let step = match action {
            Action::Log(..) | Action::SetHeaders(_) => return,
            Action::Send(bytes) => {
                self.sent.extend_from_slice(&bytes);
                String::from_utf8(bytes).unwrap().split(' ').next().unwrap().to_owned()
            }
            Action::PauseInput => {
                assert!(self.leafs.is_switching(slot));
                return self.run(|leafs, session, view, out| {
                    leafs.inbound(slot).on_input_paused(session, view, out);
                    Ok(())
                });
            }
            Action::Authenticate(_) => {
                self.steps.push("authenticate".into());
                let permissions = self.server.permissions.clone();
                let account = self.server.account;
                self.session.open(Identity { account, permissions, ..Identity::default() });
                return self.run(|leafs, session, view, out| {
                    leafs.inbound(slot).on_authenticated(session, view, out)
                });
            }
            Action::Compress(compression) => {
                self.compressed_from = Some((self.sent.len(), self.consumed));
                compression.mode.to_string()
            }
            Action::OpenSession(identity) => {
                self.session.open(*identity);
                "open".into()
            }
            Action::Join { origin, link } => {
                self.session.state.init_leaf().has_joined = true;
                self.link = Some(link);
                let origin = origin.as_deref().map_or(&b"hubs"[..], |name| name.as_bytes());
                format!("join({})", String::from_utf8_lossy(origin))
            }
            Action::SetTimer(at) => format!("timer({})", (at - Time::ZERO).as_secs()),
            Action::Evict(conn) => format!("evict({})", ConnSlot::of(conn.token).index()),
            Action::Extend(Extended::Replication(prefix)) => format!("replicate({prefix})"),
            Action::Extend(Extended::Api { .. }) => "share_api".into(),
            Action::StartTls(_) => "tls".into(),
            Action::RequestUpgrade(..) => "upgrade".into(),
            Action::SetPermissions(_) => "permissions".into(),
            Action::SealOutput => "seal".into(),
            Action::Pong => "PONG".into(),
            Action::Advertise => "advertise".into(),
            Action::NotifyJetStream => "notify".into(),
            Action::Report(..) => "report".into(),
            Action::PublishConnectEvent => "event".into(),
        };
        self.steps.push(step);
    }

    /// Handles complete lines, until the connection closes.
    fn feed(&mut self, bytes: impl AsRef<[u8]>) {
        let slot = self.slot();
        let mut bytes = bytes.as_ref();
        while !bytes.is_empty() && self.closed.is_none() {
            let (op, len) = match next_of_leaf(bytes) {
                Step::Op { op, line_len } => (Some(op), line_len),
                Step::Failed(_) => (None, bytes.len()),
                Step::Incomplete => panic!("incomplete line"),
            };
            self.consumed += len;
            self.run(|leafs, session, view, out| {
                leafs.on_operation(slot, op.as_ref(), session, view, out)
            });
            bytes = &bytes[len..];
        }
    }

    fn set_status(&mut self, status: ExtensionStatus) {
        self.server.status = status;
        self.run(|_, session, view, out| reconcile_extension(session, view, out));
    }

    /// The actions since the last call.
    fn take_steps(&mut self) -> String {
        std::mem::take(&mut self.steps).join(" ")
    }

    fn has_sent(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.sent).contains(text)
    }

    fn leaf(&self) -> &Leaf {
        self.session.state.leaf().unwrap()
    }

    /// Closes an outbound connection. Returns its reconnect delay in seconds, and the hub's URLs.
    fn finish(&mut self) -> (Option<u64>, Vec<String>) {
        let reason = CloseReason::ClientClosed;
        match self.leafs.on_closing(self.conn, &self.session, &self.server.registry, reason) {
            Some((4, HubEvent::Ended { reconnect_delay, advertised, .. })) => {
                let urls = advertised.map_or_else(Vec::new, |advertised| advertised.urls);
                (reconnect_delay.map(|delay| delay.as_secs()), urls)
            }
            other => panic!("unexpected event {other:?}"),
        }
    }
}

/// Passes each end's bytes to the other, until neither has more to say.
fn exchange(leaf: &mut Endpoint, hub: &mut Endpoint) {
    let has_input =
        |to: &Endpoint, from: &Endpoint| to.closed.is_none() && to.consumed < from.sent.len();
    while has_input(leaf, hub) || has_input(hub, leaf) {
        leaf.feed(&hub.sent[leaf.consumed..]);
        hub.feed(&leaf.sent[hub.consumed..]);
    }
}

fn denying(publish: &[&str], subscribe: &[&str]) -> Option<Arc<Permissions>> {
    let lists = |deny: &[&str]| Lists {
        allow: Vec::new(),
        deny: deny.iter().map(|entry| (*entry).to_owned()).collect(),
    };
    let rules = Rules { publish: lists(publish), subscribe: lists(subscribe), responses: None };
    Some(Arc::new(Permissions::new(rules)))
}
