//! The type of an MQTT connection's session, which is all that this crate knows of it.

#[cfg(feature = "mqtt")]
pub use ringmesh_mqtt::Session as MqttSession;

/// The session of an MQTT client. A build without the `mqtt` feature has none.
#[cfg(not(feature = "mqtt"))]
#[derive(Debug)]
pub enum MqttSession {}

#[cfg(not(feature = "mqtt"))]
impl MqttSession {
    /// The client id.
    #[must_use]
    pub const fn client_id(&self) -> &str {
        match *self {}
    }
}
