//! Ringmesh: a message broker on io_uring that speaks the NATS protocols.
//!
//! The modules stand in reading order, from the vocabulary up; a module imports its own layer or a
//! lower one (`tests/tidy` holds it). See ARCHITECTURE.md for the picture.

#![forbid(unsafe_code)]

pub mod api;
pub mod close;
pub mod fields;
pub mod hist;
pub mod ids;
pub mod limits;
pub mod report;
pub mod stats;
pub mod subject;
pub mod work;

pub mod proto;
pub mod transport;

pub mod journal;
pub mod jwt;
pub mod outbound;
pub mod permissions;
pub mod replica;
pub mod slot_index;
pub mod sublist;
pub mod timer;

pub mod account;
pub mod auth;

pub mod session;

pub mod router;

pub mod jetstream;

pub mod engine;
pub mod mailbox;

pub mod shard;

pub mod cluster;
pub mod config;
pub mod doctor;
pub mod events;
pub mod files;
pub mod logging;
pub mod monitor;
pub mod signals;

pub mod server;
