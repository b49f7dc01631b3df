//! Permissions of users: `permissions { publish, subscribe, allow_responses }`.
//!
//! `publish` and `subscribe` have the syntax of a cluster's `import` and `export`, so they share
//! its parser, `rules`. An unknown key is an error, unless it defines a variable that the file
//! refers to as `$key`. Such a value is marked `used`.

use std::sync::Arc;

use ringmesh_auth::permissions::{Lists, Permissions, Responses, Rules};
use ringmesh_base::duration::{self, quote};

use crate::cluster::permissions::{Side, SubjectRules, rules};
use crate::keys::{ConfigReader, decode};
use crate::options::User;
use crate::syntax::tree::{ConfigError, Node, Value};

impl ConfigReader {
    /// Parses `permissions` or `default_permissions`.
    pub(crate) fn user_permissions(&mut self, node: &Node) -> Option<Arc<Permissions>> {
        if !matches!(node.value, Value::Map(_)) {
            self.errors.push(node.wrong_value("Expected permissions to be a map/struct"));
            return None;
        }
        let mut found = Rules::default();
        for (key, value) in node.entries() {
            match key.to_lowercase().as_str() {
                "pub" | "publish" | "import" => {
                    found.publish = lists(rules(self, value, Side::Publish));
                }
                "sub" | "subscribe" | "export" => {
                    found.subscribe = lists(rules(self, value, Side::Subscribe));
                }
                "publish_allow_responses" | "allow_responses" => {
                    found.responses = self.take(responses(value)).flatten();
                }
                _ if value.used => {}
                _ => {
                    let text = format!("Unknown field {} parsing permissions", quote(key));
                    self.errors.push(value.error(text));
                }
            }
        }
        Some(Arc::new(Permissions::new(found)))
    }
}

/// Applies the default permissions to users that have none.
pub(crate) fn apply_default_permissions(users: &mut [User], default: Option<&Arc<Permissions>>) {
    for user in users {
        user.permissions = user.permissions.take().or_else(|| default.cloned());
    }
}

fn lists(rules: Option<SubjectRules>) -> Lists {
    let SubjectRules { allow, deny } = rules.unwrap_or_default();
    Lists { allow, deny }
}

/// Parses `allow_responses`; `None` for `false`. A limit of 0 selects the default.
fn responses(node: &Node) -> Result<Option<Responses>, ConfigError> {
    if let Value::Bool(may) = node.value {
        return Ok(may.then_some(Responses::DEFAULT));
    }
    if !matches!(node.value, Value::Map(_)) {
        return Err(node.error("error parsing response permissions, expected a boolean or a map"));
    }
    let mut found = Responses::DEFAULT;
    for (key, value) in node.entries() {
        match key.to_lowercase().as_str() {
            "max" | "max_msgs" | "max_messages" | "max_responses" => {
                let max = decode(value)?;
                found.max = if max == 0 { Responses::DEFAULT.max } else { max };
            }
            "expires" | "expiration" | "ttl" => {
                let nanos = expires(value)?;
                found.expires_nanos =
                    if nanos == 0 { Responses::DEFAULT.expires_nanos } else { nanos };
            }
            _ if value.used => {}
            _ => {
                let text = format!("Unknown field {} parsing permissions", quote(key));
                return Err(value.error(text));
            }
        }
    }
    Ok(Some(found))
}

fn expires(node: &Node) -> Result<i64, ConfigError> {
    let Value::Text(text) = &node.value else {
        return Err(node.error("error parsing expires, not a duration string"));
    };
    duration::parse(text).map_err(|error| node.error(format!("error parsing expires: {error}")))
}
