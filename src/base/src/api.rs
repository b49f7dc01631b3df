//! The table of the server's APIs: every `$JS.API.` and `$SYS.` request subject, its exact shape,
//! and the accounts that may call it.
//!
//! Operators write permissions in terms of subjects, so a handler must not accept a subject that
//! differs from the documented shape. For example, a user is denied `$JS.API.STREAM.DELETE.*`. If
//! the handler ignored extra tokens, that user could still delete a stream with
//! `$JS.API.STREAM.DELETE.ORDERS.x`.
//!
//! Handlers therefore never parse a request subject. They get a [`Call`] from [`resolve`], which
//! matches the subject against the table token for token. The caller must first remove any
//! JetStream domain or gateway prefix. The system API subscribes to exactly the patterns in its
//! rows, in the accounts that each row's scope admits.

use crate::ids::AccountId;

/// The accounts that may call an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Every account except the system account. The call affects only the caller's account.
    Tenant,
    /// The system account only.
    System,
    /// The system account, and also the global account if the server has no other accounts. Such a
    /// server has no system user, and its clients own all streams. `Scope` admits the global
    /// account on every server, so the handler must check that no accounts are configured.
    Owner,
    /// Every account.
    Any,
}

impl Scope {
    /// Whether a request from `account` is within the scope.
    #[must_use]
    pub fn admits(self, account: AccountId) -> bool {
        match self {
            Self::Tenant => account != AccountId::SYSTEM,
            Self::System => account == AccountId::SYSTEM,
            Self::Owner => account == AccountId::SYSTEM || account == AccountId::GLOBAL,
            Self::Any => true,
        }
    }
}

/// The handler of an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A request under `$JS.API.`.
    JetStream(JsOp),
    /// A request under `$SYS.`.
    System(SysOp),
}

/// A system API operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`ENDPOINTS` gives the subject of each variant")]
pub enum SysOp {
    UserInfo,
    OwnConnz,
    OwnStatz,
    Statsz,
    Reload,
    Kick,
    LameDuck,
    AllAccountStatz,
    Subscribers,
    AllSubscribers,
    Idz,
    Varz,
    Subsz,
    Connz,
    Routez,
    Gatewayz,
    Leafz,
    Jsz,
    Healthz,
    Accountz,
    Ipqueuesz,
    Raftz,
    Latencyz,
    Servicez,
    Slowz,
    Profilez,
    Expvarz,
    AccountSubsz,
    AccountConnz,
    AccountLeafz,
    AccountJsz,
    AccountInfo,
    AccountStatz,
    AccountConns,
    ClaimsLookup,
    ClaimsUpdate,
    ClaimsList,
    ClaimsPack,
    ClaimsDelete,
}

/// A JetStream API operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`ENDPOINTS` gives the subject of each variant")]
pub enum JsOp {
    ConsumerNext,
    DirectGet,
    AccountInfo,
    StreamCreate,
    StreamUpdate,
    StreamNames,
    StreamList,
    StreamInfo,
    StreamDelete,
    StreamPurge,
    MessageGet,
    MessageDelete,
    StreamSnapshot,
    StreamRestore,
    StreamStepDown,
    StreamPeerRemove,
    StreamPeerEvacuate,
    StreamCancelMove,
    ConsumerCreate,
    DurableCreate,
    ConsumerNames,
    ConsumerList,
    ConsumerInfo,
    ConsumerDelete,
    ConsumerPause,
    ConsumerUnpin,
    ConsumerRedrive,
    ConsumerReset,
    ConsumerStepDown,
    ConsumerPeerRemove,
    ConsumerPeerEvacuate,
    MetaStepDown,
    MetaRescue,
    MetaFinalize,
    ServerRemove,
    ServerEvacuate,
    AccountPurge,
    AccountStreamMove,
    AccountStreamCancelMove,
}

