//! Parses `--signal cmd[=pid]`.

use ringmesh_base::duration::quote;

/// A `--signal` command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum ServerSignal {
    /// `stop`: SIGKILL.
    Stop,
    /// `quit`: SIGINT.
    Quit,
    /// `term`: SIGTERM.
    Term,
    /// `reopen`: SIGUSR1, reopens the log file.
    Reopen,
    /// `reload`: SIGHUP, reloads the configuration.
    Reload,
    /// `ldm`: SIGUSR2, lame duck mode.
    #[display("ldm")]
    LameDuck,
}

impl ServerSignal {
    fn parse(word: &str) -> Result<Self, String> {
        [Self::Stop, Self::Quit, Self::Term, Self::Reopen, Self::Reload, Self::LameDuck]
            .into_iter()
            .find(|signal| signal.to_string() == word)
            .ok_or_else(|| format!("unknown signal {}", quote(word)))
    }
}

/// The processes that get the signal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SignalTarget {
    /// The one process with the server's program name; an error if there are several.
    Only,
    /// The process of this id.
    Process(u64),
    /// Every process with the server's program name whose id begins with these digits. `12*`
    /// selects 12 and 1234, and a bare `*` (no digits) selects all such processes.
    Prefix(String),
}

/// The request that `--signal` makes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignalRequest {
    /// The signal to send.
    pub signal: ServerSignal,
    /// The processes that get it.
    pub target: SignalTarget,
}

impl SignalRequest {
    /// Reads `cmd[=pid]`, where the pid may be the path of a file that holds it.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut parts = text.split('=');
        let word = parts.next().unwrap_or_default();
        let pid = parts.next();
        let rest: Vec<&str> = parts.collect();
        if !rest.is_empty() {
            return Err(format!("invalid signal parameters: [{}]", rest.join(" ")));
        }
        let target = match pid {
            Some(pid) => SignalTarget::parse(&pid_from_file(pid))?,
            None => SignalTarget::Only,
        };
        Ok(Self { signal: ServerSignal::parse(word)?, target })
    }
}

impl SignalTarget {
    fn parse(text: &str) -> Result<Self, String> {
        let (digits, is_prefix) = match text.strip_suffix('*') {
            Some(digits) => (digits, true),
            None => (text, false),
        };
        if digits.is_empty() {
            return Ok(if is_prefix { Self::Prefix(String::new()) } else { Self::Only });
        }
        match digits.parse::<u64>() {
            // nats-server also parses the pid as an `i64`.
            Ok(pid) if i64::try_from(pid).is_ok() && pid > 0 => {
                Ok(if is_prefix { Self::Prefix(digits.into()) } else { Self::Process(pid) })
            }
            _ => Err(format!("invalid pid: {digits}")),
        }
    }
}

/// The content of the file of that name if there is one, else the text itself.
fn pid_from_file(text: &str) -> String {
    match std::fs::read_to_string(text) {
        Ok(content) => content.trim().to_owned(),
        Err(_) => text.to_owned(),
    }
}
