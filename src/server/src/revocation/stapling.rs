//! OCSP stapling: decides which of the server's certificates get a staple, and what follows if
//! there is none.
//!
//! A staple is the CA's signed statement that the certificate is not revoked. The server sends it
//! in the handshake, so that clients need not ask the CA. The rules are nats-server's:
//!
//! | `ocsp` mode | stapled | if the status is not good |
//! |---|---|---|
//! | `auto`, the default | certificates that must be stapled | clients get that status |
//! | `must` | the same | the server does not start, or shuts down |
//! | `always` | all certificates | the same |
//! | `never` | none | |
//!
//! In every mode, a server that cannot get a response does not start, and handshakes fail while the
//! response has expired. nats-server does not staple for leaf nodes, so on that listener a missing
//! response has no consequence. Each certificate has one [`Renewer`], which outlives reloads.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ringmesh_config::{StaplingMode, StaplingOptions};
use ringmesh_transport::tls::ocsp::{ChainLink, Status};
use ringmesh_transport::tls::{Demand, Identity};
use tokio::time::Instant;

use super::renewer::Renewer;

/// Whom a certificate is presented to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    /// Clients of any protocol, and of the monitoring port.
    Clients,
    LeafNodes,
    Routes,
    Gateways,
}

/// The certificates that get a staple.
pub(crate) struct Plan<'a> {
    wanted: Vec<(&'a Identity, Audience, ChainLink)>,
    options: &'a StaplingOptions,
    /// Lines for the log.
    pub(crate) warnings: Vec<String>,
}

/// The renewers of one set of certificates. They stop when no set has them any more.
#[derive(Clone, Default)]
pub(crate) struct Staples {
    active: Vec<Active>,
    /// The renewers of a later set that was rejected for lack of a response. They keep trying, so
    /// the next attempt to load that set need not wait for a responder.
    pending: Arc<Mutex<Vec<Arc<Renewer>>>>,
}

#[derive(Clone)]
struct Active {
    renewer: Arc<Renewer>,
    /// Whether the server shuts down if the status is not good.
    is_vital: bool,
}

impl<'a> Plan<'a> {
    /// Selects among `identities`, without asking a responder.
    ///
    /// # Errors
    /// A certificate needs a staple, but its issuer or its responder is unknown.
    pub(crate) fn new(
        identities: impl Iterator<Item = (&'a Identity, Audience)>,
        options: &'a StaplingOptions,
    ) -> Result<Self, String> {
        let mut plan = Self { wanted: Vec::new(), options, warnings: Vec::new() };
        for (identity, audience) in identities {
            let file = identity.cert_file.display();
            if options.mode != StaplingMode::Always && !identity.must_staple() {
                continue;
            }
            if options.mode == StaplingMode::Never {
                plan.warnings
                    .push(format!("Certificate at '{file}' has MustStaple but OCSP is disabled"));
                continue;
            }
            let cause = match identity.link() {
                None => {
                    "no issuers found: append the CA's certificate to cert_file, or set ca_file"
                }
                Some(link) if link.responders.is_empty() && options.urls.is_empty() => {
                    "no available ocsp servers: name one in ocsp { url }"
                }
                Some(link) => {
                    plan.wanted.push((identity, audience, link));
                    continue;
                }
            };
            let text = format!("cannot staple the certificate at '{file}': {cause}");
            if audience != Audience::LeafNodes {
                return Err(format!("{text}, or turn stapling off with ocsp: false"));
            }
            plan.warnings.push(text);
        }
        Ok(plan)
    }

    /// Gets the first responses, and attaches them to the certificates. `earlier` has the staples
    /// of the set that this one replaces, if any.
    ///
    /// For certificates that are new, this blocks the control thread for up to `patience`.
    ///
    /// # Errors
    /// A new certificate has no response, or a status that its mode does not allow.
    pub(crate) fn start(
        self,
        earlier: Option<&Staples>,
        patience: Duration,
    ) -> Result<Staples, String> {
        let none = Staples::default();
        let Staples { active: in_use, pending } = earlier.unwrap_or(&none);
        let mut pending = pending.lock().unwrap_or_else(PoisonError::into_inner);
        let mut known = std::mem::take(&mut *pending);
        known.extend(in_use.iter().map(|active| Arc::clone(&active.renewer)));
        known.iter().for_each(|renewer| renewer.refresh());
        let mut chosen = Vec::new();
        for (identity, audience, link) in self.wanted {
            let renewer = match known.iter().find(|known| known.serves(&link, self.options)) {
                Some(renewer) => Arc::clone(renewer),
                None => {
                    let renewer = Renewer::start(link, &identity.cert_file, self.options)?;
                    known.push(Arc::new(renewer));
                    Arc::clone(&known[known.len() - 1])
                }
            };
            pending.push(Arc::clone(&renewer));
            chosen.push((identity, audience, renewer));
        }
        let started = Instant::now();
        for renewer in pending.iter() {
            renewer.await_first_attempt(patience.saturating_sub(started.elapsed()));
        }
        let mut staples = Staples::default();
        let mut audiences = Vec::new();
        for (identity, audience, renewer) in chosen {
            let is_optional = audience == Audience::LeafNodes;
            let is_vital = !is_optional && self.options.mode != StaplingMode::Auto;
            // An outage of the responder must not block a reload that keeps the certificate.
            let is_in_use = in_use.iter().any(|active| Arc::ptr_eq(&active.renewer, &renewer));
            let file = identity.cert_file.display();
            match renewer.status() {
                Err(reason) if !is_optional && !is_in_use => {
                    return Err(format!(
                        "bad OCSP status update for certificate at '{file}': {reason}"
                    ));
                }
                Ok(status) if is_vital && status != Status::Good => {
                    let status = status.as_str();
                    return Err(format!(
                        "found existing OCSP status for certificate at '{file}': {status}"
                    ));
                }
                Ok(_) | Err(_) => {}
            }
            identity.attach(renewer.staple(), audience.demand());
            staples.active.push(Active { renewer, is_vital });
            if !audiences.contains(&audience) {
                audiences.push(audience);
            }
        }
        pending.clear();
        for audience in audiences {
            tracing::info!("OCSP Stapling enabled for {} connections", audience.name());
        }
        Ok(staples)
    }
}

impl Staples {
    /// Whether a later set has been rejected, and its first requests are still under way.
    pub(crate) fn awaits_responder(&self) -> bool {
        let pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        pending.iter().any(|renewer| !renewer.has_attempted())
    }

    /// Whether a status has arrived for which the server must shut down.
    pub(crate) fn demand_shutdown(&self) -> bool {
        self.active.iter().any(|active| {
            active.is_vital && active.renewer.status().is_ok_and(|status| status != Status::Good)
        })
    }
}

impl Audience {
    /// nats-server's routes and gateways refuse a peer whose staple is not good. rustls does not
    /// show us the staple of a peer that dials, so a revoked server stays out by itself.
    const fn demand(self) -> Demand {
        match self {
            Self::Clients => Demand::Current,
            Self::LeafNodes => Demand::Nothing,
            Self::Routes | Self::Gateways => Demand::Good,
        }
    }

    /// The name in nats-server's log.
    const fn name(self) -> &'static str {
        match self {
            Self::Clients => "Client",
            Self::LeafNodes => "Leafnode",
            Self::Routes => "Router",
            Self::Gateways => "Gateway",
        }
    }
}
