//! Types and utilities that every layer shares: ids, subjects, limits, timers and statistics.

#![forbid(unsafe_code)]

pub mod api;
pub mod close;
pub mod duration;
pub mod fields;
pub mod files;
pub mod hist;
pub mod ids;
pub mod jetstream;
pub mod limits;
pub mod percent;
pub mod report;
pub mod slot_index;
pub mod stats;
pub mod subject;
pub mod system;
pub mod timer;
pub mod work;
