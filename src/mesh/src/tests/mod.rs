//! Protocol rule tests and whole-cluster simulations.

mod convergence;
mod harness;
mod jetstream;
mod rules;
mod world;
