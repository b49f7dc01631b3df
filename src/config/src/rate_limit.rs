//! The `rate_limit` block of a user, or of an account's `limits`.
//!
//! `rate_limit { msgs: 100, bytes: 1MB }` limits what each connection may publish per second.
//! nats-server does not have this option.

use std::num::NonZeroU64;

use ringmesh_auth::RateLimit;

use super::keys::{ConfigReader, decode};
use super::syntax::tree::{Node, Value, ValueKind};

impl ConfigReader {
    pub(super) fn rate_limit(&mut self, node: &Node) -> RateLimit {
        let mut limit = RateLimit::default();
        if !matches!(node.value, Value::Map(_)) {
            self.errors.push(node.not_a(ValueKind::Block));
        }
        for (key, value) in node.entries() {
            match key.to_lowercase().as_str() {
                "msgs" => limit.msgs = self.rate(key, value),
                "bytes" => limit.bytes = self.rate(key, value),
                name => self.unknown(key, name, value, &[]),
            }
        }
        limit
    }

    fn rate(&mut self, key: &str, node: &Node) -> Option<NonZeroU64> {
        let number: i64 = self.take(decode(node))?;
        let rate = u64::try_from(number).ok().and_then(NonZeroU64::new);
        self.take(rate.ok_or_else(|| {
            node.error(format!("rate_limit.{key} must be positive: leave it out for no limit"))
        }))
    }
}
