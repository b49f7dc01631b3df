//! Reloads certificates, keys and CAs when their files change.
//!
//! The server hashes the contents of the files once a second. Unlike inotify or timestamps, that
//! works however the files are replaced: in place, by a rename, by Kubernetes' swap of a symlinked
//! directory, or from another host of a network file system.
//!
//! A renewal often writes the certificate first and the key a moment later. The server therefore
//! loads the files only when two polls in a row have found the same new contents. If the new files
//! are invalid, it logs that once and keeps the old certificates.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use ringmesh_config::{Options, TlsOptions};
use ringmesh_ring::WallTime;
use tokio::time::{Interval, MissedTickBehavior};

use super::tls::{Certificates, Rejection};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A hash of the contents of all configured TLS files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fingerprint(u64);

impl Fingerprint {
    /// `None` if the options name no file.
    pub(super) fn read(options: &Options) -> Option<Self> {
        let mut paths = blocks(options).flat_map(paths).peekable();
        paths.peek()?;
        let mut hasher = DefaultHasher::new();
        for path in paths {
            // Reading a pipe could block the control thread.
            let is_file = std::fs::metadata(path).is_ok_and(|metadata| metadata.is_file());
            is_file.then(|| std::fs::read(path).ok()).hash(&mut hasher);
        }
        Some(Self(hasher.finish()))
    }
}

/// All `tls` blocks.
pub(super) fn blocks(options: &Options) -> impl Iterator<Item = &TlsOptions> {
    let listeners = [
        options.tls.as_ref(),
        options.operator.as_ref().and_then(|operator| operator.resolver_tls.as_ref()),
        options.cluster.as_ref().and_then(|cluster| cluster.tls.as_ref()),
        options.gateway.as_ref().and_then(|gateway| gateway.tls.as_ref()),
        options.leafnodes.as_ref().and_then(|leafnodes| leafnodes.tls.as_ref()),
        options.mqtt.as_ref().and_then(|mqtt| mqtt.tls.as_ref()),
        options.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref()),
    ];
    let remotes = options.leaf_remotes.iter().map(|remote| remote.tls.as_ref());
    let proxies = options.leaf_remotes.iter().map(|remote| remote.proxy.as_ref()?.tls.as_ref());
    let gateways = options
        .gateway
        .iter()
        .flat_map(|gateway| &gateway.remotes)
        .map(|remote| remote.tls.as_ref());
    listeners.into_iter().chain(remotes).chain(proxies).chain(gateways).flatten()
}

fn paths(tls: &TlsOptions) -> impl Iterator<Item = &String> {
    let pairs = tls.certificates.iter().flat_map(|files| [&files.cert_file, &files.key_file]);
    pairs.chain(&tls.ca_file)
}

/// Polls the files on the control thread.
pub(super) struct CertificateWatch {
    interval: Interval,
    changes: Changes,
    /// When to try again, if the files were rejected for a reason that can pass.
    retry_at: Option<WallTime>,
}

impl CertificateWatch {
    pub(super) fn new() -> Self {
        let mut interval = tokio::time::interval(POLL_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { interval, changes: Changes::default(), retry_at: None }
    }

    /// Completes when the next [`poll`](Self::poll) is due.
    pub(super) async fn due(&mut self) {
        self.interval.tick().await;
    }

    /// The certificates that replace `current`, if the files have changed and are all valid.
    /// Invalid files are logged once.
    pub(super) fn poll(
        &mut self,
        options: &Options,
        current: &Certificates,
        now: WallTime,
    ) -> Option<Certificates> {
        if current.staples.awaits_responder() {
            return None;
        }
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.changes.is_attempted = false;
        }
        let found = Fingerprint::read(options)?;
        if !self.changes.should_load(found, current.fingerprint?) {
            return None;
        }
        // Waiting for an OCSP responder would hold up health checks and logins, so a later poll
        // picks up the response.
        let renewed = current.renew(options, now, Duration::ZERO);
        if renewed.is_err() && current.staples.awaits_responder() {
            self.changes.is_attempted = false;
            return None;
        }
        if Fingerprint::read(options) != Some(found) {
            // The files changed while they were read, so wait until they stop changing.
            self.changes = Changes::default();
            return None;
        }
        renewed
            .map_err(|Rejection { reason, retry_at }| {
                tracing::error!(
                    "Failed to reload TLS certificates, keeping the old ones: {reason}"
                );
                self.retry_at = retry_at;
            })
            .ok()
    }
}

/// Decides when to load the files.
#[derive(Debug, Default)]
struct Changes {
    /// The fingerprint at the previous poll.
    previous: Option<Fingerprint>,
    /// Whether loading has been attempted since the fingerprint changed.
    is_attempted: bool,
}

impl Changes {
    /// Whether to load the files, which now hash to `found`. `loaded` is the hash of the files in
    /// use.
    ///
    /// A change counts once two consecutive polls agree, so that a half-written chain, or a new
    /// certificate with the old key, is not loaded. Each change is tried only once.
    fn should_load(&mut self, found: Fingerprint, loaded: Fingerprint) -> bool {
        // Clear `is_attempted` also if the files are the loaded files. Say we have loaded contents
        // A, and a configuration reload then loads contents B, which no poll sees. If the files go
        // back to A, we must load A again, although the polls have seen nothing but A.
        if self.previous.replace(found) != Some(found) || found == loaded {
            self.is_attempted = false;
            return false;
        }
        !std::mem::replace(&mut self.is_attempted, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_loaded_once_after_the_files_stop_changing() {
        let mut changes = Changes::default();
        let polls = [0, 0, 1, 2, 2, 2, 0, 0, 2, 2];
        let loads = polls.map(|found| changes.should_load(Fingerprint(found), Fingerprint(0)));
        assert_eq!(loads.map(u8::from), [0, 0, 0, 0, 1, 0, 0, 0, 0, 1]);
    }

    #[test]
    fn files_that_are_restored_right_after_a_reload_are_loaded_again() {
        let mut changes = Changes::default();
        let loaded = [0, 0, 1, 2, 1];
        let loads = loaded.map(|loaded| changes.should_load(Fingerprint(1), Fingerprint(loaded)));
        assert_eq!(loads, [false, true, false, true, false]);
    }
}
