//! Small inputs, given to the real nats-server and to Ringmesh side by side: what a client, a script or a
//! monitoring tool gets must be the same.
//!
//! The tables hold inputs and no outputs: the real server says what is right.

mod command_lines;
mod greeting;
mod monitoring;
mod reload;
mod run;
mod system_account;
