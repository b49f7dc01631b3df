//! A client's session.
//!
//! ```text
//!             CONNECT                  verdict: yes
//!  Greeted ───────────▶ Verifying ───────────────────▶ Open
//!     │                     │                            ▲
//!     │ authentication off  │ no, or too late            │ any operation
//!     └─────────────────────┼────────────────────────────┘
//!                           ▼
//!                        closed
//! ```

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ring::Time;

use crate::auth::permissions::Permissions;
use crate::auth::{ConnectionTypes, Credentials, Expiry, Identity, Login, SessionLimits};
use crate::base::ids::{AccountId, ShardSet};
use crate::proto::connect::Connect;
use crate::transport::tls::Tls;

use super::kind::{ConnectionKind, ProtocolState};
use super::publisher::Publisher;
use super::round_trip;
use super::sids::Sids;

/// How far the log-in has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// INFO was sent; credentials are awaited.
    Greeted,
    /// The credentials are being checked elsewhere.
    Verifying,
    /// A service decides about it.
    Judged,
    /// The session has an identity and handles traffic.
    Open(Authenticated),
}

/// Proof that a session has an identity. Only [`Client::open`] creates one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Authenticated(());

/// As whom a client speaks: the first of these that its CONNECT names. A secret is not kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Claim {
    /// A public key.
    Nkey(Box<str>),
    /// A user.
    User(Box<str>),
    /// A user whose JWT its account has signed.
    Jwt(Box<str>),
    /// Any client that has the token.
    Token,
}

impl Claim {
    /// The claim of a CONNECT; `None` when that makes none.
    #[must_use]
    pub fn of(connect: &Connect) -> Option<Self> {
        let nkey = connect.nkey.clone().map(Self::Nkey);
        let user = || connect.user.clone().map(Self::User);
        nkey.or_else(user).or_else(|| connect.auth_token.as_ref().map(|_| Self::Token))
    }
}

/// The client's description of itself, for monitoring and the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct About {
    /// `name` of CONNECT.
    pub name: Box<str>,
    /// `lang` of CONNECT.
    pub lang: Box<str>,
    /// `version` of CONNECT.
    pub version: Box<str>,
    /// As whom it logged in.
    pub user: Box<str>,
    /// The key that has signed its JWT.
    pub issuer: Box<str>,
    /// As whom it wanted to, log-ins being checked or not.
    pub claim: Option<Claim>,
    /// Its address, as a proxy says that it has come through.
    pub forwarded_for: Option<IpAddr>,
}

/// PINGs that the server sends.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pings {
    /// PINGs without an answer so far.
    pub outstanding: u32,
    /// The one that follows CONNECT has its timer.
    pub first_scheduled: bool,
    /// When the last one was sent.
    pub sent_at: Time,
    /// The last round trip measured.
    pub rtt: Duration,
}

/// A client's use of message headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderSupport {
    /// It does not understand them.
    No,
    /// It understands them.
    Yes,
    /// It also wants to be told by one that no subscriber takes its request.
    NoResponders,
}

/// The options of a client's CONNECT; before that those that hold without one.
#[derive(Clone, Copy, Debug)]
pub struct ClientOptions {
    /// It wants `+OK`.
    pub verbose: bool,
    /// It wants its subjects checked.
    pub pedantic: bool,
    /// It wants its own messages.
    pub echo: bool,
    /// Its use of message headers.
    pub headers: HeaderSupport,
    /// It understands INFO after the first one.
    pub later_info: bool,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            verbose: true,
            pedantic: true,
            echo: true,
            headers: HeaderSupport::No,
            later_info: false,
        }
    }
}

/// How far a client has introduced itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Introduction {
    /// It has not sent CONNECT.
    Awaited,
    /// It has.
    Connected,
    /// It has had its first PONG since then.
    Answered,
}

