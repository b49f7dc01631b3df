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

use crate::drivers::{Closer, MqttDriver, Pipeline};
use crate::owners::{Connections, Context};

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

impl MqttDriver<'_> {
    pub(crate) fn read_packet(&mut self, _: ConnSlot, _: &[u8]) -> Result<usize, Disconnect> {
        Err(CloseReason::ProtocolViolation.into())
    }

    pub(crate) fn on_authenticated(&mut self, _: ConnSlot) -> Result<(), Disconnect> {
        Ok(())
    }

    pub(crate) fn close_clients(&mut self, _: Option<usize>) -> bool {
        true
    }

    pub(crate) fn on_barrier_done(&mut self, _: ConnSlot) {}
    pub(crate) fn on_timer(&mut self, _: Token, _: Timer) {}
    pub(crate) fn replace_session(&mut self, _: ConnSlot) {}
    pub(crate) fn finish_disconnects(&mut self) {}
    pub(crate) fn process_responses(&mut self) {}
}

pub(crate) fn missing(_: &Context, _: &Session, _: &[u8]) -> usize {
    0
}

pub(crate) fn reject_connect(_: &mut Connections, _: ConnSlot, _: ErrorText) {}
pub(crate) fn detach_session(_: &mut Closer<'_>, _: ConnSlot) {}
pub(crate) fn on_torn_down(_: &mut Closer<'_>, _: ConnSlot) {}
pub(crate) fn on_undelivered(_: &mut Pipeline<'_>, _: &Message<'_>) {}
pub(crate) fn store_imported(_: &mut Pipeline<'_>, _: &Message<'_>) {}
