//! Configuration reload: rereads the file, reapplies the flags and computes the changes.
//!
//! A reload is atomic: one change that requires a restart rejects all of them. The server applies
//! and logs the changes.

mod blocks;

use std::collections::BTreeMap;
use std::fmt;

use ringmesh_base::duration::show;

use super::accounts::SYSTEM_ACCOUNT_DEFAULT;
use super::authorization::lost::LostLogin;
use super::cluster::ClusterOptions;
use super::cluster::exposure::DefaultPort;
use super::options::Options;
use super::resolver::Resolver;
use super::settings::Settings;
use super::tls::{HandshakeFirst, TlsOptions};
use super::{JetStreamConfig, Loaded, StaplingOptions, finish_file, read_file};

/// A validated reload.
#[derive(Clone, Debug)]
pub struct Reloaded {
    /// The new configuration.
    pub loaded: Loaded,
    /// The lines to log, in nats-server's order. Like nats-server, every reload reports the users
    /// and the accounts, and TLS if it is enabled, because its files may have been replaced.
    pub lines: Vec<String>,
    /// Whether a setting has changed that selects the clients of `auth_callout`, or that its
    /// service is told.
    pub has_new_callout_inputs: bool,
}

/// Rereads the configuration file and compares it with the running configuration. The error is
/// logged after `Failed to reload server configuration: `.
pub fn reload(current: &Loaded) -> Result<Reloaded, String> {
    let Some(path) = &current.config_file else {
        return Err("can only reload config when a file is provided using -c or --config".into());
    };
    let mut loaded =
        read_again(current, &path.to_string_lossy()).map_err(|text| text.trim_end().to_owned())?;
    // Port 0 means any free port. For each listener that is configured that way, keep the port that
    // is already bound, so that the comparison sees no change.
    if loaded.options.port == 0 {
        loaded.options.port = current.options.port;
    }
    keep_route_listener(current, &mut loaded)?;
    let bound = current.options.cluster.as_ref().and_then(|cluster| cluster.port);
    if let Some(cluster) = &mut loaded.options.cluster
        && cluster.port == Some(0)
        && bound.is_some()
    {
        cluster.port = bound;
    }
    if let (Some(now), Some(before)) = (&mut loaded.options.websocket, &current.options.websocket)
        && now.port == 0
    {
        now.port = before.port;
    }
    if let (Some(now), Some(before)) = (&mut loaded.options.mqtt, &current.options.mqtt)
        && now.port == 0
    {
        now.port = before.port;
    }
    if let (Some(now), Some(before)) = (&mut loaded.options.leafnodes, &current.options.leafnodes)
        && now.port == 0
    {
        now.port = before.port;
    }
    if let (Some(now), Some(before)) = (&mut loaded.options.gateway, &current.options.gateway)
        && now.port == 0
    {
        now.port = before.port;
    }
    let lines = compare(&current.options, &loaded.options)?;
    let has_new_callout_inputs = has_new_callout_inputs(&current.options, &loaded.options);
    Ok(Reloaded { loaded, lines, has_new_callout_inputs })
}

/// Keeps the route listener open or closed, as it is now, because only a restart can change that.
///
/// A reload can change the credentials that decide whether the server withholds the default route
/// port. So this rejects a reload that would need an open port to close, and keeps a withheld port
/// closed.
fn keep_route_listener(current: &Loaded, new: &mut Loaded) -> Result<(), String> {
    if current.options.has_routes() && new.default_port == Some(DefaultPort::Withheld) {
        return Err(
            "routes would need no credentials although clients do: give the cluster block \
                    authorization or tls, or its current port"
                .into(),
        );
    }
    if current.default_port == Some(DefaultPort::Withheld) && new.default_port.is_some() {
        new.options.cluster.iter_mut().for_each(ClusterOptions::disable_routes);
        new.default_port = current.default_port;
    }
    Ok(())
}