/// See the module's documentation.
pub struct Client {
    /// Its number, unique in the server.
    pub cid: u64,
    /// Where it dialled from.
    pub peer: SocketAddr,
    /// When it was accepted.
    pub start: Time,
    /// Its part as a source of messages.
    pub publisher: Publisher,
    /// How far the log-in has come.
    pub phase: Phase,
    /// How far it has introduced itself.
    pub introduction: Introduction,
    /// The account that it is in.
    pub account: AccountId,
    /// The options of its CONNECT.
    pub options: ClientOptions,
    /// How it came in.
    pub kind: ConnectionKind,
    /// The state that is specific to its protocol.
    pub state: ProtocolState,
    /// It counts among its account's connections.
    pub is_counted: bool,
    /// A service has let it in, whatever the configuration says of its credentials.
    pub is_by_service: bool,
    /// It tunnels MQTT or the leaf protocol through WebSocket, with a certificate that the listener
    /// of that protocol would reject. Such a certificate is not a credential.
    pub has_foreign_certificate: bool,
    /// The permissions of its user, if it has any. Its link's guard enforces them.
    pub permissions: Option<Arc<Permissions>>,
    /// Limits that hold for it beside those of the server.
    pub limits: SessionLimits,
    /// When it has to go.
    pub expiry: Option<Expiry>,
    /// When that is looked at next.
    pub expiry_looked_at: Time,
    /// Its subscriptions.
    pub sids: Sids,
    /// Its description of itself.
    pub about: Option<Box<About>>,
    /// The credentials of its last CONNECT, if it had any: a further one may leave them out, and a
    /// reload checks them again.
    pub login: Option<Box<Login>>,
    /// The nonce of its INFO, where it may log in with a key.
    pub nonce: Option<Box<str>>,
    /// PINGs to it.
    pub pings: Pings,
    /// Times it was paused as a publisher.
    pub stalls: u64,
    /// It has changed its interest since its last barrier, and other servers must know of it.
    pub touched_cluster: bool,
    /// Other shards where all its recipients are slow.
    pub slow_shards: ShardSet,
}

impl Client {
    /// The session of a client that was just accepted.
    #[must_use]
    pub fn new(cid: u64, peer: SocketAddr, now: Time) -> Self {
        Self {
            cid,
            peer,
            start: now,
            publisher: Publisher::new(now),
            phase: Phase::Greeted,
            introduction: Introduction::Awaited,
            account: AccountId::GLOBAL,
            options: ClientOptions::default(),
            kind: ConnectionKind::Client,
            state: ProtocolState::None,
            is_counted: false,
            is_by_service: false,
            has_foreign_certificate: false,
            permissions: None,
            limits: SessionLimits::default(),
            expiry: None,
            expiry_looked_at: Time::ZERO,
            sids: Sids::default(),
            about: None,
            login: None,
            nonce: None,
            pings: Pings::default(),
            stalls: 0,
            touched_cluster: false,
            slow_shards: ShardSet::NONE,
        }
    }

    /// Binds the session to an identity. This is the only transition to [`Phase::Open`].
    pub fn open(&mut self, identity: Identity) {
        let Identity { user, account, issuer, permissions, limits, expiry } = identity;
        self.phase = Phase::Open(Authenticated(()));
        (self.account, self.permissions) = (account, permissions);
        (self.limits, self.expiry) = (limits, expiry);
        if let (Some(user), Some(issuer)) = (&user, issuer) {
            let about = self.about.get_or_insert_default();
            (about.claim, about.issuer) = (Some(Claim::Jwt(user.clone())), issuer);
        }
        if user.is_some() || self.about.is_some() {
            self.about.get_or_insert_default().user = user.unwrap_or_default();
        }
    }

    /// Whether it already has the account and the permissions of an identity.
    #[must_use]
    pub fn has_rights_of(&self, identity: &Identity) -> bool {
        self.account == identity.account && self.permissions == identity.permissions
    }

