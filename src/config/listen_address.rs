//! The address of a listener beside that of clients.

use super::keys::{Listen, Reading, decode, listen};
use super::options::Options;
use super::settings::optional_port;
use super::syntax::tree::Node;

/// `listen`, `host` and `port` as a block has them.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct OwnAddress {
    host: Option<String>,
    port: Option<i64>,
}

impl Reading {
    /// Reads one of these keys.
    pub(super) fn own_address(&mut self, address: &mut OwnAddress, name: &str, node: &Node) {
        match name {
            "port" => address.port = self.take(decode(node)),
            "listen" => {
                if let Some(Listen { host, port }) = self.take(listen(node)) {
                    (address.host, address.port) = (Some(host), Some(port));
                }
            }
            _ => address.host = self.take(decode(node)),
        }
    }
}

impl OwnAddress {
    /// The host and the port; without a port there is no such listener. The host is that of clients, unless it is named.
    pub(super) fn checked(&self, options: &Options) -> Result<Option<(String, u16)>, String> {
        let host = self.host.as_ref().filter(|host| !host.is_empty()).unwrap_or(&options.host);
        Ok(optional_port(self.port)?.map(|port| (host.clone(), port)))
    }
}