/// Reads the file and applies the command-line flags again.
///
/// A server name in the file wins over the flag here, so that `compare` rejects a file whose name
/// differs from the running server's name.
fn read_again(current: &Loaded, path: &str) -> Result<Loaded, String> {
    let mut file = read_file(path, Settings::default())?;
    if file.reader.lacks_operator {
        // If the operator was removed, report that. An error about a leftover key such as
        // `resolver_preload` would hide the real problem.
        require_same_trust(&current.options, false)?;
    }
    let named = file.reader.settings.server_name.clone().filter(|name| !name.is_empty());
    let keeps_list = keep_user_list(&current.options, &mut file.reader.settings);
    let mut loaded = finish_file(path, file, &current.flags, current.environment)?;
    let has_lost_users = has_lost_users(&current.options, &loaded.options);
    loaded.options.authorization.has_lost_users = has_lost_users;
    if keeps_list && loaded.options.admits_no_client() {
        let warning = "warning: the file has no \"users\" any more, so the next start will admit \
                       everybody: write users: [] to keep the server closed";
        loaded.warnings.push(warning.to_owned());
    }
    if has_lost_users && has_certificate_login(&loaded.options) {
        let warning = "warning: no user is left, so the next start will admit every client with a \
                       certificate: use verify_and_map to keep the server closed";
        loaded.warnings.push(warning.to_owned());
    }
    if needs_credentials(&current.options) && !needs_credentials(&loaded.options) {
        let warning = "warning: the file has no login any more, so clients get in without one";
        loaded.warnings.push(warning.to_owned());
    }
    loaded.options.server_name = named.or(loaded.options.server_name);
    Ok(loaded)
}

/// Whether `new` has only empty lists of users, where the running server has had a login.
fn has_lost_users(old: &Options, new: &Options) -> bool {
    (old.has_credentials() || old.authorization.has_lost_users)
        && new.authorization.lists_users
        && !new.has_credentials()
        && !new.allows_anonymous()
}

/// Whether a certificate would be enough on some listener, if the server started without users.
fn has_certificate_login(options: &Options) -> bool {
    let listeners = [
        options.mandatory_tls(),
        options.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref()),
        options.mqtt.as_ref().and_then(|mqtt| mqtt.tls.as_ref()),
        options.leafnodes.as_ref().and_then(|leafnodes| leafnodes.tls.as_ref()),
    ];
    listeners.into_iter().flatten().any(TlsOptions::is_whole_login)
}

/// Whether a client needs more than a certificate to get in.
fn needs_credentials(options: &Options) -> bool {
    options.admits_no_client() || (options.has_credentials() && !options.allows_anonymous())
}

/// Treats a list of users that has left the file as an empty one, and returns whether it has. A
/// template may omit the key together with its last user, which must not open a running server.
/// Whoever means to open it removes the `authorization` and `accounts` blocks too.
fn keep_user_list(old: &Options, new: &mut Settings) -> bool {
    let had_list = old.authorization.lists_users && !old.allows_anonymous();
    // A file that has lost its login by mistake is refused, and the users stay.
    let is_kept = had_list
        && !new.lists_users
        && (new.has_authorization || !new.accounts.is_empty())
        && !new.lost_logins.iter().any(LostLogin::is_for_clients);
    new.lists_users |= is_kept;
    is_kept
}

pub(super) fn compare(old: &Options, new: &Options) -> Result<Vec<String>, String> {
    let mut changes = Changes(Vec::new());
    changes.compare(old, new)?;
    Ok(changes.0)
}

/// The log lines of a reload.
pub(super) struct Changes(Vec<String>);