    /// Whether it has an identity.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open(_))
    }

    /// Whether it tunnels MQTT or the leaf protocol through the WebSocket listener.
    #[must_use]
    pub fn is_tunnelled(&self) -> bool {
        self.kind == ConnectionKind::MqttWebSocket
            || (self.kind == ConnectionKind::InboundLeaf && self.is_framed_leaf())
    }

    /// Whether it has sent CONNECT.
    #[must_use]
    pub fn has_connected(&self) -> bool {
        self.introduction >= Introduction::Connected
    }

    /// The options from which a further CONNECT starts: fields that it leaves out stay as they were.
    #[must_use]
    pub fn take_last_connect(&mut self) -> Connect {
        let mut connect = Connect::default();
        if let Some(last) = self.login.take() {
            (connect.user, connect.pass, connect.auth_token) = (last.user, last.pass, last.token);
            (connect.nkey, connect.sig, connect.jwt) = (last.nkey, last.signature, last.jwt);
        }
        if self.has_connected() {
            let options = &self.options;
            (connect.verbose, connect.pedantic) = (options.verbose, options.pedantic);
            connect.echo = options.echo;
            connect.headers = options.headers != HeaderSupport::No;
            connect.no_responders = options.headers == HeaderSupport::NoResponders;
            connect.protocol = i64::from(options.later_info);
        }
        connect
    }

    /// Takes over the options of a CONNECT; `headers` where both ends understand them.
    pub fn connect(&mut self, connect: &Connect, headers: bool, now: Time) {
        self.introduction = self.introduction.max(Introduction::Connected);
        if self.pings.rtt.is_zero() {
            // As the peer has it until a PING is answered.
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
            later_info: connect.protocol == 1,
        };
        self.publisher.forget_last_publish();
    }

    /// Keeps the description that a CONNECT gives of its client.
    pub fn describe(&mut self, connect: &mut Connect) {
        let (name, lang) = (connect.name.take(), connect.lang.take());
        let version = connect.version.take();
        if name.is_some() || lang.is_some() || version.is_some() {
            let about = self.about.get_or_insert_default();
            about.name = name.unwrap_or_default();
            about.lang = lang.unwrap_or_default();
            about.version = version.unwrap_or_default();
        }
        if let Some(claim) = Claim::of(connect) {
            self.about.get_or_insert_default().claim = Some(claim);
        }
    }

    /// Shows its user as the one that it claims to be, also where its log-in fails.
    pub fn show_claimed_user(&mut self) {
        if let Some(user) = self.login.as_ref().and_then(|login| login.user.clone()) {
            self.about.get_or_insert_default().user = user;
        }
    }

    /// Returns when to look next whether its rights are over; `None` when that is settled.
    #[must_use]
    pub fn look_at_expiry_next(&mut self, now: Time) -> Option<Time> {
        /// Timers are not cancelled, and a JWT may hold for years: the end is looked for this often, so that those
        /// who have left leave no timers behind.
        const EVERY: Duration = Duration::from_secs(120);
        let next = self.expiry?.at.min(now + EVERY);
        // However often a client logs in, one timer goes on.
        if self.expiry_looked_at > now && self.expiry_looked_at <= next {
            return None;
        }
        self.expiry_looked_at = next;
        Some(next)
    }

    /// A server of another cluster has introduced itself. Returns the name of its cluster.
    pub fn join_gateway(&mut self, id: &str, name: &str) -> String {
        self.about.get_or_insert_default().name = name.into();
        let gateway = self.state.init_gateway();
        (gateway.has_joined, gateway.server_id) = (true, id.into());
        gateway.name.to_string()
    }

    /// Whether it is a server of another cluster that has introduced itself.
    #[must_use]
    pub fn has_joined_gateway(&self) -> bool {
        self.state.gateway().is_some_and(|gateway| gateway.has_joined)
    }

    /// Whether its bytes wait unparsed.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        self.publisher.is_paused()
    }

    /// Its credentials, given the TLS state of its connection.
    #[must_use]
    pub fn credentials<'a>(&'a self, tls: Option<&'a Tls>, now: Time) -> Credentials<'a> {
        let certificate =
            tls.and_then(Tls::client_certificate).filter(|_| !self.has_foreign_certificate);
        let shown = self.login.as_deref().map(Login::credentials).unwrap_or_default();
        let connection = self.connection_type();
        let (nonce, address) = (self.nonce.as_deref(), self.peer.ip());
        Credentials { certificate, nonce, connection, address, now, ..shown }
    }

    /// Whether it is a leaf node or a hub by WebSocket.
    #[must_use]
    pub fn is_framed_leaf(&self) -> bool {
        self.state.leaf().is_some_and(|leaf| leaf.is_framed)
    }

    /// The kind of its connection, as `allowed_connection_types` has it.
    #[must_use]
    pub fn connection_type(&self) -> ConnectionTypes {
        match self.kind {
            ConnectionKind::Client => ConnectionTypes::STANDARD,
            ConnectionKind::WebSocket => ConnectionTypes::WEBSOCKET,
            ConnectionKind::Mqtt => ConnectionTypes::MQTT,
            ConnectionKind::MqttWebSocket => ConnectionTypes::MQTT_WS,
            ConnectionKind::InboundLeaf | ConnectionKind::OutboundLeaf if self.is_framed_leaf() => {
                ConnectionTypes::LEAFNODE_WS
            }
            ConnectionKind::InboundLeaf | ConnectionKind::OutboundLeaf => ConnectionTypes::LEAFNODE,
            ConnectionKind::InboundGateway | ConnectionKind::OutboundGateway => {
                ConnectionTypes::ALL
            }
        }
    }
}
