//! Protocol rule tests and whole-cluster simulations.

mod bootstrap;
mod convergence;
mod harness;
mod rules;
mod world;
