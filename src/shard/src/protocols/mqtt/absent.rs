//! The MQTT driver of a build without the `mqtt` feature.
//!
//! The configuration cannot open an MQTT listener, so no connection has a session. Only WebSocket
//! clients can name the protocol, and the upgrade refuses them as on any server without MQTT.

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::mqtt::Timer;
use ringmesh_conn::{Disconnect, Session};
use ringmesh_ring::{Time, Token};
use ringmesh_routing::router::{Delivered, Message};

use crate::Engine;

#[derive(Debug, Default)]
pub(crate) struct Registry;

pub(crate) struct MqttState;

impl MqttState {
    pub(crate) fn new(_replicas: u8, _server_name: &str) -> Self {
        Self
    }

    pub(crate) fn take_responses(&mut self, _: &mut Vec<Delivered>) {}

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        None
    }

    pub(crate) fn is_idle(&self) -> bool {
        true
    }
}

pub(crate) fn read_packet(_: &mut Engine, _: ConnSlot, _: &[u8]) -> Result<usize, Disconnect> {
    Err(CloseReason::ProtocolViolation.into())
}

pub(crate) fn missing(_: &Engine, _: &Session, _: &[u8]) -> usize {
    0
}

pub(crate) fn establish_session(_: &mut Engine, _: ConnSlot) {}
pub(crate) fn reject_connect(_: &mut Engine, _: ConnSlot, _: ErrorText) {}
pub(crate) fn on_barrier_done(_: &mut Engine, _: ConnSlot) {}
pub(crate) fn on_timer(_: &mut Engine, _: Token, _: Timer) {}
pub(crate) fn replace_session(_: &mut Engine, _: ConnSlot) {}
pub(crate) fn detach_session(_: &mut Engine, _: ConnSlot) {}
pub(crate) fn finish_disconnects(_: &mut Engine) {}
pub(crate) fn process_responses(_: &mut Engine) {}
pub(crate) fn on_undelivered(_: &mut Engine, _: &Message<'_>) {}
pub(crate) fn store_imported(_: &mut Engine, _: &Message<'_>) {}
