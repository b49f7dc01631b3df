//! The rules under which Ringmesh refuses a message, subscription or login that nats-server may
//! accept, and how an operator can comply with each.
//!
//! Clients parse the text of a permissions violation, so the remedy goes to the log instead.

/// A reason for a refusal that the configured permissions do not show. The rules marked "Strict"
/// apply only with `strict_permissions`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// The sender may publish to the subject as written, but not to what it stands for. For
    /// example, `$JS.hub.API.INFO` is also checked without its domain, as `$JS.API.INFO`.
    Alias,
    /// A reply subject leads to an API of the server.
    ApiReply,
    /// A service import leads a republished message to an API of the server.
    ApiRepublish,
    /// A client has addressed the state of MQTT sessions.
    MqttState,
    /// A user that is not in `auth_users` has addressed an auth callout's requests or responses.
    CalloutExchange,
    /// A request reaches subjects of the exporter that are not imported.
    BeyondImport,
    /// A get could return a key that the sender is denied.
    DeniedKey,
    /// A header of a write to a bucket reaches keys that the sender may not access.
    BucketHeader,
    /// A leaf node has sent or confirmed a dead letter, a message that a consumer has given up on,
    /// and is not trusted with that.
    DeadLetter,
    /// The server would respond, deliver, republish or trace to one of its own APIs.
    ApiDelivery,
    /// A stream import leads to a stream or leaf node on a subject of an API.
    ApiImport,
    /// The subject or queue group is for the traffic between servers.
    ServerOnly,
    /// A leaf node or hub has sent a subject that stays on its side of the connection.
    LocalSubject,
    /// A leaf node or hub has used the wildcard of a mapping to spell such a subject.
    UnnamedApi,
    /// A hub has sent a subject that this server may not receive from it.
    HubPermission,
    /// A message is too large for a hub.
    HubPayload,
    /// A message from one hub has a subscriber at another hub.
    BetweenHubs,
    /// An object is stored here, and so is withheld from leaf node connections.
    LocalObject,
    /// A subject of JetStream would cross a gateway to another JetStream.
    SeparateJetStream,
    /// A subscriber may receive the subject that it would see, but not what that stands for.
    DeniedAlias,
    /// A subject cannot be written as an MQTT topic.
    NoTopic,
    /// A subject from another server, or the result of a mapping or import, is out of bounds.
    SubjectBounds,
    /// The filter or queue group of another server's subscription is out of bounds.
    InterestBounds,
    /// A filter ends in `>`, where the allow entry of a user or of a route's `export` ends in `*`.
    WideSubscription,
    /// The permissions of a leaf node connection do not let the subjects of MQTT's streams cross.
    LeafMqtt,
    /// A message from a leaf node or hub has a subscriber behind an isolated connection.
    IsolatedLeaf,
    /// A mapping or service import leads what may be a response or delivery to an API.
    AliasedResponse,
    /// Login: the peer has no certificate that the listener of its protocol trusts.
    Certificate,
    /// Login: an MQTT client or leaf node lacks the credentials of the WebSocket listener.
    TunnelCredentials,
    /// Login: the JWT of the account, or of its operator, is not valid now.
    AccountValidity,
    /// Login: the account's identity key has signed the user, and only signing keys may.
    IdentityKey,
    /// Login: the user's JWT has a restriction that this server cannot enforce.
    UserClaims,
    /// Login: the user or the key that has signed it is a post-quantum key.
    PostQuantum,
    /// Login: a permission template cannot be expanded safely.
    Template,
    /// A user has logged in without an allow entry whose template cannot be expanded safely.
    DroppedAllowEntry,
    /// Login: the JWT that an auth callout has issued does not admit this connection.
    CalloutRestriction,
    /// Strict: a reply subject would let the sender write where it may not publish.
    UnrelatedReply,
    /// Strict: a leaf node's delivery has a stored subject that it may not publish to.
    DeniedDelivery,
    /// Strict: a mapping turns a leaf node's subject into a denied subject.
    DeniedMapping,
    /// Strict: a header makes a stream access a subject that the sender may not.
    StreamHeader,
    /// Strict: the sender has no access to MQTT's storage.
    MqttStorage,
}

