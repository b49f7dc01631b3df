//! A harness that feeds events to one mesh and summarizes its actions.

use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_base::ids::{ConnId, ShardId};
use ringmesh_conn::route::RouteEvent;
use ringmesh_proto::route_info::{RouteConnect, RouteInfo};
use ringmesh_ring::{Time, Token};

use crate::{Action, Event, Mesh, MeshOptions, Registration, RouteUrl};

pub(super) const NOW: Time = Time::from_nanos(1_000_000_000_000);
pub(super) const US: &str = "NM";

/// A mesh with a manual clock.
pub(super) struct Harness {
    pub(super) mesh: Mesh,
    pub(super) now: Time,
    pub(super) conns: u32,
}

pub(super) fn options() -> MeshOptions {
    MeshOptions {
        server_id: US.to_owned(),
        server_name: "us".to_owned(),
        version: "2.15.1".to_owned(),
        cluster: Some("C".to_owned()),
        host: "10.0.0.9".to_owned(),
        port: 6222,
        pool_size: Some(3),
        accounts: ["$SYS".to_owned()].into(),
        headers: true,
        max_payload: 1 << 20,
        ..MeshOptions::default()
    }
}

pub(super) fn route(host: &str, port: u16) -> RouteUrl {
    RouteUrl { host: host.to_owned(), port, auth: None }
}

pub(super) fn connect() -> RouteConnect {
    RouteConnect {
        echo: true,
        headers: true,
        name: "NX".to_owned(),
        cluster: "C".to_owned(),
        ..RouteConnect::default()
    }
}

pub(super) fn info(id: &str) -> RouteInfo {
    RouteInfo {
        server_id: id.to_owned(),
        server_name: format!("name-{id}"),
        proto: 3,
        host: "0.0.0.0".to_owned(),
        port: 6222,
        headers: true,
        cluster: "C".to_owned(),
        compression: Some("off".to_owned()),
        route_pool_size: 3,
        ..RouteInfo::default()
    }
}

/// The INFO with which the server of `info` opens its dedicated route for `account`.
pub(super) fn dedicated(info: RouteInfo, account: &str) -> RouteInfo {
    RouteInfo { route_account: account.to_owned(), ..info }
}

/// The JSON argument of an encoded INFO or CONNECT line.
pub(super) fn json(encode: impl Fn(&mut Vec<u8>)) -> Vec<u8> {
    let mut line = Vec::new();
    encode(&mut line);
    let text = String::from_utf8(line).unwrap();
    text.split_once(' ').unwrap().1.trim().as_bytes().to_vec()
}

pub(super) fn peer(last: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, last], 40_000))
}

/// One short string per action. INFO lines show only non-default fields.
pub(super) fn summaries(actions: &[Action]) -> Vec<String> {
    actions.iter().map(summary).collect()
}

pub(super) fn summary(action: &Action) -> String {
    match action {
        Action::Resolve { host, port, .. } => format!("resolve {host}:{port}"),
        Action::Dial { address, .. } => format!("dial {address}"),
        Action::CheckPassword { .. } => "check".to_owned(),
        Action::JetStreamPeers(peers) => format!("{peers:?}"),
        Action::Gateway { name, gateway } => {
            format!("gateway {name} at {:?} of {:?}", gateway.urls, gateway.servers)
        }
        Action::Send { bytes, .. } => {
            let text = std::str::from_utf8(bytes).unwrap();
            let (verb, rest) = text.split_once(' ').unwrap();
            if verb != "INFO" {
                return verb.to_owned();
            }
            let info = RouteInfo::parse(rest.trim().as_bytes()).unwrap();
            let mut line = format!("INFO {}", info.server_id);
            if info.server_id == US
                && let Some(mode) = info.compression
            {
                line += &format!(" {mode}");
            }
            if info.route_pool_idx != 0 {
                line += &format!(" idx={}", info.route_pool_idx);
            }
            if !info.route_account.is_empty() {
                line += &format!(" acc={}", info.route_account);
            }
            if info.gossip_mode != 0 {
                line += &format!(" gossip={}", info.gossip_mode);
            }
            line
        }
        Action::Compress { mode, .. } => format!("compress {mode}"),
        Action::Register { registration, .. } => format!("register {:?}", registration.lane),
        Action::Ping { .. } => "PING".to_owned(),
        Action::Continue { .. } => "continue".to_owned(),
        Action::Close { reason, error, .. } => match error {
            Some(error) => format!("close {reason}: {error}"),
            None => format!("close {reason}"),
        },
        Action::DropAccountInterest { account, .. } => format!("forget {account}"),
        Action::SetPinnedAccounts { accounts, .. } => format!("apart {}", accounts.join(" ")),
        Action::SetSolicited { configured, .. } => format!("solicited, configured: {configured}"),
        Action::PeerPermissions { .. } => "rules".to_owned(),
        Action::ClientUrls(urls) => {
            format!("urls {}", [&urls.nats[..], &urls.websocket].concat().join(" "))
        }
        Action::ClusterName(name) => format!("name {name}"),
        Action::RemoteJoined { id, .. } => format!("joined {id}"),
        Action::RemoteLeft { id } => format!("left {id}"),
    }
}

