//! The sessions of one shard, indexed by connection slot.
//!
//! A session stays in the table while its handlers run, so re-entrant calls can find it. A vacant
//! slot is unused or belongs to a closing connection.

use crate::base::ids::ConnSlot;

use super::publisher::Publisher;
use super::route::Route;
use super::session::Client;

/// A map from connection slot to session.
#[derive(Default)]
pub struct SessionTable {
    slots: Vec<Entry>,
}

#[derive(Default)]
enum Entry {
    #[default]
    Vacant,
    Client(Box<Client>),
    Route(Box<Route>),
}

impl SessionTable {
    /// Inserts a session into a vacant slot.
    pub fn insert_client(&mut self, slot: ConnSlot, client: Client) {
        *self.vacant_entry(slot) = Entry::Client(Box::new(client));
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
    pub fn remove_client(&mut self, slot: ConnSlot) -> Option<Box<Client>> {
        let session = self.slots.get_mut(slot.index())?;
        match std::mem::take(session) {
            Entry::Client(client) => Some(client),
            other => {
                *session = other;
                None
            }
        }
    }

    /// Removes a route.
    pub fn remove_route(&mut self, slot: ConnSlot) -> Option<Box<Route>> {
        let session = self.slots.get_mut(slot.index())?;
        match std::mem::take(session) {
            Entry::Route(route) => Some(route),
            other => {
                *session = other;
                None
            }
        }
    }

    /// The session in a slot, unless it is a route.
    #[must_use]
    pub fn client(&self, slot: ConnSlot) -> Option<&Client> {
        match self.slots.get(slot.index()) {
            Some(Entry::Client(client)) => Some(client),
            Some(Entry::Vacant | Entry::Route(_)) | None => None,
        }
    }

    /// The session in a slot, unless it is a route.
    pub fn client_mut(&mut self, slot: ConnSlot) -> Option<&mut Client> {
        match self.slots.get_mut(slot.index()) {
            Some(Entry::Client(client)) => Some(client),
            Some(Entry::Vacant | Entry::Route(_)) | None => None,
        }
    }

    /// The route in a slot.
    #[must_use]
    pub fn route(&self, slot: ConnSlot) -> Option<&Route> {
        match self.slots.get(slot.index()) {
            Some(Entry::Route(route)) => Some(route),
            Some(Entry::Vacant | Entry::Client(_)) | None => None,
        }
    }

    /// The route in a slot.
    pub fn route_mut(&mut self, slot: ConnSlot) -> Option<&mut Route> {
        match self.slots.get_mut(slot.index()) {
            Some(Entry::Route(route)) => Some(route),
            Some(Entry::Vacant | Entry::Client(_)) | None => None,
        }
    }

    /// The inbound side of a connection of any kind.
    #[must_use]
    pub fn publisher(&self, slot: ConnSlot) -> Option<&Publisher> {
        match self.slots.get(slot.index())? {
            Entry::Client(client) => Some(&client.publisher),
            Entry::Route(route) => Some(&route.publisher),
            Entry::Vacant => None,
        }
    }

    /// The inbound side of a connection of any kind.
    pub fn publisher_mut(&mut self, slot: ConnSlot) -> Option<&mut Publisher> {
        match self.slots.get_mut(slot.index())? {
            Entry::Client(client) => Some(&mut client.publisher),
            Entry::Route(route) => Some(&mut route.publisher),
            Entry::Vacant => None,
        }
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

    /// Whether buffered input must be processed before the socket is read again.
    #[must_use]
    pub fn is_behind(&self, slot: ConnSlot) -> bool {
        match self.route(slot) {
            Some(route) => route.is_behind(),
            None => self.is_paused(slot),
        }
    }

    /// All sessions except routes, with their slots.
    pub fn clients(&self) -> impl Iterator<Item = (ConnSlot, &Client)> {
        self.slots.iter().enumerate().filter_map(|(index, session)| match session {
            Entry::Client(client) => Some((ConnSlot::at(index), &**client)),
            Entry::Vacant | Entry::Route(_) => None,
        })
    }

    /// The inbound sides of all connections.
    pub fn publishers_mut(&mut self) -> impl Iterator<Item = &mut Publisher> {
        self.slots.iter_mut().filter_map(|session| match session {
            Entry::Client(client) => Some(&mut client.publisher),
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

    use ring::Time;

    use super::*;
    use crate::conn::route::RoutePhase;

    #[test]
    fn lookups_distinguish_routes_from_other_sessions() {
        let peer = SocketAddr::from(([127, 0, 0, 1], 1));
        let at = ConnSlot::at;
        let mut table = SessionTable::default();
        table.insert_route(at(3), Route::new(7, peer, Time::ZERO, RoutePhase::Greeted));
        table.insert_client(at(1), Client::new(8, peer, Time::ZERO));
        assert!(table.is_route(at(3)) && !table.is_route(at(1)) && !table.is_route(at(9)));
        assert!(table.client(at(3)).is_none() && table.remove_client(at(3)).is_none());
        assert_eq!(table.route(at(3)).map(|route| route.rid), Some(7));
        assert_eq!(
            table.clients().map(|(slot, client)| (slot, client.cid)).collect::<Vec<_>>(),
            [(at(1), 8)]
        );
        assert_eq!((table.route_slots(), table.slots()), (vec![at(3)], 4));
        assert!(table.is_paused(at(0)) && !table.is_paused(at(1)));
        assert_eq!(table.remove_client(at(1)).map(|client| client.cid), Some(8));
        assert!(table.publisher(at(1)).is_none() && table.publisher(at(3)).is_some());
    }
}