impl Rule {
    /// What the rule forbids, and how to comply with it.
    #[must_use]
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::Alias => {
                "permissions also apply without a domain, gateway or $MQTT prefix, and with \
                 strict_permissions to all that a wildcard matches: permit those subjects"
            }
            Self::ApiReply => {
                "a reply subject cannot lead to the JetStream, system or MQTT API: use an inbox"
            }
            Self::ApiRepublish => {
                "an import cannot lead a stream's messages to the JetStream, system or MQTT API: \
                 publish from a client"
            }
            Self::MqttState => {
                "below $MQTT, clients may publish only to $MQTT.msgs and $MQTT.rmsgs: use the \
                 MQTT protocol to change a session"
            }
            Self::CalloutExchange => {
                "only auth_users may use the requests and responses of an auth callout: list the \
                 service's user there, and the user of a leaf node that leads to the service"
            }
            Self::BeyondImport => {
                "its wildcard, schedule or roll-up reaches subjects that are not imported: export \
                 and import them too"
            }
            Self::DeniedKey => {
                "a get must not reach a key whose direct get is not permitted: name a key or a \
                 narrower filter, or permit those keys"
            }
            Self::BucketHeader => {
                "a roll-up or schedule in a bucket needs permission for all keys that it affects: \
                 use Nats-Rollup: sub on a single key, or permit the whole bucket"
            }
            Self::DeadLetter => {
                "dead letters cross only to and from unrestricted Ringmesh leaf nodes: add \
                 $JS.DEAD.> to the publish allow list of any other that you trust to store them"
            }
            Self::ApiDelivery => {
                "responses, deliveries, republished messages and traces cannot go to the \
                 JetStream, system or MQTT API: use an inbox, or publish from a client"
            }
            Self::ApiImport => {
                "imported messages reach no stream or leaf node on a subject of the JetStream, \
                 system or MQTT API: import them under a prefix"
            }
            Self::ServerOnly => {
                "the subject or queue group is reserved for servers: choose another name"
            }
            Self::LocalSubject => {
                "the subjects of JetStream and of MQTT sessions do not cross this leaf node \
                 connection: use a domain, or an empty default_js_domain on both sides"
            }
            Self::UnnamedApi => {
                "a mapping leads from a leaf node connection into JetStream only if its \
                 destination says so: begin the destination with $JS, $KV, $OBJ or $MQTT"
            }
            Self::HubPermission => {
                "the remote's permissions and deny_imports apply to all that its hub sends, \
                 including replies and acknowledgements: permit the subject"
            }
            Self::HubPayload => {
                "the message exceeds the max_payload of a hub, and is not forwarded there: raise \
                 that limit"
            }
            Self::BetweenHubs => {
                "a leaf node does not forward messages from one hub to another: if the other hub \
                 needs them, connect the hubs, or set hub: true in the remotes"
            }
            Self::LocalObject => {
                "an object that is stored here does not cross leaf node connections: mirror the \
                 bucket to have it on both sides"
            }
            Self::SeparateJetStream => {
                "the subjects of JetStream do not cross a gateway between separate JetStreams: \
                 connect the client to the cluster that has the stream"
            }
            Self::DeniedAlias => {
                "a subscriber's deny list also applies to the deliver subject of a consumer, and \
                 without a domain or $MQTT prefix, and hides MQTT's sessions: narrow the list, or \
                 allow $MQTT.> by name"
            }
            Self::NoTopic => {
                "MQTT clients get only subjects that have a topic: separate the levels with dots \
                 instead of slashes"
            }
            Self::SubjectBounds => {
                "the subject, its reply subject or the result of its mapping or import is out of \
                 bounds: use at most 8 KiB, 512 tokens and no control characters"
            }
            Self::InterestBounds => {
                "another server's subscription is ignored if it is out of bounds: use a valid \
                 filter of at most 8 KiB and 512 tokens, a queue group of at most 4 KiB, and no \
                 control characters"
            }
            Self::WideSubscription => {
                "a subscription needs an allow entry that covers its whole filter, and * does not \
                 cover >: end the entry with >, or the filter with *"
            }
            Self::LeafMqtt => {
                "a leaf node's permissions also apply below $MQTT: only if it needs QoS or \
                 retained messages, allow its user $MQTT.*.<topic>; sessions at the hub need \
                 $MQTT.>, which opens all topics"
            }
            Self::IsolatedLeaf => {
                "an isolated leaf node connection gets no messages from other leaf nodes or hubs: \
                 if it needs them, remove isolate_leafnode_interest and request_isolation, or \
                 import a service"
            }
            Self::AliasedResponse => {
                "a mapping or import does not lead a response to the JetStream or system API: \
                 across a leaf node connection, send a request with an inbox, and with \
                 allow_responses, allow the subject"
            }
            Self::Certificate => {
                "the listener's verify, ca_file and pinned_certs also apply by WebSocket and with \
                 an auth callout: present a trusted certificate, and set verify in the websocket \
                 block"
            }
            Self::TunnelCredentials => {
                "MQTT clients and leaf nodes that connect by WebSocket need the credentials of \
                 the websocket block: present them"
            }
            Self::AccountValidity => {
                "the JWTs of the account and of its operator must both be valid now: renew the \
                 one that is not"
            }
            Self::IdentityKey => {
                "the account or its operator has strict_signing_key_usage: issue the user with a \
                 signing key of the account"
            }
            Self::UserClaims => {
                "the user's JWT has proxy_required, a malformed rate limit tag or another invalid \
                 claim, which the debug log names: issue it without that claim"
            }
            Self::PostQuantum => crate::jwt::POST_QUANTUM,
            Self::Template => {
                "a permission template must expand to valid subjects of at most 2 MiB in all, \
                 with no wildcard in the user's name or tags: issue the user anew"
            }
            Self::DroppedAllowEntry => {
                "a permission template allows nothing for a name or tag that is empty, or has a \
                 wildcard or space: put the wildcard in the template, and issue the user anew"
            }
            Self::CalloutRestriction => {
                "resolver_pinned_accounts, src and allowed_connection_types also apply to the \
                 users of an auth callout: pin the account, or issue a JWT that allows the \
                 connection"
            }
            Self::UnrelatedReply => {
                "strict_permissions restricts reply subjects: use the prefix _INBOX, or allow this \
                 subject and remove it from the publish deny list"
            }
            Self::DeniedDelivery => {
                "strict_permissions applies to the stored subject of a delivery: remove it from \
                 the leaf node's publish deny list"
            }
            Self::DeniedMapping => {
                "strict_permissions applies to the result of a mapping: remove it from the leaf \
                 node's publish deny list"
            }
            Self::StreamHeader => {
                "strict_permissions applies to the subjects of schedules and roll-ups: permit them"
            }
            Self::MqttStorage => {
                "strict_permissions closes $MQTT.> to clients and restricted leaf nodes: add it \
                 and the topics to the leaf node's allow lists"
            }
        }
    }
}
