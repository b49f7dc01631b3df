//! Server options, with defaults applied.
//!
//! Options are built from [`Settings`](super::settings::Settings). A loaded [`Options`] is fully
//! validated, including constraints between options, so no other code repeats the checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::account::mapping::Mapping;
use ringmesh_auth::permissions::{Enforcement, Permissions};
use ringmesh_auth::{ConnectionTypes, is_bcrypt};
use ringmesh_base::duration;
use ringmesh_base::jetstream::AckFormat;
use ringmesh_base::limits::{MAX_CONNECT_LINE_DEFAULT, MAX_CONTROL_LINE_DEFAULT};
use ringmesh_base::memory::ProcessMemory;
use ringmesh_transport::tls::{ClientAuth, HandshakeFirst};
use smart_default::SmartDefault;

use super::accounts::{AccountOptions, GLOBAL_ACCOUNT, SYSTEM_ACCOUNT_DEFAULT};
use super::authorization::callout::CalloutOptions;
use super::cluster::ClusterOptions;
use super::gateway::GatewayOptions;
use super::io::Io;
use super::jetstream::JetStreamConfig;
use super::leafnodes::remotes::LeafRemote;
use super::leafnodes::{LeafWriteOptions, LeafnodeOptions};
use super::log_format::LogFormat;
use super::monitoring::MonitoringOptions;
use super::mqtt::MqttOptions;
use super::ocsp::{OcspCacheOptions, StaplingOptions};
use super::operator::OperatorOptions;
use super::resolver::Resolver;
use super::syslog::SyslogReceiver;
use super::tls::TlsOptions;
use super::websocket::WebSocketOptions;

