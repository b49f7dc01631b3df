//! Security tests: an account or an unauthenticated peer cannot read, modify or disrupt what
//! belongs to another. They run against Ringmesh only.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod accounts;
mod authentication;
mod authorization;
mod durability;
mod extension;
mod hostile_tenant;
mod jetstream_api;
mod jwt;
mod leaf_mappings;
mod login_matrix;
mod quotas;
mod refusals;
mod restore;
mod shared_work;
mod shortcuts;
mod subjects;
