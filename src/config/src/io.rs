//! The `io` option.

use std::fmt;

/// The I/O backend of the shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Io {
    /// io_uring if available, otherwise epoll.
    #[default]
    Auto,
    /// io_uring; startup fails without it.
    Uring,
    /// epoll.
    Epoll,
}

impl Io {
    /// Reads `auto`, `uring` or `epoll`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "auto" => Ok(Self::Auto),
            "uring" | "io_uring" => Ok(Self::Uring),
            "epoll" => Ok(Self::Epoll),
            _ => Err("io must be 'auto', 'uring' or 'epoll'".into()),
        }
    }
}

impl fmt::Display for Io {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Uring => "uring",
            Self::Epoll => "epoll",
        })
    }
}
