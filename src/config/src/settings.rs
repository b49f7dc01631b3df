//! Turns the settings from the file and the flags into validated options.
//!
//! `Settings` holds the values as the user wrote them: most are optional, and numbers are not yet
//! checked against their ranges. [`Settings::into_options`] applies the defaults, and checks the
//! constraints between options, such as that `max_payload` does not exceed `max_pending`. These
//! checks must wait until the flags have been applied, because a flag can override either side.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::account::mapping::Mapping;
use ringmesh_auth::permissions::{Enforcement, Permissions};
use ringmesh_base::duration;
use ringmesh_base::jetstream::AckFormat;
use ringmesh_base::memory::ProcessMemory;

use super::accounts::AccountOptions;
use super::authorization::callout::{self, CalloutOptions};
use super::authorization::lost::LostLogin;
use super::cluster::exposure;
use super::cluster::settings::{ClusterSettings, ParentSettings};
use super::gateway::GatewaySettings;
use super::io::Io;
use super::jetstream::JetStreamSettings;
use super::leafnodes::LeafnodeSettings;
use super::log_format::LogFormat;
use super::monitoring::MonitoringOptions;
use super::mqtt::MqttSettings;
use super::ocsp::{OcspCacheOptions, StaplingOptions};
use super::operator::OperatorSettings;
use super::options::{
    Advertise, BusyPoll, DEFAULT_PORT, MEMORY_BYTES_ASSUMED, Options, PENDING_SHARE, QueueBalance,
    Shards, SubBarrier, User, WriteTimeout,
};
use super::redact::redact;
use super::syntax::parser::clean;
use super::syntax::tree::Position;
use super::syslog::SyslogReceiver;
use super::tls::{NO_CERTIFICATE, TlsOptions, default_auth_timeout};
use super::websocket::WebSocketSettings;

/// Unvalidated settings. Durations of type `i64` are in nanoseconds. As in nats-server, 0 usually
/// selects the default.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    pub(super) server_name: Option<String>,
    pub(super) host: Option<String>,
    pub(super) port: Option<i64>,
    pub(super) client_advertise: Option<String>,
    pub(super) trace: Option<bool>,
    pub(super) debug: Option<bool>,
    pub(super) trace_verbose: Option<bool>,
    pub(super) trace_headers: Option<bool>,
    pub(super) disable_sublist_cache: Option<bool>,
    pub(super) no_header_support: Option<bool>,
    pub(super) proxy_protocol: Option<bool>,
    pub(super) logtime: Option<bool>,
    pub(super) logtime_utc: Option<bool>,
    pub(super) log_format: Option<LogFormat>,
    pub(super) max_connections: Option<i64>,
    pub(super) max_subscriptions: Option<i64>,
    pub(super) max_sub_tokens: Option<u8>,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
    pub(super) token: Option<String>,
    pub(super) users: Option<Vec<User>>,
    pub(super) permissions: Option<Arc<Permissions>>,
    pub(super) callout: Option<CalloutOptions>,
    pub(super) auth_timeout_seconds: Option<f64>,
    pub(super) has_authorization: bool,
    pub(super) lists_users: bool,
    pub(super) lost_logins: Vec<LostLogin>,
    pub(super) accounts: Vec<AccountOptions>,
    pub(super) operator: Option<OperatorSettings>,
    pub(super) mappings: Vec<Mapping>,
    pub(super) ack_format: AckFormat,
    pub(super) default_js_domain: Option<BTreeMap<String, String>>,
    pub(super) no_auth_user: Option<String>,
    pub(super) system_account: Option<String>,
    pub(super) no_system_account: Option<bool>,
    pub(super) cluster: ClusterSettings,
    pub(super) jetstream: JetStreamSettings,
    pub(super) websocket: Option<WebSocketSettings>,
    pub(super) mqtt: Option<MqttSettings>,
    pub(super) leafnodes: Option<LeafnodeSettings>,
    pub(super) gateway: Option<GatewaySettings>,
    pub(super) tls: Option<TlsOptions>,
    pub(super) tls_position: Option<Position>,
    pub(super) stapling: Option<StaplingOptions>,
    pub(super) ocsp_cache: Option<OcspCacheOptions>,
    pub(super) allow_non_tls: Option<bool>,
    pub(super) ping_interval: Option<i64>,
    pub(super) ping_max: Option<i64>,
    pub(super) http_host: Option<String>,
    pub(super) http_port: Option<i64>,
    pub(super) https_port: Option<i64>,
    pub(super) http_base_path: Option<String>,
    pub(super) monitoring: MonitoringOptions,
    pub(super) max_control_line: Option<i64>,
    pub(super) max_connect_line: Option<i64>,
    pub(super) max_payload: Option<i64>,
    pub(super) max_pending: Option<i64>,
    pub(super) no_fast_producer_stall: Option<bool>,
    pub(super) stall_for_slow_consumers: Option<bool>,
    pub(super) pid_file: Option<String>,
    pub(super) ports_file_dir: Option<String>,
    pub(super) log_file: Option<String>,
    pub(super) syslog: Option<bool>,
    pub(super) remote_syslog: Option<SyslogReceiver>,
    pub(super) log_size_limit: Option<i64>,
    pub(super) log_max_num: Option<i64>,
    pub(super) write_deadline: Option<i64>,
    pub(super) write_timeout: Option<WriteTimeout>,
    pub(super) max_closed_clients: Option<i64>,
    pub(super) lame_duck_duration: Option<i64>,
    pub(super) lame_duck_grace_period: Option<i64>,
    pub(super) max_traced_msg_len: Option<i64>,
    pub(super) connect_error_reports: Option<i64>,
    pub(super) reconnect_error_reports: Option<i64>,
    pub(super) server_tags: Vec<String>,
    pub(super) server_metadata: BTreeMap<String, String>,
    pub(super) shards: Option<Shards>,
    pub(super) busy_poll: Option<BusyPoll>,
    pub(super) shard_cpus: Option<crate::CpuList>,
    pub(super) lock_memory: Option<bool>,
    pub(super) unix_socket: Option<crate::UnixSocket>,
    pub(super) io: Option<Io>,
    pub(super) max_pending_total: Option<i64>,
    pub(super) resume: Option<bool>,
    pub(super) failover_after: Option<Duration>,
    pub(super) queue_balance: Option<QueueBalance>,
    pub(super) sub_barrier: Option<SubBarrier>,
    pub(super) strict_permissions: Option<bool>,
}