/// The kind of object that a JetStream request may change. The subject names the object, so a
/// permission or an import that names subjects limits what its holder can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Object {
    /// One consumer. Its stream's retention policy may release messages as a consequence.
    Consumer,
    /// One stream of the caller's account, with its messages, consumers and replicas.
    Stream,
    /// The cluster's members, and the streams of any account.
    Cluster,
}

impl JsOp {
    /// What the operation may change; `None` if it only reads.
    #[must_use]
    pub const fn changes(self) -> Option<Object> {
        match self {
            Self::DirectGet
            | Self::AccountInfo
            | Self::StreamNames
            | Self::StreamList
            | Self::StreamInfo
            | Self::MessageGet
            | Self::StreamSnapshot
            | Self::ConsumerNames
            | Self::ConsumerList
            | Self::ConsumerInfo => None,
            Self::ConsumerNext
            | Self::ConsumerCreate
            | Self::DurableCreate
            | Self::ConsumerDelete
            | Self::ConsumerPause
            | Self::ConsumerUnpin
            | Self::ConsumerRedrive
            | Self::ConsumerReset
            | Self::ConsumerStepDown
            | Self::ConsumerPeerRemove
            | Self::ConsumerPeerEvacuate => Some(Object::Consumer),
            Self::StreamCreate
            | Self::StreamUpdate
            | Self::StreamDelete
            | Self::StreamPurge
            | Self::MessageDelete
            | Self::StreamRestore
            | Self::StreamStepDown
            | Self::StreamPeerRemove
            | Self::StreamPeerEvacuate
            | Self::StreamCancelMove => Some(Object::Stream),
            Self::MetaStepDown
            | Self::MetaRescue
            | Self::MetaFinalize
            | Self::ServerRemove
            | Self::ServerEvacuate
            | Self::AccountPurge
            | Self::AccountStreamMove
            | Self::AccountStreamCancelMove => Some(Object::Cluster),
        }
    }

    /// The subject patterns of the operation.
    pub fn patterns(self) -> impl Iterator<Item = &'static str> {
        let rows = ENDPOINTS
            .iter()
            .filter(move |endpoint| endpoint.operation == Operation::JetStream(self));
        rows.map(|endpoint| endpoint.pattern)
    }

    /// Whether the stream or consumer itself subscribes to the request, in its own account.
    /// nats-server receives all other requests through the system account.
    #[must_use]
    pub const fn is_served_by_asset(self) -> bool {
        matches!(self, Self::ConsumerNext | Self::ConsumerReset | Self::DirectGet)
    }
}

/// Whether a subject or filter addresses consumers: a pull, a reset, an acknowledgement or a flow
/// control response.
///
/// A stream takes these messages for all its consumers through wildcard subscriptions, where
/// nats-server subscribes for each consumer. Permissions that name single consumers must therefore
/// be applied to the messages, and not only to the interest.
#[must_use]
pub fn addresses_consumers(subject: &[u8]) -> bool {
    const PREFIXES: [&[u8]; 4] =
        [b"API.CONSUMER.MSG.NEXT.", b"API.CONSUMER.RESET.", b"ACK.", b"FC."];
    let Some(rest) = subject.strip_prefix(b"$JS.") else { return false };
    PREFIXES.iter().any(|prefix| rest.starts_with(prefix))
}

/// A row of [`ENDPOINTS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The request subject. Each `*` (at most two) is one name; a final `>` is an embedded subject.
    pub pattern: &'static str,
    /// The accounts that may call the endpoint.
    pub scope: Scope,
    /// The endpoint's handler.
    pub operation: Operation,
    /// The length of the pattern up to its first wildcard.
    literal_len: usize,
}

const fn endpoint(pattern: &'static str, scope: Scope, operation: Operation) -> Endpoint {
    let mut literal_len = 0;
    while literal_len < pattern.len() && !matches!(pattern.as_bytes()[literal_len], b'*' | b'>') {
        literal_len += 1;
    }
    Endpoint { pattern, scope, operation, literal_len }
}

