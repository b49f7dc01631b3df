//! The session state common to client, MQTT, leaf node and gateway connections.
//!
//! A session starts without an identity. Authentication either opens the session at once, or pauses
//! it until a password check or an auth callout completes. Failure or a timeout closes it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::permissions::Permissions;
use ringmesh_auth::{ConnectionTypes, Credentials, Expiry, Identity, Login, SessionLimits};
use ringmesh_base::ids::AccountId;
use ringmesh_proto::connect::Connect;
use ringmesh_ring::{Time, WallTime};
use ringmesh_transport::tls::Tls;
use smart_default::SmartDefault;

use super::kind::{ConnectionKind, ProtocolState};
use super::publisher::Publisher;
use super::rate_limiter::{RateDebts, RateLimiter};
use super::round_trip;
use super::sids::Sids;

/// The authentication state of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Waiting for credentials.
    Unauthenticated,
    /// A worker thread is verifying a password hash.
    Verifying,
    /// Waiting for the auth callout service or the account resolver.
    Callout,
    /// The session has an identity and handles traffic.
    Open(Authenticated),
}

/// Proof that a session has an identity. Only [`Session::open`] creates one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Authenticated(());

/// The identity claimed in CONNECT, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Claim {
    /// A public NKey.
    Nkey(Box<str>),
    /// A user name.
    User(Box<str>),
    /// The public key of a JWT user.
    Jwt(Box<str>),
    /// Token authentication.
    Token,
}

impl Claim {
    /// The first of NKey, user and token that a CONNECT contains, cut to 256 characters.
    #[must_use]
    pub fn of(connect: &Connect) -> Option<Self> {
        let nkey = connect.nkey.as_deref().map(shortened).map(Self::Nkey);
        let user = || connect.user.as_deref().map(Self::user);
        nkey.or_else(user).or_else(|| connect.auth_token.as_ref().map(|_| Self::Token))
    }

    /// The claim to a user name, cut to 256 characters.
    #[must_use]
    pub fn user(name: &str) -> Self {
        Self::User(shortened(name))
    }
}

/// Client metadata for monitoring and logs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientMetadata {
    /// `name` of CONNECT.
    pub name: Box<str>,
    /// `lang` of CONNECT.
    pub lang: Box<str>,
    /// `version` of CONNECT.
    pub version: Box<str>,
    /// The authenticated user.
    pub user: Box<str>,
    /// The name in the user JWT.
    pub display_name: Box<str>,
    /// The tags in the user JWT.
    pub tags: Vec<Box<str>>,
    /// The issuer of the user JWT.
    pub issuer: Box<str>,
    /// The claimed identity, which may be unverified.
    pub claim: Option<Claim>,
    /// The original client address reported by a proxy.
    pub forwarded_for: Option<IpAddr>,
}

/// The start of a text from CONNECT, for logs and reports. A stranger's CONNECT can have 64 KiB.
fn shortened(text: &str) -> Box<str> {
    const CHARS_MAX: usize = 256;
    text.char_indices().nth(CHARS_MAX).map_or(text, |(end, _)| &text[..end]).into()
}

impl ClientMetadata {
    /// Cuts each text that the client has chosen for its report to 256 characters.
    pub fn shorten(&mut self) {
        for text in [&mut self.name, &mut self.lang, &mut self.version, &mut self.user] {
            *text = shortened(text);
        }
    }

    /// The user as monitoring and events show it. A token is shown as `[REDACTED]`.
    #[must_use]
    pub fn reported_user(&self) -> &str {
        if self.user.is_empty() && self.claim == Some(Claim::Token) {
            ringmesh_proto::redact::REDACTED
        } else {
            &self.user
        }
    }
}

/// PINGs that the server sends.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pings {
    /// PINGs without a PONG.
    pub outstanding: u32,
    /// Whether the first PING after CONNECT is scheduled.
    pub first_scheduled: bool,
    /// When the last PING was sent.
    pub sent_at: Time,
    /// When monitoring has sent a PING that is still unanswered. It is not `outstanding`.
    pub probed_at: Option<Time>,
    /// The last measured round-trip time.
    pub rtt: Duration,
}