/// All server options, in the order in which nats-server compares them on reload.
///
/// The defaults are those for a machine with 1 GiB of memory.
#[derive(Clone, Debug, PartialEq, SmartDefault)]
pub struct Options {
    /// `server_name`; `None` means the server's id.
    pub server_name: Option<String>,
    /// `host`, `net`, or the host of `listen`: the address to listen on.
    #[default(DEFAULT_HOST.into())]
    pub host: String,
    /// `port`, or the port of `listen`; 0 picks an ephemeral port. The server writes the bound
    /// port back, so that a reload compares with it.
    #[default(DEFAULT_PORT)]
    pub port: u16,
    /// `client_advertise`: the address advertised to clients.
    pub client_advertise: Option<Advertise>,
    /// `trace`: log every protocol line.
    pub trace: bool,
    /// `debug`: enable debug logging.
    pub debug: bool,
    /// `trace_verbose`: trace the system account too.
    pub trace_verbose: bool,
    /// `trace_headers`: trace messages' headers only, without their payloads.
    pub trace_headers: bool,
    /// `disable_sublist_cache`: do not cache subject matches.
    pub disable_sublist_cache: bool,
    /// `no_header_support`: refuse message headers.
    pub no_header_support: bool,
    /// `proxy_protocol`: accept PROXY protocol headers.
    pub proxy_protocol: bool,
    /// `logtime`: begin log lines with the time.
    #[default(true)]
    pub logtime: bool,
    /// `logtime_utc`: log the time in UTC, not in local time.
    pub logtime_utc: bool,
    /// `log_format`.
    pub log_format: LogFormat,
    /// `max_connections`; 0 rejects every client, as in nats-server.
    #[default(65_536)]
    pub max_connections: u32,
    /// `max_subscriptions` of one connection.
    pub max_subscriptions: Option<u32>,
    /// `max_sub_tokens`: tokens a subscription's subject may have.
    pub max_sub_tokens: Option<u8>,
    /// `authorization`, and the flags `--user --pass --auth`.
    pub authorization: Authorization,
    /// `accounts`, in the order of the file. The global account `$G`, to which the users of
    /// `authorization` belong, is not among them; the system account is only if the file has it.
    pub accounts: Vec<AccountOptions>,
    /// `operator`: set in operator mode, where JWTs define accounts and users.
    pub operator: Option<OperatorOptions>,
    /// `mappings` of the global account.
    pub mappings: Vec<Mapping>,
    /// `default_js_domain`, by account name. An empty domain stands for the JetStream without a
    /// domain on the other side of a leaf node connection.
    pub default_js_domain: BTreeMap<String, String>,
    /// `js_ack_fc_v2` in `feature_flags`.
    #[default(AckFormat::V1)]
    pub ack_format: AckFormat,
    /// `no_auth_user`: the user, of any account, for clients without credentials.
    pub no_auth_user: Option<String>,
    /// `system_account`: the account for system events and requests.
    #[default(SYSTEM_ACCOUNT_DEFAULT.into())]
    pub system_account: String,
    /// `no_system_account`: do not create one implicitly. Its name stays reserved.
    pub no_system_account: bool,
    /// `ping_interval`.
    #[default(Duration::from_secs(120))]
    pub ping_interval: Duration,
    /// `ping_max`: outstanding PINGs before a connection is stale.
    #[default(2)]
    pub ping_max: u32,
    /// Host of `http`, else `host`: the address of monitoring.
    #[default(DEFAULT_HOST.into())]
    pub http_host: String,
    /// `http_port`, `monitor_port`, or the port of `http`; `None` is off, 0 picks an ephemeral
    /// port.
    pub http_port: Option<u16>,
    /// `https_port`, or the port of `https`: as `http_port`, and by TLS with the certificate of
    /// `tls`.
    pub https_port: Option<u16>,
    /// `http_base_path`, normalised, with a leading slash.
    #[default("/")]
    pub http_base_path: String,
    /// `http_users` and `metrics_prefix` (Ringmesh only).
    pub monitoring: MonitoringOptions,
    /// `max_control_line` in bytes.
    #[default(4096)]
    pub max_control_line: u32,
    /// `max_connect_line` in bytes, if it is set; see [`Self::effective_max_connect_line`].
    pub max_connect_line: Option<u32>,
    /// `max_payload` in bytes, headers included.
    #[default(1 << 20)]
    pub max_payload: u32,
    /// `max_pending`: maximum pending bytes per client; at least `max_payload`.
    #[default(64 << 20)]
    pub max_pending: u64,
    /// Whether the operator has set `max_pending`. A queue may outgrow the default.
    pub is_max_pending_set: bool,
    /// `no_fast_producer_stall`: drop messages for a slow consumer instead of stalling the
    /// publisher.
    pub no_fast_producer_stall: bool,
    /// `stall_for_slow_consumers`: a client's full queue slows its publishers even if their other
    /// recipients keep up (Ringmesh only).
    #[default(true)]
    pub stall_for_slow_consumers: bool,
    /// `tls` and its flags, for the client listener.
    pub tls: Option<TlsOptions>,
    /// `allow_non_tls`: make TLS optional for clients.
    pub allow_non_tls: bool,
    /// The `tls` block has no certificate, because a proxy terminates TLS. [`tls`](Self::tls) is
    /// then `None`, but INFO offers TLS, or the proxy's clients would hang up.
    pub has_tls_proxy: bool,
    /// `ocsp`.
    pub stapling: StaplingOptions,
    /// `ocsp_cache`.
    pub ocsp_cache: OcspCacheOptions,
    /// `websocket`; `None` disables the listener.
    pub websocket: Option<WebSocketOptions>,
    /// `mqtt`; `None` disables the listener.
    pub mqtt: Option<MqttOptions>,
    /// `leafnodes`; `None` disables the listener.
    pub leafnodes: Option<LeafnodeOptions>,
    /// `leafnodes.remotes`: the hubs that this server connects to.
    pub leaf_remotes: Vec<LeafRemote>,
    /// The valid `leafnodes.remotes` that are `disabled`.
    pub disabled_leaf_remotes: Vec<LeafRemote>,
    /// `leafnodes.write_deadline` and `leafnodes.write_timeout`.
    pub leaf_write_limit: LeafWriteOptions,
    /// The PING settings in `leafnodes`, for inbound and outbound connections.
    pub leaf_pings: crate::PingOptions,
    /// `gateway`; `None` disables gateways.
    pub gateway: Option<GatewayOptions>,
    /// `cluster` and its flags; `None` for a standalone server.
    pub cluster: Option<ClusterOptions>,
    /// `jetstream`; `None` disables it.
    pub jetstream: Option<JetStreamConfig>,
    /// `pid_file`: where to write the process id.
    pub pid_file: Option<String>,
    /// `ports_file_dir`: where to write the ports file.
    pub ports_file_dir: Option<String>,
    /// `log_file`; `None` logs to standard error.
    pub log_file: Option<String>,
    /// `syslog`: log to this host's daemon, unless `log_file` or `remote_syslog` is set.
    pub syslog: bool,
    /// `remote_syslog`: log to this receiver, unless `log_file` is set.
    pub remote_syslog: Option<SyslogReceiver>,
    /// `log_size_limit` in bytes: the log file is rotated above it.
    pub log_size_limit: Option<u64>,
    /// `log_max_num`: rotated log files to keep.
    pub log_max_num: Option<u64>,
    /// `write_deadline`: how long queued bytes may make no progress.
    #[default(Duration::from_secs(10))]
    pub write_deadline: Duration,
    /// `write_timeout`: what happens at the deadline.
    pub write_timeout: WriteTimeout,
    /// `max_closed_clients`: closed connections that /connz remembers.
    #[default(10_000)]
    pub max_closed_clients: u32,
    /// `lame_duck_duration`: the period over which clients are disconnected.
    #[default(Duration::from_secs(120))]
    pub lame_duck_duration: Duration,
    /// `lame_duck_grace_period`: the pause before the first client is disconnected; shorter than
    /// `lame_duck_duration`.
    #[default(Duration::from_secs(10))]
    pub lame_duck_grace_period: Duration,
    /// `max_traced_msg_len` in bytes; `None` traces whole messages.
    pub max_traced_msg_len: Option<u32>,
    /// `connect_error_reports`: one failed dial in this many is logged.
    #[default(3600)]
    pub connect_error_reports: i64,
    /// `reconnect_error_reports`: one failed reconnect in this many is logged.
    #[default(1)]
    pub reconnect_error_reports: i64,
    /// `server_tags`, lowercase and unique.
    pub server_tags: Vec<String>,
    /// `server_metadata`.
    pub server_metadata: BTreeMap<String, String>,
    /// `shards` (Ringmesh only).
    pub shards: Shards,
    /// `busy_poll` (Ringmesh only).
    pub busy_poll: BusyPoll,
    /// `shard_cpus` (Ringmesh only): the CPU of each shard; empty if they are not pinned.
    pub shard_cpus: crate::CpuList,
    /// `lock_memory` (Ringmesh only).
    pub lock_memory: bool,
    /// `unix_socket` (Ringmesh only): a second listener for clients.
    pub unix_socket: Option<crate::UnixSocket>,
    /// `io` (Ringmesh only).
    pub io: Io,
    /// `max_pending_total` (Ringmesh only): maximum pending bytes over all connections.
    #[default(MEMORY_BYTES_ASSUMED / PENDING_SHARE)]
    pub max_pending_total: u64,
    /// `max_pending_total` is unset, so it shrinks while JetStream needs the memory.
    #[default(true)]
    pub pending_total_yields: bool,
    /// The memory that was detected at startup. No key sets it.
    #[default(ProcessMemory(MEMORY_BYTES_ASSUMED))]
    pub memory: ProcessMemory,
    /// `resume` (Ringmesh only): whether links to Ringmesh servers resume after a fault.
    #[default(true)]
    pub resume: bool,
    /// `failover_after` (Ringmesh only): how long a Ringmesh peer may be silent before a leaf node
    /// or gateway looks for another server. Positive, and used only with `resume`.
    #[default(Duration::from_secs(30))]
    pub failover_after: Duration,
    /// `queue_balance` (Ringmesh only).
    pub queue_balance: QueueBalance,
    /// `sub_barrier` (Ringmesh only).
    pub sub_barrier: SubBarrier,
    /// `strict_permissions` (Ringmesh only).
    #[default(Enforcement::Compatible)]
    pub enforcement: Enforcement,
}