/// Process properties that defaults depend on. Captured at startup, so that a reload derives the
/// same defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Environment {
    /// Memory the process may use.
    pub(super) memory_bytes: u64,
    /// Whether the program was invoked as `nats-server`.
    pub(super) as_nats_server: bool,
}

impl Default for Environment {
    fn default() -> Self {
        Self { memory_bytes: MEMORY_BYTES_ASSUMED, as_nats_server: false }
    }
}

impl Settings {
    /// Validates and applies defaults. The error is a single line.
    pub(super) fn into_options(mut self, environment: Environment) -> Result<Options, String> {
        let options = Options {
            memory: ProcessMemory(environment.memory_bytes),
            max_pending_total: environment.memory_bytes / PENDING_SHARE,
            ..Options::default()
        };
        // Take out the nested blocks, such as `cluster` and `mqtt`, because `identity` consumes
        // `self`. They are validated afterwards, against the top-level options.
        let mut cluster = std::mem::take(&mut self.cluster);
        let gateway = self.gateway.take();
        if let Some(name) = gateway.as_ref().and_then(GatewaySettings::name)
            && cluster.name.get_or_insert_with(|| name.clone()) != name
        {
            return Err("cluster name conflicts between cluster and gateway definitions".into());
        }
        let jetstream = std::mem::take(&mut self.jetstream);
        let websocket = self.websocket.take();
        let mqtt = self.mqtt.take();
        let mut leafnodes = self.leafnodes.take();
        let operator = self.operator.take();
        let lost_logins = std::mem::take(&mut self.lost_logins);
        let system_account = non_empty(self.system_account.as_ref());
        self.check_certificate()?;
        let options = self.timing(options)?;
        let options = self.limits(options)?;
        // The options for a dedicated machine, such as `shard_cpus` and `lock_memory`.
        let options = self.dedicated(options)?;
        let options = self.logging(options)?;
        let options = self.addresses(options)?;
        let mut options = self.identity(options);
        options.stapling.directory =
            non_empty(jetstream.store_dir.as_ref()).map(|path| Path::new(&path).join("ocsp"));
        options.jetstream = jetstream.into_config(environment.memory_bytes);
        if let Some(operator) = operator {
            operator.into_options(&mut options)?;
        }
        validate(&options)?;
        let system = options.has_system_account().then_some(options.system_account.as_str());
        let needs_default_port = cluster.needs_default_port();
        let mut cluster = cluster.into_options(&ParentSettings {
            ping_interval: options.ping_interval,
            ping_max: options.ping_max,
            write_deadline: options.write_deadline,
            system_account: system,
            as_nats_server: environment.as_nats_server,
        })?;
        // A `cluster` block without a port gets the default port. If clients must log in but routes
        // need not, that port would let anyone in, so the server runs standalone instead.
        if let Some(cluster) = &mut cluster
            && needs_default_port
            && exposure::bypasses_login(&options, cluster)
        {
            cluster.disable_routes();
        }
        options.cluster =
            cluster.filter(|cluster| cluster.port.is_some() || cluster.name.is_some());
        let websocket = websocket.map(|websocket| websocket.into_options(&options)).transpose()?;
        options.websocket = websocket.flatten();
        let remotes = leafnodes.as_mut().map(|leafnodes| leafnodes.take_remotes(&options));
        (options.leaf_remotes, options.disabled_leaf_remotes) =
            remotes.transpose()?.unwrap_or_default();
        options.leaf_pings = leafnodes.as_ref().map(|block| block.pings).unwrap_or_default();
        options.leaf_write_limit =
            leafnodes.as_ref().map(LeafnodeSettings::writes).unwrap_or_default();
        let leafnodes = leafnodes.map(|leafnodes| leafnodes.into_options(&options)).transpose()?;
        options.leafnodes = leafnodes.flatten();
        options.mqtt = mqtt.map(|mqtt| mqtt.into_options(&options)).transpose()?.flatten();
        let gateway = gateway.map(|gateway| gateway.into_options(&options)).transpose()?;
        options.gateway = gateway.flatten();
        validate_system_account(system_account.as_deref(), &options)?;
        options.validate_extension()?;
        lost_logins.iter().try_for_each(|lost| lost.check(&options))?;
        Ok(options)
    }

