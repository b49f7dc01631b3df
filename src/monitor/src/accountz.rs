//! `/accountz` and `/accstatz`: accounts and their traffic statistics.

use std::collections::BTreeSet;

use ringmesh_auth::account::{Account, Accounts, Status};
use ringmesh_base::ids::AccountId;
use ringmesh_base::json::is_default;
use ringmesh_base::report::{AccountReport, METRICS_ACCOUNTS_MAX, ReportRequest, ShardReport};
use serde::{Deserialize, Serialize};

use super::Source;
use super::account_definition::Definition;
use super::account_stats::AccountStats;
use super::format::time;
use super::query::Query;
use super::subsz::{Stats, of_account};

/// The unvalidated `/accountz` options.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Options {
    account: String,
}

impl Options {
    /// Parses the HTTP query.
    pub(super) fn from_query(query: &Query) -> Self {
        Self { account: query.text("acc").into() }
    }
}

/// The requested account, or `None` to list all accounts.
#[derive(Debug)]
pub(super) struct Params(Option<AccountId>);

impl Params {
    /// Validates the options.
    ///
    /// # Errors
    /// When there is no such account.
    pub(super) fn new(options: &Options, source: &dyn Source) -> Result<Self, String> {
        let name = &options.account;
        if name.is_empty() {
            return Ok(Self(None));
        }
        match source.accounts().find_present(name) {
            Some(account) => Ok(Self(Some(account))),
            None => Err(format!("Account {name} does not exist")),
        }
    }
}

/// The body of `/accountz`.
pub(super) async fn accountz(source: &dyn Source, params: &Params) -> Accountz {
    let info = source.details();
    let accounts = source.accounts();
    let account_detail = match params.0 {
        Some(account) => {
            let reports = account_reports(source).await;
            let report = AccountReport::find(&AccountReport::joined(&reports), account);
            Some(AccountDetail {
                account_name: accounts.name(account).to_owned(),
                update_time: time(info.config_load_time),
                is_system: *accounts.name(account) == info.system_account,
                definition: Definition::new(source, account),
                jetstream_enabled: source.options().jetstream.is_some()
                    && accounts.get(account).jetstream,
                leafnode_connections: report.leafs,
                client_connections: report.clients,
                subscriptions: report.subscriptions,
                name_tag: accounts.title(account).to_owned(),
                sublist_stats: Stats::new(&of_account(&reports, account)),
            })
        }
        None => None,
    };
    let listed: BTreeSet<_> = match params.0 {
        Some(_) => BTreeSet::new(),
        None => accounts.present_names().map(str::to_owned).collect(),
    };
    Accountz {
        server_id: info.server_id.clone(),
        now: time(source.clocks().wall),
        system_account: info.system_account.clone(),
        accounts: listed,
        account_detail,
    }
}

/// The `/accstatz` options.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct StatsParams {
    /// The accounts to report; all if empty.
    accounts: Vec<String>,
    /// Whether to include accounts without connections.
    include_unused: bool,
}

impl StatsParams {
    /// Parses the HTTP query.
    ///
    /// # Errors
    /// The error text for an invalid parameter.
    pub(super) fn from_query(query: &Query) -> Result<Self, String> {
        Ok(Self { accounts: Vec::new(), include_unused: query.boolean("unused")? })
    }

    /// The options for `/metrics`. Unused accounts are included, as by prometheus-nats-exporter,
    /// unless there are more than [`METRICS_ACCOUNTS_MAX`] accounts.
    pub(super) fn for_metrics(accounts: &Accounts) -> Self {
        let exists =
            |account: &Account| matches!(account.status, Status::Active | Status::Disabled);
        let count = accounts.iter().filter(|(_, account)| exists(account)).count();
        let include_unused = count <= METRICS_ACCOUNTS_MAX;
        Self { accounts: Vec::new(), include_unused }
    }

    /// Statistics of the selected accounts. `reports` must have been requested with `accounts` set.
    pub(super) fn stats(&self, source: &dyn Source, reports: &[ShardReport]) -> Vec<AccountStats> {
        let accounts = source.accounts();
        let reports = AccountReport::joined(reports);
        let names: BTreeSet<&str> = if self.accounts.is_empty() {
            accounts.present_names().collect()
        } else {
            self.accounts.iter().map(String::as_str).collect()
        };
        let known = names.into_iter().filter_map(|name| accounts.find_present(name));
        known
            .filter(|account| !accounts.is_deleted(*account))
            .map(|account| AccountReport::find(&reports, account))
            .filter(|report| self.include_unused || report.clients + report.leafs > 0)
            .map(|report| AccountStats::new(&accounts, &report))
            .collect()
    }
}

/// The body of `/accstatz`.
pub(super) async fn accstatz(source: &dyn Source, params: &StatsParams) -> Accstatz {
    let info = source.details();
    let account_statz = params.stats(source, &account_reports(source).await);
    Accstatz { server_id: info.server_id.clone(), now: time(source.clocks().wall), account_statz }
}

async fn account_reports(source: &dyn Source) -> Vec<ShardReport> {
    source.reports(ReportRequest { accounts: true, ..ReportRequest::default() }).await
}

/// The `/accountz` response.
#[derive(Debug, Serialize)]
pub(super) struct Accountz {
    server_id: String,
    now: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    system_account: String,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    accounts: BTreeSet<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    account_detail: Option<AccountDetail>,
}

/// Details of one account.
#[derive(Debug, Serialize)]
struct AccountDetail {
    account_name: String,
    update_time: String,
    #[serde(skip_serializing_if = "is_default")]
    is_system: bool,
    #[serde(flatten)]
    definition: Definition,
    jetstream_enabled: bool,
    leafnode_connections: u64,
    client_connections: u64,
    subscriptions: u64,
    name_tag: String,
    sublist_stats: Stats,
}

/// The `/accstatz` response.
#[derive(Debug, Serialize)]
pub(super) struct Accstatz {
    server_id: String,
    now: String,
    account_statz: Vec<AccountStats>,
}