const fn jetstream(pattern: &'static str, scope: Scope, op: JsOp) -> Endpoint {
    endpoint(pattern, scope, Operation::JetStream(op))
}

const fn system(pattern: &'static str, scope: Scope, op: SysOp) -> Endpoint {
    endpoint(pattern, scope, Operation::System(op))
}

/// Every API. The table is searched in order, so the data path comes first.
pub const ENDPOINTS: &[Endpoint] = &[
    jetstream("$JS.API.CONSUMER.MSG.NEXT.*.*", Scope::Tenant, JsOp::ConsumerNext),
    jetstream("$JS.API.DIRECT.GET.*.>", Scope::Tenant, JsOp::DirectGet),
    jetstream("$JS.API.DIRECT.GET.*", Scope::Tenant, JsOp::DirectGet),
    jetstream("$JS.API.INFO", Scope::Tenant, JsOp::AccountInfo),
    jetstream("$JS.API.STREAM.CREATE.*", Scope::Tenant, JsOp::StreamCreate),
    jetstream("$JS.API.STREAM.UPDATE.*", Scope::Tenant, JsOp::StreamUpdate),
    jetstream("$JS.API.STREAM.NAMES", Scope::Tenant, JsOp::StreamNames),
    jetstream("$JS.API.STREAM.LIST", Scope::Tenant, JsOp::StreamList),
    jetstream("$JS.API.STREAM.INFO.*", Scope::Tenant, JsOp::StreamInfo),
    jetstream("$JS.API.STREAM.DELETE.*", Scope::Tenant, JsOp::StreamDelete),
    jetstream("$JS.API.STREAM.PURGE.*", Scope::Tenant, JsOp::StreamPurge),
    jetstream("$JS.API.STREAM.MSG.GET.*", Scope::Tenant, JsOp::MessageGet),
    jetstream("$JS.API.STREAM.MSG.DELETE.*", Scope::Tenant, JsOp::MessageDelete),
    jetstream("$JS.API.STREAM.SNAPSHOT.*", Scope::Tenant, JsOp::StreamSnapshot),
    jetstream("$JS.API.STREAM.RESTORE.*", Scope::Tenant, JsOp::StreamRestore),
    jetstream("$JS.API.STREAM.LEADER.STEPDOWN.*", Scope::Tenant, JsOp::StreamStepDown),
    jetstream("$JS.API.STREAM.PEER.REMOVE.*", Scope::Tenant, JsOp::StreamPeerRemove),
    jetstream("$JS.API.STREAM.PEER.EVACUATE.*", Scope::Tenant, JsOp::StreamPeerEvacuate),
    jetstream("$JS.API.STREAM.CANCEL_MOVE.*", Scope::Tenant, JsOp::StreamCancelMove),
    jetstream("$JS.API.CONSUMER.CREATE.*", Scope::Tenant, JsOp::ConsumerCreate),
    jetstream("$JS.API.CONSUMER.CREATE.*.*", Scope::Tenant, JsOp::ConsumerCreate),
    jetstream("$JS.API.CONSUMER.CREATE.*.*.>", Scope::Tenant, JsOp::ConsumerCreate),
    jetstream("$JS.API.CONSUMER.DURABLE.CREATE.*.*", Scope::Tenant, JsOp::DurableCreate),
    jetstream("$JS.API.CONSUMER.NAMES.*", Scope::Tenant, JsOp::ConsumerNames),
    jetstream("$JS.API.CONSUMER.LIST.*", Scope::Tenant, JsOp::ConsumerList),
    jetstream("$JS.API.CONSUMER.INFO.*.*", Scope::Tenant, JsOp::ConsumerInfo),
    jetstream("$JS.API.CONSUMER.DELETE.*.*", Scope::Tenant, JsOp::ConsumerDelete),
    jetstream("$JS.API.CONSUMER.PAUSE.*.*", Scope::Tenant, JsOp::ConsumerPause),
    jetstream("$JS.API.CONSUMER.UNPIN.*.*", Scope::Tenant, JsOp::ConsumerUnpin),
    jetstream("$JS.API.CONSUMER.REDRIVE.*.*", Scope::Tenant, JsOp::ConsumerRedrive),
    jetstream("$JS.API.CONSUMER.RESET.*.*", Scope::Tenant, JsOp::ConsumerReset),
    jetstream("$JS.API.CONSUMER.LEADER.STEPDOWN.*.*", Scope::Tenant, JsOp::ConsumerStepDown),
    jetstream("$JS.API.CONSUMER.PEER.REMOVE.*.*", Scope::Tenant, JsOp::ConsumerPeerRemove),
    jetstream("$JS.API.CONSUMER.PEER.EVACUATE.*.*", Scope::Tenant, JsOp::ConsumerPeerEvacuate),
    jetstream("$JS.API.META.LEADER.STEPDOWN", Scope::System, JsOp::MetaStepDown),
    jetstream("$JS.API.META.RESCUE", Scope::System, JsOp::MetaRescue),
    jetstream("$JS.API.META.UPGRADE.FINALIZE", Scope::Owner, JsOp::MetaFinalize),
    jetstream("$JS.API.SERVER.REMOVE", Scope::System, JsOp::ServerRemove),
    jetstream("$JS.API.SERVER.EVACUATE", Scope::System, JsOp::ServerEvacuate),
    jetstream("$JS.API.ACCOUNT.PURGE.*", Scope::System, JsOp::AccountPurge),
    jetstream("$JS.API.ACCOUNT.STREAM.MOVE.*.*", Scope::System, JsOp::AccountStreamMove),
    jetstream(
        "$JS.API.ACCOUNT.STREAM.CANCEL_MOVE.*.*",
        Scope::System,
        JsOp::AccountStreamCancelMove,
    ),
    system("$SYS.REQ.USER.INFO", Scope::Any, SysOp::UserInfo),
    system("$SYS.REQ.SERVER.PING.CONNZ", Scope::Tenant, SysOp::OwnConnz),
    system("$SYS.REQ.ACCOUNT.PING.CONNZ", Scope::Tenant, SysOp::OwnConnz),
    system("$SYS.REQ.ACCOUNT.PING.STATZ", Scope::Tenant, SysOp::OwnStatz),
    system("$SYS.REQ.SERVER.PING", Scope::System, SysOp::Statsz),
    system("$SYS.REQ.SERVER.*.RELOAD", Scope::System, SysOp::Reload),
    system("$SYS.REQ.SERVER.*.KICK", Scope::System, SysOp::Kick),
    system("$SYS.REQ.SERVER.*.LDM", Scope::System, SysOp::LameDuck),
    system("$SYS.REQ.ACCOUNT.PING.STATZ", Scope::System, SysOp::AllAccountStatz),
    system("$SYS.REQ.ACCOUNT.NSUBS", Scope::System, SysOp::Subscribers),
    system("$SYS.DEBUG.SUBSCRIBERS", Scope::System, SysOp::AllSubscribers),
    system("$SYS.REQ.SERVER.*.IDZ", Scope::System, SysOp::Idz),
    system("$SYS.REQ.SERVER.*.STATSZ", Scope::System, SysOp::Statsz),
    system("$SYS.REQ.SERVER.*.VARZ", Scope::System, SysOp::Varz),
    system("$SYS.REQ.SERVER.*.SUBSZ", Scope::System, SysOp::Subsz),
    system("$SYS.REQ.SERVER.*.CONNZ", Scope::System, SysOp::Connz),
    system("$SYS.REQ.SERVER.*.ROUTEZ", Scope::System, SysOp::Routez),
    system("$SYS.REQ.SERVER.*.GATEWAYZ", Scope::System, SysOp::Gatewayz),
    system("$SYS.REQ.SERVER.*.LEAFZ", Scope::System, SysOp::Leafz),
    system("$SYS.REQ.SERVER.*.JSZ", Scope::System, SysOp::Jsz),
    system("$SYS.REQ.SERVER.*.HEALTHZ", Scope::System, SysOp::Healthz),
    system("$SYS.REQ.SERVER.*.ACCOUNTZ", Scope::System, SysOp::Accountz),
    system("$SYS.REQ.SERVER.*.IPQUEUESZ", Scope::System, SysOp::Ipqueuesz),
    system("$SYS.REQ.SERVER.*.RAFTZ", Scope::System, SysOp::Raftz),
    system("$SYS.REQ.SERVER.*.LATENCYZ", Scope::System, SysOp::Latencyz),
    system("$SYS.REQ.SERVER.*.SERVICEZ", Scope::System, SysOp::Servicez),
    system("$SYS.REQ.SERVER.*.SLOWZ", Scope::System, SysOp::Slowz),
    system("$SYS.REQ.SERVER.*.PROFILEZ", Scope::System, SysOp::Profilez),
    system("$SYS.REQ.SERVER.*.EXPVARZ", Scope::System, SysOp::Expvarz),
    system("$SYS.REQ.ACCOUNT.*.SUBSZ", Scope::System, SysOp::AccountSubsz),
    system("$SYS.REQ.ACCOUNT.*.CONNZ", Scope::System, SysOp::AccountConnz),
    system("$SYS.REQ.ACCOUNT.*.LEAFZ", Scope::System, SysOp::AccountLeafz),
    system("$SYS.REQ.ACCOUNT.*.JSZ", Scope::System, SysOp::AccountJsz),
    system("$SYS.REQ.ACCOUNT.*.INFO", Scope::System, SysOp::AccountInfo),
    system("$SYS.REQ.ACCOUNT.*.STATZ", Scope::System, SysOp::AccountStatz),
    system("$SYS.REQ.ACCOUNT.*.CONNS", Scope::System, SysOp::AccountConns),
    system("$SYS.REQ.ACCOUNT.*.CLAIMS.LOOKUP", Scope::System, SysOp::ClaimsLookup),
    system("$SYS.REQ.CLAIMS.UPDATE", Scope::System, SysOp::ClaimsUpdate),
    system("$SYS.REQ.ACCOUNT.*.CLAIMS.UPDATE", Scope::System, SysOp::ClaimsUpdate),
    system("$SYS.ACCOUNT.*.CLAIMS.UPDATE", Scope::System, SysOp::ClaimsUpdate),
    system("$SYS.REQ.CLAIMS.LIST", Scope::System, SysOp::ClaimsList),
    system("$SYS.REQ.CLAIMS.PACK", Scope::System, SysOp::ClaimsPack),
    system("$SYS.REQ.CLAIMS.DELETE", Scope::System, SysOp::ClaimsDelete),
];

