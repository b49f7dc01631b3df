//! The driver of leaf node connections: it feeds the state machines of [`ringmesh_conn::leaf`], and
//! applies their actions.

mod actions;
mod connection;
mod interest;
mod publish;
mod read;

use super::peer::{
    compress, lift_decompression_limit, new_outbound, read_message, start_tls, touch_shards,
};
use ringmesh_conn::peer::{Dialect, Frame, InterestSource};

pub(crate) use connection::{
    bind_account, close_duplicate, on_authenticated, on_closing, on_connected,
    on_handshake_timeout, resend_info, send_info, set_extension_status, start_compression,
};
pub(crate) use interest::{continue_sync, refresh_imports, send_interest, unregister};
pub(crate) use publish::on_message;
pub(crate) use read::read_operation;
