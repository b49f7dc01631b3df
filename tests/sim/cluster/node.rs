//! A mesh driver that replaces each server's control thread.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc;
use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ShardId;
use ringmesh_conn::route::{RouteCommand, RouteEvent};
use ringmesh_mesh::{Event, Mesh, Task};
use ringmesh_ring::sim::SimRing;
use ringmesh_ring::{Doorbell, Ring};
use ringmesh_shard::{ShardCommand, ShardEvent};

/// nats-server's RTT thresholds for `s2_auto`.
const THRESHOLDS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_millis(10),
    Duration::from_millis(50),
    Duration::from_millis(100),
];

/// The command channel and doorbell of each shard.
#[derive(Clone)]
pub struct ShardHandles(pub Vec<(mpsc::Sender<ShardCommand>, Doorbell)>);

impl ShardHandles {
    pub fn send(&self, shard: ShardId, control: ShardCommand) {
        let (sender, bell) = &self.0[shard.index()];
        sender.send(control).unwrap();
        bell.ring();
    }

    pub fn broadcast(&self, control: impl Fn() -> ShardCommand) {
        (0..).map(ShardId).take(self.0.len()).for_each(|shard| self.send(shard, control()));
    }
}

/// Drives the mesh, on a ring that is used only for timers.
pub struct ControlLoop {
    pub ring: SimRing,
    pub mesh: Mesh,
    pub notices: mpsc::Receiver<ShardEvent>,
    pub handles: ShardHandles,
    /// Set during shutdown, when the mesh is no longer polled.
    pub has_ended: Arc<AtomicBool>,
    /// The URLs advertised to clients.
    pub client_urls: Vec<String>,
    pub dials: u64,
    /// Handshake and gossip lines sent.
    pub lines: u64,
    /// The close reasons of routes.
    pub ended: Vec<CloseReason>,
}

impl ControlLoop {
    pub fn new(
        ring: SimRing,
        mesh: Mesh,
        notices: mpsc::Receiver<ShardEvent>,
        handles: ShardHandles,
    ) -> Self {
        let (has_ended, client_urls, ended) = Default::default();
        Self { ring, mesh, notices, handles, has_ended, client_urls, dials: 0, lines: 0, ended }
    }

    pub fn turn(&mut self) -> io::Result<()> {
        let due = if self.has_ended.load(Relaxed) { None } else { self.mesh.deadline() };
        let wait = due.map_or(Duration::MAX, |at| at - self.ring.now());
        let mut done = Vec::new();
        self.ring.turn(wait, &mut done)?;
        assert!(done.is_empty(), "a ring without operations");
        while let Ok(notice) = self.notices.try_recv() {
            match notice {
                ShardEvent::Route(seen) => {
                    if let RouteEvent::Closed { reason, .. } = &seen {
                        self.ended.push(*reason);
                    }
                    self.drive_mesh(Some(seen.into()));
                }
                ShardEvent::Hub { .. }
                | ShardEvent::Gateway(_)
                | ShardEvent::Deliveries(_)
                | ShardEvent::Accounts(_)
                | ShardEvent::Clients(_)
                | ShardEvent::Account(_)
                | ShardEvent::ReserveAccounts(_)
                | ShardEvent::LoginAbandoned(..)
                | ShardEvent::MissingAccount(_)
                | ShardEvent::ResolverLink(..)
                | ShardEvent::CheckPeer(_)
                | ShardEvent::Callout(_)
                | ShardEvent::Traces(_) => {}
            }
        }
        if self.mesh.deadline().is_some_and(|at| at <= self.ring.now()) {
            self.drive_mesh(None);
        }
        Ok(())
    }

    pub fn drive_mesh(&mut self, event: Option<Event>) {
        if self.has_ended.load(Relaxed) {
            return;
        }
        let shards = u16::try_from(self.handles.0.len()).unwrap();
        for action in self.mesh.step(self.ring.now(), event) {
            match action.task(shards, &THRESHOLDS) {
                Some(Task::Command(shard, order)) => {
                    self.dials += u64::from(matches!(order, RouteCommand::Dial { .. }));
                    self.lines += u64::from(matches!(order, RouteCommand::Send { .. }));
                    self.handles.send(shard, ShardCommand::Route(order));
                }
                Some(Task::Resolve { host, .. }) => panic!("{host} is no address"),
                Some(Task::CheckPassword { conn, job }) => {
                    let accepted = job.is_right();
                    self.drive_mesh(Some(Event::Verdict { conn, accepted }));
                }
                Some(Task::ClientUrls(urls)) => self.client_urls = urls.nats,
                Some(Task::JetStreamPeers(peers)) => {
                    self.handles.broadcast(|| ShardCommand::JetStreamPeers(peers.clone()));
                }
                Some(Task::ClusterName(_) | Task::Joined | Task::Left(_) | Task::Gateway(..))
                | None => {}
            }
        }
    }
}
