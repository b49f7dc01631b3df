//! `/`: a page with links to the endpoints.

use ringmesh_base::report::ServerDetails;

use super::{ContentType, HttpReply};

/// Renders the page.
pub(super) fn reply(info: &ServerDetails) -> HttpReply {
    let base = info.http_base_path.trim_start_matches('/');
    let slash = if base.is_empty() { "" } else { "/" };
    let links: String = LINKS
        .iter()
        .map(|(path, name)| {
            format!("<li><a href=\"./{base}{slash}{path}\">{name}</a> /{path}</li>\n")
        })
        .collect();
    let body = format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head><title>Ringmesh</title></head>\n<body>\n\
         <h1>Ringmesh {}</h1>\n<ul>\n{links}</ul>\n</body>\n</html>\n",
        ringmesh_proto::info::OWN_VERSION
    );
    HttpReply { status: 200, kind: ContentType::Html, body }
}

const LINKS: &[(&str, &str)] = &[
    ("ui", "Dashboard"),
    ("varz", "General"),
    ("jsz", "JetStream"),
    ("raftz", "Raft Groups"),
    ("connz", "Connections"),
    ("accountz", "Accounts"),
    ("accstatz", "Account Stats"),
    ("subsz", "Subscriptions"),
    ("routez", "Routes"),
    ("leafz", "LeafNodes"),
    ("gatewayz", "Gateways"),
    ("healthz", "Health Probe"),
    ("latencyz", "Latencies"),
    ("servicez", "Services"),
    ("slowz", "Slow Consumers"),
    ("metrics", "Metrics"),
];
