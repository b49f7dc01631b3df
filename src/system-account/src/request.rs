//! The JSON of system requests and their responses.
//!
//! A request's payload is an optional object of *options*. Some of these form a `Filter`, by which
//! a request to all servers selects the servers that respond. A response is an `Envelope`: the
//! identity of the responding server, and then data or an error. The field names are nats-server's.

use ringmesh_auth::permissions::{Lists, Permissions, Responses, Rules};
use ringmesh_proto::headers;
use ringmesh_routing::router::Delivered;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::event::ServerMetadata;
use super::server_info::ServerInfo;

/// Maximum size of request options; far more than any tool sends.
pub(super) const OPTIONS_BYTES_MAX: usize = 64 << 10;
/// The error for options beyond that size.
pub(super) const OPTIONS_TOO_LONG: &str = "the options are too long: the limit is 64 KiB";

/// Selects the servers that respond.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    server_name: String,
    cluster: String,
    host: String,
    /// Match whole names instead of substrings.
    exact_match: bool,
    tags: Vec<String>,
    domain: String,
}

impl Filter {
    /// Whether the filter selects this server.
    pub(super) fn matches(&self, server: &ServerMetadata) -> bool {
        let fits = |wanted: &str, own: &str| {
            wanted.is_empty() || if self.exact_match { own == wanted } else { own.contains(wanted) }
        };
        let is_tagged = |tag: &String| {
            let tag = tag.trim().to_lowercase();
            server.tags.contains(&tag)
        };
        fits(&self.server_name, &server.name)
            && fits(&self.cluster, &server.cluster)
            && fits(&self.host, &server.host)
            && self.tags.iter().all(is_tagged)
            && (self.domain.is_empty() || self.domain == server.domain)
    }
}

/// Options of a request; null without any.
///
/// # Errors
/// The payload is too large or not a JSON object.
pub(super) fn options(request: &Delivered) -> Result<Value, String> {
    let body = headers::strip(&request.body, request.header_len);
    if body.is_empty() {
        return Ok(Value::Null);
    }
    if body.len() > OPTIONS_BYTES_MAX {
        return Err(OPTIONS_TOO_LONG.into());
    }
    let mut options: Value = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    match &mut options {
        // Go treats a null field as absent.
        Value::Object(map) => map.retain(|_, value| !value.is_null()),
        Value::Null => {}
        Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
            return Err("the options are not a JSON object".into());
        }
    }
    Ok(options)
}

/// Deserializes options; null yields the defaults.
///
/// # Errors
/// A field has the wrong type.
pub(super) fn read<T: for<'a> Deserialize<'a> + Default>(options: &Value) -> Result<T, String> {
    if options.is_null() {
        return Ok(T::default());
    }
    T::deserialize(options).map_err(|error| error.to_string())
}

/// The options of a request that acts on one client, such as `KICK`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ClientRequest {
    pub(super) cid: u64,
}

/// A subscription count request.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct CountRequest {
    pub(super) acc: String,
    pub(super) subject: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) queue: String,
}

/// A response with the responding server's information.
#[derive(Debug, Serialize)]
pub(super) struct Envelope<'a, T> {
    pub(super) server: ServerInfo<'a>,
    #[serde(flatten)]
    pub(super) content: Content<T>,
}

/// The body of a response.
#[derive(Debug, Serialize)]
#[serde(rename_all = "lowercase", untagged)]
pub(super) enum Content<T> {
    /// Server statistics.
    Statistics { statsz: T },
    /// The requested data.
    Data { data: T },
    /// An error for a bad request, which has no `data` field.
    Error { error: ApiError },
    /// An error with additional fields.
    Failed { error: Value },
    /// An error with any other code, which comes with `data: null`.
    Refused { data: (), error: ApiError },
    /// Success without data.
    Done {},
}

#[derive(Debug, Serialize)]
pub(super) struct ApiError {
    pub(super) code: u16,
    pub(super) description: String,
}

/// The identity of a client.
#[derive(Debug, Serialize)]
pub(super) struct UserInfo<'a> {
    pub(super) user: &'a str,
    pub(super) account: &'a str,
    pub(super) account_name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) user_name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) permissions: Option<UserPermissions<'a>>,
    /// Nanoseconds until the client's authentication expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expires: Option<u64>,
}

#[derive(Debug, Serialize)]
pub(super) struct UserPermissions<'a> {
    publish: SubjectLists<'a>,
    subscribe: SubjectLists<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    responses: Option<ResponsePermission>,
}

#[derive(Debug, Serialize)]
struct SubjectLists<'a> {
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    allow: &'a [String],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    deny: &'a [String],
}

#[derive(Debug, Serialize)]
struct ResponsePermission {
    max: i64,
    ttl: i64,
}

impl<'a> From<&'a Permissions> for UserPermissions<'a> {
    fn from(permissions: &'a Permissions) -> Self {
        let Rules { publish, subscribe, responses } = permissions.rules();
        let lists = |lists: &'a Lists| SubjectLists { allow: &lists.allow, deny: &lists.deny };
        let response = |responses: &Responses| ResponsePermission {
            max: responses.max,
            ttl: responses.expires_nanos,
        };
        Self {
            publish: lists(publish),
            subscribe: lists(subscribe),
            responses: responses.as_ref().map(response),
        }
    }
}

/// The identity of the server.
#[derive(Debug, Serialize)]
pub(super) struct Identity<'a> {
    pub(super) name: &'a str,
    pub(super) host: &'a str,
    pub(super) id: &'a str,
}

pub(super) fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("a struct with string keys always has a JSON form")
}
