//! Validates cluster settings and applies defaults.
//!
//! The settings come from the `cluster` block or from flags. Durations are in nanoseconds. As in
//! nats-server, 0 selects the default, and port -1 selects any free port. The result,
//! `ClusterOptions`, writes that port as `Some(0)`.

use std::time::Duration;

use ringmesh_base::duration;
use ringmesh_transport::Compression;

use super::permissions::RoutePermissions;
use super::route_url::{CLUSTER_PORT_DEFAULT, RouteUrl, Url};
use super::{ClusterOptions, PING_INTERVAL_MAX, POOL_SIZE_DEFAULT, RouteAuthorization};
use crate::compression::CompressionSettings;
use crate::options::{Advertise, WriteTimeout};
use crate::redact::redact;
use crate::settings::{port_number, set_number, set_time};
use crate::tls::{TlsOptions, check_mapped_user, default_auth_timeout};

/// Unvalidated cluster settings.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ClusterSettings {
    pub(crate) name: Option<String>,
    pub(crate) host: Option<String>,
    pub(crate) port: Option<i64>,
    pub(crate) advertise: Option<String>,
    pub(crate) no_advertise: Option<bool>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) auth_timeout_seconds: Option<f64>,
    pub(crate) routes: Option<Vec<RouteUrl>>,
    pub(crate) connect_retries: Option<i64>,
    pub(crate) connect_backoff: Option<bool>,
    pub(crate) pool_size: Option<i64>,
    pub(crate) accounts: Option<Vec<String>>,
    pub(crate) compression: CompressionSettings,
    pub(crate) ping_interval: Option<i64>,
    pub(crate) ping_max: Option<i64>,
    pub(crate) write_deadline: Option<i64>,
    pub(crate) write_timeout: Option<WriteTimeout>,
    pub(crate) permissions: Option<RoutePermissions>,
    pub(crate) tls: Option<TlsOptions>,
    pub(crate) max_pending: Option<i64>,
    /// Whether an empty `--cluster` flag has disabled clustering.
    pub(crate) off: bool,
}

/// Server-level values that cluster options depend on.
pub(crate) struct ParentSettings<'a> {
    pub(crate) ping_interval: Duration,
    pub(crate) ping_max: u32,
    pub(crate) write_deadline: Duration,
    /// `None` when there is no system account.
    pub(crate) system_account: Option<&'a str>,
    /// Running as `nats-server`, where `pool_size: -1` disables pooling.
    pub(crate) as_nats_server: bool,
}

impl ClusterSettings {
    /// Whether an address or routes enable clustering. A name alone does not.
    pub(crate) fn listens(&self) -> bool {
        let host = self.host.as_ref().is_some_and(|host| !host.is_empty());
        let routes = self.routes.as_ref().is_some_and(|routes| !routes.is_empty());
        !self.off && (host || routes || self.port.is_some_and(|port| port != 0))
    }

    /// Whether clustering is enabled without a port.
    pub(crate) fn needs_default_port(&self) -> bool {
        self.listens() && self.port.is_none_or(|port| port == 0)
    }

    /// Log lines about valid but surprising settings.
    pub(crate) fn notices(&self, as_nats_server: bool) -> Vec<String> {
        if self.pool_size == Some(-1) && !as_nats_server {
            vec![format!(
                "cluster pool_size -1 means automatic here, which is {POOL_SIZE_DEFAULT} \
                 connections; -2 switches pooling off"
            )]
        } else {
            Vec::new()
        }
    }

    /// Validates and applies defaults. `None` if no cluster is configured.
    pub(crate) fn into_options(
        self,
        parent: &ParentSettings<'_>,
    ) -> Result<Option<ClusterOptions>, String> {
        let named = self.name.as_ref().is_some_and(|name| !name.is_empty());
        if !named && !self.listens() {
            return Ok(None);
        }
        if let Some(name) = &self.name {
            check_name(name)?;
        }
        let options = self.addresses(ClusterOptions::default())?;
        let options = self.timing(options, parent)?;
        let options = self.pool(options, parent)?;
        let defaults = Compression::of(options.compression);
        let Compression { mode, thresholds } = self.compression.validate(defaults)?;
        let options = ClusterOptions { compression: mode, rtt_thresholds: thresholds, ..options };
        Ok(Some(self.rest(options)?))
    }

    fn addresses(&self, mut options: ClusterOptions) -> Result<ClusterOptions, String> {
        if let Some(host) = self.host.as_ref().filter(|host| !host.is_empty()) {
            options.host.clone_from(host);
        }
        options.port = match self.port {
            _ if !self.listens() => None,
            None | Some(0) => Some(CLUSTER_PORT_DEFAULT),
            Some(-1) => Some(0),
            Some(port) => Some(port_number(port)?),
        };
        if options.port.is_some() {
            options.routes = self.routes.clone().unwrap_or_default();
        }
        if let Some(text) = self.advertise.as_ref().filter(|text| !text.is_empty()) {
            options.advertise = Some(advertise(text)?);
        }
        Ok(options)
    }

