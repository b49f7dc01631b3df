//! The `mqtt {}` block.

use std::time::Duration;

use super::authorization::listener::{ListenerAuth, ListenerAuthSettings};
use super::default_js_domain::is_domain;
use super::feature::Feature;
use super::keys::{ConfigReader, decode, field_warning};
use super::listen_address::ListenAddress;
use super::options::Options;
use super::syntax::tree::{ConfigError, Node, Position, Value};
use super::tls::{Side, TlsOptions};

/// Options of the MQTT listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MqttOptions {
    /// `host`, or the host of `listen`.
    pub host: String,
    /// `port`, or the port of `listen`; 0 picks an ephemeral port.
    pub port: u16,
    /// `tls`.
    pub tls: Option<TlsOptions>,
    /// `authorization` and `no_auth_user` overrides.
    pub auth: ListenerAuth,
    /// `ack_wait`: the redelivery timeout.
    pub ack_wait: Duration,
    /// `max_ack_pending`: maximum unacknowledged messages per subscription.
    pub max_ack_pending: u16,
    /// `js_api_timeout`: the timeout of JetStream API requests.
    pub api_timeout: Duration,
    /// `js_domain`: the JetStream domain of the streams; empty for the local one.
    pub js_domain: String,
    /// `stream_replicas`; `None` is the cluster size, at most three.
    pub stream_replicas: Option<u8>,
    /// `consumer_memory_storage`.
    pub keeps_consumers_in_memory: bool,
    /// `consumer_inactive_threshold`: when the consumers of disconnected clients expire.
    pub consumer_inactive_threshold: Duration,
    /// `reject_qos2_publish`.
    pub rejects_qos2: bool,
    /// `downgrade_qos2_subscribe`.
    pub downgrades_qos2: bool,
}

/// The defaults of the durations and of `max_ack_pending`.
const ACK_WAIT: Duration = Duration::from_secs(30);
const API_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_ACK_PENDING: u16 = 1024;

/// Unvalidated MQTT settings.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct MqttSettings {
    address: ListenAddress,
    tls: Option<TlsOptions>,
    auth: ListenerAuthSettings,
    ack_wait: Option<i64>,
    max_ack_pending: Option<u16>,
    api_timeout: Option<i64>,
    js_domain: String,
    stream_replicas: Option<i64>,
    keeps_consumers_in_memory: bool,
    consumer_inactive_threshold: Option<i64>,
    rejects_qos2: bool,
    downgrades_qos2: bool,
    /// The block's position, for errors.
    position: Option<Position>,
}

impl ConfigReader {
    /// Reads the block into the settings.
    pub(super) fn mqtt(&mut self, node: &Node) {
        if !matches!(node.value, Value::Map(_)) {
            return self.errors.push(node.wrong_kind("Expected mqtt to be a map"));
        }
        let position = Some(node.position.clone());
        let mut settings = MqttSettings { position, ..MqttSettings::default() };
        for (key, value) in node.entries() {
            self.mqtt_key(&mut settings, key, value);
        }
        if settings.address.has_port() && !Feature::Mqtt.is_built() {
            let missing = Feature::Mqtt.missing("MQTT");
            self.errors.push(node.error(format!("{missing}, or remove the `mqtt` block")));
        }
        self.settings.mqtt = Some(settings);
    }

