//! The MQTT records that nats-server stores differently from Ringmesh, for the import of its store.

use data_encoding::BASE64;
use serde::Deserialize;

use crate::encode::single_line;

const SESSIONS: &str = "$MQTT_sess";
const RETAINED: &str = "$MQTT_rmsgs";

/// A retained message of nats-server 2.10. Later versions store these fields as headers.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Retained {
    origin: String,
    topic: String,
    /// The payload, in base64.
    msg: String,
    flags: u8,
    source: String,
}

/// The subjects to give an imported stream, or `None` if it keeps the subjects that it has.
///
/// nats-server puts its JetStream domain into the subject of the session stream. Ringmesh's session
/// stream takes all of `$MQTT.sess.>`.
#[must_use]
pub fn subjects_of(stream: &str) -> Option<Vec<String>> {
    (stream == SESSIONS).then(|| vec!["$MQTT.sess.>".into()])
}

/// The new header length and body for a message in an imported stream, if it needs converting. Both
/// the old and the new body end with CR LF.
#[must_use]
pub fn convert_message(stream: &str, header_len: u32, body: &[u8]) -> Option<(u32, Vec<u8>)> {
    if stream == RETAINED && header_len == 0 { convert_retained(body) } else { None }
}

/// Converts a retained message from the JSON of nats-server 2.10 to headers and a payload. Returns
/// the length of the headers and the whole body, or `None` if the JSON is invalid.
fn convert_retained(json: &[u8]) -> Option<(u32, Vec<u8>)> {
    let Retained { origin, topic, msg, flags, source } = serde_json::from_slice(json).ok()?;
    let flags = format!("{flags:x}");
    let mut body = b"NATS/1.0\r\n".to_vec();
    let fields = [("Topic", topic), ("Flags", flags), ("Origin", origin), ("Source", source)];
    for (name, value) in fields.iter().filter(|(_, value)| !value.is_empty()) {
        single_line(&mut body, format!("Nmqtt-R{name}:{value}").as_bytes());
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(b"\r\n");
    let header_len = u32::try_from(body.len()).ok()?;
    body.extend(BASE64.decode(msg.as_bytes()).ok()?);
    body.extend_from_slice(b"\r\n");
    Some((header_len, body))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retained_message_of_version_2_10_gets_headers() {
        let json = br#"{"origin":"n","subject":"a.b","topic":"a/b","msg":"aGk=","flags":3}"#;
        let headers = "NATS/1.0\r\nNmqtt-RTopic:a/b\r\nNmqtt-RFlags:3\r\nNmqtt-ROrigin:n\r\n\r\n";
        let (header_len, body) = convert_retained(json).unwrap();
        assert_eq!(body.split_at(header_len as usize), (headers.as_bytes(), &b"hi\r\n"[..]));
    }
}
