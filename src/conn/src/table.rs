//! The sessions of one shard, indexed by connection slot.
//!
//! Routes have a session type of their own, `Route`, and all other connections use `Session`. Both
//! contain a `Publisher`, the input side.
//!
//! A session stays in the table while its handlers run, so that any code that they call can look it
//! up. A vacant slot is unused or belongs to a closing connection.
//!
//! Each lookup has two forms. The plain form is for a caller that can meet a closed connection or
//! one of another kind, such as a timer. The `known` form is for a caller that cannot, such as the
//! handler of a SUB that was just parsed. It asserts in debug builds, so that a simulation fails at
//! the cause. A release build returns `None`, because a panic would disconnect every other client
//! too.

use ringmesh_base::ids::{ConnSlot, known};

use super::publisher::Publisher;
use super::route::Route;
use super::session::Session;

/// A map from connection slot to session.
#[derive(Default)]
pub struct SessionTable {
    slots: Vec<Entry>,
}

#[derive(Default)]
enum Entry {
    #[default]
    Vacant,
    Session(Box<Session>),
    Route(Box<Route>),
}

impl SessionTable {
    /// Inserts a session into a vacant slot.
    pub fn insert(&mut self, slot: ConnSlot, session: Session) {
        *self.vacant_entry(slot) = Entry::Session(Box::new(session));
    }

    /// Inserts a route into a vacant slot.
    pub fn insert_route(&mut self, slot: ConnSlot, route: Route) {
        *self.vacant_entry(slot) = Entry::Route(Box::new(route));
    }

    fn vacant_entry(&mut self, slot: ConnSlot) -> &mut Entry {
        let index = slot.index();
        if self.slots.len() <= index {
            self.slots.resize_with(index + 1, Entry::default);
        }
        debug_assert!(matches!(self.slots[index], Entry::Vacant), "{slot:?} is taken");
        &mut self.slots[index]
    }

    /// Removes a session, unless it is a route.
    pub fn remove(&mut self, slot: ConnSlot) -> Option<Box<Session>> {
        let entry = self.slots.get_mut(slot.index())?;
        match std::mem::take(entry) {
            Entry::Session(session) => Some(session),
            other => {
                *entry = other;
                None
            }
        }
    }

    /// Removes a route.
    pub fn remove_route(&mut self, slot: ConnSlot) -> Option<Box<Route>> {
        let entry = self.slots.get_mut(slot.index())?;
        match std::mem::take(entry) {
            Entry::Route(route) => Some(route),
            other => {
                *entry = other;
                None
            }
        }
    }

    /// The session in a slot, unless it is a route.
    #[must_use]
    pub fn get(&self, slot: ConnSlot) -> Option<&Session> {
        match self.slots.get(slot.index()) {
            Some(Entry::Session(session)) => Some(session),
            Some(Entry::Vacant | Entry::Route(_)) | None => None,
        }
    }

    /// The session in a slot, unless it is a route.
    pub fn get_mut(&mut self, slot: ConnSlot) -> Option<&mut Session> {
        match self.slots.get_mut(slot.index()) {
            Some(Entry::Session(session)) => Some(session),
            Some(Entry::Vacant | Entry::Route(_)) | None => None,
        }
    }

    /// The route in a slot.
    #[must_use]
    pub fn route(&self, slot: ConnSlot) -> Option<&Route> {
        match self.slots.get(slot.index()) {
            Some(Entry::Route(route)) => Some(route),
            Some(Entry::Vacant | Entry::Session(_)) | None => None,
        }
    }

    /// The route in a slot.
    pub fn route_mut(&mut self, slot: ConnSlot) -> Option<&mut Route> {
        match self.slots.get_mut(slot.index()) {
            Some(Entry::Route(route)) => Some(route),
            Some(Entry::Vacant | Entry::Session(_)) | None => None,
        }
    }

    /// The inbound side of a connection of any kind.
    #[must_use]
    pub fn publisher(&self, slot: ConnSlot) -> Option<&Publisher> {
        match self.slots.get(slot.index())? {
            Entry::Session(session) => Some(&session.publisher),
            Entry::Route(route) => Some(&route.publisher),
            Entry::Vacant => None,
        }
    }

    /// The inbound side of a connection of any kind.
    pub fn publisher_mut(&mut self, slot: ConnSlot) -> Option<&mut Publisher> {
        match self.slots.get_mut(slot.index())? {
            Entry::Session(session) => Some(&mut session.publisher),
            Entry::Route(route) => Some(&mut route.publisher),
            Entry::Vacant => None,
        }
    }

    /// Like [`get`](Self::get), for a caller that knows the result to be `Some`.
    #[must_use]
    #[track_caller]
    pub fn known(&self, slot: ConnSlot) -> Option<&Session> {
        known(self.get(slot), slot)
    }