/// The negotiated header support.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderSupport {
    /// Headers are not supported.
    No,
    /// Headers are supported.
    Yes,
    /// Headers are supported, and a request without responders gets status 503.
    NoResponders,
}

/// The options from CONNECT. The defaults apply until one is received.
#[derive(Clone, Copy, Debug, SmartDefault)]
pub struct ClientOptions {
    /// Acknowledge operations with `+OK`.
    #[default(true)]
    pub verbose: bool,
    /// Validate publish subjects strictly.
    #[default(true)]
    pub pedantic: bool,
    /// Deliver the client's messages to its own subscriptions.
    #[default(true)]
    pub echo: bool,
    /// Header support.
    #[default(HeaderSupport::No)]
    pub headers: HeaderSupport,
    /// The client accepts asynchronous INFO updates (protocol 1).
    pub async_info: bool,
}

/// Progress of the initial CONNECT, PING, PONG exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HandshakeProgress {
    /// No CONNECT has been received.
    AwaitingConnect,
    /// CONNECT has been received.
    Connected,
    /// The first PONG after CONNECT has been sent.
    Complete,
}

/// The state of any connection other than a route.
pub struct Session {
    /// The connection id, unique within the server.
    pub cid: u64,
    /// The remote address.
    pub peer: SocketAddr,
    /// When the connection was established.
    pub start: Time,
    /// The state of reading from the connection, such as its buffered input and whether it is
    /// paused.
    pub publisher: Publisher,
    /// The authentication state.
    pub phase: Phase,
    /// Progress of the initial exchange.
    pub handshake: HandshakeProgress,
    /// The account to which the session is bound.
    pub account: AccountId,
    /// The options of its CONNECT.
    pub options: ClientOptions,
    /// The protocol, transport and direction.
    pub kind: ConnectionKind,
    /// The state that is specific to its protocol.
    pub state: ProtocolState,
    /// Whether the session counts towards its account's connection limit.
    pub is_counted: bool,
    /// The account of the auth callout service that decides on its login, if a service does.
    pub callout_account: Option<AccountId>,
    /// The peer tunnels MQTT or the leaf protocol through WebSocket, with a certificate that the
    /// listener of that protocol would reject. Such a certificate is not a credential.
    pub has_untrusted_certificate: bool,
    /// The TLS handshake has preceded INFO.
    pub is_tls_first: bool,
    /// The permissions of its user, if it has any. They are enforced by the connection's link in
    /// the router, not here.
    pub permissions: Option<Arc<Permissions>>,
    /// User and account limits, which apply in addition to the server's.
    pub limits: SessionLimits,
    /// The user's own limits, without the account's. They are kept so that `limits` can be computed
    /// again when a reload changes the account's limits.
    pub identity_limits: SessionLimits,
    /// Enforces the publish rate in `limits`, if there is one.
    pub rate_limiter: Option<Box<RateLimiter>>,
    /// How long the session has waited for its rate limit.
    pub throttled: Duration,
    /// When its credentials expire.
    pub expiry: Option<Expiry>,
    /// The session's subscriptions.
    pub sids: Sids,
    /// Metadata for monitoring and logs.
    pub metadata: Option<Box<ClientMetadata>>,
    /// The credentials of the last CONNECT. A repeated CONNECT may omit them, and a reload checks
    /// them again.
    pub login: Option<Box<Login>>,
    /// The nonce sent in INFO for NKey and JWT authentication.
    pub nonce: Option<Box<str>>,
    /// Keep-alive state.
    pub pings: Pings,
    /// How often backpressure has paused the session.
    pub stalls: u64,
    /// The session's subscriptions have changed since its last PING. The next PONG therefore waits
    /// until the other servers of the cluster know of the change.
    pub touched_cluster: bool,
}

