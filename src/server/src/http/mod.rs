//! The server's HTTP client, on hyper: for the URL resolver, OCSP responders and proxy tunnels.
//!
//! Each request opens its own connection, and spawns no task. Dropping the request's future
//! therefore closes the socket. Callers rely on that: after a timeout, the request no longer takes
//! one of their file descriptors.

mod environment;

use std::error::Error;
use std::io;
use std::pin::pin;
use std::sync::LazyLock;

use data_encoding::BASE64;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{Builder, Connection, SendRequest};
use hyper::header::{self, HeaderName};
use hyper::http::request;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use ringmesh_config::RouteUrl;
use ringmesh_transport::tls::{TlsConnector, TlsOptions};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use url::{Position, Url};

pub(super) use environment::Proxies;

/// The requests that one `get` may make, as in Go.
const REQUESTS_MAX: usize = 10;
/// The size limit of a response's status line and headers. Real responses have about 1 KiB.
const HEAD_BYTES_MAX: usize = 64 << 10;
const USER_AGENT: &str = concat!("ringmesh/", env!("CARGO_PKG_VERSION"));

type Body = Full<Bytes>;

/// A connection, under any number of layers of TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + 'static> Stream for S {}

/// The settings of a kind of request.
#[derive(Default)]
pub(super) struct Client {
    /// For `https` URLs; `None` trusts the system's CAs.
    pub(super) tls: Option<TlsConnector>,
    /// The proxies to use; none by default.
    pub(super) proxies: Proxies,
}

/// A response that is not an error.
enum Reply {
    Body(Vec<u8>),
    /// A redirect to this URL, which may be relative.
    Moved(String),
}

impl Client {
    /// Gets a resource, following redirects. The caller sets the timeout.
    ///
    /// Credentials in `url` are sent by basic authentication. A redirect keeps them only if its
    /// location is relative, so they reach no other server.
    ///
    /// # Errors
    /// The server is unreachable, its status is not 200, or the body exceeds `body_bytes_max`.
    pub(super) async fn get(&self, mut url: Url, body_bytes_max: usize) -> io::Result<Vec<u8>> {
        for _ in 0..REQUESTS_MAX {
            let (stream, request) = self.prepare(&url).await?;
            match exchange(stream, request, Body::default(), body_bytes_max).await? {
                Reply::Body(body) => return Ok(body),
                Reply::Moved(location) => url = url.join(&location).map_err(failure)?,
            }
        }
        Err(io::Error::other(format!("stopped after {REQUESTS_MAX} redirects")))
    }

    /// Posts `body`, and returns the body of the response. The caller sets the timeout.
    ///
    /// # Errors
    /// As for [`get`](Self::get), and if the response is a redirect.
    pub(super) async fn post(
        &self,
        url: &Url,
        content_type: &str,
        body: Vec<u8>,
        body_bytes_max: usize,
    ) -> io::Result<Vec<u8>> {
        let (stream, request) = self.prepare(url).await?;
        let request = request.method(Method::POST).header(header::CONTENT_TYPE, content_type);
        match exchange(stream, request, body.into(), body_bytes_max).await? {
            Reply::Body(body) => Ok(body),
            Reply::Moved(_) => Err(io::Error::other("the response is a redirect")),
        }
    }

    /// Connects to the server of `url` or to its proxy, and builds the request to send there.
    async fn prepare(&self, url: &Url) -> io::Result<(Box<dyn Stream>, request::Builder)> {
        let server = endpoint(url)?;
        let authority = &url[Position::BeforeHost..Position::AfterPort];
        let target = &url[Position::BeforePath..Position::AfterQuery];
        let request = new_request(Method::GET, authority).header(header::CONNECTION, "close");
        let request = log_in(request, header::AUTHORIZATION, &server);
        let Some(proxy) = self.proxies.of(&server)? else {
            return Ok((self.open(&server).await?, request.uri(target)));
        };
        let stream = self.open(&proxy).await?;
        if server.scheme == "http" {
            let request = log_in(request, header::PROXY_AUTHORIZATION, &proxy);
            return Ok((stream, request.uri(format!("http://{authority}{target}"))));
        }
        // `tunnel` also returns any bytes that the server has already sent. There are none, because
        // a TLS server waits for the client's first message.
        let (stream, _) = tunnel(stream, &proxy, &server.address()).await?;
        let stream = secure(stream, &server.host, self.tls.as_ref()).await?;
        Ok((Box::new(stream), request.uri(target)))
    }

    async fn open(&self, to: &RouteUrl) -> io::Result<Box<dyn Stream>> {
        let stream = connect(to).await?;
        if to.scheme == "https" {
            Ok(Box::new(secure(stream, &to.host, self.tls.as_ref()).await?))
        } else {
            Ok(Box::new(stream))
        }
    }
}

