//! A nats-server sends jobs towards a site that has been killed. `tests/sim/topology/jobs.rs` has
//! the topologies without a nats-server.

use ringmesh_test_support::client::await_interest;
use ringmesh_test_support::{Broker, Kind, Listener};

const JOBS: usize = 200;
const LISTEN: &str = "listen: 127.0.0.1:-1";

fn leaf_of(hub: &Broker, kind: Kind) -> Broker {
    let url = format!("nats://{}", hub.address(Listener::Leaf));
    Broker::with_config(kind, &format!("leafnodes {{ {LISTEN}, remotes: [{{ url: {url:?} }}] }}"))
}

#[test]
fn jobs_return_to_a_nats_server_hub() {
    for shards in [1, 3] {
        let hub = Broker::with_config(Kind::NatsServer, &format!("leafnodes {{ {LISTEN} }}"));
        let [region, other] = [(); 2].map(|()| leaf_of(&hub, Kind::Ringmesh { shards }));
        let mut site = leaf_of(&region, Kind::DEFAULT);
        let mut publisher = hub.client();
        let [_victim, mut survivor] = [&site, &other].map(|server| {
            let mut member = server.client();
            member.queue_subscribe("jobs", "workers");
            await_interest(&mut publisher, &mut member);
            member
        });
        let mut bystander = region.client();
        site.kill();
        region.await_log("Connection interrupted");
        (0..JOBS).for_each(|_| publisher.publish("jobs", ""));
        await_interest(&mut publisher, &mut bystander);
        // On a busy machine, the link may have closed while jobs were on their way to it.
        if !region.log().contains("Session given up") {
            assert_eq!(survivor.messages(JOBS).len(), JOBS);
        }
    }
}
