//! The driver of leaf node connections: it feeds the state machines of [`ringmesh_conn::leaf`], and
//! applies their actions.

mod actions;
mod connection;
mod interest;
mod publish;
mod read;

use ringmesh_conn::peer::{Dialect, Frame, InterestSource};

pub(crate) use connection::on_closing;
pub(crate) use interest::{refresh_imports, send_interest, unregister};
