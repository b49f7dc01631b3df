//! `ocsp_peer`: asks OCSP responders whether a peer's certificates are revoked.
//!
//! After a TLS handshake, the shard sends the peer's certification paths to the control plane, and
//! waits for the verdict. A path is a list of *links*, each a certificate with its issuer. A link
//! is *cleared* if its responder says that the certificate is good, or if the policy tolerates the
//! failure. The peer is admitted if all links of one path are cleared. The decisions, log lines and
//! events match nats-server's.
//!
//! Only a peer with a valid certificate can cause a request, and only to the URLs that a trusted CA
//! has written into its chain. Concurrent checks of one certificate share a request, so 1,000
//! clients that connect at once cause one request for their common intermediate CA. A check needs
//! no cancellation: it waits at most `ca_timeout` for a connection, and as long again for each
//! responder.
//!
//! `stapling` and `renewer` ask the same responders about this server's own certificates.

mod cache;
mod renewer;
pub(super) mod stapling;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use data_encoding::BASE64;
use ringmesh_base::system::{OcspEvent, OcspFinding};
use ringmesh_config::Options;
use ringmesh_shard::{PeerCheckRequest, ShardCommand};
use ringmesh_transport::tls::TlsError;
use ringmesh_transport::tls::ocsp::{
    Assertion, ChainLink, OcspPolicy, PeerCheck, ResponseError, Status,
};
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::spawn_local;
use tokio::time::timeout;
use url::{Url, form_urlencoded};

use super::control::Control;
use super::descriptors::Shares;
use super::http::{Client, Proxies};
use super::tls::checks_revocation;
use cache::Cache;

/// The size limit of a response, which may include a few certificates.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// The state that all checks share.
pub(super) struct Revocations {
    pub(super) cache: Rc<Cache>,
    requests: RefCell<Requests>,
    /// Limits the connections to responders that are open at once.
    connections: Semaphore,
    client: Client,
}

/// The requests in progress, by certificate fingerprint and policy.
///
/// Checks with different policies cannot share a request, because the policy decides how long the
/// request may take and whether its response is current.
type Requests = BTreeMap<(String, OcspPolicy), Rc<OnceCell<Fetched>>>;

/// An `Assertion` is the verified content of a responder's response.
type Fetched = Result<Assertion, Failure>;

/// Why a certificate is not cleared.
#[derive(Clone)]
enum Failure {
    /// No responder has returned a response, for this reason.
    Unreachable(String),
    Invalid(ResponseError),
    /// The response has expired, or is from the future.
    NotCurrent,
    Status(Status),
}

impl Revocations {
    pub(super) fn new() -> Self {
        Self {
            cache: Rc::default(),
            requests: RefCell::default(),
            connections: Semaphore::new(Shares::current().ocsp_responders()),
            client: Client { tls: None, proxies: Proxies::from_environment() },
        }
    }

    /// Applies `ocsp_cache`, at startup and after a reload.
    pub(super) fn configure(&self, options: &Options) {
        let is_used = options.ocsp_cache.is_enabled && checks_revocation(options);
        self.cache.configure(is_used.then_some(&options.ocsp_cache));
    }

    /// Serves a shard's request, and publishes the events of a failed check.
    pub(super) fn on_request(control: &Rc<Control>, request: PeerCheckRequest) {
        let PeerCheckRequest { shard, token, kind, check } = request;
        let control = Rc::clone(control);
        spawn_local(async move {
            let publish = |finding, reason| {
                let event = OcspEvent { peer: check.peer.clone(), finding, reason };
                control.step_events(Some(ringmesh_system_account::Event::Ocsp(Box::new(event))));
            };
            let is_cleared = control.revocations.is_cleared(&check, &publish).await;
            if !is_cleared {
                publish(OcspFinding::Rejected(kind), TlsError::NotCleared(check.role).to_string());
            }
            control.send_to(shard, ShardCommand::PeerChecked { token, is_cleared });
        });
    }