impl Changes {
    /// Only the first error is reported, so options are compared in nats-server's order.
    fn compare(&mut self, old: &Options, new: &Options) -> Result<(), String> {
        require_unchanged("ServerName", text(&old.server_name), text(&new.server_name))?;
        require_unchanged("Host", &old.host, &new.host)?;
        require_unchanged("Port", old.port, new.port)?;
        if old.client_advertise != new.client_advertise {
            let value = new.client_advertise.as_ref().map_or("", |advertise| &advertise.text);
            self.add(format!("Reload: client_advertise = {value}"));
        }
        self.record("trace", old.trace, new.trace);
        self.record("debug", old.debug, new.debug);
        self.record("trace_verbose", old.trace_verbose, new.trace_verbose);
        self.record("trace_headers", old.trace_headers, new.trace_headers);
        require_unchanged("NoSublistCache", old.disable_sublist_cache, new.disable_sublist_cache)?;
        require_unchanged("NoHeaderSupport", old.no_header_support, new.no_header_support)?;
        require_unchanged("ProxyProtocol", old.proxy_protocol, new.proxy_protocol)?;
        self.record("logtime", old.logtime, new.logtime);
        self.record("logtime_utc", old.logtime_utc, new.logtime_utc);
        self.record("log_format", old.log_format, new.log_format);

        // The log line shows nats-server's value for "no connections", which is -1.
        let connections = |options: &Options| match options.max_connections {
            0 => -1,
            max => i64::from(max),
        };
        self.record("max_connections", connections(old), connections(new));
        let number = |max: Option<u32>| max.unwrap_or(0);
        require_unchanged("MaxSubs", number(old.max_subscriptions), number(new.max_subscriptions))?;
        let tokens = |max: Option<u8>| max.unwrap_or(0);
        require_unchanged("MaxSubTokens", tokens(old.max_sub_tokens), tokens(new.max_sub_tokens))?;
        self.add("Reloaded: authorization users");
        self.add("Reloaded: accounts");
        no_auth_user(old, new)?;
        require_same_trust(old, new.operator.is_some())?;
        let resolver = |options: &Options| {
            options
                .operator
                .as_ref()
                .map(|operator| operator.resolver.to_string())
                .unwrap_or_default()
        };
        let has_url = |options: &Options| {
            options
                .operator
                .as_ref()
                .is_some_and(|operator| matches!(operator.resolver, Resolver::Url(_)))
        };
        // The URL of an account server may change, but no other resolver can.
        if !(has_url(old) && has_url(new)) {
            require_unchanged("AccountResolver", resolver(old), resolver(new))?;
        }
        // The default name is displayed as empty.
        let system = |options: &Options| match options.system_account.as_str() {
            SYSTEM_ACCOUNT_DEFAULT => String::new(),
            name => name.to_owned(),
        };
        require_unchanged("SystemAccount", system(old), system(new))?;
        require_unchanged("NoSystemAccount", old.no_system_account, new.no_system_account)?;
        let was = &old.authorization;
        let is = &new.authorization;
        if was.callout != is.callout {
            return Err(needs_restart("AuthCallout", "authorization.auth_callout"));
        }
        if has_new_callout_inputs(old, new) {
            let line =
                "Reloaded: users, tls verify or server_tags, so callout clients log in again";
            self.add(line);
        }
        if was.user != is.user {
            self.add("Reloaded: authorization username");
        }
        if was.password != is.password {
            self.add("Reloaded: authorization password");
        }
        if was.token != is.token {
            self.add("Reloaded: authorization token");
        }
        self.record("ping_interval", show(old.ping_interval), show(new.ping_interval));
        self.record("ping_max", old.ping_max, new.ping_max);

        require_unchanged("HTTPHost", &old.http_host, &new.http_host)?;
        // The error shows nats-server's values: 0 for no listener, and -1 for any free port.
        let port = |port: Option<u16>| match port {
            None => 0,
            Some(0) => -1,
            Some(port) => i32::from(port),
        };
        require_unchanged("HTTPPort", port(old.http_port), port(new.http_port))?;
        require_unchanged("HTTPSPort", port(old.https_port), port(new.https_port))?;
        require_unchanged("HTTPBasePath", &old.http_base_path, &new.http_base_path)?;
        if old.monitoring != new.monitoring {
            self.add("Reloaded: http_users and metrics_prefix");
        }
        let seconds = |options: &Options| options.authorization.timeout.as_secs_f64();
        self.record("authorization timeout", seconds(old), seconds(new));
        self.tls(old, new)?;
        if old.stapling
            != (StaplingOptions {
                directory: old.stapling.directory.clone(),
                ..new.stapling.clone()
            })
        {
            self.add("Reloaded: OCSP");
        }
        self.record("max_control_line", old.max_control_line, new.max_control_line);
        if old.max_connect_line != new.max_connect_line {
            let max = new.effective_max_connect_line();
            self.add(format!("Reloaded: max_connect_line = {max}"));
        }
        self.record("max_payload", old.max_payload, new.max_payload);
        require_unchanged("MaxPending", old.max_pending, new.max_pending)?;

        if old.no_fast_producer_stall != new.no_fast_producer_stall {
            let not = if new.no_fast_producer_stall { "not " } else { "" };
            let line = format!("Reloaded: fast producers will {not}be stalled");
            self.add(line);
        }
        self.record(
            "stall_for_slow_consumers",
            old.stall_for_slow_consumers,
            new.stall_for_slow_consumers,
        );
        self.record("queue_balance", old.queue_balance, new.queue_balance);

        self.cluster(old, new)?;

        if let Some(path) = new.pid_file.as_ref().filter(|_| old.pid_file != new.pid_file) {
            self.add(format!("Reloaded: pid_file = {path}"));
        }
        self.record("ports_file_dir", text(&old.ports_file_dir), text(&new.ports_file_dir));
        self.record("log_file", text(&old.log_file), text(&new.log_file));
        self.record("syslog", old.syslog, new.syslog);
        let receiver = |options: &Options| {
            options.remote_syslog.as_ref().map(ToString::to_string).unwrap_or_default()
        };
        self.record("remote_syslog", receiver(old), receiver(new));
        let number = |max: Option<u64>| max.unwrap_or(0);
        require_unchanged("LogSizeLimit", number(old.log_size_limit), number(new.log_size_limit))?;
        require_unchanged("LogMaxFiles", number(old.log_max_num), number(new.log_max_num))?;

        self.cluster_routes(old, new);

        self.record("write_deadline", show(old.write_deadline), show(new.write_deadline));
        require_unchanged("WriteTimeout", old.write_timeout, new.write_timeout)?;
        require_unchanged("MaxClosedClients", old.max_closed_clients, new.max_closed_clients)?;
        require_unchanged(
            "LameDuckDuration",
            show(old.lame_duck_duration),
            show(new.lame_duck_duration),
        )?;
        require_unchanged(
            "LameDuckGracePeriod",
            show(old.lame_duck_grace_period),
            show(new.lame_duck_grace_period),
        )?;
        let length = |options: &Options| options.max_traced_msg_len.unwrap_or(0);
        self.record("max_traced_msg_len", length(old), length(new));
        self.record("connect_error_reports", old.connect_error_reports, new.connect_error_reports);
        self.record(
            "reconnect_error_reports",
            old.reconnect_error_reports,
            new.reconnect_error_reports,
        );
        if old.server_tags != new.server_tags {
            self.add("Reloaded: tags");
        }
        if old.server_metadata != new.server_metadata {
            self.add("Reloaded: metadata");
        }
        match (&old.jetstream, &new.jetstream) {
            (Some(was), Some(is)) => self.jetstream(was, is)?,
            // A reload can enable JetStream only on a standalone server. A cluster forms its
            // JetStream from the servers that have it at startup.
            (None, Some(_)) if !new.has_replicated_jetstream() => self.add("Reloaded: JetStream"),
            (was, is) => require_unchanged("JetStream", was.is_some(), is.is_some())?,
        }
        blocks::require_unchanged(old, new)?;
        if old.mqtt != new.mqtt {
            self.add("Reloaded: mqtt");
        }
        if old.ack_format != new.ack_format {
            return Err(needs_restart("FeatureFlags", "feature_flags"));
        }
        if old.default_js_domain != new.default_js_domain {
            return Err(needs_restart("JsAccDefaultDomain", "default_js_domain"));
        }
        if old.leaf_remotes != new.leaf_remotes
            || old.disabled_leaf_remotes != new.disabled_leaf_remotes
        {
            self.add("Reloaded: leafnode remotes");
        }
        require_unchanged("ShardCpus", &old.shard_cpus, &new.shard_cpus)?;
        require_unchanged("LockMemory", old.lock_memory, new.lock_memory)?;
        if old.unix_socket != new.unix_socket {
            return Err(needs_restart("UnixSocket", "unix_socket"));
        }
        require_unchanged("Shards", old.shards, new.shards)?;
        require_unchanged("BusyPoll", old.busy_poll, new.busy_poll)?;
        require_unchanged("IO", old.io, new.io)?;
        require_unchanged("MaxPendingTotal", old.max_pending_total, new.max_pending_total)?;
        require_unchanged("MaxPendingTotal", old.pending_total_yields, new.pending_total_yields)?;
        require_unchanged("Resume", old.resume, new.resume)?;
        require_unchanged("FailoverAfter", show(old.failover_after), show(new.failover_after))?;
        if old.enforcement != new.enforcement {
            return Err(needs_restart("StrictPermissions", "strict_permissions"));
        }
        require_unchanged("SubBarrier", old.sub_barrier, new.sub_barrier)
    }

