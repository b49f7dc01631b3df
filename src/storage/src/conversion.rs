//! The first start with a key: takes over a shard whose manifest and WAL are unencrypted.
//!
//! The caller then writes both again, encrypted, which is atomic across a crash. Segments and the
//! subject index follow in the background.

use crate::error::{Error, Result};
use crate::io::Fs;
use crate::manifest::Manifest;
use crate::segments::Verifier;
use crate::wal::Recovered;
use crate::{Options, partition, segments, subjects};

/// Makes the recovered logs independent of unencrypted files that the manifest does not name.
pub(crate) fn prepare(
    fs: &Fs,
    options: &Options,
    manifest: &Manifest,
    recovered: &mut Recovered,
) -> Result<()> {
    let path = manifest.directory();
    // Anybody can forge an unencrypted manifest, so it must not give access to encrypted data.
    let mut images = manifest.partitions().map(|(_, _, image)| image);
    if subjects::is_encrypted(&manifest.shard().subjects_root)
        || images.any(|image| segments::is_encrypted(partition::segments_state(&image.lock())))
    {
        return Err(Error::corruption(path, 0, "an unencrypted manifest names encrypted files"));
    }
    tracing::warn!("{} is not encrypted, and is converted now", path.display());
    let verifier = Verifier::new(fs.clone(), manifest.wal_codec(), options);
    for (id, log) in &mut recovered.logs {
        let mut has_losses = false;
        log.replace_entries(|entry| {
            let (data, verified) = partition::resolve_entry(&verifier, *id, entry)?;
            has_losses |= !verified.lost.is_empty();
            recovered.damage.extend(verified.errors);
            Ok(data)
        })?;
        log.state.is_damaged |= has_losses;
    }
    Ok(())
}