    /// Rejects a `tls` block without a certificate, unless it is for a proxy that terminates TLS.
    fn check_certificate(&self) -> Result<(), String> {
        let (Some(tls), Some(at)) = (&self.tls, &self.tls_position) else { return Ok(()) };
        let remedy = match (self.allow_non_tls == Some(true), tls.suits_proxy()) {
            _ if !tls.certificates.is_empty() => return Ok(()),
            (true, true) => return Ok(()),
            (false, true) => "set allow_non_tls if a proxy terminates TLS",
            (_, false) => {
                "if a proxy terminates TLS, remove verify, verify_and_map, pinned_certs and \
                 handshake_first, which would have no effect"
            }
        };
        Err(format!("{at}: {NO_CERTIFICATE}: add them, or {remedy}"))
    }

    fn timing(&self, mut options: Options) -> Result<Options, String> {
        set_time(&mut options.ping_interval, "ping_interval", self.ping_interval)?;
        set_time(&mut options.write_deadline, "write_deadline", self.write_deadline)?;
        set_time(&mut options.lame_duck_duration, "lame_duck_duration", self.lame_duck_duration)?;
        set_time(
            &mut options.lame_duck_grace_period,
            "lame_duck_grace_period",
            self.lame_duck_grace_period,
        )?;
        options.resume = self.resume.unwrap_or(options.resume);
        if !options.resume && self.failover_after.is_some() {
            return Err(
                "failover_after has no effect with resume: false: remove one of them".into()
            );
        }
        options.failover_after = self.failover_after.unwrap_or(options.failover_after);
        options.write_timeout = self.write_timeout.unwrap_or_default();
        options.io = self.io.unwrap_or_default();
        Ok(options)
    }

