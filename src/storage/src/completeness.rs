//! Keeps a store that lacks data from opening, until an operator has decided.
//!
//! `cp`, `rsync` and `tar` read the files of a running store at different times. Say that a copy
//! has listed segment 7, and a compaction then moves its messages to segment 9. The copy gets a
//! manifest that names 9, and neither file. Or it gets the manifest first, and a checkpoint then
//! recycles the WAL files which that manifest needs. Such a copy lacks messages that were stored
//! long before it began, and nothing in it says which keys they had.
//!
//! A file that is corrupt stays so, but a file that is missing may still be at its source. So the
//! store leaves everything as it is, and names the operator's choices. A copy that lacks nothing
//! looks like a store after a power failure, and opens.

use std::path::Path;

use crate::error::{Error, Result};
use crate::frame::Codec;
use crate::io::Fs;
use crate::segments::Verifier;
use crate::wal::Recovered;
use crate::{Options, partition};

/// The file in the store's directory with which an operator accepts the loss, for one start.
const CONSENT: &str = "accept-missing-data";

/// Whether an operator has accepted the loss of what is missing.
pub(crate) fn has_consent(fs: &Fs, root: &Path) -> Result<bool> {
    Ok(fs.list(root)?.iter().any(|name| name == CONSENT))
}

/// Removes the operator's consent, which must not apply to a later loss or to a copy of this store.
pub(crate) fn consume_consent(fs: &Fs, root: &Path) -> Result<()> {
    fs.remove(&root.join(CONSENT))?;
    fs.sync_directory(root)
}

/// Checks that a shard has its whole WAL, and every part of a segment that its checkpoint or its
/// log entries refer to. It reads no messages.
pub(crate) fn check(fs: &Fs, options: &Options, recovered: &Recovered) -> Result<()> {
    let refuse = |cause| {
        Err(Error::Incomplete { cause: Box::new(cause), consent: options.directory.join(CONSENT) })
    };
    let mut logs = Vec::new();
    for log in recovered.logs.values() {
        let annotation = partition::annotation_data(&log.image.lock())?;
        if options.is_only_copy.is_none_or(|is_only| is_only(&log.state.hard_state, &annotation)) {
            logs.push(log);
        }
    }
    if let Some(cause) = &recovered.missing
        && (options.is_only_copy.is_none() || logs.iter().any(|log| log.state.is_damaged))
    {
        return refuse(cause.clone());
    }
    let verifier = Verifier::new(fs.clone(), Codec::default(), options);
    for log in logs {
        let references = log.entries().filter_map(|entry| partition::reference_of(&entry));
        let state = partition::segments_state(&log.image.lock()).to_vec();
        if let Some(cause) = verifier.find_missing(log.id, &state, references)? {
            return refuse(cause);
        }
    }
    Ok(())
}
