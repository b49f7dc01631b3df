//! The choice between io_uring and epoll, made once at start.

use std::sync::{Barrier, OnceLock};

use ringmesh_config::Io;
use ringmesh_ring::uring;

/// The selected I/O backend.
#[derive(Clone, Debug, Default)]
pub(super) struct IoChoice {
    /// Use epoll instead of io_uring.
    is_epoll: bool,
    /// The server may fall back to epoll if the ring of a shard cannot start.
    may_fall_back: bool,
    /// The reason for the choice, for the log and /varz.
    pub(super) reason: String,
}

impl IoChoice {
    /// Probes the kernel and selects a backend.
    ///
    /// # Errors
    /// io_uring is required but unavailable. The message includes a remedy.
    pub(super) fn make(option: Io) -> Result<Self, String> {
        let configured = "as configured".to_owned();
        match option {
            Io::Epoll => Ok(Self { is_epoll: true, may_fall_back: false, reason: configured }),
            Io::Uring => match uring::probe() {
                Ok(()) => Ok(Self { is_epoll: false, may_fall_back: false, reason: configured }),
                Err(error) => Err(uring_required(&error.to_string())),
            },
            Io::Auto => Ok(match uring::probe() {
                Ok(()) => Self {
                    is_epoll: false,
                    may_fall_back: true,
                    reason: "the kernel allows it".to_owned(),
                },
                Err(error) => {
                    Self { is_epoll: true, may_fall_back: false, reason: error.to_string() }
                }
            }),
        }
    }

    /// The name of the interface in use.
    pub(super) const fn name(&self) -> &'static str {
        if self.is_epoll { "epoll" } else { "io_uring" }
    }
}

/// The error of a server that has `io: uring`, and cannot use io_uring because of `cause`.
pub(super) fn uring_required(cause: &str) -> String {
    format!("io: uring does not work here: {cause}")
}

/// Lets the starting shards agree on one backend.
///
/// The probe creates a single ring, but the limit on locked memory may cover only three rings of
/// eight. All shards then use epoll, so that what the log and `/varz` say holds for every client.
pub(super) struct BackendVote {
    probed: IoChoice,
    /// The error of the first shard that could not create its ring.
    veto: OnceLock<String>,
    all_voted: Barrier,
}

impl BackendVote {
    pub(super) fn new(probed: IoChoice, shards: u16) -> Self {
        Self { probed, veto: OnceLock::new(), all_voted: Barrier::new(shards.into()) }
    }

    /// Returns the ring that `open` has created, or `None` if the server uses epoll. Each shard
    /// must call this once, and waits here for the other shards.
    ///
    /// # Errors
    /// io_uring is required, and some shard has no ring.
    pub(super) fn open_uring<R>(
        &self,
        open: impl FnOnce() -> Result<R, String>,
    ) -> Result<Option<R>, String> {
        if self.probed.is_epoll {
            return Ok(None);
        }
        let ring = open();
        if let Err(error) = &ring {
            self.veto.get_or_init(|| error.clone());
        }
        self.all_voted.wait();
        match self.veto.get() {
            None => ring.map(Some),
            Some(_) if self.probed.may_fall_back => Ok(None),
            Some(error) => Err(uring_required(error)),
        }
    }

    /// The backend in use, once all shards have started.
    pub(super) fn outcome(&self) -> IoChoice {
        self.veto.get().map_or_else(
            || self.probed.clone(),
            |error| IoChoice { is_epoll: true, may_fall_back: false, reason: error.clone() },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_shard_without_a_ring_decides_for_all() {
        for (may_fall_back, rings, expected) in [
            (true, 3, Ok(Some(()))),
            (true, 2, Ok(None)),
            (false, 2, Err(uring_required("no memory"))),
        ] {
            let vote = BackendVote::new(IoChoice { may_fall_back, ..IoChoice::default() }, 3);
            std::thread::scope(|scope| {
                for shard in 0..3 {
                    let ring = if shard < rings { Ok(()) } else { Err("no memory".to_owned()) };
                    scope.spawn(|| assert_eq!(vote.open_uring(|| ring), expected));
                }
            });
            assert_eq!(vote.outcome().name(), if rings == 3 { "io_uring" } else { "epoll" });
        }
    }
}