    fn limits(&self, mut options: Options) -> Result<Options, String> {
        set_number(&mut options.max_control_line, "max_control_line", self.max_control_line)?;
        let mut max_connect_line = 0;
        set_number(&mut max_connect_line, "max_connect_line", self.max_connect_line)?;
        options.max_connect_line = (max_connect_line > 0).then_some(max_connect_line);
        set_number(&mut options.max_payload, "max_payload", self.max_payload)?;
        // nats-server uses this error for negative values too.
        if self.max_pending.is_some_and(|max| max < 0) {
            return Err(payload_over_pending(options.max_payload, self.max_pending.unwrap_or(0)));
        }
        set_number(&mut options.max_pending, "max_pending", self.max_pending)?;
        options.is_max_pending_set = self.max_pending.is_some_and(|max| max > 0);
        set_number(&mut options.max_pending_total, "max_pending_total", self.max_pending_total)?;
        options.pending_total_yields = self.max_pending_total.is_none_or(|max| max == 0);
        set_number(&mut options.max_closed_clients, "max_closed_clients", self.max_closed_clients)?;
        set_number(&mut options.ping_max, "ping_max", self.ping_max)?;
        if let Some(max) = self.max_connections {
            options.max_connections = u32::try_from(max.max(0)).unwrap_or(u32::MAX);
        }
        options.stall_for_slow_consumers = self.stall_for_slow_consumers.unwrap_or(true);
        if self.stall_for_slow_consumers == Some(true) && self.no_fast_producer_stall == Some(true)
        {
            return Err(
                "stall_for_slow_consumers contradicts no_fast_producer_stall: remove one".into()
            );
        }
        options.max_subscriptions = positive(self.max_subscriptions);
        options.max_sub_tokens = self.max_sub_tokens;
        options.shards = self.shards.unwrap_or_default();
        Ok(options)
    }

    fn logging(&self, mut options: Options) -> Result<Options, String> {
        let set = |slot: &mut bool, value: Option<bool>| *slot = value.unwrap_or(*slot);
        set(&mut options.trace, self.trace);
        set(&mut options.debug, self.debug);
        set(&mut options.trace_verbose, self.trace_verbose);
        set(&mut options.trace_headers, self.trace_headers);
        set(&mut options.logtime, self.logtime);
        set(&mut options.logtime_utc, self.logtime_utc);
        options.log_format = self.log_format.unwrap_or_default();
        options.log_file = non_empty(self.log_file.as_ref());
        set(&mut options.syslog, self.syslog);
        options.remote_syslog.clone_from(&self.remote_syslog);
        options.log_size_limit = positive(self.log_size_limit);
        options.log_max_num = positive(self.log_max_num);
        options.max_traced_msg_len = positive(self.max_traced_msg_len);
        // Any value but 0, which keeps the default.
        if let Some(reports @ ..=-1 | reports @ 1..) = self.connect_error_reports {
            options.connect_error_reports = reports;
        }
        if let Some(reports @ ..=-1 | reports @ 1..) = self.reconnect_error_reports {
            options.reconnect_error_reports = reports;
        }
        Ok(options)
    }

    fn addresses(&self, mut options: Options) -> Result<Options, String> {
        if let Some(host) = non_empty(self.host.as_ref()) {
            options.host = host;
        }
        options.port = match self.port {
            None | Some(0) => DEFAULT_PORT,
            Some(-1) => 0,
            Some(port) => port_number(port)?,
        };
        options.http_host =
            non_empty(self.http_host.as_ref()).unwrap_or_else(|| options.host.clone());
        options.http_port = optional_port(self.http_port)?;
        options.https_port = optional_port(self.https_port)?;
        options.monitoring = self.monitoring.clone();
        if let Some(path) = &self.http_base_path {
            options.http_base_path = clean(&format!("/{path}"));
        }
        options.client_advertise =
            non_empty(self.client_advertise.as_ref()).map(|text| advertise(&text)).transpose()?;
        options.pid_file = non_empty(self.pid_file.as_ref());
        options.ports_file_dir = non_empty(self.ports_file_dir.as_ref());
        options.unix_socket.clone_from(&self.unix_socket);
        Ok(options)
    }