    fn tls(&mut self, old: &Options, new: &Options) -> Result<(), String> {
        let none = TlsOptions::default();
        let was = old.tls.as_ref().unwrap_or(&none);
        let is = new.tls.as_ref().unwrap_or(&none);
        if old.tls.is_some() || new.tls.is_some() {
            let state = if new.tls.is_some() { "enabled" } else { "disabled" };
            self.add(format!("Reloaded: tls = {state}"));
        }
        let seconds = |tls: &TlsOptions| tls.timeout.as_secs_f64();
        self.record("tls timeout", seconds(was), seconds(is));
        require_unchanged("TLSMap", was.verify_and_map, is.verify_and_map)?;
        if was.pinned_certs != is.pinned_certs {
            let line = format!("Reloaded: {} pinned_certs", is.pinned_certs.len());
            self.add(line);
        }
        if old.ocsp_cache != new.ocsp_cache {
            self.add("Reloaded OCSP peer cache");
        }
        require_unchanged("TLSRateLimit", was.connection_rate_limit, is.connection_rate_limit)?;
        require_unchanged("AllowNonTLS", old.allow_non_tls, new.allow_non_tls)?;
        let first = |tls: &TlsOptions| tls.handshake_first != HandshakeFirst::No;
        if was.handshake_first != is.handshake_first {
            let line = format!("Reloaded: Client TLS handshake first: {}", first(is));
            self.add(line);
        }
        Ok(())
    }

