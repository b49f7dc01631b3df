//! Keeps the staple of one certificate current.
//!
//! A renewer asks for a new response when half of the remaining life of the old one has passed, so
//! a responder may be down for the other half. It has a thread of its own, because a start or a
//! reload waits for the first response, and no task of the control thread runs meanwhile.
//!
//! With a `store_dir`, the response is also kept in a file, under the name that nats-server gives
//! it. A server can then start while its responder is down.

use std::fs::{self, DirBuilder};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use data_encoding::HEXLOWER;
use ringmesh_base::duration::show;
use ringmesh_config::StaplingOptions;
use ringmesh_transport::tls::Staple;
use ringmesh_transport::tls::ocsp::{Assertion, ChainLink, Status};
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;

use super::{Method, ask};
use crate::http::{Client, Proxies};

/// The handle of a thread, which ends when this is dropped.
pub(super) struct Renewer {
    work: Arc<Work>,
    refresh: mpsc::UnboundedSender<()>,
}

/// What the thread shares with its handle.
struct Work {
    link: ChainLink,
    cert_file: PathBuf,
    options: StaplingOptions,
    staple: Arc<Staple>,
    /// The result of the latest attempt; `None` during the first.
    outcome: Mutex<Option<Result<(), String>>>,
    attempted: Condvar,
}

impl Renewer {
    pub(super) fn start(
        link: ChainLink,
        cert_file: &Path,
        options: &StaplingOptions,
    ) -> Result<Self, String> {
        let work = Arc::new(Work {
            link,
            cert_file: cert_file.to_owned(),
            options: options.clone(),
            staple: Arc::default(),
            outcome: Mutex::default(),
            attempted: Condvar::new(),
        });
        let (refresh, requests) = mpsc::unbounded_channel();
        let shared = Arc::clone(&work);
        let spawned = crate::control_runtime().and_then(|runtime| {
            let run = move || runtime.block_on(shared.run(requests));
            std::thread::Builder::new().name("ocsp".into()).spawn(run)
        });
        spawned.map_err(|error| format!("Cannot start thread: {error}"))?;
        Ok(Self { work, refresh })
    }

    /// Whether a new renewer for `link` would do the same as this one.
    pub(super) fn serves(&self, link: &ChainLink, options: &StaplingOptions) -> bool {
        self.work.link.certificate.der == link.certificate.der
            && self.work.options
                == StaplingOptions { mode: self.work.options.mode, ..options.clone() }
    }

    /// Asks the responder again, without waiting for the response.
    pub(super) fn refresh(&self) {
        crate::ignore_closed(self.refresh.send(()));
    }

    pub(super) fn await_first_attempt(&self, timeout: Duration) {
        let outcome = self.work.outcome.lock().unwrap_or_else(PoisonError::into_inner);
        drop(self.work.attempted.wait_timeout_while(outcome, timeout, |outcome| outcome.is_none()));
    }

    pub(super) fn has_attempted(&self) -> bool {
        self.work.outcome.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// The status in the current response, or why there is none.
    pub(super) fn status(&self) -> Result<Status, String> {
        if let Some((_, assertion)) = self.work.staple.current(now()) {
            return Ok(assertion.status);
        }
        match &*self.work.outcome.lock().unwrap_or_else(PoisonError::into_inner) {
            None => Err("the responder has not answered yet".into()),
            Some(Ok(())) => Err("the response has expired".into()),
            Some(Err(reason)) => Err(reason.clone()),
        }
    }

    pub(super) fn staple(&self) -> Arc<Staple> {
        Arc::clone(&self.work.staple)
    }
}

impl Work {
    async fn run(&self, mut requests: mpsc::UnboundedReceiver<()>) {
        let client = Client { tls: None, proxies: Proxies::from_environment() };
        let file = self.cert_file.display();
        let mut saved = self.load();
        let mut failure_logged_at = None;
        loop {
            let fetched = match saved.take() {
                Some(saved) => Ok(saved),
                None => self.fetch(&client).await,
            };
            let outcome = fetched.map(|(response, assertion)| {
                self.staple.set(response, assertion);
                assertion.status
            });
            let delay = self.delay(outcome.is_ok());
            match &outcome {
                Ok(Status::Good) => tracing::info!(
                    "Received OCSP status for certificate '{file}': good, checking again in {}",
                    show(delay)
                ),
                Ok(status) => {
                    tracing::error!(
                        "Received OCSP status for certificate '{file}': {}",
                        status.as_str()
                    );
                }
                Err(reason) if failure_logged_at.is_none_or(|at| now() >= at + RETRY_MAX) => {
                    failure_logged_at = Some(now());
                    tracing::error!(
                        "Bad OCSP status update for certificate '{file}': {reason}, trying again \
                         in {}",
                        show(delay)
                    );
                }
                Err(_) => {}
            }
            failure_logged_at = failure_logged_at.filter(|_| outcome.is_err());
            *self.outcome.lock().unwrap_or_else(PoisonError::into_inner) = Some(outcome.map(drop));
            self.attempted.notify_all();
            if tokio::time::timeout(delay, requests.recv()).await == Ok(None) {
                return;
            }
            while requests.try_recv().is_ok() {}
        }
    }