impl Harness {
    pub(super) fn new(options: MeshOptions) -> Self {
        Self { mesh: Mesh::new(options, 1, NOW), now: NOW, conns: 0 }
    }

    pub(super) fn handle(&mut self, event: impl Into<Event>) -> Vec<Action> {
        let mut out = Vec::new();
        self.mesh.handle(self.now, event.into(), &mut out);
        out
    }

    pub(super) fn wait(&mut self, span: Duration) -> Vec<Action> {
        let mut out = Vec::new();
        let end = self.now + span;
        while let Some(at) = self.mesh.deadline().filter(|at| *at <= end) {
            self.now = at.max(self.now);
            self.mesh.expire(self.now, &mut out);
        }
        self.now = end;
        out
    }

    pub(super) fn accept(&mut self, last: u8) -> (ConnId, Vec<Action>) {
        self.conns += 1;
        let conn = ConnId { shard: ShardId(0), token: Token::new(self.conns, 0) };
        let out = self.handle(RouteEvent::Accepted { conn, rid: 1, peer: peer(last) });
        (conn, out)
    }

    pub(super) fn connect(&mut self, conn: ConnId, connect: &RouteConnect) -> Vec<Action> {
        self.handle(RouteEvent::Connect { conn, json: json(|out| connect.encode_line(out)) })
    }

    pub(super) fn info(&mut self, conn: ConnId, info: &RouteInfo) -> Vec<Action> {
        self.handle(RouteEvent::Info { conn, json: json(|out| info.encode_info_line(out)) })
    }

    /// Accepts a connection and feeds it a CONNECT.
    pub(super) fn connected(&mut self, last: u8) -> ConnId {
        let (conn, _) = self.accept(last);
        assert_eq!(summaries(&self.connect(conn, &connect())), ["continue"]);
        conn
    }

    /// Accepts a connection and completes its handshake.
    pub(super) fn joined(&mut self, last: u8, info: &RouteInfo) -> ConnId {
        let conn = self.connected(last);
        let out = summaries(&self.info(conn, info));
        assert!(out.iter().any(|summary| summary.starts_with("register")), "{out:?}");
        conn
    }

    /// Completes every dial in `actions` successfully.
    pub(super) fn dialed(&mut self, actions: &[Action]) -> Vec<(ConnId, Vec<Action>)> {
        let mut reached = Vec::new();
        for action in actions {
            if let Action::Dial { dial, address, .. } = action {
                self.conns += 1;
                let conn = ConnId { shard: ShardId(0), token: Token::new(self.conns, 0) };
                let event = RouteEvent::Dialed { dial: *dial, conn, rid: 1, peer: *address };
                reached.push((conn, self.handle(event)));
            }
        }
        reached
    }
}

pub(super) fn registration(actions: &[Action]) -> &Registration {
    let found = actions.iter().find_map(|action| match action {
        Action::Register { registration, .. } => Some(registration),
        _other => None,
    });
    found.expect("a registration")
}
