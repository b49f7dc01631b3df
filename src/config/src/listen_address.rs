//! The listen address of the WebSocket, MQTT, leaf node and gateway blocks.
//!
//! As in nats-server, a port that is unset or 0 disables the listener, and -1 selects any free
//! port. The validated address has port 0 for the latter.

use super::keys::{ConfigReader, Listen, decode, listen};
use super::options::Options;
use super::settings::optional_port;
use super::syntax::tree::Node;

/// Unvalidated `listen`, `host` and `port`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ListenAddress {
    host: Option<String>,
    port: Option<i64>,
}

impl ConfigReader {
    /// Reads the key `name`: `port`, `listen` (a port or `host:port`), or else `host` or its alias.
    pub(super) fn listen_address(&mut self, address: &mut ListenAddress, name: &str, node: &Node) {
        match name {
            "port" => address.port = self.take(decode(node)),
            "listen" => {
                if let Some(Listen { host, port }) = self.take(listen(node)) {
                    address.host = Some(host);
                    address.port = Some(port);
                }
            }
            _ => address.host = self.take(decode(node)),
        }
    }
}

impl ListenAddress {
    /// Whether the block asks for a listener.
    pub(super) fn has_port(&self) -> bool {
        optional_port(self.port) != Ok(None)
    }

    /// The host and port, or `None` if the listener is disabled. The host defaults to the client
    /// listener's host.
    pub(super) fn validate(&self, options: &Options) -> Result<Option<(String, u16)>, String> {
        let host = self.host.as_ref().filter(|host| !host.is_empty()).unwrap_or(&options.host);
        Ok(optional_port(self.port)?.map(|port| (host.clone(), port)))
    }
}