impl Session {
    /// An unauthenticated session.
    #[must_use]
    pub fn new(cid: u64, peer: SocketAddr, now: Time) -> Self {
        Self {
            cid,
            peer,
            start: now,
            publisher: Publisher::new(now),
            phase: Phase::Unauthenticated,
            handshake: HandshakeProgress::AwaitingConnect,
            account: AccountId::GLOBAL,
            options: ClientOptions::default(),
            kind: ConnectionKind::Client,
            state: ProtocolState::None,
            is_counted: false,
            callout_account: None,
            has_untrusted_certificate: false,
            is_tls_first: false,
            permissions: None,
            limits: SessionLimits::default(),
            identity_limits: SessionLimits::default(),
            rate_limiter: None,
            throttled: Duration::ZERO,
            expiry: None,
            sids: Sids::default(),
            metadata: None,
            login: None,
            nonce: None,
            pings: Pings::default(),
            stalls: 0,
            touched_cluster: false,
        }
    }

    /// Binds the session to an identity. This is the only transition to [`Phase::Open`].
    pub fn open(&mut self, identity: Identity) {
        let Identity {
            user, display_name, tags, account, issuer, permissions, limits, expiry, ..
        } = identity;
        self.phase = Phase::Open(Authenticated(()));
        self.account = account;
        self.permissions = permissions;
        self.limits = limits;
        self.identity_limits = limits;
        self.expiry = expiry;
        // An identity with an issuer comes from a user JWT, and `user` is its public key.
        if let (Some(user), Some(issuer)) = (&user, issuer) {
            let metadata = self.metadata.get_or_insert_default();
            metadata.claim = Some(Claim::Jwt(user.clone()));
            metadata.issuer = issuer;
        }
        if user.is_some() || self.metadata.is_some() {
            let metadata = self.metadata.get_or_insert_default();
            metadata.tags = tags;
            metadata.user = user.unwrap_or_default();
            metadata.display_name = display_name;
        }
    }

    /// Sets the limits to the lower of the identity's and the account's.
    pub fn apply_account_limits(&mut self, account: SessionLimits, now: Time) {
        self.limits = self.identity_limits.min(account);
        // A hub and a gateway carry the messages of many publishers, which their own servers limit.
        if self.kind == ConnectionKind::OutboundLeaf || self.kind.is_gateway() {
            return;
        }
        self.rate_limiter = RateLimiter::new(self.limits.rate, self.rate_limiter.take(), now);
        // A publish that repeats the connection's previous publish can take a cached fast path,
        // which does not pause for a rate limit. Clear that cache, so that a new limit takes
        // effect.
        self.publisher.invalidate_publish_cache();
    }

    /// Takes over the debt of an earlier connection of the same user. A client could otherwise
    /// evade the limit by reconnecting.
    pub fn inherit_rate_debt(&mut self, debts: &mut RateDebts, now: Time) {
        let user = self.metadata.as_ref().map_or("", |metadata| &metadata.user);
        if let Some(earlier) = debts.take(self.account, user) {
            self.rate_limiter = RateLimiter::new(self.limits.rate, Some(Box::new(earlier)), now);
        }
    }

    /// Leaves the rate limit debt of a closed connection to the same user's next connection.
    pub fn leave_rate_debt(&mut self, debts: &mut RateDebts, now: Time) {
        let user = self.metadata.as_ref().map_or("", |metadata| &metadata.user);
        if let Some(limiter) = self.rate_limiter.take() {
            debts.leave(self.account, user, *limiter, now);
        }
    }

    /// Whether the session already has the account and the permissions of an identity.
    #[must_use]
    pub fn has_rights_of(&self, identity: &Identity) -> bool {
        self.account == identity.account && self.permissions == identity.permissions
    }

