//! The rules under which Ringmesh refuses a message or subscription that nats-server may accept,
//! and how an operator can comply with each.
//!
//! Clients parse the text of a permissions violation, so the remedy goes to the log instead.

/// A reason for a refusal that the configured permissions do not show. The rules marked "Strict"
/// apply only with `strict_permissions`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// The sender may publish to the subject as written, but not to what it stands for. For
    /// example, `$JS.hub.API.INFO` is also checked without its domain, as `$JS.API.INFO`.
    Alias,
    /// A reply subject leads to an API of the server.
    ApiReply,
    /// A service import leads a republished message to an API of the server.
    ApiRepublish,
    /// A client has addressed the state of MQTT sessions.
    MqttState,
    /// A request reaches subjects of the exporter that are not imported.
    BeyondImport,
    /// A leaf node has sent or confirmed a dead letter, a message that a consumer has given up on,
    /// and is not trusted with that.
    DeadLetter,
    /// Strict: no allow entry covers the whole filter of a subscription.
    WideSubscription,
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
    pub(crate) const fn remedy(self) -> &'static str {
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
            Self::BeyondImport => {
                "its wildcard, schedule or roll-up reaches subjects that are not imported: export \
                 and import them too"
            }
            Self::DeadLetter => {
                "dead letters cross only to and from unrestricted Ringmesh leaf nodes: add \
                 $JS.DEAD.> to the publish allow list of any other that you trust to store them"
            }
            Self::WideSubscription => {
                "strict_permissions needs an allow entry that covers the whole filter: end the \
                 entry with >"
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
