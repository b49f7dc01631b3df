//! Differential tests of what clients, scripts and monitoring tools observe.
//!
//! The tables hold only inputs: nats-server provides the expected output.

mod account_details;
mod command_lines;
mod generated;
mod greeting;
mod handshakes;
mod listeners;
mod monitoring;
mod option_effects;
mod option_table;
mod reload;
mod run;
mod system_account;
