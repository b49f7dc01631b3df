//! Holds the PUBLISH packets of a persistent session until its packet ids are saved.
//!
//! The id of a QoS 2 packet must be saved before the client sees it, so that the next connection
//! can redeliver the message under the same id. Only QoS 2 packets wait for a save. QoS 1 packets
//! wait behind them, because both come from the same stream and must stay in order. A QoS 0 packet
//! waits only if a retained message is waiting: it could be a newer value for the same topic, and
//! the client would get the older, retained value last.
//!
//! For example, a QoS 2 message gets id 5, which makes version 3 of the set of ids in use. Its
//! packet waits here, and a QoS 1 packet queues behind it. When JetStream confirms that version 3
//! is stored, both packets are sent.

use std::collections::VecDeque;

use ringmesh_proto::mqtt::{PublishHead, Qos};

/// The packets that wait. Each change of the ids in use increments `version`, and `saved` is the
/// last version that has been stored.
#[derive(Debug, Default)]
pub(super) struct Held {
    version: u64,
    saved: u64,
    packets: VecDeque<Packet>,
    bytes: usize,
    /// Whether any waiting packet is a retained message.
    has_retained: bool,
}

/// An encoded PUBLISH packet.
#[derive(Debug)]
pub(super) struct Packet {
    /// The packet id, if the QoS is 2.
    pub(super) qos2_id: Option<u16>,
    pub(super) bytes: Vec<u8>,
    is_retained: bool,
    /// The version of the packet ids when it was encoded.
    version: u64,
}

impl Held {
    /// Notes that the set of ids in use has changed, and must be saved again.
    pub(super) const fn on_change(&mut self) {
        self.version += 1;
    }

    /// The current version, unless it is saved.
    pub(super) fn unsaved(&self) -> Option<u64> {
        (self.saved < self.version).then_some(self.version)
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes a packet if it must wait. Returns false if the caller may send it now.
    pub(super) fn hold(&mut self, head: &PublishHead<'_>, payload: &[u8]) -> bool {
        let must_wait = match head.qos {
            Qos::AtMostOnce => self.has_retained,
            Qos::AtLeastOnce => !self.packets.is_empty(),
            Qos::ExactlyOnce => !self.packets.is_empty() || self.unsaved().is_some(),
        };
        if !must_wait {
            return false;
        }
        let qos2_id = (head.qos == Qos::ExactlyOnce).then_some(head.id);
        let is_retained = head.is_retained;
        self.has_retained |= is_retained;
        let mut bytes = Vec::with_capacity(head.len_max() + payload.len());
        head.encode(&mut bytes);
        bytes.extend_from_slice(payload);
        self.bytes += size_of::<Packet>() + bytes.len();
        self.packets.push_back(Packet { qos2_id, bytes, is_retained, version: self.version });
        true
    }

    /// Notes that a version is saved, and takes the packets that have waited for it.
    pub(super) fn on_saved(&mut self, version: u64) -> VecDeque<Packet> {
        self.saved = version;
        let must_wait = |packet: &Packet| packet.qos2_id.is_some() && packet.version > version;
        let count = self.packets.iter().position(must_wait).unwrap_or(self.packets.len());
        let later = self.packets.split_off(count);
        self.bytes = later.iter().map(|packet| size_of::<Packet>() + packet.bytes.len()).sum();
        self.has_retained = later.iter().any(|packet| packet.is_retained);
        std::mem::replace(&mut self.packets, later)
    }
}