impl Options {
    /// The keys of the JetStream store, if it is encrypted at rest.
    #[must_use]
    pub fn encryption(&self) -> Option<&ringmesh_base::encryption::Encryption> {
        self.jetstream.as_ref()?.encryption.as_ref()
    }

    /// JetStream's `sync_interval`, unless every write is synced before it is acknowledged.
    pub fn sync_interval(&self) -> Option<Duration> {
        self.jetstream.as_ref()?.sync_interval
    }

    /// All users, each with the name of its account.
    pub fn users(&self) -> impl Iterator<Item = (&str, &User)> {
        let global = self.authorization.users.iter().map(|user| (GLOBAL_ACCOUNT, user));
        let others = self
            .accounts
            .iter()
            .flat_map(|account| account.users.iter().map(|user| (account.name.as_str(), user)));
        global.chain(others)
    }

    /// Whether authentication is configured. [`no_auth_user`](Self::no_auth_user) and
    /// [`allows_anonymous`](Self::allows_anonymous) may still admit clients without credentials.
    #[must_use]
    pub fn auth_required(&self) -> bool {
        self.has_credentials() || self.authorization.lists_users
    }

    /// Whether any user, token or operator is configured.
    pub(crate) fn has_credentials(&self) -> bool {
        self.authorization.required() || self.operator.is_some() || self.users().next().is_some()
    }