    /// Like [`get_mut`](Self::get_mut), for a caller that knows the result to be `Some`.
    #[track_caller]
    pub fn known_mut(&mut self, slot: ConnSlot) -> Option<&mut Session> {
        known(self.get_mut(slot), slot)
    }

    /// Like [`route`](Self::route), for a caller that knows the result to be `Some`.
    #[must_use]
    #[track_caller]
    pub fn known_route(&self, slot: ConnSlot) -> Option<&Route> {
        known(self.route(slot), slot)
    }

    /// Like [`route_mut`](Self::route_mut), for a caller that knows the result to be `Some`.
    #[track_caller]
    pub fn known_route_mut(&mut self, slot: ConnSlot) -> Option<&mut Route> {
        known(self.route_mut(slot), slot)
    }

    /// Like [`publisher`](Self::publisher), for a caller that knows the result to be `Some`.
    #[must_use]
    #[track_caller]
    pub fn known_publisher(&self, slot: ConnSlot) -> Option<&Publisher> {
        known(self.publisher(slot), slot)
    }

    /// Like [`publisher_mut`](Self::publisher_mut), for a caller that knows the result to be
    /// `Some`.
    #[track_caller]
    pub fn known_publisher_mut(&mut self, slot: ConnSlot) -> Option<&mut Publisher> {
        known(self.publisher_mut(slot), slot)
    }

    /// Whether there is a route in a slot.
    #[must_use]
    pub fn is_route(&self, slot: ConnSlot) -> bool {
        matches!(self.slots.get(slot.index()), Some(Entry::Route(_)))
    }

    /// Whether a connection is paused or closed.
    #[must_use]
    pub fn is_paused(&self, slot: ConnSlot) -> bool {
        self.publisher(slot).is_none_or(Publisher::is_paused)
    }

    /// Whether buffered input must be processed before the socket is read again. That is so while a
    /// connection is paused, and while a route has input that it has not decoded yet.
    #[must_use]
    pub fn is_behind(&self, slot: ConnSlot) -> bool {
        match self.route(slot) {
            Some(route) => route.is_behind(),
            None => self.is_paused(slot),
        }
    }

    /// All sessions except routes, with their slots.
    pub fn iter(&self) -> impl Iterator<Item = (ConnSlot, &Session)> {
        self.slots.iter().enumerate().filter_map(|(index, entry)| match entry {
            Entry::Session(session) => Some((ConnSlot::at(index), &**session)),
            Entry::Vacant | Entry::Route(_) => None,
        })
    }

    /// The inbound sides of all connections.
    pub fn publishers_mut(&mut self) -> impl Iterator<Item = &mut Publisher> {
        self.slots.iter_mut().filter_map(|entry| match entry {
            Entry::Session(session) => Some(&mut session.publisher),
            Entry::Route(route) => Some(&mut route.publisher),
            Entry::Vacant => None,
        })
    }

    /// The slots of all routes.
    #[must_use]
    pub fn route_slots(&self) -> Vec<ConnSlot> {
        let is_route = |slot: &ConnSlot| self.is_route(*slot);
        (0..self.slots.len()).map(ConnSlot::at).filter(is_route).collect()
    }

    /// The number of slots, including vacant ones.
    #[must_use]
    pub const fn slots(&self) -> usize {
        self.slots.len()
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use ringmesh_ring::Time;

    use super::*;
    use crate::route::RoutePhase;

    #[test]
    fn lookups_distinguish_routes_from_other_sessions() {
        let peer = SocketAddr::from(([127, 0, 0, 1], 1));
        let at = ConnSlot::at;
        let mut table = SessionTable::default();
        table.insert_route(at(3), Route::new(7, peer, Time::ZERO, RoutePhase::Greeted));
        table.insert(at(1), Session::new(8, peer, Time::ZERO));
        assert!(table.is_route(at(3)) && !table.is_route(at(1)) && !table.is_route(at(9)));
        assert!(table.get(at(3)).is_none() && table.remove(at(3)).is_none());
        assert_eq!(table.route(at(3)).map(|route| route.rid), Some(7));
        assert_eq!(
            table.iter().map(|(slot, session)| (slot, session.cid)).collect::<Vec<_>>(),
            [(at(1), 8)]
        );
        assert_eq!((table.route_slots(), table.slots()), (vec![at(3)], 4));
        assert!(table.is_paused(at(0)) && !table.is_paused(at(1)));
        assert_eq!(table.remove(at(1)).map(|session| session.cid), Some(8));
        assert!(table.publisher(at(1)).is_none() && table.publisher(at(3)).is_some());
    }
}
