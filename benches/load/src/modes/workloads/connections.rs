//! Many active connections: each publishes to its own subject, and subscribes to another's.

use super::{Description, Payload, dial, round_robin, sweep, unexpected, unique_token};
use crate::args::ConnectionsArgs;
use crate::error::Fault;
use crate::report::{Report, show};
use crate::uring::Workload;
use crate::wire::{Message, encode_pub};

/// Measures the time from a message's due time to its delivery.
///
/// # Errors
/// If io_uring is unavailable or a connection fails.
pub(crate) fn run(args: &ConnectionsArgs) -> Result<Report, Fault> {
    let ConnectionsArgs { ref common, connections } = *args;
    let load = format!("{} B among {} connections", common.payload.size, show(connections.into()));
    let cpu_key = "cpu_per_delivery_us";
    sweep(common, Description { mode: "connections", load, connections, cpu_key }, |bench| {
        let prefix = format!("{}.{}", common.payload.subject, unique_token());
        let subjects: Vec<_> = (0..connections).map(|index| format!("{prefix}.{index}")).collect();
        // A distant peer, so that a connection does not publish right after it receives. The
        // distance is odd, so that messages cross servers if there are two.
        let peer = |index| (index + ((connections / 2) | 1)) % connections;
        let servers = [bench.server.clone(), bench.subscribe_server(&common.payload)?];
        let dial = |index: u32| {
            dial(&servers[index as usize % 2], "a client", &subjects[peer(index) as usize])
        };
        let clients = (0..connections).map(dial).collect::<Result<_, _>>()?;
        let expected = (0..connections).map(|index| peer(index).into()).collect();
        Ok((Peers { connections, subjects, expected, payload: Payload::new(common) }, clients))
    })
}

struct Peers {
    connections: u32,
    subjects: Vec<String>,
    /// The next operation that each connection must receive.
    expected: Vec<u64>,
    payload: Payload,
}

impl Workload for Peers {
    fn sender(&self, number: u64) -> usize {
        round_robin(number, self.connections)
    }

    fn encode(&mut self, number: u64, out: &mut Vec<u8>) {
        let subject = &self.subjects[self.sender(number)];
        encode_pub(out, subject.as_bytes(), None, self.payload.numbered(number));
    }

    fn handle(
        &mut self,
        connection: usize,
        message: &Message<'_>,
        _: &mut Vec<u8>,
    ) -> Result<Option<u64>, Fault> {
        let number = self.payload.number(message)?;
        if message.subject() != self.subjects[self.sender(number)].as_bytes() {
            return Err(unexpected(message));
        }
        // After a gap the run may go on. The ledger reports what is missing as lost.
        let skipped = number.checked_sub(self.expected[connection]);
        if skipped.is_none_or(|skipped| skipped % u64::from(self.connections) != 0) {
            return Err(Fault::Disordered { messages: 1 });
        }
        self.expected[connection] = number + u64::from(self.connections);
        Ok(Some(number))
    }
}
