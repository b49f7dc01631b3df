//! `remote_syslog`: the address of a syslog receiver.

use crate::cluster::route_url::{RouteUrl, Url};

/// Where a syslog daemon receives lines.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum SyslogReceiver {
    /// `udp://host:port`, as `host:port`.
    #[display("udp://{_0}")]
    Udp(String),
    /// `tcp://host:port`, as `host:port`.
    #[display("tcp://{_0}")]
    Tcp(String),
    /// `unix:///path`, as the path.
    #[display("unix://{_0}")]
    Unix(String),
}

impl SyslogReceiver {
    /// Parses a URL; `None` if it is empty.
    pub(crate) fn parse(text: &str) -> Result<Option<Self>, &'static str> {
        const INVALID: &str =
            "invalid remote_syslog: write it as udp://host:514, tcp://host:514 or unix:///path";
        if text.is_empty() {
            return Ok(None);
        }
        let url = Url::parse(text).map_err(|_| INVALID)?;
        let address = || {
            let url = RouteUrl::parse_with_port(text, PORT_DEFAULT);
            url.map(|url| url.address()).map_err(|_| INVALID)
        };
        match url.scheme.as_str() {
            "udp" => Ok(Some(Self::Udp(address()?))),
            "tcp" => Ok(Some(Self::Tcp(address()?))),
            "unix" if !url.path.is_empty() => Ok(Some(Self::Unix(url.path))),
            _ => Err(INVALID),
        }
    }
}

const PORT_DEFAULT: u16 = 514;
