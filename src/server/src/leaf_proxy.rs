//! Connects to a hub through an HTTP proxy.
//!
//! The control plane connects to the proxy and asks for a tunnel with `CONNECT`. With an `http`
//! proxy, the socket then behaves like a direct connection to the hub, and a shard takes it over.
//!
//! With an `https` proxy, everything must also be encrypted for the proxy, on top of any TLS to the
//! hub. A shard's transport has only one layer of TLS. So each such connection gets a *relay*
//! thread, which holds the TLS connection to the proxy (`far`) and one end of a loopback connection
//! (`near`), and copies between the two. The shard gets the other end of the loopback connection.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::thread;
use std::time::Duration;

use ringmesh_config::RouteUrl;
use ringmesh_ring::OwnedSocket;
use ringmesh_ring::link::{self, Unsent};
use ringmesh_shard::HubConnection;
use ringmesh_transport::tls::TlsConnector;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::http::{self, Stream};

/// The buffer of a relay, in each direction.
const RELAY_BUFFER_BYTES: usize = 64 << 10;

/// The settings for one tunnel through a proxy to a hub.
pub(super) struct Tunnel {
    /// The proxy and its credentials.
    pub(super) proxy: RouteUrl,
    /// The hub's host and port. The proxy resolves the name, which may be unknown on this side.
    pub(super) target: String,
    /// The time to connect to the proxy, and again for its response.
    pub(super) timeout: Duration,
    /// For an `https` proxy; `None` trusts the system's CAs.
    pub(super) tls: Option<TlsConnector>,
    pub(super) tls_timeout: Duration,
    /// How long a relay goes on delivering after one side has closed.
    pub(super) write_deadline: Duration,
}

/// The socket for the shard, and the address of the proxy.
type Opened = (std::net::TcpStream, SocketAddr);

impl Tunnel {
    /// Opens the tunnel. Dropping the future leaves nothing open.
    pub(super) async fn open(self) -> Result<HubConnection, String> {
        let ((stream, peer), received) = if self.proxy.scheme == "https" {
            (self.start_relay().await?, Vec::new())
        } else {
            let (stream, peer) = self.connect().await?;
            let (stream, received) = self.request(stream).await?;
            ((into_blocking(stream).map_err(|error| error.to_string())?, peer), received)
        };
        let socket = OwnedSocket::from(OwnedFd::from(stream));
        Ok(HubConnection { socket, peer, received })
    }

    async fn connect(&self) -> Result<(TcpStream, SocketAddr), String> {
        let connected = within(self.timeout, async {
            let stream = http::connect(&self.proxy).await?;
            link::configure(stream.as_fd(), Unsent::Limited);
            let peer = stream.peer_addr()?;
            Ok((stream, peer))
        });
        let at = self.proxy.address();
        connected.await.map_err(|error| format!("failed to connect to proxy {at}: {error}"))
    }

    /// Sends `CONNECT` to the proxy. Returns the stream, and any bytes from the hub that were read
    /// together with the proxy's response.
    async fn request<S: Stream>(&self, stream: S) -> Result<(S, Vec<u8>), String> {
        let opened = within(self.timeout, http::tunnel(stream, &self.proxy, &self.target)).await;
        let at = self.proxy.address();
        let (stream, received) = opened.map_err(|error| format!("proxy {at}: {error}"))?;
        Ok((stream, received.to_vec()))
    }

    /// Opens the tunnel on a new relay thread. The thread ends when the tunnel closes.
    async fn start_relay(self) -> Result<Opened, String> {
        let failed = |error| format!("cannot start the relay to the proxy: {error}");
        let (opened, outcome) = oneshot::channel();
        let work = move || match tokio::runtime::Builder::new_current_thread().enable_all().build()
        {
            Ok(runtime) => runtime.block_on(self.run_relay(opened)),
            Err(error) => crate::ignore_closed(opened.send(Err(failed(error)))),
        };
        thread::Builder::new().name("leaf-proxy".into()).spawn(work).map_err(failed)?;
        outcome.await.map_err(|error| error.to_string())?
    }

    async fn run_relay(self, opened: oneshot::Sender<Result<Opened, String>>) {
        let prepared = async {
            let (stream, peer) = self.connect().await?;
            let secured = http::secure(stream, &self.proxy.host, self.tls.as_ref());
            let stream = within(self.tls_timeout, secured).await;
            let stream = stream.map_err(|error| format!("proxy TLS handshake failed: {error}"))?;
            let (far, received) = self.request(stream).await?;
            let pair = within(self.timeout, loopback_pair(&received)).await;
            let (near, shard) =
                pair.map_err(|error| format!("cannot relay on loopback: {error}"))?;
            Ok((near, far, (shard, peer)))
        };
        match prepared.await {
            Ok((near, far, for_shard)) => {
                // If nobody waits any more, this closes the shard's end, and the relay ends.
                crate::ignore_closed(opened.send(Ok(for_shard)));
                relay(near, far, self.write_deadline).await;
            }
            Err(error) => crate::ignore_closed(opened.send(Err(error))),
        }
    }
}

/// Creates a loopback connection, and returns the relay's end and the shard's end. `first` has the
/// bytes that the hub has already sent, which the shard will read first.
///
/// A Unix socket pair would be simpler, but shards use features of TCP, such as zero-copy sends, on
/// every link whose peer is on another host.
async fn loopback_pair(first: &[u8]) -> io::Result<(TcpStream, std::net::TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let shard = TcpStream::connect(listener.local_addr()?).await?;
    let (mut near, from) = listener.accept().await?;
    if from != shard.local_addr()? {
        return Err(io::Error::other("another process has connected first"));
    }
    near.set_nodelay(true)?;
    shard.set_nodelay(true)?;
    link::configure(near.as_fd(), Unsent::Unlimited);
    link::configure(shard.as_fd(), Unsent::Limited);
    near.write_all(first).await?;
    Ok((near, into_blocking(shard)?))
}

/// Copies in both directions until both have ended or either fails. Once one direction has ended,
/// the other gets `linger` to finish.
async fn relay(mut near: TcpStream, far: impl Stream, linger: Duration) {
    let (from_near, mut to_near) = near.split();
    let (from_far, mut to_far) = tokio::io::split(far);
    let (has_ended, ended) = tokio::sync::watch::channel(false);
    let outbound = async {
        let mut from_near = tokio::io::BufReader::with_capacity(RELAY_BUFFER_BYTES, from_near);
        tokio::io::copy_buf(&mut from_near, &mut to_far).await?;
        has_ended.send_replace(true);
        to_far.shutdown().await
    };
    let inbound = async {
        let mut from_far = tokio::io::BufReader::with_capacity(RELAY_BUFFER_BYTES, from_far);
        tokio::io::copy_buf(&mut from_far, &mut to_near).await?;
        has_ended.send_replace(true);
        to_near.shutdown().await
    };
    let lingered = async {
        ended.clone().changed().await.expect("the sender outlives the relay");
        sleep(linger).await;
    };
    tokio::select! {
        relayed = async { tokio::try_join!(outbound, inbound) } => if let Err(error) = relayed {
            // The shard sees only that its loopback connection has ended.
            tracing::info!("Leafnode connection through the proxy has failed: {error}");
        },
        () = lingered => {}
    }
}

/// Takes a socket from tokio and makes it blocking, like the sockets that a ring connects.
fn into_blocking(stream: TcpStream) -> io::Result<std::net::TcpStream> {
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    Ok(stream)
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(io::Error::other("i/o timeout")))
}
