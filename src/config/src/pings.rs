//! `ping_interval` and `ping_max` in the blocks `leafnodes` and `gateway`.

use std::time::Duration;

use super::keys::{ConfigReader, decode};
use super::syntax::tree::Node;

/// The PING settings of one kind of link. With `None`, the top-level setting applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PingOptions {
    /// `ping_interval`
    pub interval: Option<Duration>,
    /// `ping_max`: outstanding PINGs before a link is stale.
    pub max: Option<u32>,
}

impl ConfigReader {
    /// Reads a block's `ping_interval`; `None` for 0, or after an error.
    pub(super) fn ping_interval(&mut self, node: &Node) -> Option<Duration> {
        let nanos = u64::try_from(self.duration("ping_interval", node)?);
        let nanos =
            self.take(nanos.map_err(|_| node.error("ping_interval can not be negative")))?;
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }

    /// Reads a block's `ping_max`; `None` for 0, or after an error.
    pub(super) fn ping_max(&mut self, node: &Node) -> Option<u32> {
        let max: i64 = self.take(decode(node))?;
        let error = |_| node.error(format!("ping_max must be between 0 and {}", u32::MAX));
        self.take(u32::try_from(max).map_err(error)).filter(|max| *max > 0)
    }
}