    /// As in nats-server, the storage limits can only grow.
    fn jetstream(&mut self, old: &JetStreamConfig, new: &JetStreamConfig) -> Result<(), String> {
        // The pattern has no `..`, so that whoever adds an option must decide here whether a reload
        // may change it. A reload may change the options that are bound to `_`.
        let JetStreamConfig {
            store_dir,
            domain,
            will_extend,
            encryption,
            max_memory,
            max_storage,
            max_footprint: _,
            memory_budget: _,
            defers_to_nats_server: _,
            direct_gets: _,
            inbox_limits: _,
            ignores_unknown_fields: _,
            max_ack_pending: _,
            max_request_batch: _,
            stream_limits: _,
            max_ha_assets: _,
            unique_tag,
            max_outstanding_catchup,
            failure_timeout,
            sync_interval,
        } = new;
        require_unchanged("JetStreamUniqueTag", &old.unique_tag, unique_tag)?;

        require_unchanged(
            "JetStreamMaxCatchup",
            old.max_outstanding_catchup,
            *max_outstanding_catchup,
        )?;
        if old.failure_timeout != *failure_timeout {
            return Err(needs_restart("JetStreamFailureTimeout", "failure_timeout"));
        }
        if old.sync_interval != *sync_interval {
            return Err(needs_restart("SyncInterval", "sync_interval"));
        }
        require_unchanged("JetStreamDomain", &old.domain, domain)?;
        if old.will_extend != *will_extend {
            return Err(needs_restart("JetStreamExtHint", "extension_hint"));
        }
        let fixed = |what: &str| Err(format!("config reload not supported for {what}"));
        if old.store_dir != *store_dir {
            return fixed("jetstream storage directory: a change of store_dir needs a restart");
        }
        if old.encryption != *encryption {
            return fixed("JetStreamKey: key, prev_key and cipher need a restart");
        }
        if old.max_storage.is_some() != max_storage.is_some() {
            return fixed("JetStreamMaxStore: setting or removing max_file_store needs a restart");
        }
        if *max_memory < old.max_memory || *max_storage < old.max_storage {
            return fixed("decreasing jetstream max memory and store");
        }
        if old != new {
            self.add("Reloaded: jetstream limits");
        }
        Ok(())
    }

