//! The control plane's tasks on behalf of a login: account lookups and auth callouts.
//!
//! Peers start these tasks before they have authenticated. A shard reports when such a connection
//! closes, and its task is then cancelled. A peer therefore cannot pile up tasks by connecting and
//! disconnecting, and the limit on connections also limits the tasks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ringmesh_base::ids::ShardId;
use ringmesh_ring::Token;
use ringmesh_shard::ShardCommand;
use tokio::task::{AbortHandle, spawn_local};

use super::control::Control;

/// The running tasks, by connection. A connection waits for at most one.
#[derive(Default)]
pub(super) struct LoginTasks(RefCell<BTreeMap<(ShardId, Token), AbortHandle>>);

impl LoginTasks {
    /// Runs `task` for a connection, and sends its result to the connection's shard.
    pub(super) fn spawn(
        control: &Rc<Control>,
        shard: ShardId,
        token: Token,
        task: impl Future<Output = ShardCommand> + 'static,
    ) {
        let owner = Rc::clone(control);
        let handle = spawn_local(async move {
            let command = task.await;
            owner.logins.0.borrow_mut().remove(&(shard, token));
            owner.send_to(shard, command);
        });
        control.logins.0.borrow_mut().insert((shard, token), handle.abort_handle());
    }

    /// Ends the task of a connection that has closed.
    pub(super) fn cancel(&self, shard: ShardId, token: Token) {
        if let Some(task) = self.0.borrow_mut().remove(&(shard, token)) {
            task.abort();
        }
    }
}

/// A guard that keeps a request in a table of pending requests. Dropping the guard removes the
/// entry, so a cancelled task leaves nothing behind.
pub(super) struct Registration<'a, K: Ord, V> {
    table: &'a RefCell<BTreeMap<K, V>>,
    key: K,
}

impl<'a, K: Ord + Clone, V> Registration<'a, K, V> {
    pub(super) fn new(table: &'a RefCell<BTreeMap<K, V>>, key: K, value: V) -> Self {
        table.borrow_mut().insert(key.clone(), value);
        Self { table, key }
    }
}

impl<K: Ord, V> Drop for Registration<'_, K, V> {
    fn drop(&mut self) {
        self.table.borrow_mut().remove(&self.key);
    }
}
