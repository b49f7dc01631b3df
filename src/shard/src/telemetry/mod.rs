//! Logs, protocol traces, statistics and monitoring reports.

pub(super) mod account_stats;
pub(super) mod incidents;
pub(super) mod latency;
pub(super) mod log;
pub(super) mod protocol_trace;
pub(super) mod report;
