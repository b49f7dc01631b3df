//! An MQTT 3.1.1 client that renders received packets as text, for assertions.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::{Broker, Listener};

/// An MQTT connection.
pub struct Client<S = TcpStream> {
    pub stream: S,
}

/// The options of a CONNECT.
#[derive(Clone, Copy)]
pub struct Options<'a> {
    pub id: &'a str,
    pub keeps_session: bool,
    pub keep_alive: u16,
    pub login: Option<(&'a str, &'a str)>,
    /// Topic, payload, QoS and retain flag.
    pub will: Option<(&'a str, &'a str, u8, bool)>,
}

impl<'a> Options<'a> {
    pub fn new(id: &'a str) -> Self {
        Self { id, keeps_session: false, keep_alive: 0, login: None, will: None }
    }

    pub fn persistent(id: &'a str) -> Self {
        Self { keeps_session: true, ..Self::new(id) }
    }

    pub fn packet(&self) -> Vec<u8> {
        let mut flags = if self.keeps_session { 0 } else { 2 };
        let mut rest = text(self.id);
        if let Some((topic, payload, qos, is_retained)) = self.will {
            flags |= 4 | qos << 3 | u8::from(is_retained) << 5;
            rest.extend([text(topic), text(payload)].concat());
        }
        if let Some((user, password)) = self.login {
            flags |= 0xc0;
            rest.extend([text(user), text(password)].concat());
        }
        let keep_alive = self.keep_alive.to_be_bytes();
        packet(0x10, &[&text("MQTT"), &[4, flags][..], &keep_alive, &rest].concat())
    }
}

/// Encodes a length-prefixed string.
pub fn text(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat()
}

pub fn packet(head: u8, contents: &[u8]) -> Vec<u8> {
    let (mut packet, mut len) = (vec![head], contents.len());
    loop {
        let byte = u8::try_from(len % 128).unwrap();
        len /= 128;
        packet.push(if len > 0 { byte | 128 } else { byte });
        if len == 0 {
            return [packet, contents.to_vec()].concat();
        }
    }
}

/// Connects to the MQTT listener.
pub fn dial(broker: &Broker) -> TcpStream {
    broker.dial(Listener::Mqtt)
}

impl Client {
    #[track_caller]
    pub fn connect(broker: &Broker, options: &Options<'_>) -> Self {
        let mut client = Self { stream: dial(broker) };
        client.send(&options.packet());
        let connack = client.receive();
        assert!(connack.starts_with("CONNACK") && connack.ends_with(" 0"), "{connack}");
        client
    }

    /// Like [`Self::connect`]; also returns the session-present flag.
    #[track_caller]
    pub fn resume(broker: &Broker, options: &Options<'_>) -> (Self, bool) {
        let mut client = Self { stream: dial(broker) };
        client.send(&options.packet());
        let connack = client.receive();
        assert!(connack.ends_with(" 0"), "{connack}");
        (client, connack == "CONNACK 1 0")
    }
}

impl<S: Read + Write> Client<S> {
    #[track_caller]
    pub fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).unwrap();
    }

    /// The next packet as text; `END` if the connection is closed.
    #[track_caller]
    pub fn receive(&mut self) -> String {
        let mut head = [0];
        if !matches!(self.stream.read(&mut head), Ok(1)) {
            return "END".to_owned();
        }
        let (mut len, mut shift) = (0, 0);
        loop {
            let mut byte = [0];
            self.stream.read_exact(&mut byte).unwrap();
            len |= usize::from(byte[0] & 127) << shift;
            shift += 7;
            if byte[0] < 128 {
                break;
            }
        }
        let mut contents = vec![0; len];
        self.stream.read_exact(&mut contents).unwrap();
        describe(head[0], &contents)
    }

    #[track_caller]
    pub fn expect(&mut self, expected: &str) {
        assert_eq!(self.receive(), expected);
    }

    /// Sends DISCONNECT and drains the connection.
    pub fn disconnect(&mut self) {
        self.send(&[0xe0, 0]);
        while self.receive() != "END" {}
    }

    /// Asserts by a PINGREQ round trip that no packet is pending.
    #[track_caller]
    pub fn expect_nothing(&mut self) {
        self.send(&[0xc0, 0]);
        self.expect("PINGRESP");
    }

    /// Subscribes and asserts that `qos` is granted.
    #[track_caller]
    pub fn subscribe(&mut self, filter: &str, qos: u8) {
        self.send(&packet(0x82, &[&[0, 9][..], &text(filter), &[qos]].concat()));
        self.expect(&format!("SUBACK 9 [{qos}]"));
    }

    #[track_caller]
    pub fn unsubscribe(&mut self, filter: &str) {
        self.send(&packet(0xa2, &[&[0, 8][..], &text(filter)].concat()));
        self.expect("UNSUBACK 8");
    }

    /// Publishes without waiting for an acknowledgement.
    pub fn publish(&mut self, topic: &str, payload: &str, (qos, id): (u8, u8)) {
        self.publish_with(qos << 1, topic, payload, id);
    }

    /// Publishes with these flags.
    pub fn publish_with(&mut self, flags: u8, topic: &str, payload: &str, id: u8) {
        let id = if flags & 6 == 0 { &[][..] } else { &[0, id] };
        self.send(&packet(0x30 | flags, &[&text(topic), id, payload.as_bytes()].concat()));
    }

    /// Sends PUBACK (0x40), PUBREC (0x50), PUBREL (0x62) or PUBCOMP (0x70).
    pub fn acknowledge(&mut self, head: u8, id: u8) {
        self.send(&[head, 2, 0, id]);
    }
}

fn describe(head: u8, contents: &[u8]) -> String {
    let id = |at: usize| u16::from_be_bytes([contents[at], contents[at + 1]]);
    match head {
        0x20 => format!("CONNACK {} {}", contents[0], contents[1]),
        0x30..=0x3f => {
            let topic = 2 + usize::from(id(0));
            let qos = head >> 1 & 3;
            let (id, payload) = if qos == 0 { (0, topic) } else { (id(topic), topic + 2) };
            let name = String::from_utf8_lossy(&contents[2..topic]);
            let payload = String::from_utf8_lossy(&contents[payload..]);
            let again = if head & 8 > 0 { " again" } else { "" };
            let retained = if head & 1 > 0 { " retained" } else { "" };
            format!("PUBLISH {name} {payload} qos {qos} id {id}{again}{retained}")
        }
        0x40 => format!("PUBACK {}", id(0)),
        0x50 => format!("PUBREC {}", id(0)),
        0x62 => format!("PUBREL {}", id(0)),
        0x70 => format!("PUBCOMP {}", id(0)),
        0x90 => format!("SUBACK {} {:?}", id(0), &contents[2..]),
        0xb0 => format!("UNSUBACK {}", id(0)),
        0xd0 => "PINGRESP".to_owned(),
        head => format!("{head:#04x} {contents:?}"),
    }
}
