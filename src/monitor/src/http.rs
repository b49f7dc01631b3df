//! The HTTP server of the monitor.
//!
//! Limits apply to concurrent connections, concurrent table scans, the size of request headers, and
//! the time to send a request and read a response. Request bodies are not read.

use std::cell::RefCell;
use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, AUTHORIZATION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue,
    LOCATION, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use ringmesh_base::report::{JetStreamRequest, ReportRequest, ServerDetails, ShardReport};
use serde::Deserialize;
use serde::de::value::{self, StrDeserializer};
use smart_default::SmartDefault;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::accountz::StatsParams;
use super::body::{Body, HttpRenderer, Params, Renderer};
use super::lenient::Lenient;
use super::limiter::{ConnectionLimiter, ConnectionState, Permit};
use super::login::{Access, Logins};
use super::metrics::{self, Scrape};
use super::process::{self, ProcessMeter};
use super::query::Query;
use super::varz::{ProcessStats, Varz};
use super::{ContentType, HttpReply, RequestCounts, Source, healthz, index, ui};

/// The resources that the monitor may use.
#[derive(Clone, Copy, Debug, SmartDefault)]
pub struct MonitorLimits {
    /// Maximum concurrent connections. At the limit, a new connection evicts the longest idle one.
    #[default(64)]
    pub(crate) connections_max: usize,
    /// Maximum concurrent requests that scan all connections or subscriptions.
    #[default(2)]
    pub(crate) scans_max: usize,
    /// The timeout for request headers and for idle connections.
    #[default(Duration::from_secs(5))]
    pub(crate) header_timeout: Duration,
    /// The timeout for collecting a response from the shards.
    #[default(Duration::from_secs(10))]
    pub(crate) response_timeout: Duration,
    /// The timeout for the shards' health check.
    #[default(Duration::from_secs(2))]
    pub(crate) health_timeout: Duration,
    /// The timeout for a client to read a response. Enforced within twice this time.
    #[default(Duration::from_secs(30))]
    pub(crate) read_timeout: Duration,
}

impl MonitorLimits {
    /// The default limits, with at most this many concurrent connections.
    #[must_use]
    pub fn with_connections(connections_max: usize) -> Self {
        Self { connections_max, ..Self::default() }
    }
}

/// The monitoring endpoints of one server.
pub struct Monitor {
    pub(super) source: Rc<dyn Source>,
    pub(super) limits: MonitorLimits,
    limiter: Rc<ConnectionLimiter>,
    pub(super) scans: Semaphore,
    requests: RefCell<RequestCounts>,
    meter: RefCell<ProcessMeter>,
    logins: Logins,
    pub(super) dashboard: ui::Dashboard,
}

impl Monitor {
    /// Creates a monitor that reports on `source`.
    #[must_use]
    pub fn new(source: Rc<dyn Source>, limits: MonitorLimits) -> Rc<Self> {
        Rc::new(Self {
            logins: Logins::default(),
            dashboard: ui::Dashboard::new(source.clocks().wall),
            source,
            limits,
            limiter: ConnectionLimiter::new(limits.connections_max),
            scans: Semaphore::new(limits.scans_max),
            requests: RefCell::default(),
            meter: RefCell::default(),
        })
    }

