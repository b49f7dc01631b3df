//! Encrypts a shard's unencrypted manifest and WAL, at the first start with an encryption key.
//!
//! This module prepares the logs that recovery has read from the WAL. The caller then writes a new,
//! encrypted WAL and manifest, which is atomic across a crash. Segments and the subject index are
//! rewritten later, in the background.

use crate::error::{Error, Result};
use crate::io::Fs;
use crate::manifest::Manifest;
use crate::segments::Verifier;
use crate::wal::Recovered;
use crate::{Options, partition, segments, subjects};

/// Makes the recovered logs independent of unencrypted data that the manifest does not list. A log
/// entry may refer to its messages in a segment file, and recovery from the new WAL would expect
/// that file to be encrypted. So each such reference is replaced by the messages themselves.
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
