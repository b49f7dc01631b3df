//! Holds back the registration of a route until this shard has the interest of its lane.
//!
//! The other shards post a lane's plain interest only to its
//! [followers](crate::subscriptions::followers). A route that was registered with a part of it would
//! answer the peer's PING too early, and forward requests before their inboxes are known. The
//! control plane's later commands count on the registration, so they wait too.

use std::collections::VecDeque;

use ringmesh_base::ids::{ShardId, ShardSet};
use ringmesh_conn::route::RouteCommand;
use ringmesh_proto::route::RouteLane;
use ringmesh_routing::mailbox::ShardMessage;

use crate::drivers::RouteDriver;

/// The route commands that have not been carried out, and the lanes that this shard follows.
#[derive(Default)]
pub(crate) struct Commands {
    queue: VecDeque<RouteCommand>,
    lanes: Vec<RouteLane>,
    /// The shards that have further pages of the last of `lanes`.
    awaited: ShardSet,
}

impl Commands {
    pub(crate) fn push(&mut self, command: RouteCommand) {
        self.queue.push_back(command);
    }

    /// Whether no command can be carried out now.
    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty() || !self.awaited.is_empty()
    }
}

impl RouteDriver<'_> {
    /// Takes the oldest command, unless it has to wait for the other shards.
    pub(crate) fn next_command(&mut self) -> Option<RouteCommand> {
        let Commands { queue, lanes, awaited } = &mut self.peers.routes.commands;
        if let RouteCommand::Register { registration, .. } = queue.front()?
            && !lanes.contains(&registration.lane)
        {
            lanes.push(registration.lane.clone());
            *awaited = self.cx.mail.others();
            self.cx.mail.post_all(*awaited, || ShardMessage::FollowLane(registration.lane.clone()));
        }
        queue.pop_front_if(|_| awaited.is_empty())
    }

    /// Handles the end of a page of interest, and asks shard `from` for the next.
    pub(crate) fn on_lane_page(&mut self, from: ShardId, is_last: bool) {
        let Commands { lanes, awaited, .. } = &mut self.peers.routes.commands;
        if is_last {
            return awaited.remove(from);
        }
        let lane = lanes.last().expect("a page answers a request");
        self.cx.mail.post(from, ShardMessage::FollowLane(lane.clone()));
    }
}
