//! Loop detection.
//!
//! If A is a leaf node of B, B of C and C of A, messages would circulate for ever. So each server
//! advertises interest in a random `$LDS.` subject per account on its leaf node connections. The
//! other servers pass that interest on like any other. A server that receives its own subject is
//! part of a loop, and closes the connection on which the subject arrived.

use std::sync::Mutex;
use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::secrets::Secrets;
use ringmesh_base::subject::FilterBuf;

use super::action::{Action, log_and_reject};
use super::registry::{Registry, lock};
use super::view::View;
use crate::peer::LOOP_PREFIX;
use crate::{Disconnect, Session};

/// The reconnect delay after a loop, a duplicate name or a permission violation.
pub(super) const LOOP_RECONNECT_DELAY: Duration = Duration::from_secs(30);

/// The suffix of the loop error, which states the reconnect delay.
const LOOP_DELAY: &str = "Delaying attempt to reconnect for 30s";

/// Returns the subject to advertise over a connection, and remembers it in the session, so that the
/// peer's interest in that subject is recognized as a loop. All connections of an account share the
/// subject.
pub fn loop_subject(
    session: &mut Session,
    registry: &Mutex<Registry>,
    secrets: &mut Secrets,
) -> FilterBuf {
    const ID_LEN: usize = 22;
    let generate = || {
        let id = secrets.name(ID_LEN);
        FilterBuf::new([LOOP_PREFIX, id.as_bytes()].concat()).expect("the id is alphanumeric")
    };
    let mut registry = lock(registry);
    let subject = registry.of(session.account).loop_subject.get_or_insert_with(generate);
    session.state.init_leaf().loop_subject = Some(subject.clone());
    subject.clone()
}

/// Reports a loop to the peer, and returns the matching disconnect.
pub(super) fn reject_loop(view: &View<'_>, out: &mut Vec<Action>) -> Disconnect {
    let name = view.account.name;
    let text = format!("Loop detected for leafnode account=\"{name}\". {LOOP_DELAY}");
    log_and_reject(CloseReason::ProtocolViolation, &text, out)
}