    fn mqtt_key(&mut self, settings: &mut MqttSettings, key: &str, node: &Node) {
        let name = key.to_lowercase();
        match name.as_str() {
            "listen" | "host" | "net" | "port" => {
                self.listen_address(&mut settings.address, &name, node);
            }
            "tls" => settings.tls = self.tls(node, Side::Clients),
            "authorization" | "authentication" => {
                self.listener_auth(&mut settings.auth, "mqtt", node);
            }
            "no_auth_user" => settings.auth.no_auth_user = self.read(node),
            "ack_wait" | "ackwait" => settings.ack_wait = self.duration("ack_wait", node),
            "js_api_timeout" | "api_timeout" => {
                settings.api_timeout = self.duration("js_api_timeout", node);
            }
            "max_ack_pending" | "max_pending" | "max_inflight" => {
                let Some(number) = self.take(decode::<i64>(node)) else { return };
                settings.max_ack_pending = u16::try_from(number).ok();
                if settings.max_ack_pending.is_none() {
                    let text = format!("invalid value {number}, should in [0..65535] range");
                    self.errors.push(node.error(text));
                }
            }
            "js_domain" => settings.js_domain = self.read(node),
            "stream_replicas" => settings.stream_replicas = self.take(decode(node)),
            "consumer_replicas" => {
                let reason = "consumer replicas setting ignored in this server version";
                self.warnings.push(field_warning(node, "consumer_replicas", reason));
            }
            "consumer_memory_storage" => settings.keeps_consumers_in_memory = self.read(node),
            "consumer_inactive_threshold" | "consumer_auto_cleanup" => {
                settings.consumer_inactive_threshold =
                    self.duration("consumer_inactive_threshold", node);
            }
            "reject_qos2_publish" => settings.rejects_qos2 = self.read(node),
            "downgrade_qos2_subscribe" => settings.downgrades_qos2 = self.read(node),
            name => self.unknown(key, name, node, &[]),
        }
    }
}

impl MqttSettings {
    /// Validates and applies defaults; `None` without a port. Errors start with the block's
    /// position.
    pub(super) fn into_options(self, options: &Options) -> Result<Option<MqttOptions>, String> {
        let at = self.position.clone();
        self.validate(options).map_err(|error| ConfigError::describe(at, error))
    }

    fn validate(self, options: &Options) -> Result<Option<MqttOptions>, String> {
        let Some((host, port)) = self.address.validate(options)? else { return Ok(None) };
        let has_routes = options.has_routes();
        if !is_domain(&self.js_domain) {
            return Err("mqtt js_domain must be a single subject token".into());
        }
        let has_domain = !self.js_domain.is_empty() || !options.default_js_domain.is_empty();
        // MQTT keeps its sessions in streams, which need not be on this server. Its requests can
        // reach them over routes, in another JetStream domain, or through a subject mapping over a
        // leaf node connection in either direction.
        let has_hub = !options.leaf_remotes.is_empty() || options.leafnodes.is_some();
        if options.jetstream.is_none() && !has_routes && !has_domain && !has_hub {
            return Err("mqtt requires JetStream to be enabled if running in standalone mode: \
                        add jetstream { store_dir }"
                .into());
        }
        if options.server_name.is_none() && has_routes {
            return Err("mqtt requires server name to be explicitly set: add server_name".into());
        }
        let auth = self.auth.validate("mqtt", options)?;
        let replicas = self.stream_replicas.filter(|number| *number > 0);
        let replicas = replicas.map(u8::try_from).transpose();
        let threshold = self.consumer_inactive_threshold;
        Ok(Some(MqttOptions {
            host,
            port,
            tls: self.tls,
            auth,
            ack_wait: positive(self.ack_wait, ACK_WAIT, "ack wait")?,
            max_ack_pending: self.max_ack_pending.filter(|max| *max > 0).unwrap_or(MAX_ACK_PENDING),
            api_timeout: positive(self.api_timeout, API_TIMEOUT, "JS API timeout")?,
            js_domain: self.js_domain,
            stream_replicas: replicas.map_err(|_| "mqtt stream_replicas must be 5 at most")?,
            keeps_consumers_in_memory: self.keeps_consumers_in_memory,
            consumer_inactive_threshold: positive(threshold, Duration::ZERO, "inactive threshold")?,
            rejects_qos2: self.rejects_qos2,
            downgrades_qos2: self.downgrades_qos2,
        }))
    }
}

/// A duration, or its default where it is 0 or missing.
fn positive(nanos: Option<i64>, default: Duration, name: &str) -> Result<Duration, String> {
    match nanos.map(u64::try_from) {
        None | Some(Ok(0)) => Ok(default),
        Some(Ok(nanos)) => Ok(Duration::from_nanos(nanos)),
        Some(Err(_)) => Err(format!("{name} must be a positive value")),
    }
}
