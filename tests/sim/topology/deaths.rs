//! Servers that die for good. A resumable session may delay the recovery of their services by about
//! a second, wherever the client is, and no request runs twice.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use ringmesh_ring::sim::{Rng, is_replay, seeds};
use ringmesh_test_support::OnPanic;

use super::network::{Network, Site};
use crate::client::Connection;
use crate::process::CLIENT_PORT;
use crate::streams::log;
use crate::wire::ServerOp;

const SLICE: Duration = Duration::from_millis(50);
/// The second in which a link may resume, its handshake, and the resolution of the measurement.
const DELAY_MAX: Duration = Duration::from_millis(1_100);
const REQUESTS: u32 = 180;
/// `only` runs on the victims alone. `shared` is a queue group with a member on the survivor too.
const SERVICES: [&str; 2] = ["only", "shared"];

/// Servers are numbered through all sites. The simulation does not redial hubs and gateways, so no
/// victim lies between the client and the survivor.
#[derive(Debug)]
struct Layout {
    /// The number of servers and the [hub](Site::hub) of each site.
    sites: &'static [(usize, Option<usize>)],
    client: usize,
    victims: &'static [usize],
    survivor: usize,
}

const TOP: (usize, Option<usize>) = (1, None);
const LEAF: (usize, Option<usize>) = (1, Some(0));
const LAYOUTS: [Layout; 9] = [
    // The victim is one link from the client: a member, a leaf node, a hub, and a gateway's peer.
    Layout { sites: &[(3, None)], client: 0, victims: &[1], survivor: 2 },
    Layout { sites: &[TOP, LEAF, LEAF], client: 0, victims: &[1], survivor: 2 },
    Layout { sites: &[TOP, LEAF, (1, Some(1))], client: 1, victims: &[0], survivor: 2 },
    Layout { sites: &[TOP, TOP, TOP], client: 0, victims: &[1], survivor: 2 },
    // The victim is behind the client's hub, other hubs, a regional hub, or a gateway.
    Layout { sites: &[TOP, LEAF, LEAF, LEAF], client: 1, victims: &[2], survivor: 3 },
    Layout { sites: &[(3, None), LEAF, LEAF, LEAF], client: 0, victims: &[3, 4], survivor: 5 },
    Layout { sites: &[TOP, LEAF, (1, Some(1)), LEAF], client: 0, victims: &[2], survivor: 3 },
    Layout { sites: &[(3, None), TOP, TOP], client: 3, victims: &[1], survivor: 4 },
    Layout { sites: &[TOP, TOP, TOP, LEAF], client: 1, victims: &[3], survivor: 2 },
];

/// Sends requests while the victims die: by a kill or, if `is_silent`, with their hosts. Returns
/// for each service how long after that a request still got neither a response nor "no responders".
fn time_to_recover(seed: u64, layout: &Layout, is_silent: bool, resume: bool) -> [Duration; 2] {
    let mut rng = Rng::new(seed).fork("death");
    let site = |&(servers, hub): &(usize, _)| Site {
        shards: (0..servers).map(|_| [1, 2, 3][rng.below(3)]).collect(),
        hub,
    };
    let sites: Vec<_> = layout.sites.iter().map(site).collect();
    let settings = format!(r#"ping_interval: "1s", resume: {resume}"#);
    let mut network = Network::start_with(seed, &sites, true, &settings);
    let connect = |server: &usize| {
        let address = SocketAddr::new(network.addresses().nth(*server).unwrap(), CLIENT_PORT);
        let client = Connection::dial(network.sim.world(), address);
        client.connect(r#""user":"E","pass":"E","headers":true,"no_responders":true"#);
        client
    };
    let mut clients: Vec<_> =
        [layout.client, layout.survivor].iter().chain(layout.victims).map(connect).collect();
    clients[0].subscribe("inbox.*", 1);
    clients[1..].iter().for_each(|worker| worker.subscribe("shared q", 1));
    clients[2..].iter().for_each(|worker| worker.subscribe("only q", 2));
    network.run_for(super::PROPAGATION);
    let death = u32::try_from(10 + rng.below(20)).unwrap();
    let (mut served, mut answered) = (BTreeSet::new(), BTreeSet::new());
    for number in 0..REQUESTS + 10 {
        if number == death {
            layout.victims.iter().rev().for_each(|victim| network.kill(*victim, is_silent));
        }
        for service in SERVICES.iter().filter(|_| number < REQUESTS) {
            clients[0].publish(service, Some(&format!("inbox.{service}{number}")), None, b"");
        }
        network.run_for(SLICE);
        for client in &mut clients {
            for op in client.receive().ops() {
                let ServerOp::Message(message) = op else { continue };
                match message.reply {
                    Some(reply) => {
                        assert!(served.insert(reply.to_owned()), "a request has arrived twice");
                        client.publish(reply, None, None, b"");
                    }
                    None => assert!(answered.insert(message.subject.to_owned()), "two responses"),
                }
            }
        }
    }
    assert!(served.contains("inbox.only0"), "the victims must serve at first");
    SERVICES.map(|service| {
        let is_lost = |number: &u32| {
            let inbox = format!("inbox.{service}{number}");
            !answered.contains(&inbox) || (service == "shared" && !served.contains(&inbox))
        };
        let last = (0..REQUESTS).rfind(is_lost).unwrap_or(0);
        assert!(last + 40 < REQUESTS, "{service} does not recover with resume: {resume}");
        SLICE * last.saturating_sub(death)
    })
}

fn compare_recovery(usual: Range<u64>) {
    let _log = is_replay().then(log::print);
    for seed in seeds(usual) {
        let layout = &LAYOUTS[usize::try_from(seed / 2).unwrap() % LAYOUTS.len()];
        let _hint = OnPanic(|| format!("SEEDS={seed} replays {layout:?}"));
        let [with, mut without] =
            [true, false].map(|resume| time_to_recover(seed, layout, seed % 2 == 1, resume));
        // Which cluster is nearest changes with each PING, so one run may send the group's requests
        // to the survivor by chance. `only` shows for how long the victim could have drawn them.
        if layout.sites[1..].contains(&TOP) {
            without[1] = without[0];
        }
        for (with, without) in with.into_iter().zip(without) {
            assert!(with <= without + DELAY_MAX, "{with:?} against {without:?}");
        }
    }
}

#[test]
fn one_seed() {
    compare_recovery(0..1);
}

#[test]
#[ignore = "slow"]
fn a_session_delays_recovery_from_a_death_by_a_second_at_most() {
    compare_recovery(0..18);
}

#[test]
#[ignore = "takes minutes; the same checks on more seeds"]
fn nightly_more_deaths() {
    compare_recovery(18..360);
}