    /// Accepts connections until the future is dropped. Must run inside a tokio `LocalSet`.
    pub async fn serve(self: Rc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, peer)) => {
                    let permit = self.limiter.acquire();
                    spawn_local(Rc::clone(&self).serve_connection(stream, peer.ip(), permit));
                }
                // Avoid spinning when out of file descriptors.
                Err(_) => sleep(ACCEPT_PAUSE).await,
            }
        }
    }

    /// Serves one connection, under TLS where that is configured.
    async fn serve_connection(self: Rc<Self>, stream: TcpStream, peer: IpAddr, permit: Permit) {
        let Some(tls) = self.source.tls() else {
            return self.serve_stream(stream, peer, permit).await;
        };
        let accepted = tokio_rustls::TlsAcceptor::from(tls).accept(stream);
        let accepted = tokio::select! {
            accepted = timeout(self.limits.header_timeout, accepted) => accepted,
            () = permit.evicted() => return,
        };
        let Ok(Ok(stream)) = accepted else { return };
        // With `ocsp_peer`, a client's certificate must not have been revoked.
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let is_cleared = tokio::select! {
            is_cleared = self.source.check_revocation(chain) => is_cleared,
            () = permit.evicted() => return,
        };
        if is_cleared {
            self.serve_stream(stream, peer, permit).await;
        }
    }

    async fn serve_stream(
        self: Rc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        peer: IpAddr,
        permit: Permit,
    ) {
        let service = service_fn(|request| {
            // Move only references into the future, because this closure runs once per request.
            let monitor = &self;
            let permit = &permit;
            async move {
                // A connection counts as idle while its password waits to be hashed. At the
                // connection limit, a client that guesses passwords is then evicted before a health
                // probe is.
                let access = monitor.log_in(&request, peer).await;
                permit.set(ConnectionState::Busy);
                let response = match access {
                    Some(Access::Granted) => monitor.respond(&request).await,
                    Some(Access::Anonymous) => monitor.respond_to_probe(&request).await,
                    Some(Access::Denied) => unauthorized(&request),
                    None => response(unavailable("too many logins are waiting")),
                };
                permit.set(ConnectionState::Idle);
                Ok::<_, Infallible>(response)
            }
        });
        let (reader, writer) = tokio::io::split(stream);
        let mut connection = pin!(
            http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(self.limits.header_timeout)
                .max_buf_size(HEAD_BYTES_MAX)
                .title_case_headers(true)
                // `Lenient` escapes characters such as the `>` in `?test=foo.>`, which hyper
                // rejects.
                .serve_connection(
                    TokioIo::new(tokio::io::join(Lenient::new(reader), writer)),
                    service
                )
        );
        loop {
            // A connection whose state does not change for a whole `read_timeout` is closed.
            let since = permit.since();
            tokio::select! {
                // Disconnects and protocol errors are not worth logging.
                _ = connection.as_mut() => return,
                () = permit.evicted() => return,
                () = sleep(self.limits.read_timeout) => if permit.since() == since { return },
            }
        }
    }

    /// Checks the request's credentials; `None` if its password has waited too long to be hashed.
    async fn log_in(&self, request: &Request<Incoming>, peer: IpAddr) -> Option<Access> {
        let access = self.logins.check(&*self.source, peer, request.headers().get(AUTHORIZATION));
        timeout(self.limits.response_timeout, access).await.ok()
    }

    /// Serves a request that lacks the required login. Only a *probe* succeeds: a request for
    /// `/healthz` that asks for no details and names no account, stream or consumer.
    async fn respond_to_probe(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        let info = self.source.details();
        let path = Body::Healthz.path();
        let query = Query::parse(request.uri().query().unwrap_or(""));
        match healthz::Params::from_query(&query) {
            Ok(params)
                if params.is_probe()
                    && request.uri().path().strip_prefix(&info.http_base_path) == Some(path) =>
            {
                *self.requests.borrow_mut().entry(path).or_default() += 1;
                response(healthz::anonymous_reply(self.health(&params).await))
            }
            _ => unauthorized(request),
        }
    }

    async fn respond(self: &Rc<Self>, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        let path = request.uri().path();
        if let Some(clean) = normalized(path) {
            return redirect(&clean);
        }
        let info = self.source.details();
        let below = path.strip_prefix(info.http_base_path.as_str());
        if let Some(asset) = below.and_then(ui::Asset::find) {
            return asset_response(asset);
        }
        if below == Some("/ui/") {
            // The page's links are relative, so they would break after a trailing slash.
            return redirect(path.trim_end_matches('/'));
        }
        let endpoint =
            below.and_then(|below| Endpoint::parse(below, !info.http_base_path.is_empty()));
        let Some(endpoint) = endpoint else {
            return not_found();
        };
        *self.requests.borrow_mut().entry(endpoint.path()).or_default() += 1;
        let query = Query::parse(request.uri().query().unwrap_or(""));
        let reply = self.reply(endpoint, &query, &info);
        response(timeout(self.limits.response_timeout, reply).await.unwrap_or_else(|_| timed_out()))
    }

    async fn reply(
        self: &Rc<Self>,
        endpoint: Endpoint,
        query: &Query,
        info: &ServerDetails,
    ) -> HttpReply {
        let body = match endpoint {
            Endpoint::Index => return index::reply(info),
            Endpoint::Metrics => return self.metrics(info).await,
            Endpoint::Survey => return self.survey(query).await,
            Endpoint::Body(body) => body,
        };
        match Params::from_query(body, query, &*self.source) {
            Err(text) => HttpReply::bad_request(text),
            Ok(Params::Healthz(params)) => healthz::reply(&self.health(&params).await),
            Ok(params) => match params.check_leader(&*self.source).await {
                Ok(()) => self.dispatch(params, HttpRenderer).await,
                Err(refused) => HttpReply::bad_request(refused.to_string()),
            },
        }
    }

    /// The body of `/varz`.
    pub(super) async fn varz<F: Renderer>(&self, renderer: F) -> F::Output {
        let jetstream = Some(JetStreamRequest::default());
        let request = ReportRequest { jetstream, ..ReportRequest::default() };
        let reports = self.source.reports(request).await;
        self.with_varz(&self.source.details(), &reports, |varz| renderer.render(varz))
    }

    async fn metrics(&self, info: &ServerDetails) -> HttpReply {
        let request = ReportRequest {
            accounts: true,
            latency: true,
            routes: true,
            ..ReportRequest::default()
        };
        let jetstream = metrics::collect(&*self.source).await;
        let services = crate::servicez::collect(&*self.source).await;
        let mut reports = self.source.reports(request).await;
        if let Some(first) = reports.first_mut() {
            // The `jetstream` section of `/varz` reuses the totals that were just collected.
            first.jetstream.clone_from(&jetstream.totals);
        }
        let accounts =
            StatsParams::for_metrics(&self.source.accounts()).stats(&*self.source, &reports);
        let routes = reports.iter().flat_map(|report| &report.routes);
        let mesh = self.source.mesh().map(|mesh| mesh.with_routes(routes));
        self.with_varz(info, &reports, |varz| {
            Scrape {
                server_id: &info.server_id,
                server_name: &info.server_name,
                varz,
                reports: &reports,
                accounts: &accounts,
                jetstream: &jetstream,
                services: &services,
                healthy: self.source.readiness_error().is_none(),
                mesh: mesh.as_ref(),
                prefix: self.source.monitoring_options().metrics_prefix,
                clocks: self.source.clocks(),
            }
            .reply()
        })
    }

    fn with_varz<T>(
        &self,
        info: &ServerDetails,
        reports: &[ShardReport],
        render: impl FnOnce(&Varz<'_>) -> T,
    ) -> T {
        let clocks = self.source.clocks();
        let process = ProcessStats {
            resident_bytes: process::resident_bytes(),
            cpu_percent: self.meter.borrow_mut().cpu_percent(info.start.now, clocks.now),
            cores: process::cores(),
        };
        let requests = self.requests.borrow();
        let remotes = self.source.mesh().map_or(0, |mesh| mesh.remotes()) as u64;
        render(&Varz::new(
            info,
            &self.source.options(),
            process,
            &requests,
            (reports, remotes),
            self.source.ocsp_cache(),
            clocks,
        ))
    }
}