    /// Applies the server's name, its accounts, authentication and TLS, and all other options that
    /// need no validation of their own.
    fn identity(self, mut options: Options) -> Options {
        options.server_name = non_empty(self.server_name.as_ref());
        options.server_tags = self.server_tags;
        options.server_metadata = self.server_metadata;
        options.disable_sublist_cache = self.disable_sublist_cache.unwrap_or(false);
        options.no_header_support = self.no_header_support.unwrap_or(false);
        options.proxy_protocol = self.proxy_protocol.unwrap_or(false);
        options.no_fast_producer_stall = self.no_fast_producer_stall.unwrap_or(false);
        options.no_auth_user = non_empty(self.no_auth_user.as_ref());
        options.accounts = self.accounts;
        options.mappings = self.mappings;
        options.ack_format = self.ack_format;
        options.default_js_domain = self.default_js_domain.unwrap_or_default();
        if let Some(name) = non_empty(self.system_account.as_ref()) {
            options.system_account = name;
        }
        options.no_system_account = self.no_system_account.unwrap_or(false);
        options.queue_balance = self.queue_balance.unwrap_or_default();
        options.sub_barrier = self.sub_barrier.unwrap_or_default();
        options.allow_non_tls = self.allow_non_tls.unwrap_or(false);
        options.tls = self.tls;
        options.stapling = self.stapling.unwrap_or_default();
        options.ocsp_cache = self.ocsp_cache.unwrap_or_default();
        options.authorization.present = self.has_authorization;
        options.authorization.lists_users = self.lists_users;
        let authorization = &mut options.authorization;
        authorization.user = non_empty(self.user.as_ref());
        authorization.password = non_empty(self.password.as_ref());
        authorization.token = non_empty(self.token.as_ref());
        authorization.users = self.users.unwrap_or_default();
        // nats-server ignores `default_permissions` for clients that are not in a user list, so we
        // apply them to those clients only with `strict_permissions`.
        if self.strict_permissions == Some(true) {
            options.enforcement = Enforcement::Strict;
            authorization.permissions = self.permissions;
        }
        authorization.callout = self.callout;
        if let Some(seconds) = self.auth_timeout_seconds
            && seconds != 0.0
        {
            authorization.timeout =
                Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX);
        } else if let Some(tls) = &options.tls {
            authorization.timeout = default_auth_timeout(Some(tls));
        }
        options.has_tls_proxy = options.tls.take_if(|tls| tls.certificates.is_empty()).is_some();
        options
    }
}

/// Cross-option validation, with nats-server's order and messages.
fn validate(options: &Options) -> Result<(), String> {
    if options.lame_duck_grace_period >= options.lame_duck_duration {
        return Err(format!(
            "lame duck grace period ({}) should be strictly lower than lame duck duration ({})",
            duration::show(options.lame_duck_grace_period),
            duration::show(options.lame_duck_duration)
        ));
    }
    if u64::from(options.max_payload) > options.max_pending {
        return Err(payload_over_pending(options.max_payload, options.max_pending));
    }
    if options.accounts.len() > ACCOUNTS_MAX {
        return Err(format!("there are more than {ACCOUNTS_MAX} accounts"));
    }
    if options.server_name.as_ref().is_some_and(|name| name.contains(' ')) {
        return Err(NAME_HAS_SPACES.into());
    }
    // A password without a user name does not turn authentication on. If nothing else does, the
    // listener would be open, so reject the password.
    if let Some(password) = &options.authorization.password
        && !options.auth_required()
    {
        super::authorization::check_password("client", "", password)?;
    }
    callout::validate(options)?;
    super::default_js_domain::validate(options)?;
    validate_no_auth_user(options.no_auth_user.as_ref(), options)
}

/// Checks that `no_auth_user` exists.
pub(super) fn validate_no_auth_user(
    name: Option<&String>,
    options: &Options,
) -> Result<(), String> {
    let Some(name) = name else { return Ok(()) };
    if options.users().next().is_none() {
        return Err(format!("no_auth_user: \"{name}\" present, but users/nkeys are not defined"));
    }
    if !options.users().any(|(_, user)| user.user == *name) {
        return Err(format!(
            "no_auth_user: \"{name}\" not present as user or nkey in authorization block or \
             account configuration"
        ));
    }
    Ok(())
}

/// Checks that an explicit system account exists. If a resolver can load accounts later, any
/// account public key is accepted.
fn validate_system_account(named: Option<&str>, options: &Options) -> Result<(), String> {
    let exists = |name: &str| {
        (options.may_gain_accounts() && ringmesh_auth::jwt::is_public_key(name, &['A']))
            || options.accounts.iter().any(|account| account.name == name)
    };
    match named {
        Some(name) if !exists(name) => {
            Err("error resolving system account: account missing".into())
        }
        Some(_) | None => Ok(()),
    }
}

/// Account ids are 16 bits wide; leave headroom for reloads.
const ACCOUNTS_MAX: usize = 50_000;

/// nats-server's message.
pub(super) const NAME_HAS_SPACES: &str = "server name cannot contain spaces";