    /// Whether the lists of users are empty, and nothing takes their place on the client listener.
    pub(crate) fn admits_no_client(&self) -> bool {
        self.authorization.lists_users
            && !self.has_credentials()
            && self.authorization.callout.is_none()
            && !self.allows_anonymous()
            && !self.admits_by_certificate(self.mandatory_tls())
    }

    /// Whether a certificate is enough on a listener that has `tls`, and no other login. It is not
    /// after the removal of the last user, who would get back in with it, free of the permissions
    /// that it had.
    #[must_use]
    pub fn admits_by_certificate(&self, tls: Option<&TlsOptions>) -> bool {
        tls.is_some_and(TlsOptions::is_whole_login) && !self.authorization.has_lost_users
    }

    /// The `tls` block of clients, unless they can avoid it and so its demand for a certificate.
    #[must_use]
    pub fn mandatory_tls(&self) -> Option<&TlsOptions> {
        let is_unavoidable =
            |tls: &&TlsOptions| !self.allow_non_tls || tls.handshake_first == HandshakeFirst::Yes;
        self.tls.as_ref().filter(is_unavoidable)
    }

    /// Whether the resolver may load accounts that the configuration does not have.
    #[must_use]
    pub(crate) fn may_gain_accounts(&self) -> bool {
        self.operator.as_ref().is_some_and(|operator| operator.resolver != Resolver::Memory)
    }

    /// Whether a system account exists. `no_system_account` does not remove a configured one.
    #[must_use]
    pub fn has_system_account(&self) -> bool {
        let named = || self.accounts.iter().any(|account| account.name == self.system_account);
        !self.no_system_account || named()
    }

