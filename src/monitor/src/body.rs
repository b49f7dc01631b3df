//! Dispatches a request to the JSON endpoint that it names.
//!
//! Each endpoint, here called a `Body`, can be reached in two ways: over HTTP with a query string,
//! as in `/connz?subs=1`, or through the system account with JSON options, as in
//! `$SYS.REQ.SERVER.PING.CONNZ`. Both forms are parsed into the same `Params`, and the same code
//! collects the response. A `Renderer` then turns the response into an HTTP reply or a JSON value.
//!
//! A request that scans connections or subscriptions first takes a permit from the semaphore
//! `scans`, which limits how many such requests load the shards at once.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::timeout;

use super::query::Query;
use super::{
    HttpReply, Monitor, Source, accountz, connz, format, gatewayz, healthz, jsz, latencyz, leafz,
    raftz, routez, servicez, slowz, subsz,
};

/// A monitoring endpoint with a JSON response. The names are the paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Body {
    /// General server information.
    Varz,
    /// Connections.
    Connz,
    /// Subscriptions.
    Subsz,
    /// Routes and cluster topology.
    Routez,
    /// The accounts.
    Accountz,
    /// Per-account statistics.
    Accstatz,
    /// Gateways.
    Gatewayz,
    /// Leaf nodes.
    Leafz,
    /// JetStream statistics.
    Jsz,
    /// Raft groups.
    Raftz,
    /// Whether clients can be served.
    Healthz,
    /// Internal latency percentiles.
    Latencyz,
    /// The latency of queue groups.
    Servicez,
    /// Stalls and slow consumers.
    Slowz,
}

impl Body {
    /// The endpoint's path, relative to `http_base_path`.
    pub(super) const fn path(self) -> &'static str {
        match self {
            Self::Varz => "/varz",
            Self::Connz => "/connz",
            Self::Subsz => "/subsz",
            Self::Routez => "/routez",
            Self::Accountz => "/accountz",
            Self::Accstatz => "/accstatz",
            Self::Gatewayz => "/gatewayz",
            Self::Leafz => "/leafz",
            Self::Jsz => "/jsz",
            Self::Raftz => "/raftz",
            Self::Healthz => "/healthz",
            Self::Latencyz => "/latencyz",
            Self::Servicez => "/servicez",
            Self::Slowz => "/slowz",
        }
    }
}

/// An endpoint with its validated parameters.
#[derive(Debug)]
pub(super) enum Params {
    Varz,
    Connz(connz::Params),
    Subsz(subsz::Params),
    Routez(routez::Params),
    Accountz(accountz::Params),
    Accstatz(accountz::StatsParams),
    Gatewayz(gatewayz::Params),
    Leafz(leafz::LeafParams),
    Jsz(jsz::Params),
    Raftz(raftz::Params),
    Healthz(healthz::Params),
    Latencyz { buckets: bool },
    Servicez { members: bool },
    Slowz,
}

impl Params {
    /// Parses an HTTP query.
    ///
    /// # Errors
    /// The error text for an invalid parameter.
    pub(super) fn from_query(
        body: Body,
        query: &Query,
        source: &dyn Source,
    ) -> Result<Self, String> {
        Ok(match body {
            Body::Varz => Self::Varz,
            Body::Connz => Self::Connz(connz::Params::from_query(query)?),
            Body::Subsz => Self::Subsz(subsz::Params::from_query(query)?),
            Body::Routez => Self::Routez(routez::Params::from_query(query)?),
            Body::Accountz => {
                let options = accountz::Options::from_query(query);
                Self::Accountz(accountz::Params::new(&options, source)?)
            }
            Body::Accstatz => Self::Accstatz(accountz::StatsParams::from_query(query)?),
            Body::Gatewayz => Self::Gatewayz(gatewayz::Params::from_query(query)?),
            Body::Leafz => Self::Leafz(leafz::LeafParams::from_query(query)?),
            Body::Jsz => Self::Jsz(jsz::Params::from_query(query)?),
            Body::Raftz => Self::Raftz(raftz::Params::from_query(query)),
            Body::Healthz => Self::Healthz(healthz::Params::from_query(query)?),
            Body::Latencyz => Self::Latencyz { buckets: query.boolean("buckets")? },
            Body::Servicez => Self::Servicez { members: query.boolean("members")? },
            Body::Slowz => Self::Slowz,
        })
    }

    /// Rejects a leader-only request unless this server is the JetStream leader.
    ///
    /// # Errors
    /// [`Refused::NotLeader`].
    pub(super) async fn check_leader(&self, source: &dyn Source) -> Result<(), Refused> {
        match self {
            Self::Jsz(params) => params.check_leader(source).await,
            _ => Ok(()),
        }
    }

    /// Whether the response scans the shards' tables. Only a few such requests run at once.
    const fn scans(&self) -> bool {
        match self {
            Self::Connz(_) | Self::Subsz(_) | Self::Leafz(_) => true,
            Self::Accountz(_) | Self::Accstatz(_) => true,
            Self::Routez(params) => params.scans(),
            Self::Gatewayz(params) => params.scans(),
            Self::Servicez { members } => *members,
            Self::Varz | Self::Raftz(_) | Self::Jsz(_) | Self::Healthz(_) => false,
            Self::Latencyz { .. } | Self::Slowz => false,
        }
    }