fn payload_over_pending(payload: u32, pending: impl fmt::Display) -> String {
    format!("max_payload ({payload}) cannot be higher than max_pending ({pending})")
}

/// Sets a limit, unless the value is absent or 0, which keep the default.
pub(super) fn set_number<T: TryFrom<i64>>(
    slot: &mut T,
    name: &str,
    value: Option<i64>,
) -> Result<(), String> {
    match value {
        None | Some(0) => return Ok(()),
        Some(..=-1) => return Err(format!("{name} can not be negative")),
        Some(number) => {
            *slot = T::try_from(number).map_err(|_| format!("{name} value is too big"))?;
        }
    }
    Ok(())
}

/// Like [`set_number`], for a duration in nanoseconds.
pub(super) fn set_time(slot: &mut Duration, name: &str, nanos: Option<i64>) -> Result<(), String> {
    let mut given = 0;
    set_number(&mut given, name, nanos)?;
    if given > 0 {
        *slot = Duration::from_nanos(given);
    }
    Ok(())
}

/// Converts a limit for which 0 or less means unlimited.
pub(super) fn positive<T: TryFrom<i64>>(value: Option<i64>) -> Option<T> {
    value.filter(|number| *number > 0).and_then(|number| T::try_from(number).ok())
}

fn non_empty(text: Option<&String>) -> Option<String> {
    text.filter(|text| !text.is_empty()).cloned()
}

pub(super) fn port_number(port: i64) -> Result<u16, String> {
    u16::try_from(port)
        .map_err(|_| format!("invalid port {port}: use 1 to 65535, or -1 for any free one"))
}

/// Unset and 0 disable the listener; -1 yields `Some(0)`, an ephemeral port.
pub(super) fn optional_port(port: Option<i64>) -> Result<Option<u16>, String> {
    match port {
        None | Some(0) => Ok(None),
        Some(-1) => Ok(Some(0)),
        Some(port) => port_number(port).map(Some),
    }
}

fn advertise(text: &str) -> Result<Advertise, String> {
    Advertise::parse(text)
        .map_err(|error| format!("invalid ClientAdvertise value of {}, err={error}", redact(text)))
}

impl Advertise {
    /// Reads a host, or a host and a port.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let with_port = format!("{text}:0");
        let (host, port) = match split_host_port(text) {
            Err(AddressError::MissingPort) => {
                split_host_port(&with_port).map_err(|e| address(&with_port, e))?
            }
            split => split.map_err(|e| address(text, e))?,
        };
        let port = port.trim();
        let number: i64 = port.parse().map_err(|_| {
            format!("strconv.Atoi: parsing {}: invalid syntax", duration::quote(&redact(port)))
        })?;
        let port = if matches!(number, 0 | -1) { None } else { Some(port_number(number)?) };
        Ok(Self { text: text.to_owned(), host: host.trim().to_owned(), port })
    }
}

fn address(text: &str, error: AddressError) -> String {
    format!("address {}: {error}", redact(text))
}

/// Why a text is not `host:port`, in the words of Go's `net.SplitHostPort`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum AddressError {
    #[error("missing port in address")]
    MissingPort,
    #[error("missing ']' in address")]
    MissingBracket,
    #[error("too many colons in address")]
    TooManyColons,
    #[error("unexpected '{0}' in address")]
    Unexpected(char),
}

/// Splits `host:port` as Go's `net.SplitHostPort`.
pub(super) fn split_host_port(text: &str) -> Result<(&str, &str), AddressError> {
    let colon = text.rfind(':').ok_or(AddressError::MissingPort)?;
    let (host, rest_of_host, rest) = if let Some(inner) = text.strip_prefix('[') {
        let end = 1 + inner.find(']').ok_or(AddressError::MissingBracket)?;
        match text.as_bytes().get(end + 1) {
            Some(b':') if end + 1 == colon => {}
            Some(b':') => return Err(AddressError::TooManyColons),
            _ => return Err(AddressError::MissingPort),
        }
        (&text[1..end], &text[1..], &text[end + 1..])
    } else {
        let host = &text[..colon];
        if host.contains(':') {
            return Err(AddressError::TooManyColons);
        }
        (host, text, text)
    };
    if rest_of_host.contains('[') {
        return Err(AddressError::Unexpected('['));
    }
    if rest.contains(']') {
        return Err(AddressError::Unexpected(']'));
    }
    Ok((host, &text[colon + 1..]))
}
