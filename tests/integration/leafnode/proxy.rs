//! A leaf node that reaches its hub through an HTTP proxy.

use std::sync::{Arc, Mutex};

use ringmesh_test_support::ports::Port;
use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Broker, Kind, Listener, await_interest, eventually, on_each_kind};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use tokio_rustls::TlsAcceptor;

use super::hubs::count;

on_each_kind! {
    a_hub_is_reached_through_a_proxy
    a_proxy_that_refuses_or_is_silent_is_dialled_again
}

const LOGIN: &str = "username: ann, password: secret";
/// The header that [`LOGIN`] becomes.
const AUTHORIZATION: &str = "Proxy-Authorization: Basic YW5uOnNlY3JldA==";

/// Leads every tunnel to one hub, whatever the request names. Its thread ends with the process.
struct Proxy {
    url: String,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    hub: String,
    /// The hub sends the first line, which the proxy then sends together with its response.
    is_greeted: bool,
    /// The first lines of the requests.
    requests: Mutex<Vec<String>>,
    tunnels: Mutex<Vec<AbortHandle>>,
}

impl Proxy {
    fn start(hub: String, is_greeted: bool, ca: Option<&Authority>) -> Self {
        let tls = ca.map(|ca| {
            let chain = vec![CertificateDer::from_pem_file(ca.path("server.pem")).unwrap()];
            let key = PrivateKeyDer::from_pem_file(ca.path("server.key")).unwrap();
            let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
            let builder = rustls::ServerConfig::builder_with_provider(provider);
            let builder = builder.with_safe_default_protocol_versions().unwrap();
            TlsAcceptor::from(Arc::new(
                builder.with_no_client_auth().with_single_cert(chain, key).unwrap(),
            ))
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let state = Arc::new(State { hub, is_greeted, ..State::default() });
        let shared = Arc::clone(&state);
        let accept = async move {
            while let Ok((stream, _)) = listener.accept().await {
                stream.set_nodelay(true).unwrap();
                let (state, tls) = (Arc::clone(&shared), tls.clone());
                let tunnel = tokio::spawn(async move {
                    match tls {
                        Some(tls) => state.serve(tls.accept(stream).await?).await,
                        None => state.serve(stream).await,
                    }
                });
                shared.tunnels.lock().unwrap().push(tunnel.abort_handle());
            }
        };
        std::thread::spawn(move || runtime.block_on(accept));
        Self { url, state }
    }

    fn requests(&self) -> Vec<String> {
        self.state.requests.lock().unwrap().clone()
    }

    fn close_tunnels(&self) {
        self.state.tunnels.lock().unwrap().drain(..).for_each(|tunnel| tunnel.abort());
    }
}

impl State {
    async fn serve(&self, near: impl AsyncRead + AsyncWrite + Unpin) -> std::io::Result<()> {
        let mut near = BufReader::new(near);
        let mut head = String::new();
        while near.read_line(&mut head).await? > "\r\n".len() {}
        self.requests.lock().unwrap().push(head.lines().next().unwrap_or_default().to_owned());
        if !head.contains(AUTHORIZATION) {
            return near.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n").await;
        }
        let mut far = BufReader::new(TcpStream::connect(&self.hub).await?);
        far.get_ref().set_nodelay(true)?;
        // The headers have outdated forms, which nats-server accepts.
        let mut response = "HTTP/1.1 200 OK\r\nVia: a\r\n b\r\nServer : c\r\n\r\n".to_owned();
        if self.is_greeted {
            far.read_line(&mut response).await?;
        }
        near.write_all(response.as_bytes()).await?;
        near.flush().await?;
        tokio::io::copy_bidirectional(&mut near, &mut far).await.map(drop)
    }
}

fn remote(url: &str, proxy: &str, more: &str) -> String {
    let remote = format!("url: {url:?}, first_info_timeout: \"50s\"\nproxy {{ {proxy} }}\n{more}");
    format!("leafnodes {{ reconnect: \"50ms\", remotes: [{{ {remote} }}] }}\n")
}

fn a_hub_is_reached_through_a_proxy(kind: Kind) {
    let ca = Authority::new();
    let trust = format!("tls {{ ca_file: {:?}, timeout: 50 }}", ca.path("ca.pem"));
    // Nothing listens here, so only the proxy leads to the hub.
    let nowhere = Port::reserve();
    for (scheme, is_proxy_secure) in
        [("nats", false), ("tls", false), ("ws", false), ("tls", true), ("wss", true)]
    {
        let is_secure = matches!(scheme, "tls" | "wss");
        let [tls, websocket_tls] = ["", "no_tls: true"]
            .map(|off| if is_secure { ca.block("timeout: 50") } else { off.into() });
        let hub = Broker::new(&format!(
            "leafnodes {{ listen: {{leaf}}\n{tls} }}\n\
             websocket {{ listen: {{websocket}}\n{websocket_tls} }}"
        ));
        let listener = if scheme.starts_with("ws") { Listener::WebSocket } else { Listener::Leaf };
        let proxy_ca = is_proxy_secure.then_some(&ca);
        let proxy = Proxy::start(hub.address(listener), listener == Listener::Leaf, proxy_ca);
        let [proxy_tls, hub_tls] =
            [is_proxy_secure, is_secure].map(|on| if on { &*trust } else { "" });
        let options = format!("url: {:?}, {LOGIN}, timeout: \"50s\"\n{proxy_tls}", proxy.url);
        let url = format!("{scheme}://{}", nowhere.address());
        let leaf = Broker::with_config(kind, &remote(&url, &options, hub_tls));
        count(&mut hub.client(), &mut leaf.client(), "down");
        count(&mut leaf.client(), &mut hub.client(), "up");
        assert_eq!(proxy.requests()[0], format!("CONNECT {} HTTP/1.1", nowhere.address()));
    }
}

fn a_proxy_that_refuses_or_is_silent_is_dialled_again(kind: Kind) {
    let proxy = Proxy::start(String::new(), false, None);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let options = format!("url: {:?}, timeout: \"50s\"", proxy.url);
    let leaf = Broker::with_config(kind, &remote("nats://127.0.0.1", &options, ""));
    leaf.await_log("proxy CONNECT failed: 407 Proxy Authentication Required");
    eventually("another attempt", || proxy.requests().len() > 1);
    let options = format!("url: \"http://{}\", timeout: \"50ms\"", silent.local_addr().unwrap());
    let leaf =
        Broker::with_config(kind, &remote("nats://127.0.0.1", &options, "dial_timeout: \"1h\""));
    leaf.await_log("i/o timeout");
}

/// The hub's name resolves only at the proxy.
#[test]
fn a_session_resumes_through_the_proxy_and_a_reload_changes_it() {
    let ca = Authority::new();
    let window = "failover_after: \"10m\"\n";
    let hub = Broker::new(&format!("{window}leafnodes {{ listen: {{leaf}} }}"));
    let leaf = Broker::new(window);
    for proxy_ca in [None, Some(&ca)] {
        let proxy = Proxy::start(hub.address(Listener::Leaf), true, proxy_ca);
        let tls =
            proxy_ca.map(|ca| format!("tls {{ ca_file: {:?}, timeout: 50 }}", ca.path("ca.pem")));
        let tls = tls.unwrap_or_default();
        let options = format!("url: {:?}, {LOGIN}, timeout: \"50s\"\n{tls}", proxy.url);
        leaf.reload(&(remote("nats://hub.invalid", &options, "") + window));
        eventually("the new proxy is used", || !proxy.requests().is_empty());
        let (mut publisher, mut subscriber) = (leaf.client(), hub.client());
        subscriber.subscribe("news");
        await_interest(&mut publisher, &mut subscriber);
        for number in 0..300 {
            publisher.publish("news", number.to_string());
            if number % 100 == 50 {
                proxy.close_tunnels();
            }
            assert_eq!(subscriber.message().text(), number.to_string());
        }
        let requests = proxy.requests();
        assert!(requests.len() > 3, "{requests:?}");
        assert!(requests.iter().all(|line| line == "CONNECT hub.invalid:7422 HTTP/1.1"));
    }
    assert_eq!(leaf.log().matches("JetStream using domains").count(), 2, "{}", leaf.log());
}
