//! Which remotes of an extending leaf node are bound to the hub's account of the same name.
//!
//! Only the hub knows the account of a remote's credentials. Its confirmation is persisted, as an
//! empty file per remote, so that local streams are served after a restart without the hub.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};

use crate::config::{LeafRemote, Options, RemoteCredentials};
use crate::jetstream::import;

const DIRECTORY: &str = "confirmed-remotes";

/// The remotes whose account name the hub has confirmed.
#[derive(Clone, Default)]
pub(super) struct Bindings {
    directory: PathBuf,
    confirmed: BTreeSet<String>,
}

impl Bindings {
    /// Reads the persisted confirmations. One that cannot be read is repeated by the hub.
    pub(super) fn load(options: &Options) -> Self {
        let Some(config) = options.jetstream.as_ref().filter(|_| options.extends_jetstream())
        else {
            return Self::default();
        };
        let directory = import::home(Path::new(&config.store_dir)).join(DIRECTORY);
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        let confirmed = entries.filter_map(|it| it.file_name().into_string().ok()).collect();
        Self { directory, confirmed }
    }

    /// The accounts that have remotes, none of which the extended hub has confirmed.
    pub(super) fn unconfirmed_accounts(&self, options: &Options) -> Vec<String> {
        if !options.extends_jetstream() {
            return Vec::new();
        }
        let tenants = options.leaf_remotes.iter().filter(|it| it.account != options.system_account);
        let mut accounts: BTreeSet<_> = tenants.clone().map(|it| &it.account).collect();
        for remote in tenants {
            if options.is_extension_remote(remote) && self.confirmed.contains(&key(remote)) {
                accounts.remove(&remote.account);
            }
        }
        accounts.into_iter().cloned().collect()
    }

    /// Records the result of a remote's handshake. Returns whether it differs from the last one.
    pub(super) fn record(&mut self, remote: &LeafRemote, is_confirmed: bool) -> bool {
        let key = key(remote);
        let path = self.directory.join(&key);
        let has_changed =
            if is_confirmed { self.confirmed.insert(key) } else { self.confirmed.remove(&key) };
        if has_changed && let Err(error) = self.persist(&path, is_confirmed) {
            tracing::error!("Failed to update {}: {error}", path.display());
        }
        has_changed
    }

    fn persist(&self, path: &Path, is_confirmed: bool) -> io::Result<()> {
        if is_confirmed {
            fs::create_dir_all(&self.directory)?;
            File::create(path)?;
        } else {
            fs::remove_file(path)?;
        }
        self.directory.ancestors().take(2).try_for_each(|it| File::open(it)?.sync_all())
    }
}

/// A digest of the settings that select the hub's account. It omits passwords, which select none.
fn key(remote: &LeafRemote) -> String {
    let logins = remote
        .urls
        .iter()
        .map(|url| format!("{}@{}", url.user.as_deref().unwrap_or_default(), url.address()));
    let logins: BTreeSet<_> = logins.collect();
    let credentials = match &remote.key {
        Some(RemoteCredentials::File(text) | RemoteCredentials::Seed(text)) => text.as_str(),
        None => "",
    };
    let mut digest = Sha256::new();
    for part in
        [remote.account.as_str(), credentials].into_iter().chain(logins.iter().map(|it| &**it))
    {
        digest.update(part);
        digest.update([0]);
    }
    HEXLOWER.encode(&digest.finalize())
}
