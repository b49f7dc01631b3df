//! The choice between io_uring and epoll, made once at start.

use ringmesh_config::Io;
use ringmesh_ring::uring;

/// The selected I/O backend.
#[derive(Clone, Debug, Default)]
pub(super) struct IoChoice {
    /// Use epoll instead of io_uring.
    pub(super) is_epoll: bool,
    /// A shard may fall back to epoll when its own ring cannot start.
    pub(super) may_fall_back: bool,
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
                Err(error) => Err(format!("io: uring does not work here: {error}")),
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
