//! What the import of nats-server's store must change for MQTT.

const SESSIONS: &str = "$MQTT_sess";

/// The subjects to give an imported stream, or `None` if it keeps the subjects that it has.
///
/// nats-server puts its JetStream domain into the subject of the session stream. Ringmesh's session
/// stream takes all of `$MQTT.sess.>`.
#[must_use]
pub fn subjects_of(stream: &str) -> Option<Vec<String>> {
    (stream == SESSIONS).then(|| vec!["$MQTT.sess.>".into()])
}
