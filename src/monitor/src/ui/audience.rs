//! Decides which members a dashboard may show.
//!
//! A dashboard asks the other members over the routes, and so does not pass through their
//! monitoring ports. Without a rule, one open port would publish the clients of every member,
//! however well its operator has closed it off. So a dashboard without a login shows a member only
//! if that member's own port is at least as open.

use std::net::IpAddr;

use serde::Deserialize;

use crate::Source;

/// Who can read a server's monitoring pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    /// Anyone who can reach the host.
    Network,
    /// The users of the host, because the port is bound to a loopback address.
    Host,
    /// Those who have a password of `http_users`.
    Login,
    /// The server has no monitoring port.
    Nobody,
}

impl Audience {
    pub(super) fn of(source: &dyn Source) -> Self {
        if !source.monitoring_options().users.is_empty() {
            return Self::Login;
        }
        let options = source.options();
        Self::of_port(&options.http_host, options.http_port.or(options.https_port).is_some())
    }

    /// The audience of a nats-server, by its answer to `VARZ`.
    pub(super) fn of_nats_server(varz: &str) -> Self {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Varz {
            http_host: String,
            http_port: i64,
            https_port: i64,
        }
        // An answer that names no port is no evidence of one.
        let varz: Varz = serde_json::from_str(varz).unwrap_or_default();
        Self::of_port(&varz.http_host, varz.http_port != 0 || varz.https_port != 0)
    }

    fn of_port(host: &str, is_listening: bool) -> Self {
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let is_loopback =
            address.is_ok_and(|ip| ip.is_loopback()) || host.eq_ignore_ascii_case("localhost");
        match (is_listening, is_loopback) {
            (false, _) => Self::Nobody,
            (true, true) => Self::Host,
            (true, false) => Self::Network,
        }
    }

    /// Checks that a dashboard with this audience may show `member`.
    ///
    /// # Errors
    /// The text that the dashboard shows in place of the member's data.
    pub(super) const fn may_see(self, member: Self) -> Result<(), &'static str> {
        match (self, member) {
            (Self::Login, _) | (_, Self::Network) | (Self::Host, Self::Host) => Ok(()),
            (_, Self::Login) => {
                Err("requires a login, and this dashboard has none: set http_users here too")
            }
            (_, Self::Host) => Err(
                "monitors only on loopback, and this dashboard has no login: set http_users here",
            ),
            (_, Self::Nobody) => {
                Err("has no monitoring port, and this dashboard has no login: set http_users here")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Audience::{self, Host, Login, Network, Nobody};

    #[test]
    fn a_dashboard_without_a_login_shows_only_members_that_are_as_open() {
        let shown = |dashboard: Audience| -> Vec<_> {
            let members = [Network, Host, Login, Nobody].into_iter();
            members.filter(|member| dashboard.may_see(*member).is_ok()).collect()
        };
        assert_eq!(shown(Network), [Network]);
        assert_eq!(shown(Host), [Network, Host]);
        assert_eq!(shown(Login), [Network, Host, Login, Nobody]);
    }

    #[test]
    fn the_audience_of_nats_server_follows_from_its_varz() {
        for (varz, audience) in [
            (r#"{"http_host":"0.0.0.0","http_port":8222,"https_port":0}"#, Network),
            (r#"{"http_host":"10.0.0.1","http_port":0,"https_port":-1}"#, Network),
            (r#"{"http_host":"::1","http_port":8222}"#, Host),
            (r#"{"http_host":"localhost","http_port":8222}"#, Host),
            (r#"{"http_host":"0.0.0.0","http_port":0,"https_port":0}"#, Nobody),
            ("null", Nobody),
        ] {
            assert_eq!(Audience::of_nats_server(varz), audience, "{varz}");
        }
    }
}