    /// The time until the next attempt.
    fn delay(&self, has_succeeded: bool) -> Duration {
        let now = now();
        let left = self.staple.current(now).map_or(Duration::ZERO, |(_, assertion)| {
            assertion.next_update.map_or(Duration::MAX, |end| end.saturating_sub(now))
        });
        let max = if has_succeeded { INTERVAL_MAX } else { RETRY_MAX };
        Duration::from_secs(left.as_secs() / 2).clamp(INTERVAL_MIN, max)
    }

    /// The first valid response. Some responders understand only one of the two methods.
    async fn fetch(&self, client: &Client) -> Result<(Vec<u8>, Assertion), String> {
        let urls = &self.options.urls;
        let mut errors = Vec::new();
        for responder in if urls.is_empty() { &self.link.responders } else { urls } {
            for method in [Method::Get, Method::Post] {
                let response = ask(client, responder, &self.link, method, TIMEOUT).await;
                match response.and_then(|response| self.verify(response)) {
                    Ok((response, assertion)) => {
                        self.save(&response);
                        return Ok((response, assertion));
                    }
                    Err(error) => errors.push(error),
                }
            }
        }
        errors.dedup();
        Err(format!("exhausted ocsp servers: {}", errors.join("; ")))
    }

    fn verify(&self, response: Vec<u8>) -> Result<(Vec<u8>, Assertion), String> {
        let assertion = self.link.verify(&response).map_err(|error| error.to_string())?;
        if assertion.next_update.is_some_and(|end| end < now()) {
            return Err("the response has expired".into());
        }
        if assertion.this_update > now().saturating_add(self.options.clock_skew) {
            return Err("the response is from the future: check the clocks".into());
        }
        Ok((response, assertion))
    }

    /// The saved response, if it is still valid. Otherwise the responder is asked.
    fn load(&self) -> Option<(Vec<u8>, Assertion)> {
        let path = self.options.directory.as_ref()?.join(self.file_name());
        self.verify(fs::read(path).ok()?).ok()
    }

    fn save(&self, response: &[u8]) {
        let Some(directory) = &self.options.directory else { return };
        let write = || -> io::Result<()> {
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
            let mut file = tempfile::NamedTempFile::new_in(directory)?;
            file.write_all(response)?;
            file.persist(directory.join(self.file_name()))?;
            Ok(())
        };
        if let Err(error) = write() {
            tracing::warn!(
                "Cannot save the OCSP status in {}, so the next start needs the responder: {error}",
                directory.display()
            );
        }
    }

    fn file_name(&self) -> String {
        HEXLOWER.encode(&Sha256::digest(&self.link.certificate.der))
    }
}

fn now() -> Duration {
    crate::read_clocks().wall.since_epoch()
}

/// The time for one request.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The shortest time between attempts, which applies when the response has expired.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The longest time after a failed attempt, and the time between two log lines about failures.
const RETRY_MAX: Duration = Duration::from_secs(120);
/// The longest time after a response, which applies if it never expires.
const INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);
