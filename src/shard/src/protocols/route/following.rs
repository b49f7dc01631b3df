//! Holds back the registration of a route until this shard has the interest of its lane.
//!
//! The other shards post a lane's plain interest only to its
//! [followers](crate::subscriptions::followers). A route that was registered with a part of it
//! would answer the peer's PING too early, and forward requests before their inboxes are known.
//!
//! The control plane's later commands for that route count on the registration, so they wait too.
//! Those for other routes must not: a route reads no messages between an INFO and its `Continue`.

use std::collections::VecDeque;

use ringmesh_base::ids::{ShardId, ShardSet};
use ringmesh_conn::route::RouteCommand;
use ringmesh_proto::route::RouteLane;
use ringmesh_routing::mailbox::{LanePage, ShardMessage, Side};

use crate::drivers::RouteDriver;

/// The lanes that this shard follows.
#[derive(Default)]
pub(crate) struct Following(Vec<Followed>);

struct Followed {
    lane: RouteLane,
    /// In a pool of another size, the lane has other accounts.
    pool_size: u16,
    /// The shards that have further pages.
    awaited: ShardSet,
    held: VecDeque<RouteCommand>,
}

impl Followed {
    fn has_released(&self) -> bool {
        self.awaited.is_empty() && !self.held.is_empty()
    }
}

impl Following {
    /// Takes a command that no longer has to wait.
    pub(crate) fn next_released(&mut self) -> Option<RouteCommand> {
        self.0.iter_mut().find(|followed| followed.has_released())?.held.pop_front()
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.0.iter().any(Followed::has_released)
    }
}

impl RouteDriver<'_> {
    /// Returns a command, unless it has to wait for the other shards.
    pub(crate) fn admit(&mut self, command: RouteCommand) -> Option<RouteCommand> {
        let lanes = &mut self.peers.routes.following.0;
        let followed = if let RouteCommand::Register { registration, .. } = &command {
            let (lane, pool_size) = (&registration.lane, self.cx.options.routes.pool_size);
            let is_lane = |it: &Followed| it.lane == *lane && it.pool_size == pool_size;
            if !lanes.iter().any(is_lane) {
                let awaited = self.cx.mail.others();
                self.cx.mail.post_all(awaited, || ShardMessage::FollowLane(lane.clone()));
                let held = VecDeque::new();
                lanes.push(Followed { lane: lane.clone(), pool_size, awaited, held });
            }
            lanes.iter_mut().find(|it| is_lane(it) && !it.awaited.is_empty())
        } else {
            lanes.iter_mut().find(|it| it.held.iter().any(|held| held.token() == command.token()))
        };
        let Some(followed) = followed else { return Some(command) };
        followed.held.push_back(command);
        None
    }

    /// Applies a page of interest, and asks shard `from` for the next.
    pub(crate) fn on_lane_page(&mut self, from: ShardId, page: LanePage) {
        for key in &page.keys {
            self.flow.budget.spend_change();
            self.subscriptions().on_shard_interest(from, Side::Clients, key, 1);
        }
        if !page.is_last {
            return self.cx.mail.post(from, ShardMessage::FollowLane(page.lane));
        }
        let mut lanes = self.peers.routes.following.0.iter_mut();
        let followed = lanes.find(|it| it.lane == page.lane && it.awaited.contains(from));
        followed.expect("a page answers a request").awaited.remove(from);
    }
}
