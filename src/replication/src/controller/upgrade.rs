//! Raises the format level when an operator finalizes an upgrade.
//!
//! The format level stays the same during a rolling upgrade, so that every server can still go back
//! to its previous version.

use super::Controller;
use crate::node::Error;

impl Controller<'_> {
    /// Moves the cluster to the highest level that any member supports, provided that all do.
    pub(crate) fn finalize_upgrade(&mut self) -> Result<(), Error> {
        let mut header = self.catalog().header().clone();
        let levels = self.catalog().servers().map(|server| server.profile.format_level);
        let level = levels.max().unwrap_or(0);
        if level <= header.format_level {
            return Ok(());
        }
        for server in self.catalog().servers() {
            let name = || server.profile.name.clone();
            // The record of an offline server does not show which version it will return with.
            let heartbeat =
                self.peers.heartbeat(server.id).ok_or_else(|| Error::Offline(name()))?;
            if heartbeat.profile.format_level < level {
                return Err(Error::NotUpgraded(name()));
            }
        }
        tracing::info!("JetStream moves from format level {} to {level}", header.format_level);
        header.format_level = level;
        self.table.put_header(header);
        Ok(())
    }
}