    /// Whether the server listens for routes.
    #[must_use]
    pub fn has_routes(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.port.is_some())
    }

    /// Whether to warn about a plaintext password, even an unused one. Tokens do not count, and an
    /// empty password counts only in a user list.
    #[must_use]
    pub fn has_plaintext_password(&self) -> bool {
        let alone = self.authorization.password.iter().filter(|password| !password.is_empty());
        // A user that logs in with a certificate needs no password.
        let needs_none = |user: &User| user.password.is_empty() && self.maps_certificates_to(user);
        let listed = self.users().map(|(_, user)| user);
        let listed = listed.filter(|user| !user.has_nkey && !needs_none(user));
        let listed = listed.map(|user| &user.password);
        alone.chain(listed).any(|password| !is_bcrypt(password))
    }

    /// The connection types on which a certificate selects the user (`verify_and_map`).
    #[must_use]
    pub fn mapped_connection_types(&self) -> ConnectionTypes {
        use ConnectionTypes as C;
        [
            (self.tls.as_ref(), C::STANDARD),
            (
                self.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref()),
                C::WEBSOCKET.with(C::MQTT_WS),
            ),
            (self.mqtt.as_ref().and_then(|mqtt| mqtt.tls.as_ref()), C::MQTT.with(C::MQTT_WS)),
            (
                self.leafnodes.as_ref().and_then(|leafnodes| leafnodes.tls.as_ref()),
                C::LEAFNODE.with(C::LEAFNODE_WS),
            ),
        ]
        .into_iter()
        .filter(|(tls, _)| tls.is_some_and(|tls| tls.verify_and_map))
        .fold(C::NONE, |all, (_, types)| all.with(types))
    }

    /// The longest argument of a client's CONNECT, in bytes. As in nats-server, the default leaves
    /// room for large JWTs and tokens where they are in use, unless `max_control_line` is lowered.
    #[must_use]
    pub fn effective_max_connect_line(&self) -> u32 {
        let has_tokens = self.operator.is_some() || self.authorization.callout.is_some();
        let is_lowered = (self.max_control_line as usize) < MAX_CONTROL_LINE_DEFAULT;
        match self.max_connect_line {
            Some(max) => max,
            None if has_tokens && !is_lowered => {
                self.max_control_line.max(MAX_CONNECT_LINE_DEFAULT)
            }
            None => self.max_control_line,
        }
    }

    /// Whether some listener may map a certificate to this user.
    #[must_use]
    pub fn maps_certificates_to(&self, user: &User) -> bool {
        use ConnectionTypes as C;
        let websocket = self.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref());
        // MQTT and leaf node connections over WebSocket use the TLS of the WebSocket listener, so
        // they have a certificate only if that listener asks for a certificate.
        let tunnels = websocket.is_some_and(|tls| tls.verify != ClientAuth::Off);
        // If the `leafnodes` block has its own users, the certificates of leaf nodes are mapped to
        // those users, and not to this user.
        let leafs = self.leafnodes.as_ref().is_some_and(|leafnodes| leafnodes.users.is_empty());
        let mapped = self.mapped_connection_types();
        [
            (C::STANDARD, true),
            (C::WEBSOCKET, true),
            (C::MQTT, true),
            (C::MQTT_WS, tunnels),
            (C::LEAFNODE, leafs),
            (C::LEAFNODE_WS, leafs && tunnels),
        ]
        .into_iter()
        .any(|(kind, has_certificates)| {
            has_certificates && mapped.allow(kind) && user.connection_types.allow(kind)
        })
    }

    /// Whether anonymous clients join the global account: only the system account lists users, and
    /// there is no `authorization` block.
    #[must_use]
    pub fn allows_anonymous(&self) -> bool {
        let authorization = &self.authorization;
        let [account] = self.accounts.as_slice() else { return false };
        account.name == self.system_account
            && authorization.lists_users
            && !authorization.required()
            && self.no_auth_user.is_none()
            && !authorization.present
    }
}

const DEFAULT_HOST: &str = "0.0.0.0";
pub(super) const DEFAULT_PORT: u16 = 4222;

/// The fallback if the memory size cannot be detected.
pub(super) const MEMORY_BYTES_ASSUMED: u64 = 1 << 30;

/// `max_pending_total` defaults to the memory size divided by this.
pub(super) const PENDING_SHARE: u64 = 4;

/// An advertised address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advertise {
    /// The address as it was configured.
    pub text: String,
    /// The host part of the address.
    pub host: String,
    /// The port part of the address; `None` means the port of the listener.
    pub port: Option<u16>,
}

impl Advertise {
    /// `host:port` for a listener on `port`, with brackets around an IPv6 address.
    #[must_use]
    pub fn address(&self, port: u16) -> String {
        join_host_port(&self.host, self.port.unwrap_or(port))
    }
}

/// Formats `host:port`, with brackets around an IPv6 address.
#[must_use]
pub fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Client authentication options.
///
/// If authentication is [`required`](Self::required), the precedence is user list, token, single
/// user.
#[derive(Clone, Debug, PartialEq, SmartDefault)]
pub struct Authorization {
    /// The single user.
    pub user: Option<String>,
    /// The single user's password, plaintext or bcrypt.
    pub password: Option<String>,
    /// The token, plaintext or bcrypt.
    pub token: Option<String>,
    /// The list of users, each name once.
    pub users: Vec<User>,
    /// `default_permissions`, for clients that are not in a user list. nats-server ignores them, so
    /// they are set only with `strict_permissions`.
    pub permissions: Option<Arc<Permissions>>,
    /// How long a client may take to authenticate.
    #[default(Duration::from_secs(2))]
    pub timeout: Duration,
    /// `auth_callout`.
    pub callout: Option<CalloutOptions>,
    /// Whether the file has an `authorization` block, even if an empty one.
    pub present: bool,
    /// Whether this block or an account has a `users` list, even if an empty one. To remove the
    /// last user must not open the server.
    pub lists_users: bool,
    /// Whether a reload has left only empty lists of users, where there was a login before.
    pub has_lost_users: bool,
}

