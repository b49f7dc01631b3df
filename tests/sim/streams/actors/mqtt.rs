//! MQTT clients with persistent sessions, which follow the specification and nothing else.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use ringmesh_ring::Time;
use ringmesh_ring::sim::Peer;

use super::super::world::World;
use super::BACKOFF;
use crate::process::MQTT_PORT;

/// The streams that the servers create for MQTT.
pub const MQTT_STREAMS: [&str; 5] =
    ["$MQTT_sess", "$MQTT_msgs", "$MQTT_rmsgs", "$MQTT_qos2in", "$MQTT_out"];

const CONNACK: u8 = 2;
const PUBLISH: u8 = 3;
const PUBACK: u8 = 4;
const PUBREC: u8 = 5;
const PUBREL: u8 = 6;
const PUBCOMP: u8 = 7;
const SUBACK: u8 = 9;
/// The unacknowledged messages of a publisher.
const WINDOW: usize = 4;

/// One client.
pub struct Device {
    id: &'static str,
    /// The server that it connects to; `None` for any.
    pub home: Option<usize>,
    connection: Option<Connection>,
    retry_at: Option<Time>,
    has_session: bool,
    /// The filter that it subscribes to, with QoS 2, until that is confirmed.
    pub wanted: Option<&'static str>,
    /// Unacknowledged messages, in the order of their publication.
    outgoing: Vec<Outgoing>,
    /// The packet ids of the QoS 2 messages that it has received, until their PUBREL.
    unreleased: BTreeSet<u16>,
    /// The payloads that the application has received.
    pub received: Vec<String>,
}

struct Connection {
    server: usize,
    process: u64,
    peer: Peer,
    unread: Vec<u8>,
    is_accepted: bool,
}

struct Outgoing {
    id: u16,
    /// The PUBLISH packet, or the PUBREL that has followed it.
    packet: Vec<u8>,
}

impl Device {
    pub const fn new(id: &'static str, home: Option<usize>, wanted: Option<&'static str>) -> Self {
        Self {
            id,
            home,
            connection: None,
            retry_at: None,
            has_session: false,
            wanted,
            outgoing: Vec::new(),
            unreleased: BTreeSet::new(),
            received: Vec::new(),
        }
    }

    pub fn is_connected(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.is_accepted)
    }

    /// Whether it is connected, and all its packets are acknowledged.
    pub fn is_idle(&self) -> bool {
        self.is_connected() && self.outgoing.is_empty() && self.wanted.is_none()
    }

    /// Takes the lowest free packet id, so that an id is reused as early as possible.
    pub fn publish(&mut self, topic: &str, payload: &str, qos: u8, is_retained: bool) {
        let id = (1..).find(|id| self.outgoing.iter().all(|other| other.id != *id)).unwrap();
        let id_bytes = u16::to_be_bytes(id);
        let fields = [&text(topic)[..], if qos > 0 { &id_bytes } else { &[] }, payload.as_bytes()];
        let packet = packet(PUBLISH << 4 | qos << 1 | u8::from(is_retained), &fields);
        self.send(&packet);
        if qos > 0 {
            self.outgoing.push(Outgoing { id, packet });
        }
    }

    /// Loses its connection, as a device on a mobile network does.
    pub fn drop_connection(&mut self) {
        self.connection.take().inspect(|connection| connection.peer.reset());
    }

    pub fn poll(&mut self, world: &mut World) {
        let Some(connection) = &mut self.connection else { return self.connect(world) };
        let is_open = connection.peer.ended().is_none()
            && world.is_usable(connection.server, connection.process);
        connection.unread.extend(connection.peer.take());
        let mut unread = std::mem::take(&mut connection.unread);
        // All packets are short enough for a length of one byte.
        while let [first, len, ref rest @ ..] = unread[..]
            && let Some(body) = rest.get(..len.into())
        {
            tracing::info!(
                "{:.4?} {} receives {first:#x} {}",
                world.elapsed(),
                self.id,
                body.escape_ascii()
            );
            self.on_packet(first, body);
            unread.drain(..2 + usize::from(len));
        }
        match &mut self.connection {
            Some(connection) if is_open => connection.unread = unread,
            _ => {
                self.drop_connection();
                self.retry_at = Some(world.now() + BACKOFF);
            }
        }
    }

    fn connect(&mut self, world: &mut World) {
        if self.retry_at.is_some_and(|at| world.now() < at) {
            return;
        }
        let Some(server) = self.home.or_else(|| world.pick_server()) else { return };
        let machine = &world.machines[server];
        let Some(process) = machine.process.as_ref().map(|process| process.id) else { return };
        tracing::info!("{:.4?} {} connects to n{server}", world.elapsed(), self.id);
        let peer = world.sim.world().dial(SocketAddr::new(machine.ip, MQTT_PORT));
        // Version 3.1.1, with a user and a password, no clean session and no keep-alive.
        let head = [4, 0xc0, 0, 0];
        peer.send(&packet(
            0x10,
            &[&text("MQTT"), &head, &text(self.id), &text("app"), &text("app")],
        ));
        self.connection =
            Some(Connection { server, process, peer, unread: Vec::new(), is_accepted: false });
        world.coverage.count("MQTT connections");
    }

    fn send(&self, packet: &[u8]) {
        if let Some(connection) = self.connection.as_ref().filter(|open| open.is_accepted) {
            connection.peer.send(packet);
        }
    }

    fn on_packet(&mut self, first: u8, body: &[u8]) {
        let id = u16::from_be_bytes([body[0], body[1]]);
        match first >> 4 {
            CONNACK => self.on_connack(body),
            SUBACK => {
                assert_eq!(body[2], 2, "{} is refused its subscription", self.id);
                self.wanted = None;
            }
            PUBLISH => self.on_publish(first >> 1 & 3, &body[2 + usize::from(id)..]),
            PUBACK | PUBCOMP => self.outgoing.retain(|message| message.id != id),
            PUBREC => {
                let release = acknowledgement(PUBREL, id);
                self.send(&release);
                if let Some(message) = self.outgoing.iter_mut().find(|message| message.id == id) {
                    message.packet = release;
                }
            }
            PUBREL => {
                self.unreleased.remove(&id);
                self.send(&acknowledgement(PUBCOMP, id));
            }
            other => panic!("{} gets a packet of type {other}", self.id),
        }
    }

    fn on_connack(&mut self, body: &[u8]) {
        assert_eq!(body[1], 0, "{} is refused", self.id);
        assert!(body[0] == 1 || !self.has_session, "the session of {} is lost", self.id);
        self.has_session = true;
        let Some(connection) = &mut self.connection else { return };
        connection.is_accepted = true;
        for Outgoing { packet, .. } in &mut self.outgoing {
            if packet[0] >> 4 == PUBLISH {
                // The DUP flag.
                packet[0] |= 8;
            }
            connection.peer.send(packet);
        }
        self.subscribe();
    }

    pub fn subscribe(&self) {
        if let Some(filter) = self.wanted {
            self.send(&packet(0x82, &[&[0xff, 0xff], &text(filter), &[2]]));
        }
    }

    /// `rest` follows the topic.
    fn on_publish(&mut self, qos: u8, rest: &[u8]) {
        let (id, payload) = rest.split_at(if qos > 0 { 2 } else { 0 });
        let id = id.try_into().map_or(0, u16::from_be_bytes);
        if qos < 2 || self.unreleased.insert(id) {
            self.received.push(String::from_utf8(payload.to_vec()).unwrap());
        }
        if qos > 0 {
            self.send(&acknowledgement(if qos == 1 { PUBACK } else { PUBREC }, id));
        }
    }
}

