//! `ocsp_cache`: the OCSP responses that have not expired, in memory and in a file.
//!
//! The file lets a server that restarts admit its peers while their responder is down. It has
//! nats-server's format, so either server can continue with the other's. Nothing in it is trusted:
//! a response is verified before its first use.
//!
//! A `ChainLink` is a peer's certificate together with its issuer. An `Assertion` is what a
//! verified response says about that certificate: its status, and for how long that holds.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use data_encoding::BASE64;
use jiff::Timestamp;
use ringmesh_base::report::OcspCacheReport;
use ringmesh_base::store_dir::create_private;
use ringmesh_config::OcspCacheOptions;
use ringmesh_transport::Level;
use ringmesh_transport::s2::{Decoder, Encoder, Progress};
use ringmesh_transport::tls::ocsp::{Assertion, ChainLink, OcspPolicy, Status};
use serde::{Deserialize, Serialize};
use tokio::task::{AbortHandle, spawn_blocking, spawn_local};

const FILE: &str = "cache.json";
/// The size limit of all entries, which is enough for some ten thousand.
const BYTES_MAX: usize = 32 << 20;
/// What an entry needs besides its subject and its response.
const ENTRY_BYTES: usize = 320;

/// The cache, which is empty and stays so while it is switched off.
#[derive(Default)]
pub(crate) struct Cache(RefCell<Option<Open>>);

/// What the cache knows about a certificate.
#[derive(Clone, Copy)]
pub(super) enum Lookup {
    /// A verified response that has not expired.
    Current(Assertion),
    /// The last response has expired, and said that the certificate is revoked.
    OnceRevoked,
    Missing,
}

struct Open {
    options: OcspCacheOptions,
    entries: Entries,
    /// The entries differ from the file.
    is_unsaved: bool,
    hits: u64,
    misses: u64,
    encoder: Encoder,
    /// The task that saves at intervals.
    saver: AbortHandle,
}

/// The responses by the fingerprint of their certificate, within [`BYTES_MAX`].
#[derive(Default)]
struct Entries {
    by_fingerprint: BTreeMap<String, Entry>,
    bytes: usize,
}

/// An entry, as the file has it. Times are in RFC 3339.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Entry {
    subject: String,
    cached_at: String,
    resp_status: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    resp_expires: Option<String>,
    /// The response, compressed with S2, in base64.
    resp: String,
    /// What the response says; `None` if it is from the file and has not been verified yet.
    #[serde(skip)]
    assertion: Option<Assertion>,
}

impl Cache {
    /// Switches the cache on or off, or applies changed options.
    pub(super) fn configure(self: &Rc<Self>, options: Option<&OcspCacheOptions>) {
        if self.0.borrow().as_ref().map(|open| &open.options) == options {
            return;
        }
        let previous = self.close();
        let Some(options) = options.cloned() else { return };
        // Keep the entries in memory if the directory is unchanged. The file may have been
        // unwritable, and reloading it would then forget revocations.
        let previous = previous.filter(|previous| previous.options.directory == options.directory);
        let entries = previous.map_or_else(|| load(&options.directory), |open| open.entries);
        let saver = spawn_local(Rc::clone(self).save_every(options.save_interval)).abort_handle();
        let encoder = Encoder::new();
        let open = Open { options, entries, is_unsaved: false, hits: 0, misses: 0, encoder, saver };
        *self.0.borrow_mut() = Some(open);
        tracing::info!("OCSP peer cache online, type [local]");
    }

    /// Saves the cache and switches it off, at shutdown.
    pub(crate) fn stop(&self) {
        self.close();
    }

    fn close(&self) -> Option<Open> {
        let mut open = self.0.borrow_mut().take()?;
        open.saver.abort();
        if let Some((directory, text)) = open.take_unsaved() {
            save(&directory, &text);
        }
        Some(open)
    }

    async fn save_every(self: Rc<Self>, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            let unsaved = self.0.borrow_mut().as_mut().and_then(Open::take_unsaved);
            let Some((directory, text)) = unsaved else { continue };
            let is_saved = spawn_blocking(move || save(&directory, &text)).await.unwrap_or(false);
            if let Some(open) = &mut *self.0.borrow_mut() {
                open.is_unsaved |= !is_saved;
            }
        }
    }

    /// Looks a certificate up. A response that is invalid or has expired is removed, unless it is a
    /// revocation and those are preserved.
    pub(super) fn look_up(&self, link: &ChainLink, policy: &OcspPolicy) -> Lookup {
        let mut open = self.0.borrow_mut();
        let Some(open) = &mut *open else { return Lookup::Missing };
        let key = &link.certificate.fingerprint;
        let assertion =
            open.entries.by_fingerprint.get_mut(key).and_then(|entry| entry.verify(link));
        let now = crate::read_clocks().wall.since_epoch();
        if let Some(assertion) = assertion.filter(|assertion| assertion.is_current(now, policy)) {
            open.hits += 1;
            return Lookup::Current(assertion);
        }
        open.misses += 1;
        let is_revoked = assertion.is_some_and(|assertion| assertion.status == Status::Revoked);
        if !(is_revoked && open.options.preserves_revoked) {
            open.is_unsaved |= open.entries.remove(key);
        }
        if is_revoked { Lookup::OnceRevoked } else { Lookup::Missing }
    }

    /// Stores a response, of which `assertion` is the verified content.
    pub(super) fn insert(&self, link: &ChainLink, response: &[u8], assertion: Assertion) {
        let mut open = self.0.borrow_mut();
        let Some(open) = &mut *open else { return };
        let mut compressed = Vec::new();
        open.encoder.seal(Level::Fast, [response], &mut compressed);
        let entry = Entry {
            subject: link.certificate.subject.clone(),
            cached_at: timestamp(crate::read_clocks().wall.since_epoch()),
            resp_status: assertion.status.as_str().to_owned(),
            resp_expires: assertion.next_update.map(timestamp),
            resp: BASE64.encode(&compressed),
            assertion: Some(assertion),
        };
        open.entries.insert(link.certificate.fingerprint.clone(), entry);
        open.is_unsaved = true;
    }

    /// The state for monitoring; `None` while the cache is off.
    pub(crate) fn report(&self) -> Option<OcspCacheReport> {
        let open = self.0.borrow();
        let open = open.as_ref()?;
        let count = |status| {
            open.entries.by_fingerprint.values().filter(|entry| entry.has(status)).count() as u64
        };
        Some(OcspCacheReport {
            hits: open.hits,
            misses: open.misses,
            good: count(Status::Good),
            revoked: count(Status::Revoked),
            unknown: count(Status::Unknown),
        })
    }
}

