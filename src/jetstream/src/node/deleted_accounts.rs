//! Deletes the memory streams of an account that the operator has deleted from the resolver.
//!
//! The account's file streams stay until they are purged, and a later JWT brings them back. But its
//! memory streams would count towards `max_memory_store` until a restart, and other accounts would
//! get error 10023. nats-server drops them too.
//!
//! An account that has merely expired, or is missing from a configuration, loses nothing.

use ringmesh_auth::account::Accounts;
use ringmesh_base::ids::AccountId;
use ringmesh_replication::GroupId;

use super::context::Context;
use super::metadata;

/// The memory streams that accounts had when this server learned of their deletion.
///
/// Every server keeps the list, because there may be no metadata leader at that moment. The list
/// names streams, not accounts: a server that has missed the account's return can be elected, and
/// must not delete the streams that the account has created since.
#[derive(Default)]
pub(super) struct DeletedAccounts {
    streams: Vec<(AccountId, GroupId)>,
}

impl DeletedAccounts {
    /// Handles a change of the accounts, which `ctx` already has. Only the first shard has the
    /// catalog, and may call this.
    pub(super) fn on_accounts_changed(&mut self, before: &Accounts, ctx: &mut Context) {
        let (accounts, catalog) = (&ctx.streams.core.accounts, ctx.node.catalog());
        self.streams.retain(|&(id, group)| !accounts.is_active(id) && catalog.get(group).is_some());
        for (id, account) in accounts.iter() {
            if accounts.is_deleted(id) && !before.is_deleted(id) {
                let in_memory = catalog.list(&account.name).filter(|stream| !stream.spec.durable);
                self.streams.extend(in_memory.map(|stream| (id, stream.group)));
            }
        }
        self.delete_streams(ctx);
    }

    /// Deletes the listed streams, if this server is the metadata leader. They stay on the list,
    /// because a failover can undo their deletion.
    pub(super) fn delete_streams(&self, ctx: &mut Context) {
        if !ctx.node.is_metadata_leader() {
            return;
        }
        for &(_, group) in &self.streams {
            let Some(stream) = ctx.node.catalog().get(group).cloned() else { continue };
            match metadata::delete(group, ctx) {
                Ok(()) => tracing::info!("Memory stream {stream} is deleted with its account"),
                Err(error) => tracing::warn!(
                    "Memory stream {stream} of a deleted account is kept: {}",
                    error.description
                ),
            }
        }
    }
}