    /// Parses JSON options.
    ///
    /// # Errors
    /// If an option has the wrong type or an invalid value.
    fn from_options(body: Body, options: &Value, source: &dyn Source) -> Result<Self, Refused> {
        Ok(match body {
            Body::Varz => Self::Varz,
            Body::Connz => Self::Connz(
                connz::Params::new(parse_options(options)?).map_err(Refused::InvalidValue)?,
            ),
            Body::Subsz => Self::Subsz(
                subsz::Params::new(parse_options(options)?).map_err(Refused::InvalidValue)?,
            ),
            Body::Routez => Self::Routez(parse_options(options)?),
            Body::Accountz => {
                let params = accountz::Params::new(&parse_options(options)?, source);
                Self::Accountz(params.map_err(Refused::InvalidValue)?)
            }
            Body::Accstatz => Self::Accstatz(parse_options(options)?),
            Body::Gatewayz => Self::Gatewayz(parse_options(options)?),
            Body::Leafz => Self::Leafz(parse_options(options)?),
            Body::Jsz => Self::Jsz(parse_options(options)?),
            Body::Raftz => Self::Raftz(parse_options(options)?),
            Body::Healthz => Self::Healthz(parse_options(options)?),
            Body::Latencyz => {
                Self::Latencyz { buckets: parse_options::<Details>(options)?.buckets }
            }
            Body::Servicez => {
                Self::Servicez { members: parse_options::<Details>(options)?.members }
            }
            Body::Slowz => Self::Slowz,
        })
    }
}

/// The JSON options of `/latencyz` and `/servicez`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Details {
    buckets: bool,
    members: bool,
}

/// Why a request failed. The text is the description that the requester sees.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// An option has the wrong type.
    #[error("{0}")]
    MalformedOptions(String),
    /// An option has an invalid value.
    #[error("{0}")]
    InvalidValue(String),
    /// The request is only for the JetStream leader, which this server is not.
    #[error("filtered response: not leader")]
    NotLeader,
    /// A shard is too busy to report.
    #[error("the shards did not respond in time")]
    Timeout,
}

impl Refused {
    /// The status code. As in nats-server, an invalid value is a 500.
    #[must_use]
    pub const fn status(&self) -> u16 {
        match self {
            Self::MalformedOptions(_) | Self::NotLeader => 400,
            Self::InvalidValue(_) => 500,
            Self::Timeout => 503,
        }
    }
}

/// Deserializes options. `null` selects the defaults.
fn parse_options<T: DeserializeOwned + Default>(options: &Value) -> Result<T, Refused> {
    if options.is_null() {
        return Ok(T::default());
    }
    T::deserialize(options).map_err(|error| Refused::MalformedOptions(error.to_string()))
}

/// An output representation of a response body.
pub(super) trait Renderer {
    /// The rendered body.
    type Output;

    /// Renders `body`.
    fn render(self, body: &impl Serialize) -> Self::Output;
}

/// Renders an HTTP reply.
pub(super) struct HttpRenderer;

impl Renderer for HttpRenderer {
    type Output = HttpReply;

    fn render(self, body: &impl Serialize) -> HttpReply {
        HttpReply::json(body)
    }
}

/// Renders a JSON value.
pub(super) struct JsonRenderer;

impl Renderer for JsonRenderer {
    type Output = Value;

    fn render(self, body: &impl Serialize) -> Value {
        serde_json::to_value(body).expect(format::SERIALIZABLE)
    }
}

impl Monitor {
    /// Serves a request with JSON options, such as a system account request. `options` uses
    /// nats-server's field names; `null` selects the defaults.
    ///
    /// # Errors
    /// See [`Refused`].
    pub async fn body(&self, body: Body, options: &Value) -> Result<Value, Refused> {
        let params = Params::from_options(body, options, &*self.source)?;
        params.check_leader(&*self.source).await?;
        timeout(self.limits.response_timeout, self.dispatch(params, JsonRenderer))
            .await
            .map_err(|_| Refused::Timeout)
    }

    /// Collects and renders the response.
    pub(super) async fn dispatch<F: Renderer>(&self, params: Params, renderer: F) -> F::Output {
        let source = &*self.source;
        let _permit = if params.scans() { Some(self.scans.acquire().await) } else { None };
        match params {
            Params::Varz => self.varz(renderer).await,
            Params::Connz(params) => renderer.render(&connz::connz(source, params).await),
            Params::Subsz(params) => renderer.render(&subsz::subsz(source, &params).await),
            Params::Routez(params) => renderer.render(&routez::routez(source, &params).await),
            Params::Accountz(params) => renderer.render(&accountz::accountz(source, &params).await),
            Params::Accstatz(params) => renderer.render(&accountz::accstatz(source, &params).await),
            Params::Gatewayz(params) => renderer.render(&gatewayz::gatewayz(source, &params).await),
            Params::Leafz(params) => renderer.render(&leafz::leafz(source, &params).await),
            Params::Raftz(params) => renderer.render(&raftz::raftz(source, params).await),
            Params::Jsz(params) => renderer.render(&jsz::jsz(source, params).await),
            Params::Healthz(params) => renderer.render(&self.health(&params).await),
            Params::Latencyz { buckets } => {
                renderer.render(&latencyz::latencyz(source, buckets).await)
            }
            Params::Servicez { members } => {
                renderer.render(&servicez::servicez(source, members).await)
            }
            Params::Slowz => renderer.render(&slowz::slowz(source).await),
        }
    }
}
