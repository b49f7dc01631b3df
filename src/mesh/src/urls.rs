//! The URLs that this server and its peers advertise.
//!
//! INFO tells clients where else they can connect, so that they can fail over. Each server sends
//! its own URLs to its peers, and `KnownUrls` merges them. Several servers may advertise the same
//! URL, for example a load balancer's, so a URL is reference-counted and disappears only with its
//! last server.

use std::collections::BTreeMap;

use ringmesh_proto::route_info::RouteInfo;

/// Advertised URLs by listener type.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientUrls {
    /// For TCP and TLS clients.
    pub nats: Vec<String>,
    /// For WebSocket clients.
    pub websocket: Vec<String>,
    /// For leaf nodes.
    pub leafnodes: Vec<String>,
    /// For gateways of other clusters.
    pub gateways: Vec<String>,
}

impl ClientUrls {
    /// Applies `cluster.no_advertise`, which hides servers from clients, but not from leaf nodes
    /// and gateways.
    pub(super) fn advertised(self, no_advertise: bool) -> Self {
        if no_advertise { Self { nats: Vec::new(), websocket: Vec::new(), ..self } } else { self }
    }

    /// Extracts the valid URLs from a peer's INFO.
    pub(super) fn of(info: &RouteInfo) -> Self {
        Self {
            nats: sanitize_urls(&info.connect_urls),
            websocket: sanitize_urls(&info.ws_connect_urls),
            leafnodes: sanitize_urls(&info.leafnode_urls),
            gateways: sanitize_urls(std::slice::from_ref(&info.gateway_url)),
        }
    }
}

/// The URLs of all servers, reference-counted.
#[derive(Debug, Default)]
pub(super) struct KnownUrls {
    own: ClientUrls,
    nats: BTreeMap<String, u32>,
    websocket: BTreeMap<String, u32>,
    leafnodes: BTreeMap<String, u32>,
    gateways: BTreeMap<String, u32>,
    /// Whether a peer has ever advertised a WebSocket URL. Until then, ours are withheld too.
    advertises_websocket: bool,
}

impl KnownUrls {
    pub(super) fn new(own: ClientUrls) -> Self {
        Self { own, ..Self::default() }
    }

    /// The URLs to advertise to clients, this server's first.
    pub(super) fn list(&self) -> ClientUrls {
        let websocket =
            self.advertises_websocket.then(|| merged(&self.own.websocket, &self.websocket));
        ClientUrls {
            nats: merged(&self.own.nats, &self.nats),
            websocket: websocket.unwrap_or_default(),
            leafnodes: merged(&self.own.leafnodes, &self.leafnodes),
            gateways: merged(&self.own.gateways, &self.gateways),
        }
    }

    /// Returns whether the list has changed.
    pub(super) fn set_own(&mut self, own: ClientUrls) -> bool {
        let before = self.list();
        self.own = own;
        before != self.list()
    }

    /// Returns whether the list has changed.
    pub(super) fn add(&mut self, urls: &ClientUrls) -> bool {
        self.advertises_websocket |= !urls.websocket.is_empty();
        // `|` instead of `||`, because every table must be updated.
        let is_longer = acquire(&mut self.nats, &urls.nats);
        let is_longer = acquire(&mut self.websocket, &urls.websocket) | is_longer;
        let is_longer = acquire(&mut self.leafnodes, &urls.leafnodes) | is_longer;
        acquire(&mut self.gateways, &urls.gateways) | is_longer
    }

    /// Returns whether the list has changed.
    pub(super) fn remove(&mut self, urls: &ClientUrls) -> bool {
        let is_shorter = release(&mut self.nats, &urls.nats);
        let is_shorter = release(&mut self.websocket, &urls.websocket) | is_shorter;
        let is_shorter = release(&mut self.leafnodes, &urls.leafnodes) | is_shorter;
        release(&mut self.gateways, &urls.gateways) | is_shorter
    }
}

fn merged(own: &[String], others: &BTreeMap<String, u32>) -> Vec<String> {
    own.iter().chain(others.keys().filter(|url| !own.contains(url))).cloned().collect()
}

/// Increments the reference counts. Returns whether a URL was added.
fn acquire(known: &mut BTreeMap<String, u32>, urls: &[String]) -> bool {
    let before = known.len();
    for url in urls {
        *known.entry(url.clone()).or_default() += 1;
    }
    before != known.len()
}

/// Decrements the reference counts. Returns whether a URL was removed.
fn release(known: &mut BTreeMap<String, u32>, urls: &[String]) -> bool {
    let before = known.len();
    for url in urls {
        if let Some(count) = known.get_mut(url) {
            *count -= 1;
            if *count == 0 {
                known.remove(url);
            }
        }
    }
    before != known.len()
}

/// Drops invalid or oversized URLs from a peer's list and truncates it to [`URLS_MAX`].
pub(super) fn sanitize_urls(urls: &[String]) -> Vec<String> {
    let is_usable = |url: &&String| {
        !url.is_empty() && url.len() <= URL_BYTES_MAX && url.bytes().all(|b| b.is_ascii_graphic())
    };
    urls.iter().filter(is_usable).take(URLS_MAX).cloned().collect()
}

/// Maximum URLs per peer and listener type. A server has one for each network interface.
const URLS_MAX: usize = 64;

/// Enough for a hostname and a port.
const URL_BYTES_MAX: usize = 300;

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(list: &[&str]) -> Vec<String> {
        list.iter().map(|&text| text.to_owned()).collect()
    }

    fn nats(list: &[&str]) -> ClientUrls {
        ClientUrls { nats: texts(list), ..ClientUrls::default() }
    }

    #[test]
    fn urls_are_reference_counted() {
        let mut urls = KnownUrls::new(nats(&["own:1"]));
        assert!(urls.add(&nats(&["a:1", "b:1"])));
        assert!(!urls.add(&nats(&["a:1"])));
        assert_eq!(urls.list(), nats(&["own:1", "a:1", "b:1"]));
        assert!(!urls.remove(&nats(&["a:1"])));
        assert!(urls.remove(&nats(&["a:1", "b:1"])));
        assert!(!urls.remove(&nats(&["b:1"])));
        assert_eq!(urls.list(), nats(&["own:1"]));
        assert!(urls.set_own(nats(&["own:2"])));
    }

    #[test]
    fn websocket_urls_are_advertised_once_a_peer_has_one() {
        let websocket =
            |list: &[&str]| ClientUrls { websocket: texts(list), ..ClientUrls::default() };
        let mut urls = KnownUrls::new(websocket(&["own:1"]));
        urls.add(&nats(&["a:1"]));
        assert_eq!(urls.list(), nats(&["a:1"]));
        assert!(urls.add(&websocket(&["a:2"])));
        assert_eq!(urls.list().websocket, texts(&["own:1", "a:2"]));
        assert!(urls.remove(&websocket(&["a:2"])));
        assert_eq!(urls.list().websocket, texts(&["own:1"]));
    }

    #[test]
    fn peer_url_list_is_truncated() {
        let many: Vec<_> = (0..200).map(|n| format!("h:{n}")).collect();
        assert_eq!(sanitize_urls(&many).len(), URLS_MAX);
        assert_eq!(sanitize_urls(&texts(&["", "a b:1", &"x".repeat(400), "a:1"])), texts(&["a:1"]));
    }
}
