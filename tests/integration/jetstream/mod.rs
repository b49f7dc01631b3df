//! JetStream on a standalone server.

mod api;
mod backup;
mod encryption;
mod journal;
mod operations;
mod options;