/// A request subject that matched an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call<'a> {
    /// The matching row.
    pub endpoint: &'static Endpoint,
    /// The tokens at the pattern's `*` wildcards, in order.
    pub names: [Option<&'a str>; 2],
    /// The tokens at the pattern's `>` wildcard.
    pub tail: Option<&'a str>,
}

impl Call<'_> {
    /// The operation, if this is a JetStream request.
    #[must_use]
    pub const fn jetstream(&self) -> Option<JsOp> {
        match self.endpoint.operation {
            Operation::JetStream(op) => Some(op),
            Operation::System(_) => None,
        }
    }
}

impl Endpoint {
    fn capture<'a>(&'static self, subject: &'a str) -> Option<Call<'a>> {
        let (literal, pattern) = self.pattern.as_bytes().split_at(self.literal_len);
        if !subject.as_bytes().starts_with(literal) {
            return None;
        }
        let mut names = [None; 2];
        let mut free_names = names.iter_mut();
        // Patterns are ASCII and a name ends at a dot, so `at` is always a character boundary.
        let mut at = literal.len();
        for &expected in pattern {
            let rest = &subject.as_bytes()[at..];
            let first = *rest.first()?;
            match expected {
                b'>' => return Some(Call { endpoint: self, names, tail: Some(&subject[at..]) }),
                b'*' if first != b'.' => {
                    let len = rest.iter().take_while(|byte| **byte != b'.').count();
                    *free_names.next().expect("a pattern has at most two names") =
                        Some(&subject[at..at + len]);
                    at += len;
                }
                _ if first == expected => at += 1,
                _ => return None,
            }
        }
        (at == subject.len()).then_some(Call { endpoint: self, names, tail: None })
    }
}

