//! The checks for the two ways in which a message crosses from one account to another.
//!
//! With JetStream, it is not enough that a subject is imported, because a request can name further
//! subjects in its own subject or in its headers. For example, an account imports only the keys
//! `$KV.cfg.eu.>` of a bucket. If it could publish there with `Nats-Rollup: all`, it would purge
//! the whole bucket, including `$KV.cfg.us.>`.
//!
//! Every request that leaves an importer passes [`to_exporter`], whether a client, a mirror, a
//! source, an advisory or a stream's `republish` sends it. Every message of an exporter that an
//! importer's stream stores passes [`to_importer`]. The rules are here and not with those callers,
//! so that a new caller cannot forget a rule.

use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::{self, Subject, SubjectBuf};
use ringmesh_proto::headers;

use super::Accounts;
use super::imports::ServiceImport;
use crate::permissions::namespace;
use crate::permissions::stream_access::StreamAccess;

/// Permission to publish one request in another account. Only [`to_exporter`] grants it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crossing {
    exporter: AccountId,
    subject: SubjectBuf,
    disclosure: Disclosure,
}

/// How much the exporter learns about a requester, in the header `Nats-Request-Info` and in
/// everything that is derived from it, such as advisories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disclosure {
    /// The client's account, and the importing account if it differs.
    Account {
        /// The last account that imported the service.
        by: AccountId,
    },
    /// Full client information (`share: true`).
    Client,
}

/// Why a request does not cross an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The import does not match the subject, or its exporter is unknown.
    NotImported,
    /// A filter in the subject, or a header, would make a stream of the exporter read or change
    /// subjects that the importer has not imported.
    ExceedsImports,
    /// In the exporter's account, the subject would be too long or have too many tokens.
    OutOfBounds,
}

/// What an importer's stream may store of an exporter's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The message as it is.
    Unchanged,
    /// The message with this header length and body.
    Rewritten(u32, Vec<u8>),
    /// Nothing: the message would make the stream access subjects that are not imported.
    Refused,
}

impl Crossing {
    /// The account in which the request is published.
    #[must_use]
    pub const fn exporter(&self) -> AccountId {
        self.exporter
    }

    /// The subject in the exporter's account.
    #[must_use]
    pub fn subject(&self) -> &Subject {
        &self.subject
    }

    /// What the request may reveal about its sender.
    #[must_use]
    pub const fn disclosure(&self) -> Disclosure {
        self.disclosure
    }
}

/// Takes a request with the header block `block` from `importer` through one of its imports.
///
/// # Errors
/// The import does not apply, the renamed subject is out of bounds, or the request would reach
/// beyond the importer's imports.
pub fn to_exporter(
    accounts: &Accounts,
    importer: AccountId,
    service: &ServiceImport,
    subject: &[u8],
    block: &[u8],
) -> Result<Crossing, Refusal> {
    let subject = service.request(subject).ok_or(Refusal::NotImported)?;
    let exporter = accounts.find(service.exporter.as_bytes()).ok_or(Refusal::NotImported)?;
    let subject = subject.map_err(|_| Refusal::OutOfBounds)?;
    let is_imported = |filter: &[u8]| {
        accounts.get(importer).services.iter().any(|other| {
            other.exporter == service.exporter
                && subject::covers(&namespace::normalize(other.subject().as_bytes()), filter)
        })
    };
    // The JetStream API reads the tail of a direct get or a consumer request as a filter. An import
    // of `$JS.API.DIRECT.GET.S.a.*` matches the request `$JS.API.DIRECT.GET.S.a.>`, whose filter
    // would also read `a.b.c`. So an import must cover the whole filter.
    let has_filter = subject.starts_with(b"$JS.") && subject::has_wildcard(&subject);
    if has_filter && !is_imported(&namespace::normalize(&subject)) {
        return Err(Refusal::ExceedsImports);
    }
    if !accesses_only(&subject, block, is_imported) {
        return Err(Refusal::ExceedsImports);
    }
    let disclosure = if service.shares_client_info {
        Disclosure::Client
    } else {
        Disclosure::Account { by: importer }
    };
    Ok(Crossing { exporter, subject, disclosure })
}

/// Takes an exporter's message to a stream of the importer, which has asked for the subjects that
/// `is_imported` accepts. `body` starts with `header_len` bytes of headers.
///
/// A `Nats-Rollup` header with any value but `sub` is removed from the message. Such a roll-up
/// would purge the importer's own messages, and the messages of other exporters.
pub fn to_importer(
    subject: &[u8],
    header_len: u32,
    body: &[u8],
    is_imported: impl Fn(&[u8]) -> bool,
) -> Admission {
    const ROLLUP: &str = "Nats-Rollup";
    let block = &body[..header_len as usize];
    let rolls_up_stream = headers::has_directives(block)
        && headers::pairs(block)
            .any(|(name, value)| name == ROLLUP.as_bytes() && !value.eq_ignore_ascii_case(b"sub"));
    let rewritten = rolls_up_stream.then(|| headers::without(body, header_len, ROLLUP));
    let block = rewritten.as_ref().map_or(block, |(len, body)| &body[..*len as usize]);
    if !accesses_only(subject, block, is_imported) {
        return Admission::Refused;
    }
    rewritten.map_or(Admission::Unchanged, |(len, body)| Admission::Rewritten(len, body))
}

/// The header length and body of a request that the server sends on behalf of `account`. It adds
/// `Nats-Request-Info`, from which a service can tell that the request is not from its own account.
#[must_use]
pub fn on_behalf_of(
    accounts: &Accounts,
    account: AccountId,
    header_len: u32,
    body: &[u8],
) -> (u32, Vec<u8>) {
    let info = serde_json::json!({ "acc": accounts.name(account) }).to_string();
    headers::with(body, header_len, headers::REQUEST_INFO, info.as_bytes())
}

/// Whether a message's headers make a stream access only subjects that `is_imported` accepts.
fn accesses_only(subject: &[u8], block: &[u8], is_imported: impl Fn(&[u8]) -> bool) -> bool {
    !headers::has_directives(block)
        || StreamAccess::authorize(&namespace::normalize(subject), block, |access| match access {
            StreamAccess::Write(filter) => is_imported(&filter),
            StreamAccess::Read(source) => is_imported(source),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exporter_changes_only_imported_subjects() {
        let admit = |line: &str| {
            let block = format!("NATS/1.0\r\nKept: 1\r\n{line}\r\n\r\n");
            let header_len = u32::try_from(block.len()).unwrap();
            let is_imported = |filter: &[u8]| subject::covers(b"theirs.>", filter);
            to_importer(b"theirs.a", header_len, (block + "x\r\n").as_bytes(), is_imported)
        };
        let kept = b"NATS/1.0\r\nKept: 1\r\n\r\nx\r\n".to_vec();
        for (line, expected) in [
            ("Other: 1", Admission::Unchanged),
            ("Nats-Rollup: sub", Admission::Unchanged),
            ("Nats-Rollup: all", Admission::Rewritten(21, kept.clone())),
            ("Nats-Rollup: sub\r\nNats-Rollup: ALL", Admission::Rewritten(21, kept)),
            ("Nats-Schedule-Target: theirs.b", Admission::Unchanged),
            ("Nats-Schedule-Target: own", Admission::Refused),
            ("Nats-Schedule-Source: own", Admission::Refused),
        ] {
            assert_eq!(admit(line), expected, "{line}");
        }
    }
}
