//! `/raftz`: the state of this server's Raft groups.

use std::collections::BTreeMap;

use ringmesh_base::ids::AccountId;
use ringmesh_base::report::JetStreamRequest;
use serde::Deserialize;
use serde_json::Value;

use super::query::Query;
use super::{Source, jsz};

/// The parameters of a request.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Params {
    /// As in nats-server, the default is the system account, which has the metadata group.
    account: String,
    group: String,
}

impl Params {
    /// Parses the HTTP query.
    pub(super) fn from_query(query: &Query) -> Self {
        Self { account: query.text("acc").into(), group: query.text("group").into() }
    }
}

/// The groups by account and name.
pub(super) async fn raftz(
    source: &dyn Source,
    params: Params,
) -> BTreeMap<String, BTreeMap<String, Value>> {
    let Params { mut account, group } = params;
    if account.is_empty() && group.is_empty() {
        account = source.accounts().name(AccountId::SYSTEM).into();
    }
    let request = JetStreamRequest { raft: true, account, ..JetStreamRequest::default() };
    let mut accounts = jsz::report(source, request).await.unwrap_or_default().raft_groups;
    accounts.retain(|_, groups| {
        groups.retain(|name, _| group.is_empty() || *name == group);
        !groups.is_empty()
    });
    accounts
}
