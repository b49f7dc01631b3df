//! MQTT 3.1.1 clients.

mod options;
mod session;

pub use options::MqttRules;
pub use session::{Arrival, Awaited, Mqtt, Retained, Then, Will};