/// A publisher and a subscriber. Every message must arrive, and one with QoS 2 only once.
pub struct Exchange {
    pub publisher: Device,
    pub subscriber: Device,
    /// The QoS of each message, whose payload is its index, and whether it has arrived.
    messages: Vec<(u8, bool)>,
}

impl Exchange {
    pub const fn new() -> Self {
        Self {
            publisher: Device::new("publisher", None, None),
            subscriber: Device::new("subscriber", None, Some("t/+")),
            messages: Vec::new(),
        }
    }

    pub fn publish(&mut self, qos: u8) {
        self.publisher.publish("t/a", &self.messages.len().to_string(), qos, false);
        self.messages.push((qos, false));
    }

    pub fn act(&mut self, world: &mut World) {
        match world.rng.below(20) {
            0 => self.publisher.drop_connection(),
            1 => self.subscriber.drop_connection(),
            _ if self.subscriber.wanted.is_some() || self.publisher.outgoing.len() == WINDOW => {}
            2..6 => self.publish(1),
            6..14 => self.publish(2),
            _ => {}
        }
    }

    pub fn poll(&mut self, world: &mut World) {
        self.publisher.poll(world);
        self.subscriber.poll(world);
        for payload in self.subscriber.received.drain(..) {
            let (qos, has_arrived) = &mut self.messages[payload.parse::<usize>().unwrap()];
            assert!(!*has_arrived || *qos == 1, "QoS 2 message {payload} arrives twice");
            *has_arrived = true;
            world.coverage.count("MQTT messages");
        }
    }

    pub fn caught_up(&self) -> Result<(), String> {
        if let Some(missing) = self.messages.iter().position(|(_, has_arrived)| !has_arrived) {
            return Err(format!("MQTT message {missing} does not arrive"));
        }
        let busy = [&self.publisher, &self.subscriber].into_iter().find(|device| !device.is_idle());
        busy.map_or(Ok(()), |device| Err(format!("the MQTT {} waits", device.id)))
    }
}

fn text(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat()
}

fn packet(first: u8, fields: &[&[u8]]) -> Vec<u8> {
    let body = fields.concat();
    [vec![first, u8::try_from(body.len()).unwrap()], body].concat()
}

fn acknowledgement(kind: u8, id: u16) -> Vec<u8> {
    packet(kind << 4 | if kind == PUBREL { 2 } else { 0 }, &[&id.to_be_bytes()])
}