impl Open {
    /// The directory and the new content of the file, if that has to be written.
    fn take_unsaved(&mut self) -> Option<(PathBuf, Vec<u8>)> {
        if !std::mem::take(&mut self.is_unsaved) {
            return None;
        }
        let text = serde_json::to_vec_pretty(&self.entries.by_fingerprint).ok()?;
        Some((self.options.directory.clone(), text))
    }
}

impl Entries {
    /// Adds an entry. At the size limit, evicts the oldest entries until a quarter of the space is
    /// free. Revocations are evicted last, because a revoked peer whose entry is gone may be
    /// admitted while its responder is unreachable.
    fn insert(&mut self, key: String, entry: Entry) {
        self.remove(&key);
        self.bytes += entry.bytes();
        self.by_fingerprint.insert(key, entry);
        if self.bytes <= BYTES_MAX {
            return;
        }
        let mut order: Vec<_> = self.by_fingerprint.iter().collect();
        order.sort_by_key(|&(_, entry)| (entry.has(Status::Revoked), &entry.cached_at));
        let keys: Vec<String> = order.into_iter().map(|(key, _)| key.clone()).collect();
        for key in keys {
            if self.bytes <= BYTES_MAX / 4 * 3 {
                break;
            }
            self.remove(&key);
        }
    }

    /// Returns whether there was an entry.
    fn remove(&mut self, key: &str) -> bool {
        self.by_fingerprint.remove(key).inspect(|entry| self.bytes -= entry.bytes()).is_some()
    }
}

impl Entry {
    fn has(&self, status: Status) -> bool {
        self.resp_status == status.as_str()
    }

    const fn bytes(&self) -> usize {
        ENTRY_BYTES + self.subject.len() + self.resp.len()
    }

    /// What the response says about the certificate; `None` if it is invalid.
    fn verify(&mut self, link: &ChainLink) -> Option<Assertion> {
        if self.assertion.is_none() {
            let compressed = BASE64.decode(self.resp.as_bytes()).ok()?;
            let mut decoder = Decoder::new(super::RESPONSE_BYTES_MAX);
            let mut response = Vec::new();
            let mut input = &compressed[..];
            while decoder.open(input, &mut response).ok()? == Progress::Paused {
                input = &[];
            }
            self.assertion = link.verify(&response).ok();
        }
        self.assertion
    }
}

fn timestamp(since_epoch: Duration) -> String {
    Timestamp::from_second(since_epoch.as_secs().cast_signed())
        .unwrap_or(Timestamp::MAX)
        .to_string()
}

/// Reads the file. If it is unusable, the responders are asked again.
fn load(directory: &Path) -> Entries {
    let read = || -> io::Result<BTreeMap<String, Entry>> {
        Ok(serde_json::from_slice(&fs::read(directory.join(FILE))?)?)
    };
    let mut entries = Entries::default();
    match read() {
        Ok(saved) => saved.into_iter().for_each(|(key, entry)| entries.insert(key, entry)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            tracing::warn!("Unable to load OCSP peer cache: {}: {error}", directory.display());
        }
    }
    entries
}

/// Replaces the file atomically. Returns whether it did.
fn save(directory: &Path, text: &[u8]) -> bool {
    // Each save gets its own temporary file. Several servers may share the directory, and the save
    // at shutdown may overlap with a periodic save.
    static SAVES: AtomicU64 = AtomicU64::new(0);
    let number = SAVES.fetch_add(1, Ordering::Relaxed);
    let temporary = directory.join(format!("{FILE}.{}-{number}", std::process::id()));
    let write = || {
        create_private(directory)?;
        let mut file = File::create(&temporary)?;
        file.write_all(text)?;
        file.sync_all()?;
        fs::rename(&temporary, directory.join(FILE))
    };
    let Err(error) = write() else { return true };
    #[expect(clippy::let_underscore_must_use, reason = "the first error is logged")]
    let _ = fs::remove_file(&temporary);
    tracing::error!(
        "Unable to save OCSP peer cache: {}: {error}. Set local_store in ocsp_cache to a writable \
         directory",
        directory.display()
    );
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_drops_its_oldest_entries_and_keeps_revocations() {
        let mut entries = Entries::default();
        for number in 0..100 {
            let status = if number == 0 { Status::Revoked } else { Status::Good };
            let entry = Entry {
                cached_at: timestamp(Duration::from_secs(number)),
                resp_status: status.as_str().to_owned(),
                resp: "x".repeat(1 << 20),
                ..Entry::default()
            };
            entries.insert(number.to_string(), entry);
            assert!(entries.bytes <= BYTES_MAX);
        }
        let kept = ["0", "1", "99"].map(|key| entries.by_fingerprint.contains_key(key));
        assert_eq!(kept, [true, false, true]);
        assert_eq!(entries.bytes, entries.by_fingerprint.values().map(Entry::bytes).sum::<usize>());
    }
}