/// An HTTP endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Endpoint {
    Index,
    Metrics,
    /// The dashboard's data.
    Survey,
    Body(Body),
}

impl Endpoint {
    /// Parses a path relative to the base path. The bare base path also serves the index.
    fn parse(path: &str, has_base: bool) -> Option<Self> {
        Some(match path {
            "/" => Self::Index,
            "" if has_base => Self::Index,
            "/metrics" => Self::Metrics,
            "/ui/data" => Self::Survey,
            "/subscriptionsz" => Self::Body(Body::Subsz),
            _ => {
                let name = StrDeserializer::<value::Error>::new(path.strip_prefix('/')?);
                Self::Body(Body::deserialize(name).ok()?)
            }
        })
    }

    /// The key under which requests are counted in `http_req_stats`.
    const fn path(self) -> &'static str {
        match self {
            Self::Index => "/",
            Self::Metrics => "/metrics",
            Self::Survey => "/ui/data",
            Self::Body(body) => body.path(),
        }
    }
}

/// Removes empty, `.` and `..` segments. Returns `None` if the path is already normalized.
fn normalized(path: &str) -> Option<String> {
    let inner = path.strip_prefix('/')?;
    let mut kept = Vec::new();
    for part in inner.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(kept.pop()),
            part => kept.push(part),
        }
    }
    let slash = if kept.is_empty() || !path.ends_with('/') { "" } else { "/" };
    let clean = format!("/{}{slash}", kept.join("/"));
    (clean != path).then_some(clean)
}

fn redirect(to: &str) -> Response<Full<Bytes>> {
    let escaped = to.replace('&', "&amp;").replace('<', "&lt;").replace('"', "&#34;");
    let body = format!("<a href=\"{escaped}\">Temporary Redirect</a>.\n\n");
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(HTML));
    if let Ok(location) = HeaderValue::from_str(to) {
        headers.insert(LOCATION, location);
    }
    response
}

fn asset_response(asset: ui::Asset) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(asset.body));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(asset.content_type));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(ui::CONTENT_SECURITY_POLICY));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn not_found() -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from("404 page not found\n"));
    *response.status_mut() = StatusCode::NOT_FOUND;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(TEXT));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn unauthorized(request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let body = "401 a login is required\n".into();
    let mut response = response(HttpReply { status: 401, kind: ContentType::Text, body });
    let challenge = HeaderValue::from_static("Basic realm=\"Ringmesh\", charset=\"UTF-8\"");
    // A browser answers a challenge by asking its user, and the script never learns the status. By
    // a common convention, this header asks for the status alone.
    if !request.headers().contains_key("x-requested-with") {
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    }
    response
}

/// The reply when a shard is unresponsive.
fn timed_out() -> HttpReply {
    unavailable("the shards did not respond in time")
}

fn unavailable(reason: &str) -> HttpReply {
    HttpReply { status: 503, kind: ContentType::Text, body: reason.into() }
}

fn response(reply: HttpReply) -> Response<Full<Bytes>> {
    let content_type = match reply.kind {
        ContentType::Json | ContentType::PrivateJson => "application/json",
        ContentType::Html => HTML,
        ContentType::Text => TEXT,
        ContentType::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
    };
    let mut response = Response::new(Full::from(reply.body));
    *response.status_mut() =
        StatusCode::from_u16(reply.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    if reply.kind == ContentType::Json {
        // Allow cross-origin dashboards.
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    }
    response
}

const HTML: &str = "text/html; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";

/// Maximum size of the request line and headers. Common proxies pass on no more.
const HEAD_BYTES_MAX: usize = 64 * 1024;

/// The backoff after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