    /// Adds a change and its log line, if the values differ.
    fn record<T: PartialEq + fmt::Display>(&mut self, name: &str, old: T, new: T) {
        if old != new {
            self.add(format!("Reloaded: {name} = {new}"));
        }
    }

    pub(super) fn add(&mut self, line: impl Into<String>) {
        self.0.push(line.into());
    }
}

/// An option that only a restart can change.
fn require_unchanged<T: PartialEq + fmt::Display>(
    field: &str,
    old: T,
    new: T,
) -> Result<(), String> {
    if old == new {
        return Ok(());
    }
    Err(format!("config reload not supported for {field}: old={old}, new={new}"))
}

/// The settings of [`Reloaded::has_new_callout_inputs`], as in nats-server. The permissions of
/// configured users are not among them, because the service issues the permissions of its clients.
fn callout_inputs(options: &Options) -> impl PartialEq {
    let users = options.users().map(|(account, user)| {
        (&user.user, (account, &user.password, user.has_nkey, user.connection_types))
    });
    let users: BTreeMap<_, _> = users.collect();
    let single = &options.authorization;
    let secrets = [&single.user, &single.password, &single.token];
    let needs_certificate = options.tls.as_ref().is_some_and(|tls| tls.verify.is_required());
    (users, secrets, needs_certificate, &options.no_auth_user, &options.server_tags)
}

fn has_new_callout_inputs(old: &Options, new: &Options) -> bool {
    new.authorization.callout.is_some() && callout_inputs(old) != callout_inputs(new)
}

/// Rejects a reload that enters or leaves operator mode. `has_operator` says whether the new
/// configuration is in that mode.
fn require_same_trust(old: &Options, has_operator: bool) -> Result<(), String> {
    let has_only_keys = old.operator.as_ref().is_some_and(|operator| operator.operators.is_empty());
    let field = if has_only_keys { "TrustedKeys" } else { "TrustedOperators" };
    require_unchanged(field, old.operator.is_some(), has_operator)
}

/// Rejects a change of `no_auth_user`. The one exception is a reload that removes both the option
/// and the user that it names.
fn no_auth_user(old: &Options, new: &Options) -> Result<(), String> {
    let gone = new.no_auth_user.is_none()
        && !new.users().any(|(_, user)| Some(&user.user) == old.no_auth_user.as_ref());
    if gone {
        return Ok(());
    }
    require_unchanged("NoAuthUser", text(&old.no_auth_user), text(&new.no_auth_user))
}

/// The error for an option that only a restart can change, without the old and new values, which
/// may be structured or secret. `field` is nats-server's name for the configuration's `key`.
fn needs_restart(field: &str, key: &str) -> String {
    format!("config reload not supported for {field}: a change of {key} needs a restart")
}

fn text(option: &Option<String>) -> &str {
    option.as_deref().unwrap_or_default()
}
