//! Compares cluster options on reload.
//!
//! nats-server logs a single line if anything in the block has changed, and so do we.

use ringmesh_base::duration::quote;
use ringmesh_transport::Mode;

use super::{ClusterOptions, PING_INTERVAL_MAX};
use crate::accounts::{GLOBAL_ACCOUNT, SYSTEM_ACCOUNT_DEFAULT};
use crate::options::Options;
use crate::reload::Changes;

impl Changes {
    /// Compares everything except route URLs, which come later in nats-server's order.
    pub(crate) fn cluster(&mut self, old: &Options, new: &Options) -> Result<(), String> {
        fixed_address(old.cluster.as_ref(), new.cluster.as_ref())?;
        let before = cluster(old);
        let after = cluster(new);
        check_added_accounts(&before, &after, new)?;
        if let Some(name) = after.name.as_ref().filter(|_| before.name != after.name) {
            self.add(format!("Cluster name updated to {name}"));
        }
        if own_differ(&before, &after) || overrides_differ(old, new, &before, &after) {
            self.add("Reloaded: cluster");
        }
        Ok(())
    }

    /// Records a change of `routes`. The order of the URLs does not matter.
    pub(crate) fn cluster_routes(&mut self, old: &Options, new: &Options) {
        let routes = |options: &Options| {
            options.cluster.as_ref().map(|cluster| cluster.routes.clone()).unwrap_or_default()
        };
        let before = routes(old);
        let after = routes(new);
        let same = before.len() == after.len() && after.iter().all(|url| before.contains(url));
        if !same {
            self.add("Reloaded: cluster routes");
        }
    }
}

/// Whether an option has changed that only the cluster has.
fn own_differ(old: &ClusterOptions, new: &ClusterOptions) -> bool {
    (&old.name, &old.advertise, old.no_advertise) != (&new.name, &new.advertise, new.no_advertise)
        || (&old.authorization, old.auth_timeout) != (&new.authorization, new.auth_timeout)
        || (old.connect_retries, old.connect_backoff) != (new.connect_retries, new.connect_backoff)
        || (old.pool_size, &old.accounts) != (new.pool_size, &new.accounts)
        || (old.max_pending, old.is_max_pending_set) != (new.max_pending, new.is_max_pending_set)
        || old.permissions != new.permissions
        || old.write_timeout != new.write_timeout
        || old.compression != new.compression
        || (new.compression == Mode::Auto && old.rtt_thresholds != new.rtt_thresholds)
        // TLS always counts as changed, because the certificate files may have been replaced.
        || old.tls.is_some()
        || new.tls.is_some()
}

/// Whether an option has changed in which the cluster overrides a top-level option.
///
/// nats-server logs its line only if the `cluster` block itself has changed, and not for a new
/// top-level `ping_interval` that the cluster merely inherits.
fn overrides_differ(
    old: &Options,
    new: &Options,
    before: &ClusterOptions,
    after: &ClusterOptions,
) -> bool {
    fn differs<T: PartialEq>(own: [T; 2], inherited: [T; 2]) -> bool {
        own[0] != own[1] && own != inherited
    }
    let pings = [old, new].map(|options| options.ping_interval.min(PING_INTERVAL_MAX));
    let deadlines = [old.write_deadline, new.write_deadline];
    differs([before.ping_interval, after.ping_interval], pings)
        || differs([before.ping_max, after.ping_max], [old.ping_max, new.ping_max])
        || differs([before.write_deadline, after.write_deadline], deadlines)
}

/// The cluster options. Without a `cluster` block, these are defaults that neither listen nor dial,
/// so that the two sides of a reload can always be compared.
fn cluster(options: &Options) -> ClusterOptions {
    options.cluster.clone().unwrap_or_else(|| ClusterOptions {
        port: None,
        accounts: system_account(options).into_iter().collect(),
        ping_interval: options.ping_interval.min(PING_INTERVAL_MAX),
        ping_max: options.ping_max,
        write_deadline: options.write_deadline,
        ..ClusterOptions::default()
    })
}

fn system_account(options: &Options) -> Option<String> {
    options.has_system_account().then(|| options.system_account.clone())
}

/// Changing, adding or removing the cluster listener requires a restart.
fn fixed_address(old: Option<&ClusterOptions>, new: Option<&ClusterOptions>) -> Result<(), String> {
    let address = |cluster: Option<&ClusterOptions>| {
        let listening = cluster.and_then(|cluster| Some((cluster.host.clone(), cluster.port?)));
        listening.unwrap_or_default()
    };
    let ((old_host, old_port), (new_host, new_port)) = (address(old), address(new));
    if old_host != new_host {
        return Err(format!(
            "config reload not supported for cluster host: old={old_host}, new={new_host}"
        ));
    }
    if old_port != new_port {
        return Err(format!(
            "config reload not supported for cluster port: old={old_port}, new={new_port}"
        ));
    }
    Ok(())
}

/// Rejects an account that is new in `cluster.accounts`, the list of accounts with a dedicated
/// route, if the account does not exist and no resolver could load it.
fn check_added_accounts(
    old: &ClusterOptions,
    new: &ClusterOptions,
    options: &Options,
) -> Result<(), String> {
    let exists = |name: &str| {
        [GLOBAL_ACCOUNT, SYSTEM_ACCOUNT_DEFAULT].contains(&name)
            || options.accounts.iter().any(|account| account.name == name)
            || options.may_gain_accounts()
    };
    let mut added = new.accounts.iter().filter(|name| !old.accounts.contains(name));
    match added.find(|name| !exists(name)) {
        Some(name) => Err(format!(
            "unable to add account {} to the list of dedicated routes: account missing",
            quote(name)
        )),
        None => Ok(()),
    }
}
