//! Remembers for which leaf node remotes the hub's account has the same name as the local account.
//!
//! If a leaf node extends its hub's JetStream, both share the same streams, and identify an account
//! by its name. Suppose that the leaf node's account `SHOP` connects with credentials for the hub's
//! account `GUESTS`. It must not reach the streams of the hub's `SHOP`. Only the hub knows which
//! account the credentials belong to, and it says so in the handshake. An account with remotes gets
//! JetStream only once the hub has *confirmed* that the two names match.
//!
//! Each confirmation is saved as an empty file, named after a digest of the remote. A leaf node
//! that restarts while the hub is unreachable can then still serve its local streams.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use data_encoding::HEXLOWER;
use ringmesh_base::store_dir::{create_private, home};
use ringmesh_config::{LeafRemote, Options, RemoteCredentials};
use sha2::{Digest, Sha256};

const DIRECTORY: &str = "confirmed-remotes";
/// The delay before a failed [`Bindings::save`] is retried.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The remotes whose account name the hub has confirmed.
#[derive(Clone, Default)]
pub(super) struct Bindings {
    /// The directory of the confirmation files; `None` without JetStream.
    directory: Option<PathBuf>,
    /// The digest of each confirmed remote, as `key` computes it.
    confirmed: BTreeSet<String>,
    is_unsaved: bool,
}

impl Bindings {
    /// Reads the saved confirmations. If they cannot be read, the hub confirms again at the next
    /// handshake.
    pub(super) fn load(options: &Options) -> Self {
        let Some(config) = &options.jetstream else { return Self::default() };
        Self::load_from(home(Path::new(&config.store_dir)).join(DIRECTORY))
    }

    fn load_from(directory: PathBuf) -> Self {
        let confirmed = read_keys(&directory).unwrap_or_default();
        Self { directory: Some(directory), confirmed, is_unsaved: false }
    }

    /// The accounts that have remotes, but no remote that the hub has confirmed. Disabled remotes
    /// count too. Otherwise disabling an account's remote would give that account the streams of
    /// the hub's account with the same name.
    pub(super) fn unconfirmed_accounts(&self, options: &Options) -> Vec<String> {
        if !options.extends_jetstream() {
            return Vec::new();
        }
        let remotes = options.leaf_remotes.iter().chain(&options.disabled_leaf_remotes);
        let tenants = remotes.filter(|remote| remote.account != options.system_account);
        let mut accounts: BTreeSet<_> = tenants.clone().map(|remote| &remote.account).collect();
        for remote in tenants {
            // Only the hub whose JetStream this server extends can confirm an account. A remote
            // that leads to any other hub does not count.
            if options.is_extension_remote(remote) && self.confirmed.contains(&key(remote)) {
                accounts.remove(&remote.account);
            }
        }
        accounts.into_iter().cloned().collect()
    }

    /// Records the result of a handshake in memory. Returns whether it changed, and needs a save.
    pub(super) fn record(&mut self, remote: &LeafRemote, is_confirmed: bool) -> bool {
        let key = key(remote);
        if is_confirmed { self.confirmed.insert(key) } else { self.confirmed.remove(&key) }
    }

    /// Forgets the remotes that are not among `remotes`.
    pub(super) fn retain(&mut self, remotes: &[LeafRemote]) {
        let configured: BTreeSet<_> = remotes.iter().map(key).collect();
        self.confirmed.retain(|key| configured.contains(key));
    }

    /// Makes the directory match the confirmations. Only the first of a run of failures is logged.
    pub(super) fn save(&mut self) {
        let Some(directory) = &self.directory else { return };
        let result = self.write(directory);
        if !std::mem::replace(&mut self.is_unsaved, result.is_err())
            && let Err(error) = result
        {
            tracing::error!("Failed to update {}, retrying: {error}", directory.display());
        }
    }

    /// Whether the last save failed. A restart could then bring a revoked confirmation back.
    pub(super) const fn is_unsaved(&self) -> bool {
        self.is_unsaved
    }

    fn write(&self, directory: &Path) -> io::Result<()> {
        let stored = read_keys(directory)?;
        // After a failed save, the files may be right but not yet synced.
        if stored == self.confirmed && !self.is_unsaved {
            return Ok(());
        }
        create_private(directory)?;
        // One failure must not keep the other revocations from being persisted.
        let mut results = Vec::new();
        for key in stored.difference(&self.confirmed) {
            results.push(fs::remove_file(directory.join(key)));
        }
        for key in self.confirmed.difference(&stored) {
            results.push(File::create(directory.join(key)).map(drop));
        }
        // The parent is synced too, because the directory may just have been created.
        directory.ancestors().take(2).try_for_each(|path| File::open(path)?.sync_all())?;
        results.into_iter().collect()
    }
}

fn read_keys(directory: &Path) -> io::Result<BTreeSet<String>> {
    match fs::read_dir(directory) {
        Ok(entries) => {
            entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into())).collect()
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        Err(error) => Err(error),
    }
}

/// A digest of the settings that decide which account the hub binds the remote to. Passwords are
/// left out, because they do not select an account.
fn key(remote: &LeafRemote) -> String {
    let logins = remote
        .urls
        .iter()
        .map(|url| format!("{}@{}", url.user.as_deref().unwrap_or_default(), url.location()));
    let logins: BTreeSet<_> = logins.collect();
    let credentials = match &remote.key {
        Some(RemoteCredentials::File(text) | RemoteCredentials::Seed(text)) => text.as_str(),
        None => "",
    };
    let mut digest = Sha256::new();
    for part in [remote.account.as_str(), credentials]
        .into_iter()
        .chain(logins.iter().map(|login| &**login))
    {
        digest.update(part);
        digest.update([0]);
    }
    HEXLOWER.encode(&digest.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn obsolete_confirmations_are_removed_and_a_failed_removal_is_repeated() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join(DIRECTORY);
        // A directory cannot be removed as a file.
        let stuck = directory.join("a");
        fs::create_dir_all(&stuck).unwrap();
        File::create(directory.join("b")).unwrap();
        let mut bindings = Bindings::load_from(directory.clone());
        bindings.retain(&[]);
        bindings.save();
        assert!(bindings.is_unsaved());
        assert_eq!(read_keys(&directory).unwrap(), ["a".to_owned()].into());

        fs::remove_dir(&stuck).unwrap();
        File::create(&stuck).unwrap();
        bindings.save();
        assert!(!bindings.is_unsaved());
        assert!(Bindings::load_from(directory).confirmed.is_empty());
    }
}