impl Authorization {
    /// Whether this block requires authentication. Account users may require it too.
    #[must_use]
    pub fn required(&self) -> bool {
        !self.users.is_empty() || self.user.is_some() || self.token.is_some()
    }
}

/// One entry of `users`, in `authorization` or in an account.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
#[debug("User {{ user: {user:?}, .. }}")] // Omits the secrets.
pub struct User {
    /// The name, never empty.
    pub user: String,
    /// The password, plaintext or bcrypt; may be empty.
    pub password: String,
    /// `nkey`: the name is the public key, and there is no password.
    pub has_nkey: bool,
    /// `allowed_connection_types`
    pub connection_types: ConnectionTypes,
    /// `permissions`, or the enclosing block's defaults.
    pub permissions: Option<Arc<Permissions>>,
    /// `rate_limit` (Ringmesh only): what each of the user's connections may publish.
    pub rate_limit: ringmesh_auth::RateLimit,
}

/// The policy when a write makes no progress for `write_deadline`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "snake_case")]
pub enum WriteTimeout {
    /// Like `Retry`, but a server that has also sent nothing is closed at the second deadline, or
    /// at the first if its link stops publishers.
    #[default]
    #[display("")]
    Default,
    /// Close the connection.
    Close,
    /// Keep the connection if any bytes were written. Otherwise close a client at the first
    /// deadline, and a server at the third.
    Retry,
}

/// The number of shards (event loop threads).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Display)]
pub enum Shards {
    /// The server chooses.
    #[default]
    #[display("auto")]
    Auto,
    /// A fixed count, from 1 to 64.
    #[display("{_0}")]
    Count(u8),
}

impl Shards {
    /// The maximum shard count.
    pub const MAX: u8 = 64;

    /// Reads `auto` or a count.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        if text.eq_ignore_ascii_case("auto") {
            return Ok(Self::Auto);
        }
        match text.parse() {
            Ok(count @ 1..=Self::MAX) => Ok(Self::Count(count)),
            _ => Err(format!("shards must be 'auto' or a number from 1 to {}", Self::MAX)),
        }
    }
}

/// Whether a shard spins for a while before it sleeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "snake_case")]
pub enum BusyPoll {
    /// Never spin.
    #[default]
    Off,
    /// Never sleep; for dedicated cores.
    Always,
    /// Spin for this long after receiving data or being woken by another thread, and then sleep.
    #[display("{}", duration::show(*_0))]
    For(Duration),
}

impl BusyPoll {
    /// Reads `off`, `always` or a duration.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "off" | "false" | "no" => Ok(Self::Off),
            "always" => Ok(Self::Always),
            _ => match duration::parse(text).ok().and_then(|nanos| u64::try_from(nanos).ok()) {
                Some(0) => Ok(Self::Off),
                Some(nanos) => Ok(Self::For(Duration::from_nanos(nanos))),
                None => {
                    Err("busy_poll must be 'off', 'always' or a duration such as '100us'".into())
                }
            },
        }
    }
}

/// How the member of a queue group is selected for a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "snake_case")]
pub enum QueueBalance {
    /// At random, but skips members that are stuck, unless most members are.
    #[default]
    SkipStuck,
    /// At random, as nats-server does.
    Random,
    /// The member with the fewest outstanding requests.
    LeastRequests,
    /// The member that should answer soonest: a near one, unless the near ones are busy.
    Nearest,
}

/// The guarantee that a PONG gives for subscriptions made before the PING.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "snake_case")]
pub enum SubBarrier {
    /// The subscriptions are active on this server.
    #[default]
    Local,
    /// The subscriptions are active on every server of the cluster.
    Cluster,
}
