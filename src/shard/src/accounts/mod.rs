//! Messages that cross accounts: service, stream and JetStream API imports.

pub(super) mod jetstream_import;
pub(super) mod latency;
mod latency_metric;
mod pulls;
pub(super) mod request_info;
pub(super) mod responses;
pub(super) mod service_import;
pub(super) mod stream_import;
