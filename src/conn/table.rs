//! The sessions of one shard, by the slots of their links.
//!
//! A session stays in its place while its own bytes are carried out, so that every part of the shard finds
//! it there. A slot without a session belongs to a connection that is ending, or to none.

use crate::base::ids::ConnSlot;

use super::publisher::Publisher;
use super::route::Route;
use super::session::Client;

/// See the module's documentation.
#[derive(Default)]
pub struct SessionTable {
    slots: Vec<Session>,
}

#[derive(Default)]
enum Session {
    #[default]
    Vacant,
    Client(Box<Client>),
    Route(Box<Route>),
}

impl SessionTable {
    /// Puts a client into a free slot.
    pub fn insert_client(&mut self, slot: ConnSlot, client: Client) {
        *self.place(slot) = Session::Client(Box::new(client));
    }

    /// Puts another server into a free slot.
    pub fn insert_route(&mut self, slot: ConnSlot, route: Route) {
        *self.place(slot) = Session::Route(Box::new(route));
    }

    fn place(&mut self, slot: ConnSlot) -> &mut Session {
        let index = slot.index();
        if self.slots.len() <= index {
            self.slots.resize_with(index + 1, Session::default);
        }
        debug_assert!(matches!(self.slots[index], Session::Vacant), "{slot:?} is taken");
        &mut self.slots[index]
    }

    /// Takes a client out that is leaving.
    pub fn remove_client(&mut self, slot: ConnSlot) -> Option<Box<Client>> {
        let session = self.slots.get_mut(slot.index())?;
        match std::mem::take(session) {
            Session::Client(client) => Some(client),
            other => {
                *session = other;
                None
            }
        }
    }

    /// Takes a server out whose connection is ending.
    pub fn remove_route(&mut self, slot: ConnSlot) -> Option<Box<Route>> {
        let session = self.slots.get_mut(slot.index())?;
        match std::mem::take(session) {
            Session::Route(route) => Some(route),
            other => {
                *session = other;
                None
            }
        }
    }

    /// The client in a slot.
    #[must_use]
    pub fn client(&self, slot: ConnSlot) -> Option<&Client> {
        match self.slots.get(slot.index()) {
            Some(Session::Client(client)) => Some(client),
            Some(Session::Vacant | Session::Route(_)) | None => None,
        }
    }

    /// The client in a slot.
    pub fn client_mut(&mut self, slot: ConnSlot) -> Option<&mut Client> {
        match self.slots.get_mut(slot.index()) {
            Some(Session::Client(client)) => Some(client),
            Some(Session::Vacant | Session::Route(_)) | None => None,
        }
    }

    /// The server at the other end of the route in a slot.
    #[must_use]
    pub fn route(&self, slot: ConnSlot) -> Option<&Route> {
        match self.slots.get(slot.index()) {
            Some(Session::Route(route)) => Some(route),
            Some(Session::Vacant | Session::Client(_)) | None => None,
        }
    }

    /// The server at the other end of the route in a slot.
    pub fn route_mut(&mut self, slot: ConnSlot) -> Option<&mut Route> {
        match self.slots.get_mut(slot.index()) {
            Some(Session::Route(route)) => Some(route),
            Some(Session::Vacant | Session::Client(_)) | None => None,
        }
    }

    /// The common part of a client or a route.
    #[must_use]
    pub fn publisher(&self, slot: ConnSlot) -> Option<&Publisher> {
        match self.slots.get(slot.index())? {
            Session::Client(client) => Some(&client.publisher),
            Session::Route(route) => Some(&route.publisher),
            Session::Vacant => None,
        }
    }

    /// The common part of a client or a route.
    pub fn publisher_mut(&mut self, slot: ConnSlot) -> Option<&mut Publisher> {
        match self.slots.get_mut(slot.index())? {
            Session::Client(client) => Some(&mut client.publisher),
            Session::Route(route) => Some(&mut route.publisher),
            Session::Vacant => None,
        }
    }

    /// Whether there is a route in a slot.
    #[must_use]
    pub fn is_route(&self, slot: ConnSlot) -> bool {
        matches!(self.slots.get(slot.index()), Some(Session::Route(_)))
    }

    /// Whether bytes of a connection must wait unparsed; also where it is gone.
    #[must_use]
    pub fn is_paused(&self, slot: ConnSlot) -> bool {
        self.publisher(slot).is_none_or(Publisher::is_paused)
    }

    /// Whether bytes that came in must be carried out before more are received.
    #[must_use]
    pub fn is_behind(&self, slot: ConnSlot) -> bool {
        match self.route(slot) {
            Some(route) => route.is_behind(),
            None => self.is_paused(slot),
        }
    }

    /// All clients, with their slots.
    pub fn clients(&self) -> impl Iterator<Item = (ConnSlot, &Client)> {
        self.slots.iter().enumerate().filter_map(|(index, session)| match session {
            Session::Client(client) => Some((ConnSlot::at(index), &**client)),
            Session::Vacant | Session::Route(_) => None,
        })
    }

    /// The common parts of all clients and routes.
    pub fn publishers_mut(&mut self) -> impl Iterator<Item = &mut Publisher> {
        self.slots.iter_mut().filter_map(|session| match session {
            Session::Client(client) => Some(&mut client.publisher),
            Session::Route(route) => Some(&mut route.publisher),
            Session::Vacant => None,
        })
    }

    /// The slots of all routes.
    #[must_use]
    pub fn route_slots(&self) -> Vec<ConnSlot> {
        let is_route = |slot: &ConnSlot| self.is_route(*slot);
        (0..self.slots.len()).map(ConnSlot::at).filter(is_route).collect()
    }

    /// How many slots there are.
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
    fn a_slot_has_a_client_or_a_route_and_each_is_found_as_what_it_is() {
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