    fn timing(
        &self,
        mut options: ClusterOptions,
        parent: &ParentSettings<'_>,
    ) -> Result<ClusterOptions, String> {
        options.ping_interval = parent.ping_interval;
        set_time(&mut options.ping_interval, "cluster ping_interval", self.ping_interval)?;
        options.ping_interval = options.ping_interval.min(PING_INTERVAL_MAX);
        options.ping_max = parent.ping_max;
        set_number(&mut options.ping_max, "cluster ping_max", self.ping_max)?;
        options.write_deadline = parent.write_deadline;
        set_time(&mut options.write_deadline, "cluster write_deadline", self.write_deadline)?;
        options.write_timeout = self.write_timeout.unwrap_or_default();
        options.auth_timeout = match self.auth_timeout_seconds {
            Some(seconds) if seconds != 0.0 => {
                Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)
            }
            _ => default_auth_timeout(self.tls.as_ref()),
        };
        Ok(options)
    }

    /// Applies `pool_size` and the pinned `accounts`, each of which gets a route of its own. A
    /// negative size disables pooling, except that -1 selects the default unless the program runs
    /// as `nats-server`.
    fn pool(
        &self,
        mut options: ClusterOptions,
        parent: &ParentSettings<'_>,
    ) -> Result<ClusterOptions, String> {
        options.pool_size = match self.pool_size.unwrap_or(0) {
            0 => Some(POOL_SIZE_DEFAULT),
            -1 if !parent.as_nats_server => Some(POOL_SIZE_DEFAULT),
            ..=-1 => None,
            size => Some(u16::try_from(size).map_err(|_| "cluster pool_size value is too big")?),
        };
        options.accounts = self.accounts.clone().unwrap_or_default();
        if options.pool_size.is_none() && !options.accounts.is_empty() {
            return Err("pool_size cannot be negative if pinned accounts are specified".into());
        }
        // With pooling, the system account is always pinned, whether or not `accounts` lists it.
        if let Some(system) = parent.system_account
            && options.pool_size.is_some()
            && !options.accounts.iter().any(|name| name == system)
        {
            options.accounts.push(system.to_owned());
        }
        if let Some(name) = repeated(&options.accounts) {
            return Err(format!(
                "found duplicate account name {} in pinned accounts list [{}]",
                duration::quote(name),
                options.accounts.iter().map(|n| duration::quote(n)).collect::<Vec<_>>().join(" ")
            ));
        }
        Ok(options)
    }

    fn rest(self, mut options: ClusterOptions) -> Result<ClusterOptions, String> {
        // Negative means zero, as in nats-server.
        let retries = self.connect_retries.map(|retries| retries.max(0));
        set_number(&mut options.connect_retries, "cluster connect_retries", retries)?;
        set_number(&mut options.max_pending, "cluster max_pending", self.max_pending)?;
        options.is_max_pending_set = self.max_pending.is_some_and(|max| max > 0);
        options.name = self.name.filter(|name| !name.is_empty());
        options.no_advertise = self.no_advertise.unwrap_or(false);
        options.connect_backoff = self.connect_backoff.unwrap_or(false);
        let user = self.user.unwrap_or_default();
        let password = self.password.unwrap_or_default();
        crate::authorization::check_password("cluster", &user, &password)?;
        check_mapped_user("cluster", self.tls.as_ref(), !user.is_empty())?;
        options.authorization = (!user.is_empty()).then_some(RouteAuthorization { user, password });
        options.permissions = self.permissions;
        options.tls = self.tls;
        Ok(options)
    }
}

/// Validates a cluster name.
pub(crate) fn check_name(name: &str) -> Result<(), &'static str> {
    if name.contains(' ') {
        return Err("cluster name cannot contain spaces");
    }
    // On a route, `_` stands for the cluster of a leaf node that has none.
    if name == "_" {
        return Err("cluster name is reserved");
    }
    Ok(())
}

fn repeated(names: &[String]) -> Option<&String> {
    names.iter().enumerate().find(|(at, name)| names[..*at].contains(name)).map(|(_, name)| name)
}

/// Parses an advertised address: `host`, `host:port` or a URL.
fn advertise(text: &str) -> Result<Advertise, String> {
    let parsed = if text.contains("://") {
        Url::parse(text).and_then(|url| Advertise::parse(&url.host))
    } else {
        Advertise::parse(text)
    };
    parsed.map(|advertise| Advertise { text: text.to_owned(), ..advertise }).map_err(|error| {
        format!("invalid Cluster.Advertise value of {}, err={error}", redact(text))
    })
}
