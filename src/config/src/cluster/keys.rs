//! Reads the keys of the block `cluster {}` into `ClusterSettings`.
//!
//! The settings hold the values as the user wrote them. Flags may still override them, so defaults
//! and the checks between options come later, in `settings`. An invalid value does not stop the
//! reading: `take` records the error and returns `None`.

use ringmesh_base::duration;
use serde::Deserialize;

use super::PING_INTERVAL_MAX;
use super::permissions::route_permissions;
use super::route_url::{RouteUrl, RouteUrlError};
use super::settings::{ClusterSettings, check_name};
use crate::authorization::AuthScope;
use crate::keys::{ConfigReader, Listen, decode, field_warning, listen};
use crate::redact::redact;
use crate::syntax::tree::{ConfigError, Node, Value, ValueKind};
use crate::tls;

impl ConfigReader {
    /// Reads the block into the settings.
    pub(crate) fn cluster(&mut self, node: &Node) {
        if !matches!(node.value, Value::Map(_)) {
            return self.errors.push(node.wrong_kind("Expected map to define cluster"));
        }
        self.settings.cluster = ClusterSettings::default();
        self.cluster_position = Some(node.position.clone());
        for (key, value) in node.entries() {
            self.cluster_key(key, value);
        }
    }

    fn cluster_key(&mut self, key: &str, node: &Node) {
        match key.to_lowercase().as_str() {
            "name" => {
                let name = decode::<String>(node)
                    .and_then(|name| check_name(&name).map(|()| name).map_err(|e| node.error(e)));
                if let Some(name) = self.take(name) {
                    self.settings.cluster.name = Some(name);
                }
            }
            "listen" => {
                if let Some(Listen { host, port }) = self.take(listen(node)) {
                    self.settings.cluster.host = Some(host);
                    self.settings.cluster.port = Some(port);
                }
            }
            "host" | "net" => self.set_in_cluster(node, |c| &mut c.host),
            "port" => self.set_in_cluster(node, |c| &mut c.port),
            "advertise" | "cluster_advertise" => self.set_in_cluster(node, |c| &mut c.advertise),
            "no_advertise" => self.set_in_cluster(node, |c| &mut c.no_advertise),
            "routes" => self.settings.cluster.routes = self.routes(node),

            // nats-server accepts these two only inside `authorization`.
            "user" | "username" => self.set_in_cluster(node, |c| &mut c.user),
            "pass" | "password" => self.set_in_cluster(node, |c| &mut c.password),
            "authorization" => self.cluster_authorization(key, node),
            "permissions" => {
                if let Some(permissions) = route_permissions(self, node, node) {
                    // Overrides the permissions inside `authorization`, regardless of order.
                    self.settings.cluster.permissions = Some(permissions);
                }
            }
            "tls" => {
                if let Some(tls) = self.tls(node, tls::Side::Routes) {
                    self.settings.cluster.tls = Some(tls);
                }
            }

            "connect_retries" => self.set_in_cluster(node, |c| &mut c.connect_retries),
            "connect_backoff" => self.set_in_cluster(node, |c| &mut c.connect_backoff),
            "pool_size" => self.set_in_cluster(node, |c| &mut c.pool_size),
            "accounts" => {
                if let Some(names) = self.take(pinned_accounts(node)) {
                    self.settings.cluster.accounts = Some(names);
                }
            }
            "compression" => self.errors.extend(self.settings.cluster.compression.read(node).err()),
            "max_pending" => self.set_in_cluster(node, |c| &mut c.max_pending),

            "ping_interval" => {
                let nanos = self.duration("ping_interval", node);
                if nanos.is_some_and(|nanos| {
                    u128::try_from(nanos).is_ok_and(|nanos| nanos > PING_INTERVAL_MAX.as_nanos())
                }) {
                    let max = duration::show(PING_INTERVAL_MAX);
                    self.warnings.push(node.error(format!(
                        "Cluster 'ping_interval' will reset to {max} which is the max for routes"
                    )));
                }
                self.settings.cluster.ping_interval = nanos;
            }
            "ping_max" => self.set_in_cluster(node, |c| &mut c.ping_max),
            "write_deadline" => {
                self.settings.cluster.write_deadline = self.duration("write_deadline", node);
            }
            "write_timeout" => self.set_in_cluster(node, |c| &mut c.write_timeout),

            name => self.unknown(key, name, node, &[]),
        }
    }

    fn cluster_authorization(&mut self, key: &str, node: &Node) {
        let Some(block) = self.authorization_block(node, AuthScope::Routes(node)) else { return };
        let given = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.is_empty());
        let refused = if block.users.is_some() {
            Some("Cluster authorization does not allow multiple users")
        } else if given(&block.token) {
            Some("Cluster authorization does not support tokens")
        } else if block.has_callout {
            Some("Cluster authorization does not support callouts")
        } else {
            None
        };
        if let Some(text) = refused {
            self.errors.push(node.error(text));
            return;
        }
        let cluster = &mut self.settings.cluster;
        cluster.user = block.user.or_else(|| cluster.user.take());
        cluster.password = block.password.or_else(|| cluster.password.take());
        cluster.auth_timeout_seconds = block.timeout_seconds;
        if block.permissions.is_some() {
            let reason = "setting \"permissions\" within cluster authorization block is deprecated";
            self.warnings.push(field_warning(node, key, reason));
            if cluster.permissions.is_none() {
                cluster.permissions = block.permissions;
            }
        }
    }

    /// Decodes a value into the field that `slot` selects. On an error, the field is unchanged.
    fn set_in_cluster<'de, T: Deserialize<'de>>(
        &mut self,
        node: &'de Node,
        slot: impl FnOnce(&mut ClusterSettings) -> &mut Option<T>,
    ) {
        self.set(node, |settings| slot(&mut settings.cluster));
    }

    fn routes(&mut self, node: &Node) -> Option<Vec<RouteUrl>> {
        let Value::Array(entries) = &node.value else {
            self.errors.push(node.not_a(ValueKind::List));
            return None;
        };
        let mut seen: Vec<&str> = Vec::with_capacity(entries.len());
        let mut routes = Vec::with_capacity(entries.len());
        for entry in entries {
            let Value::Text(text) = &entry.value else {
                self.errors.push(entry.not_a(ValueKind::String));
                break;
            };
            if seen.contains(&text.as_str()) {
                let reason = "Duplicate route entry detected";
                self.warnings.push(field_warning(entry, &redact(text), reason));
                continue;
            }
            seen.push(text);
            match RouteUrl::parse(text) {
                Ok(route) => routes.push(route),
                Err(error @ RouteUrlError::Malformed) => {
                    self.errors.push(entry.error(error.describe_route(text)));
                }
                // Warn instead of failing, because nats-server starts with such a URL and just
                // never connects.
                Err(error) => {
                    let text = format!("route is ignored: {}", error.describe_route(text));
                    self.ignored.push(entry.warning(&text));
                }
            }
        }
        Some(routes)
    }
}

/// Parses `accounts`: one name or a list of them.
fn pinned_accounts(node: &Node) -> Result<Vec<String>, ConfigError> {
    match &node.value {
        Value::Text(name) => Ok(vec![name.clone()]),
        Value::Array(items) => items
            .iter()
            .map(|item| match &item.value {
                Value::Text(name) => Ok(name.clone()),
                _ => Err(item.wrong_kind("error parsing accounts: expected a string")),
            })
            .collect(),
        _ => Err(node.wrong_kind("error parsing accounts: expected a string or a list")),
    }
}
