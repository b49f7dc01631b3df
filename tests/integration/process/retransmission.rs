//! Which connections get a low retransmission floor. `resumption` checks each kind of link.

use std::path::Path;
use std::time::Duration;

use ringmesh_test_support::kernel::{floors, usual_floor};
use ringmesh_test_support::netns::{Namespace, available};
use ringmesh_test_support::{Broker, Kind, Listener};

use super::imitated_client::ImitatedClient;

const HUB: &str = "leafnodes { listen: \"0.0.0.0:-1\", authorization { timeout: 60 } }";

#[test]
fn a_near_link_has_the_floor_that_the_doctor_reports() {
    let Some(usual) = usual_floor() else { return };
    for kind in [Kind::DEFAULT, Kind::CONTAINER] {
        let broker = Broker::with_config(kind, "leafnodes { listen: {leaf} }");
        let _client = broker.client();
        assert_eq!(floors(&broker), [(broker.port, usual)]);
        // Several links, because a pause of the machine in a handshake makes that link distant.
        let _links = [(); 5].map(|()| broker.leaf(""));
        let lowest = floors(&broker).into_iter().map(|(_, floor)| floor).min().unwrap();
        assert!(lowest <= Duration::from_millis(20), "{lowest:?}");
        let report = String::from_utf8(kind.run(&["--doctor"], Path::new(".")).stdout).unwrap();
        assert!(report.contains(&format!("floor of {} ms", lowest.as_millis())), "{report}");
    }
}

#[test]
fn a_distant_link_has_a_low_floor_only_if_it_keeps_its_window_and_the_host_has_none() {
    if !available("a distant link") || usual_floor().is_none() {
        return;
    }
    for (slow_start_after_idle, host_micros, is_lowered) in
        [("1", "200000", false), ("0", "200000", true), ("0", "1000", false)]
    {
        let space = Namespace::new();
        let Some(mut peer) = ImitatedClient::new(&space) else { return };
        space.set_sysctl("tcp_slow_start_after_idle", slow_start_after_idle);
        space.set_sysctl("tcp_rto_min_us", host_micros);
        let usual = space.enter(usual_floor).unwrap();
        let broker = space.enter(|| Broker::with_config(Kind::DEFAULT, HUB));
        let port = broker.address(Listener::Leaf).rsplit(':').next().unwrap().parse().unwrap();
        peer.connect(port, Duration::from_millis(20));
        peer.await_data();
        let [(_, floor)] = floors(&broker)[..] else { panic!("{}", broker.log()) };
        assert!(if is_lowered { floor < usual } else { floor == usual }, "{floor:?}, {usual:?}");
    }
}
