//! Clients that react by themselves, as applications with an official library do. Each has its own
//! connection, and moves to another server when that closes.

mod mqtt;
mod watcher;
mod workers;

use std::time::Duration;

pub use self::mqtt::{Device, Exchange, MQTT_STREAMS};
pub use self::watcher::Watcher;
pub use self::workers::{ACK_WAIT, Policy, Reaction, Workers, random_policy};
use super::world::World;

/// The resolution of the actors' timeouts.
pub const TICK: Duration = Duration::from_millis(50);
/// How long an actor waits after an error.
const BACKOFF: Duration = Duration::from_millis(250);

#[derive(Default)]
pub struct Actors {
    pub watchers: Vec<Watcher>,
    pub mqtt: Option<Exchange>,
    /// A power failure may have taken acknowledged writes from the streams of MQTT.
    pub may_have_lost_sessions: bool,
    pub workers: Option<Workers>,
}

impl Actors {
    pub const fn is_empty(&self) -> bool {
        self.watchers.is_empty() && self.mqtt.is_none() && self.workers.is_none()
    }

    /// Handles what the actors have received, and their timeouts.
    pub fn poll(&mut self, world: &mut World) {
        self.watchers.retain(|watcher| watcher.is_checked(world));
        self.watchers.iter_mut().for_each(|watcher| watcher.poll(world));
        // A standalone server has the only copy of the sessions.
        if (world.machines.len() == 1 && world.unreliable.is_some()) || self.may_have_lost_sessions
        {
            self.mqtt = None;
        }
        self.mqtt.iter_mut().for_each(|exchange| exchange.poll(world));
        self.workers.take_if(|workers| !workers.needs(|index| world.streams[index].is_strict()));
        self.workers.iter_mut().for_each(|workers| workers.poll(world));
    }

    /// Starts some work.
    pub fn act(&mut self, world: &mut World) {
        self.mqtt.iter_mut().for_each(|exchange| exchange.act(world));
    }

    /// Whether everything that was acknowledged has arrived. Streams count if `is_available`.
    pub fn caught_up(
        &self,
        world: &World,
        is_available: impl Fn(usize) -> bool,
    ) -> Result<(), String> {
        let mut watchers = self.watchers.iter().filter(|watcher| watcher.needs(&is_available));
        watchers.try_for_each(|watcher| watcher.caught_up(world))?;
        let mut workers = self.workers.iter().filter(|workers| workers.needs(&is_available));
        workers.try_for_each(|workers| workers.caught_up(world))?;
        self.mqtt.iter().try_for_each(Exchange::caught_up)
    }
}
