//! The `io` option.

/// The I/O backend of the shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "snake_case")]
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