/// Resolves a request that was published in `account`, without allocating.
///
/// Returns `None` if the subject is not UTF-8, matches no pattern token for token, or names an API
/// that the account may not call.
#[must_use]
pub fn resolve(account: AccountId, subject: &[u8]) -> Option<Call<'_>> {
    if !subject.starts_with(b"$JS.API.") && !subject.starts_with(b"$SYS.") {
        return None;
    }
    let subject = std::str::from_utf8(subject).ok()?;
    ENDPOINTS
        .iter()
        .filter(|endpoint| endpoint.scope.admits(account))
        .find_map(|endpoint| endpoint.capture(subject))
}

/// The suffix of a fast batch's reply subject.
pub const FAST_BATCH_SUFFIX: &[u8] = b".$FI";

/// A publisher describes a fast batch in the last six tokens of its reply subject, from the batch's
/// id to `$FI`. Returns those tokens with the dot before them, or `None` for any other reply
/// subject.
#[must_use]
pub fn fast_batch_tokens(reply: &[u8]) -> Option<&[u8]> {
    let inbox = reply.strip_suffix(FAST_BATCH_SUFFIX)?.rsplitn(6, |byte| *byte == b'.').nth(5)?;
    Some(&reply[inbox.len()..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_endpoint_requires_its_token_count_and_account() {
        for endpoint in ENDPOINTS {
            let subject = endpoint.pattern.replace(['*', '>'], "x");
            for account in [AccountId::GLOBAL, AccountId::SYSTEM] {
                let matches = |subject: &str| {
                    resolve(account, subject.as_bytes())
                        .is_some_and(|call| call.endpoint == endpoint)
                };
                assert_eq!(matches(&subject), endpoint.scope.admits(account), "{subject}");
                assert!(!matches(subject.rsplit_once('.').unwrap().0), "{subject}");
                if !endpoint.pattern.ends_with('>') {
                    assert!(!matches(&format!("{subject}.x")), "{subject}");
                    assert!(!matches(&format!("{subject}.")), "{subject}");
                }
            }
        }
    }

    #[test]
    fn no_tenant_changes_the_cluster() {
        for endpoint in ENDPOINTS {
            if let Operation::JetStream(op) = endpoint.operation {
                let changes_cluster = op.changes() == Some(Object::Cluster);
                let scope = if op == JsOp::MetaFinalize { Scope::Owner } else { Scope::System };
                assert_eq!(changes_cluster, endpoint.scope == scope, "{op:?}");
            }
        }
    }

    #[test]
    fn names_and_embedded_subjects_are_captured() {
        let call = resolve(AccountId::GLOBAL, b"$JS.API.CONSUMER.CREATE.S.C.a.>").unwrap();
        assert_eq!((call.names, call.tail), ([Some("S"), Some("C")], Some("a.>")));
        assert_eq!(resolve(AccountId::GLOBAL, b"$JS.API.CONSUMER.CREATE.S..a"), None);
        assert_eq!(resolve(AccountId::GLOBAL, b"$JS.API.STREAM.DELETE.\xff"), None);
    }
}