    /// Whether one of the peer's certification paths is cleared. Calls `report` for each path that
    /// fails before that.
    pub(super) async fn is_cleared(
        &self,
        check: &PeerCheck,
        report: impl Fn(OcspFinding, String),
    ) -> bool {
        'paths: for path in &check.paths {
            for link in path {
                if let Err(failure) = self.check_link(link, &check.policy).await {
                    let reason = failure.reason(&link.certificate.subject);
                    report(OcspFinding::InvalidLink(link.certificate.clone()), reason);
                    continue 'paths;
                }
            }
            return true;
        }
        false
    }

    /// Finds the status of one certificate, and applies the policy to it.
    async fn check_link(&self, link: &ChainLink, policy: &OcspPolicy) -> Result<(), Failure> {
        let cached = self.cache.look_up(link, policy);
        let found = match cached {
            cache::Lookup::Current(assertion) => Ok(assertion),
            cache::Lookup::OnceRevoked | cache::Lookup::Missing => {
                self.join_request(link, policy).await
            }
        };
        let failure = match found.map(|assertion| assertion.status) {
            Ok(Status::Good) => return Ok(()),
            Ok(Status::Unknown) if policy.admits_unknown => return Ok(()),
            Ok(status) => Failure::Status(status),
            Err(failure) => failure,
        };
        let subject = &link.certificate.subject;
        failure.log(subject);
        if policy.warns_only {
            tracing::warn!("OCSP verify fail for [{subject}] but WarnOnly is true so allowing");
            return Ok(());
        }
        if policy.admits_unreachable && matches!(failure, Failure::Unreachable(_)) {
            let start = format!(
                "Failed to obtain OCSP CA response for [{subject}] but AllowWhenCAUnreachable set"
            );
            // The other case is `OnceRevoked`: an expired response said that the certificate is
            // revoked. An outage of the responder must not let that certificate back in.
            if matches!(cached, cache::Lookup::Missing) {
                tracing::warn!("{start}; no cached revocation so allowing");
                return Ok(());
            }
            tracing::warn!("{start}; cached revocation exists so rejecting");
        }
        Err(failure)
    }

    /// Waits for the request about a certificate, and makes it unless another check is doing so.
    async fn join_request(&self, link: &ChainLink, policy: &OcspPolicy) -> Fetched {
        let key = (link.certificate.fingerprint.clone(), *policy);
        let request = Rc::clone(self.requests.borrow_mut().entry(key.clone()).or_default());
        let fetch = || async {
            let fetched = self.fetch(link, policy).await;
            self.requests.borrow_mut().remove(&key);
            fetched
        };
        request.get_or_init(fetch).await.clone()
    }

    /// Obtains a current assertion from a responder, and caches it.
    async fn fetch(&self, link: &ChainLink, policy: &OcspPolicy) -> Fetched {
        let response = self.download(link, policy).await.map_err(Failure::Unreachable)?;
        let assertion = link.verify(&response).map_err(Failure::Invalid)?;
        if !assertion.is_current(crate::read_clocks().wall.since_epoch(), policy) {
            return Err(Failure::NotCurrent);
        }
        self.cache.insert(link, &response, assertion);
        Ok(assertion)
    }

    /// The response of the first responder that returns one.
    async fn download(&self, link: &ChainLink, policy: &OcspPolicy) -> Result<Vec<u8>, String> {
        let _turn = timeout(policy.timeout, self.connections.acquire())
            .await
            .map_err(|_| "the responders are too slow for the number of peers")?;
        let mut errors = Vec::new();
        for responder in &link.responders {
            match ask(&self.client, responder, link, Method::Get, policy.timeout).await {
                Ok(response) => return Ok(response),
                Err(error) => errors.push(error),
            }
        }
        Err(format!("exhausted OCSP responders: {}", errors.join("; ")))
    }
}

/// How a request travels over HTTP.
#[derive(Clone, Copy)]
enum Method {
    /// As the last part of the URL, so that proxies can cache the response.
    Get,
    /// As the body.
    Post,
}

/// Asks one responder about a certificate. The caller must verify the response.
async fn ask(
    client: &Client,
    responder: &str,
    link: &ChainLink,
    method: Method,
    time: Duration,
) -> Result<Vec<u8>, String> {
    let request = link.request().ok_or("the serial number is too long")?;
    let parse =
        |url: &str| Url::parse(url).map_err(|error| format!("invalid responder URL: {error}"));
    let url = parse(responder)?;
    // The URL of `ocsp { url }` may have a password.
    let responder = if url.has_authority() && !url.authority().contains('@') {
        responder
    } else {
        url.host_str().unwrap_or_default()
    };
    tracing::debug!("Trying OCSP responder url [{responder}]");
    let response = match method {
        Method::Get => {
            let request: String =
                form_urlencoded::byte_serialize(BASE64.encode(&request).as_bytes()).collect();
            let url = parse(&format!("{}/{request}", url.as_str().trim_end_matches('/')))?;
            timeout(time, client.get(url, RESPONSE_BYTES_MAX)).await
        }
        Method::Post => {
            let post = client.post(&url, "application/ocsp-request", request, RESPONSE_BYTES_MAX);
            timeout(time, post).await
        }
    };
    match response {
        Ok(Ok(response)) if !response.is_empty() => Ok(response),
        Ok(Ok(_)) => Err(format!("{responder}: the response is empty")),
        Ok(Err(error)) => Err(format!("{responder}: {error}")),
        Err(_) => Err(format!("{responder}: timed out")),
    }
}

impl Failure {
    fn log(&self, subject: &str) {
        match self {
            Self::Unreachable(error) => tracing::warn!(
                "Attempt to obtain OCSP response from CA responder for [{subject}] failed: {error}"
            ),
            Self::Invalid(ResponseError::NotDelegated) => {
                tracing::warn!("{}", self.reason(subject))
            }
            Self::Invalid(error) => {
                tracing::error!("Could not parse OCSP CA response for [{subject}]: {error}");
            }
            Self::NotCurrent => {
                tracing::warn!("New OCSP CA response obtained for [{subject}] but not current");
            }
            Self::Status(status) => {
                let status = status.as_str();
                tracing::warn!("OCSP verify fail for [{subject}] with CA status [{status}]");
            }
        }
    }

    /// The reason in the event about the certificate of `subject`.
    fn reason(&self, subject: &str) -> String {
        match self {
            Self::Unreachable(_) => "Failed OCSP response fetch".to_owned(),
            Self::Invalid(ResponseError::NotDelegated) => {
                format!("Invalid OCSP response delegation: {subject}")
            }
            Self::Invalid(_) => "Failed OCSP response parse".to_owned(),
            Self::NotCurrent => "OCSP response not in effectivity window".to_owned(),
            Self::Status(status) => format!("Invalid OCSP response status: {}", status.as_str()),
        }
    }
}
