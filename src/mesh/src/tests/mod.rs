//! Protocol rule tests and whole-cluster simulations.

mod convergence;
mod deployments;
mod dialing;
mod harness;
mod jetstream;
mod rules;
mod world;
