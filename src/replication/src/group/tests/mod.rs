//! Simulated clusters of [`Groups`](super::Groups) on real stores.

mod cluster;
mod divergence;
mod follower_reads;
mod forgetting;
mod input;
mod load;
mod model;
mod random;
mod repair;
mod scenarios;
mod server;
mod stalls;
mod sync_interval;
