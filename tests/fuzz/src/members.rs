//! Three JetStream servers that have formed a cluster, and the packets between them.

use std::collections::VecDeque;
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::sim::{SimOptions, SimWorld};

use super::jetstream::{Harness, Publish};

/// The clock's step while every server is idle, and while one is not.
const IDLE_STEP: Duration = Duration::from_millis(50);
const BUSY_STEP: Duration = Duration::from_millis(1);

/// A change to one byte of a packet in flight.
#[derive(Clone, Copy)]
pub struct Mutation {
    /// The packets that pass unchanged before it.
    pub skip: u8,
    /// Modulo the length of the packet.
    pub offset: u8,
    /// The bits to flip.
    pub mask: u8,
}

/// A cluster whose clients are connected to the first server.
pub struct Members {
    /// The servers `n0`, `n1` and `n2`.
    pub servers: [Harness; 3],
    /// Applied to the next packets, in order.
    pub mutations: VecDeque<Mutation>,
    world: SimWorld,
    requests: u32,
}

impl Default for Members {
    /// Forms the cluster, and creates the stream `S` of the first tenant with three replicas.
    fn default() -> Self {
        let world = SimWorld::with(SimOptions::default());
        let servers = [0, 1, 2].map(|number| {
            let mut server = Harness::start(world.clone(), Some(number)).expect("an empty store");
            server.set_peers(
                (0..3).filter(|other| *other != number).map(|other| format!("n{other}")),
            );
            server
        });
        let mut members = Self { servers, mutations: VecDeque::new(), world, requests: 0 };
        let config = r#"{"name":"S","subjects":["s.*"],"num_replicas":3}"#;
        let response =
            members.request(0, "$JS.API.STREAM.CREATE.S", config, Duration::from_secs(10));
        assert!(response.as_ref().is_some_and(|text| text.contains("\"created\"")), "{response:?}");
        members
    }
}

impl Members {
    /// Publishes a request of a tenant to the first server that subscribes to it, and returns the
    /// response.
    pub fn request(
        &mut self,
        tenant: usize,
        subject: &str,
        payload: &str,
        timeout: Duration,
    ) -> Option<String> {
        let inbox = self.send(tenant, subject, payload)?;
        self.await_response(&inbox, timeout)
    }

    /// Queues a request, and returns its reply subject. `None` if there are no responders.
    pub fn send(&mut self, tenant: usize, subject: &str, payload: &str) -> Option<String> {
        self.requests += 1;
        let (inbox, account) = (format!("in.{}", self.requests), self.servers[0].tenants[tenant]);
        let (subject, payload) = (subject.as_bytes(), payload.as_bytes());
        let server =
            self.servers.iter_mut().find(|server| server.is_subscribed(account, subject))?;
        let reply = Some(inbox.as_bytes());
        server.enqueue(account, Publish { subject, reply, headers: &[], payload });
        Some(inbox)
    }

    /// Runs until a message is published to `inbox`, and returns its body. Others are dropped.
    pub fn await_response(&mut self, inbox: &str, timeout: Duration) -> Option<String> {
        let deadline = self.world.now() + timeout;
        while self.world.now() < deadline {
            self.step();
            let mut received = self.servers.iter_mut().flat_map(Harness::take_received);
            if let Some(response) = received.find(|message| *message.subject == *inbox.as_bytes()) {
                return Some(String::from_utf8_lossy(&response.body).into_owned());
            }
        }
        None
    }

    fn step(&mut self) {
        let mut is_idle = true;
        for sender in 0..self.servers.len() {
            is_idle &= self.servers[sender].turn();
            for message in self.servers[sender].take_outbound() {
                is_idle = false;
                let mut packet = message.body[..message.body.len() - 2].to_vec();
                self.mutate(&mut packet);
                for (index, server) in self.servers.iter_mut().enumerate() {
                    if index != sender && server.is_subscribed(AccountId::SYSTEM, &message.subject)
                    {
                        server.receive_packet(&packet);
                    }
                }
            }
        }
        self.world.advance(if is_idle { IDLE_STEP } else { BUSY_STEP });
    }

    fn mutate(&mut self, packet: &mut [u8]) {
        match self.mutations.front_mut() {
            Some(Mutation { skip: 0, offset, mask }) => {
                packet[usize::from(*offset) % packet.len()] ^= *mask;
                self.mutations.pop_front();
            }
            Some(mutation) => mutation.skip -= 1,
            None => {}
        }
    }
}
