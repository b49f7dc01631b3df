//! Which servers get a stream.

use super::cluster::Cluster;
use super::{durable, seconds, tagged, volatile};
use crate::Spec;

fn cluster_with(count: usize, configure: impl Fn(usize, &mut crate::Profile)) -> Cluster {
    let mut cluster = Cluster::new(0, count, Some(&[0]));
    cluster
        .servers
        .iter_mut()
        .enumerate()
        .for_each(|(n, server)| configure(n, &mut server.profile));
    cluster.start_all();
    cluster.converge();
    cluster
}

#[test]
fn refusals_name_their_reasons() {
    let mut cluster = cluster_with(3, |_, profile| profile.ha_assets_max = 1);
    let mut refusal = |spec: Spec| {
        let text =
            cluster.try_create(&format!("{spec:?}"), &spec).err().map(|error| error.to_string());
        text.map(|text| text.strip_prefix("no suitable peers for placement").unwrap().to_owned())
    };
    let cases = [
        (durable(4), Some("")),
        (Spec { cluster: Some("west".into()), ..durable(1) }, Some("")),
        (tagged(durable(1), &["nope"]), Some(", tags not matched ['nope']")),
        (tagged(durable(3), &["!N1"]), Some(", tags excluded ['N1']")),
        (Spec { reserved_bytes: 2 << 30, ..volatile(1) }, Some(", insufficient storage")),
        (durable(3), None),
        (durable(2), Some(", miscellaneous issue")),
        (durable(1), None),
    ];
    for (spec, expected) in cases {
        assert_eq!(refusal(spec.clone()).as_deref(), expected, "{spec:?}");
    }
}

#[test]
fn replicas_differ_in_the_unique_tag() {
    let mut cluster = cluster_with(4, |n, profile| {
        profile.unique_tag = "az:".into();
        profile.tags.push(format!("az:{}", n / 2));
    });
    for n in 0..4 {
        let group = cluster.create(&format!("S{n}"), &volatile(2));
        assert!(cluster.holders(group).iter().map(|server| server / 2).eq([0, 1]));
    }
    assert!(cluster.try_create("T", &volatile(3)).unwrap_err().to_string().ends_with("not unique"));
    cluster.create("U", &tagged(volatile(2), &["!az:0"]));
    let group = cluster.create("V", &tagged(volatile(2), &["az:1"]));
    cluster.update(group, &tagged(volatile(2), &["!n0"])).unwrap();
    cluster.converge();
    assert!(cluster.holders(group).iter().map(|server| server / 2).eq([0, 1]));
}

#[test]
fn replicas_and_leaders_are_spread() {
    let mut cluster = Cluster::started(0, 5);
    let groups: Vec<_> = (0..20).map(|n| cluster.create(&format!("S{n}"), &volatile(3))).collect();
    for server in 0..5 {
        let leads = groups.iter().filter(|group| cluster.leader(**group) == Some(server)).count();
        let holds =
            groups.iter().filter(|group| cluster.holders(**group).contains(&server)).count();
        assert!((3..=5).contains(&leads) && holds == 12, "{server}: {leads} of {holds}");
    }
}

#[test]
fn offline_server_is_chosen_while_a_majority_is_online() {
    let mut cluster = Cluster::started(0, 3);
    cluster.kill_and_await_offline(2);
    let groups = [cluster.create("F", &durable(3)), cluster.create("M", &volatile(3))];
    assert!(
        cluster
            .try_create("T", &tagged(durable(1), &["n2"]))
            .unwrap_err()
            .to_string()
            .contains("offline")
    );
    cluster.run_for(seconds(2));
    cluster.start(2);
    cluster.converge();
    assert!(groups.iter().all(|group| cluster.holders(*group) == [0, 1, 2]));
}

#[test]
fn stream_stays_in_one_cluster_and_moves_as_a_whole() {
    let mut cluster =
        cluster_with(6, |n, profile| profile.cluster = ["east", "west"][n / 3].into());
    let in_cluster = |name: &str| Spec { cluster: Some(name.into()), ..durable(3) };
    assert!(cluster.try_create("T", &durable(4)).is_err());
    let group = cluster.create("S", &in_cluster("east"));
    assert_eq!(cluster.holders(group), [0, 1, 2]);
    cluster.update(group, &in_cluster("west")).unwrap();
    cluster.fill(group);
    cluster.converge();
    assert_eq!(cluster.holders(group), [3, 4, 5]);
}

#[test]
fn leaders_are_spread_among_equally_loaded_servers() {
    let mut cluster = cluster_with(3, |_, _| {});
    let leaders = [("p", 1), ("q", 2), ("r", 2)].map(|(name, replicas)| {
        let group = cluster.try_create(name, &durable(replicas)).unwrap();
        cluster.converge();
        cluster.leader(group).unwrap()
    });
    assert_eq!(std::collections::BTreeSet::from(leaders).len(), 3, "{leaders:?}");
}