/// Connects to the first address of a host that accepts.
pub(super) async fn connect(to: &RouteUrl) -> io::Result<TcpStream> {
    let stream = TcpStream::connect((to.host.as_str(), to.port)).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Performs a TLS handshake with `host`. Without a connector, the system's CAs are trusted.
pub(super) async fn secure<S: Stream>(
    stream: S,
    host: &str,
    tls: Option<&TlsConnector>,
) -> io::Result<TlsStream<S>> {
    static SYSTEM: LazyLock<Result<TlsConnector, String>> = LazyLock::new(|| {
        let options = TlsOptions::new("".into(), "".into(), None);
        TlsConnector::new(&options).map_err(|error| error.to_string())
    });
    let tls = tls.map_or_else(|| SYSTEM.as_ref(), Ok);
    let config = tls.map_err(|error| io::Error::other(error.clone()))?.config();
    let name = ServerName::try_from(host.to_owned()).map_err(failure)?;
    tokio_rustls::TlsConnector::from(config).connect(name, stream).await
}

/// Asks the proxy at the other end of `stream` for a tunnel to `target`, a host and port. Returns
/// the stream, and the bytes of the target that came with the proxy's response.
pub(super) async fn tunnel<S: Stream>(
    stream: S,
    proxy: &RouteUrl,
    target: &str,
) -> io::Result<(S, Bytes)> {
    let request = new_request(Method::CONNECT, target).uri(target);
    let request = log_in(request, header::PROXY_AUTHORIZATION, proxy);
    let request = request.body(Body::default()).map_err(failure)?;
    let (mut sender, connection) = handshake(stream).await?;
    let agreed = async {
        let status = sender.send_request(request).await.map_err(failure)?.status();
        if status.is_success() {
            Ok(())
        } else {
            Err(io::Error::other(format!("proxy CONNECT failed: {status}")))
        }
    };
    let released = async { connection.without_shutdown().await.map_err(failure) };
    let ((), parts) = tokio::try_join!(agreed, released)?;
    Ok((parts.io.into_inner(), parts.read_buf))
}

async fn handshake<S: Stream>(
    stream: S,
) -> io::Result<(SendRequest<Body>, Connection<TokioIo<S>, Body>)> {
    // Some proxies recognize a header only in its customary spelling.
    let mut builder = Builder::new();
    builder.title_case_headers(true).max_buf_size(HEAD_BYTES_MAX);
    // Go accepts these outdated forms of a header, and so does nats-server.
    builder.allow_obsolete_multiline_headers_in_responses(true);
    builder.allow_spaces_after_header_name_in_responses(true);
    builder.handshake(TokioIo::new(stream)).await.map_err(failure)
}

async fn exchange(
    stream: Box<dyn Stream>,
    request: request::Builder,
    body: Body,
    body_bytes_max: usize,
) -> io::Result<Reply> {
    let request = request.body(body).map_err(failure)?;
    let (mut sender, connection) = handshake(stream).await?;
    let mut reply = pin!(async {
        let response = sender.send_request(request).await.map_err(failure)?;
        let status = response.status();
        match response.headers().get(header::LOCATION) {
            Some(location) if status.is_redirection() => {
                Ok(Reply::Moved(String::from_utf8_lossy(location.as_bytes()).into_owned()))
            }
            _ if status == StatusCode::OK => {
                read_body(response, body_bytes_max).await.map(Reply::Body)
            }
            _ => Err(io::Error::other(status.to_string())),
        }
    });
    tokio::select! {
        reply = &mut reply => reply,
        // The response, or the error, may still be on its way from the connection.
        _ = connection => reply.await,
    }
}

async fn read_body(response: Response<Incoming>, bytes_max: usize) -> io::Result<Vec<u8>> {
    let framing = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING];
    let ends_with_connection = !framing.iter().any(|name| response.headers().contains_key(name));
    let is_eof = |error: &hyper::Error| {
        let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
        cause.is_some_and(|cause| cause.kind() == io::ErrorKind::UnexpectedEof)
    };
    let mut frames = response.into_body();
    let mut body = Vec::new();
    while let Some(frame) = frames.frame().await {
        let data = match frame {
            Ok(frame) => frame.into_data().unwrap_or_default(),
            // Many servers close without TLS's `close_notify`, so accept that as the end of the
            // body. An attacker gains nothing by truncating it: JWTs and OCSP responses are signed.
            Err(error) if ends_with_connection && is_eof(&error) => break,
            Err(error) => return Err(failure(error)),
        };
        if body.len() + data.len() > bytes_max {
            return Err(io::Error::other("the response is too large"));
        }
        body.extend_from_slice(&data);
    }
    Ok(body)
}

fn new_request(method: Method, host: &str) -> request::Builder {
    Request::builder()
        .method(method)
        .header(header::HOST, host)
        .header(header::USER_AGENT, USER_AGENT)
}

/// Adds the credentials of a URL, if it has any, in the header `name`.
fn log_in(request: request::Builder, name: HeaderName, url: &RouteUrl) -> request::Builder {
    let Some(user) = &url.user else { return request };
    let pair = format!("{user}:{}", url.password.as_deref().unwrap_or_default());
    request.header(name, format!("Basic {}", BASE64.encode(pair.as_bytes())))
}

/// The server and the credentials of an `http` or `https` URL.
fn endpoint(url: &Url) -> io::Result<RouteUrl> {
    let (scheme @ ("http" | "https"), Some(host), Some(port)) =
        (url.scheme(), url.host_str(), url.port_or_known_default())
    else {
        return Err(io::Error::other(format!("unsupported protocol scheme {:?}", url.scheme())));
    };
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let has_login = !url.username().is_empty() || url.password().is_some();
    Ok(RouteUrl {
        scheme: scheme.to_owned(),
        host: host.trim_matches(['[', ']']).to_owned(),
        port,
        user: has_login.then(|| decode(url.username())),
        password: url.password().map(decode),
        path: String::new(),
    })
}

/// Converts an error, with its causes: hyper's own text omits them.
fn failure(error: impl Error) -> io::Error {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    io::Error::other(causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}")))
}