    /// Whether the session has an identity.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open(_))
    }

    /// Whether the session tunnels MQTT or the leaf protocol through the WebSocket listener.
    #[must_use]
    pub fn is_tunnelled(&self) -> bool {
        self.kind == ConnectionKind::MqttWebSocket
            || (self.kind == ConnectionKind::InboundLeaf && self.is_websocket_leaf())
    }

    /// Whether the session has sent CONNECT.
    #[must_use]
    pub fn has_connected(&self) -> bool {
        self.handshake >= HandshakeProgress::Connected
    }

    /// The defaults for a repeated CONNECT, whose omitted fields keep their previous values.
    #[must_use]
    pub fn take_last_connect(&mut self) -> Connect {
        let mut connect = Connect::default();
        if let Some(last) = self.login.take() {
            connect.user = last.user;
            connect.pass = last.pass;
            connect.auth_token = last.token;
            connect.nkey = last.nkey;
            connect.sig = last.signature;
            connect.jwt = last.jwt;
        }
        if self.has_connected() {
            let options = &self.options;
            connect.verbose = options.verbose;
            connect.pedantic = options.pedantic;
            connect.echo = options.echo;
            connect.headers = options.headers != HeaderSupport::No;
            connect.no_responders = options.headers == HeaderSupport::NoResponders;
            connect.protocol = i64::from(options.async_info);
        }
        connect
    }

    /// Applies the options of a CONNECT. `headers` is whether both ends support headers.
    pub fn connect(&mut self, connect: &Connect, headers: bool, now: Time) {
        self.handshake = self.handshake.max(HandshakeProgress::Connected);
        if self.pings.rtt.is_zero() {
            // nats-server uses the same estimate until the first PONG.
            self.pings.rtt = round_trip(now - self.start);
        }
        self.options = ClientOptions {
            verbose: connect.verbose,
            pedantic: connect.pedantic,
            echo: connect.echo,
            headers: match (headers, connect.no_responders) {
                (false, _) => HeaderSupport::No,
                (true, false) => HeaderSupport::Yes,
                (true, true) => HeaderSupport::NoResponders,
            },
            async_info: connect.protocol == 1,
        };
        self.publisher.invalidate_publish_cache();
    }

    /// Takes the client metadata out of a CONNECT.
    pub fn describe(&mut self, connect: &mut Connect) {
        let name = connect.name.take();
        let lang = connect.lang.take();
        let version = connect.version.take();
        if name.is_some() || lang.is_some() || version.is_some() {
            let metadata = self.metadata.get_or_insert_default();
            metadata.name = name.unwrap_or_default();
            metadata.lang = lang.unwrap_or_default();
            metadata.version = version.unwrap_or_default();
        }
        if let Some(claim) = Claim::of(connect) {
            self.metadata.get_or_insert_default().claim = Some(claim);
        }
    }

    /// Reports the claimed user in monitoring even though it is not authenticated.
    pub fn show_claimed_user(&mut self) {
        if let Some(user) = self.login.as_ref().and_then(|login| login.user.clone()) {
            self.metadata.get_or_insert_default().user = user;
        }
    }

    /// Whether input is buffered instead of processed.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        self.publisher.is_paused()
    }

    /// The session's credentials, given the TLS state of its connection.
    #[must_use]
    pub fn credentials<'a>(&'a self, tls: Option<&'a Tls>, now: WallTime) -> Credentials<'a> {
        let certificate = if self.has_untrusted_certificate {
            None
        } else {
            tls.and_then(Tls::client_certificate)
        };
        let presented = self.login.as_deref().map(Login::credentials).unwrap_or_default();
        let connection = self.connection_type();
        let nonce = self.nonce.as_deref();
        let address = self.peer.ip();
        Credentials { certificate, nonce, connection, address, now, ..presented }
    }

    /// Whether the session is a leaf node connection over WebSocket.
    #[must_use]
    pub fn is_websocket_leaf(&self) -> bool {
        self.state.leaf().is_some_and(|leaf| leaf.is_websocket)
    }

    /// The session's type for the purpose of `allowed_connection_types`.
    #[must_use]
    pub fn connection_type(&self) -> ConnectionTypes {
        match self.kind {
            ConnectionKind::Client => ConnectionTypes::STANDARD,
            ConnectionKind::WebSocket => ConnectionTypes::WEBSOCKET,
            ConnectionKind::Mqtt => ConnectionTypes::MQTT,
            ConnectionKind::MqttWebSocket => ConnectionTypes::MQTT_WS,
            ConnectionKind::InboundLeaf | ConnectionKind::OutboundLeaf
                if self.is_websocket_leaf() =>
            {
                ConnectionTypes::LEAFNODE_WS
            }
            ConnectionKind::InboundLeaf | ConnectionKind::OutboundLeaf => ConnectionTypes::LEAFNODE,
            ConnectionKind::InboundGateway | ConnectionKind::OutboundGateway => {
                ConnectionTypes::ALL
            }
        }
    }
}
