//! `STREAM.NAMES` and `STREAM.LIST`, on the metadata leader.
//!
//! Names come from the catalog alone. `STREAM.LIST` also needs each stream's info from that
//! stream's leader. So `list` returns a query, the module `gather` sends it to the leaders, and
//! `encode` builds the response from their replies.

use bytes::Bytes;
use ringmesh_replication::GroupId;
use serde::Serialize;

use super::context::Context;
use super::definitions::Request;
use super::gather::Query;
use crate::api::streams::{INFOS_PER_PAGE, NAMES_PER_PAGE};
use crate::api::{ApiResult, Page, PageRequest, json_response};
use crate::error::ApiError;
use crate::json;
use crate::stream::filters::Budget;

/// The reply of one shard.
#[derive(Clone)]
pub(super) enum Listed {
    Found(Bytes),
    /// It has nothing to report.
    Empty,
    /// It has not replied in time.
    Missing,
}

pub(super) fn names(request: Request<'_>, ctx: &Context) -> ApiResult {
    #[derive(Serialize)]
    struct Names<'a> {
        #[serde(flatten)]
        page: Page,
        streams: Option<Vec<&'a str>>,
    }
    let (page, streams) = select(request, NAMES_PER_PAGE, ctx)?;
    let names: Vec<_> = streams.into_iter().map(|(name, _)| name).collect();
    json_response(&Names { page, streams: Some(names).filter(|names| !names.is_empty()) })
}

/// Chooses the streams for one page of a `STREAM.LIST`.
///
/// A page also has a limit in bytes. We apply that limit here to the estimated sizes of the infos,
/// so that we do not fetch infos that will not fit. `encode` applies it again to the real sizes.
pub(super) fn list(request: Request<'_>, ctx: &Context) -> Result<Query, ApiError> {
    let (mut page, streams) = select(request, INFOS_PER_PAGE, ctx)?;
    let streams = page.fill(streams.into_iter(), |(_, group)| ctx.index.info_bytes(*group));
    Ok(Query::List(page, streams.into_iter().map(|(name, group)| (group, name.into())).collect()))
}

type NamedGroups<'a> = Vec<(&'a str, GroupId)>;

/// One page of the account's streams whose subjects overlap the filter, sorted by name.
fn select<'a>(
    request: Request<'_>,
    limit: usize,
    ctx: &'a Context,
) -> Result<(Page, NamedGroups<'a>), ApiError> {
    let params: PageRequest = json::read_optional(request.parsed.body, ctx.options())?;
    let (account, budget) = (ctx.account_name(request.account), Budget::new());
    let groups: Vec<_> = match ctx.index.account(account) {
        Some(streams) if !params.subject.is_empty() => {
            streams.overlapping(params.subject.as_bytes(), &budget)?.into_iter().collect()
        }
        Some(_) | None => {
            ctx.node.catalog().list(account).map(|assignment| assignment.group).collect()
        }
    };
    ctx.streams.core.spend_work(groups.len() + budget.visits());
    let named = |group| {
        Some((&*ctx.index.get(group).filter(|stream| !stream.is_restoring)?.config.name, group))
    };
    let mut streams: Vec<_> = groups.into_iter().filter_map(named).collect();
    streams.sort_unstable();
    let page = Page::new(streams.len(), params.offset, limit);
    let streams = page.of(streams);
    Ok((page, streams))
}

/// Builds a list response from the leaders' encoded infos.
pub(super) fn encode(
    mut page: Page,
    streams: Vec<(GroupId, String)>,
    replies: Vec<Listed>,
) -> ApiResult {
    #[derive(Serialize)]
    struct Head {
        #[serde(flatten)]
        page: Page,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        missing: Vec<String>,
    }
    let size =
        |(_, reply): &(_, Listed)| if let Listed::Found(info) = reply { info.len() } else { 0 };
    let (mut infos, mut missing) = (Vec::new(), Vec::new());
    for ((_, name), reply) in page.fill(streams.into_iter().zip(replies), size) {
        match reply {
            Listed::Found(info) => infos.push(info),
            Listed::Missing => missing.push(name),
            Listed::Empty => {}
        }
    }
    let mut text = json_response(&Head { page, missing })?;
    // The infos are JSON already. Remove the closing brace, and append them as one more field.
    text.pop();
    Ok([&text, &b",\"streams\":["[..], &infos.join(&b',')[..], b"]}"].concat())
}
