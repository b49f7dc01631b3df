//! Causes each situation of `docs/operate/recovery.md`, and ends it as the guide
//! says, with the `nats` CLI. The scripts have the syntax that `guides` describes. That module runs
//! the guide's own example, the loss of a majority.

use crate::guides::{Site, blocks, operating_and_recovery};

#[test]
#[ignore = "needs Go"]
fn a_removed_server_with_an_only_copy_is_named_and_can_be_removed_again() {
    let Some(mut site) = start_with_only_copy() else { return };
    let remove = documented("nats --context sys server cluster peer-remove c");
    // The CLI does not remove the metadata leader.
    site.run(&format!(
        r#"nats --context sys request '$JS.API.META.LEADER.STEPDOWN' \
            '{{"placement":{{"preferred":"a"}}}}'     # prints: already leader
        {remove}
        curl -sS http://c:8222/healthz                # prints: was removed
        ssh c systemctl stop ringmesh"#
    ));
    site.servers["a"].await_log("'SHOP > ORDERS' waits for server 'c'");
    site.run(&format!(
        "curl -fsS http://b:8222/healthz              # prints: ORDERS' waits for server 'c'
        {remove}
        curl -fsS http://a:8222/healthz | grep -v waits"
    ));
    start(&mut site, "d");
    site.run("nats stream info ORDERS --json          # prints: \"messages\": 0");
    start(&mut site, "c");
    site.run(IS_HEALTHY);
    decide(&mut site, "restore");
    site.run(HAS_FIRST_ORDER);
}

#[test]
#[ignore = "needs Go"]
fn nightly_a_majority_is_started_or_mounted_or_given_up_for_one_stream() {
    let Some(mut site) = start_site(&[]) else { return };
    stop(&mut site, "bc");
    site.run("curl -sS http://a:8222/healthz          # prints: waits for servers 'b', 'c'");
    start(&mut site, "bc");
    site.run(HAS_FIRST_ORDER);

    change_stores(&mut site, "bc", "mv jetstream volume");
    site.run("curl -sS http://a:8222/healthz          # prints: back without its metadata");
    change_stores(&mut site, "bc", "rm -r jetstream; mv volume jetstream");
    site.run(&format!("{HAS_FIRST_ORDER}\n{IS_HEALTHY}"));

    stop(&mut site, "bc");
    site.run(&documented(RESCUE));
    site.run(&[remove_peer("b"), remove_peer("c"), HAS_FIRST_ORDER.into()].join("\n"));
    site.run("curl -sS http://a:8222/healthz?account=SHOP   # prints: may have lost messages");
}

#[test]
#[ignore = "needs Go"]
fn nightly_either_history_can_be_chosen() {
    for switches in [false, true] {
        let Some(mut site) = start_with_only_copy() else { return };
        change_stores(&mut site, "c", "mv jetstream volume");
        site.run("nats pub orders.new 'other order' --jetstream");
        change_stores(&mut site, "c", "mv jetstream interim; mv volume jetstream");
        site.run("curl -sS http://c:8222/healthz      # prints: has two histories");
        site.run(HAS_FIRST_ORDER);
        if switches {
            site.run(&documented("nats backup account"));
            change_stores(&mut site, "c", "mv jetstream volume; mv interim jetstream");
            site.run("nats stream get ORDERS 1        # prints: other order");
        }
        site.run(&format!("{}\n{IS_HEALTHY}", remove_peer("c")));
        let kept = if switches { "other" } else { "first" };
        site.run(&format!("nats stream get ORDERS 1   # prints: {kept} order"));
    }
}

#[test]
#[ignore = "needs Go"]
fn nightly_a_replica_that_a_rescue_has_forgotten_is_restored_or_discarded() {
    for decision in ["restore", "discard"] {
        let Some(mut site) = start_site(&[]) else { return };
        site.run(
            "ssh a systemctl stop ringmesh
            nats --server b:4222 stream add LATE --subjects late --tag c --defaults
            nats --server b:4222 pub late 'late order' --jetstream",
        );
        stop(&mut site, "bc");
        start(&mut site, "a");
        site.run(&documented(RESCUE));
        start(&mut site, "bc");
        site.run("curl -sS http://c:8222/healthz      # prints: the catalog does not know");
        decide(&mut site, decision);
        if decision == "restore" {
            site.run("nats stream get LATE 1          # prints: late order");
        }
    }
}

#[test]
#[ignore = "needs Go"]
fn nightly_a_lost_layout_file_is_replaced_and_a_lost_cluster_is_restored() {
    let Some(mut site) = start_with_only_copy() else { return };
    change_stores(&mut site, "c", "cd jetstream/store; ls layout-* > ../../name; rm layout-*");
    site.run("nats stream info ORDERS --json          # prints: \"messages\": 0");
    let remedy = "cd jetstream; mv store ../aside; mv damaged-* store; touch store/$(cat ../name)";
    change_stores(&mut site, "c", remedy);
    site.run(HAS_FIRST_ORDER);

    site.run(&documented("nats backup account"));
    change_stores(&mut site, "bc", "rm -r jetstream");
    site.run("curl -sS http://a:8222/healthz          # prints: back without its metadata");
    change_stores(&mut site, "a", "rm -r jetstream");
    site.run("curl -sS http://c:8222/healthz          # prints: no server has the cluster's");
    change_stores(&mut site, "abc", "rm -r jetstream");
    site.run(&[IS_HEALTHY, &documented("nats backup restore"), HAS_FIRST_ORDER].join("\n"));
}

#[test]
#[ignore = "needs Go"]
fn nightly_a_cluster_without_file_storage_recovers_when_the_named_server_starts() {
    let changes = [
        ("jetstream { ", "jetstream { max_file_store: 0, "),
        ("--replicas 3", "--replicas 3 --storage memory"),
    ];
    let Some(mut site) = start_site(&changes) else { return };
    start(&mut site, "d");
    site.run("curl -fsS http://d:8222/healthz");
    stop(&mut site, "d");
    change_stores(&mut site, "bc", "rm -r jetstream");
    site.run("curl -sS http://a:8222/healthz          # prints: 'd' may have the latest metadata");
    start(&mut site, "d");
    site.run(HAS_FIRST_ORDER);
}

/// Runs the guide's "Setup", with some of its text replaced. `c` and `d` have the tag `c`.
fn start_site(changes: &[(&str, &str)]) -> Option<Site> {
    let page =
        changes.iter().fold(operating_and_recovery(), |page, (old, new)| page.replace(old, new));
    let config = blocks(&page, "conf")[0].replace("server_name: a", "server_tags: [c]");
    let tagged = ["c", "d"].map(|host| format!("```conf\nserver_name: {host}\n{config}```\n"));
    let mut site = Site::new(&format!("{page}{}", tagged.concat()), &["a", "b", "c", "d"])?;
    site.run(&blocks(&page, "sh")[0]);
    Some(site)
}

/// ORDERS has one replica, which cannot move off `c` until `d` starts.
fn start_with_only_copy() -> Option<Site> {
    start_site(&[("--replicas 3", "--tag c")])
}

/// The last command of the guide that begins with `prefix`.
fn documented(prefix: &str) -> String {
    operating_and_recovery()
        .lines()
        .rfind(|line| line.starts_with(prefix))
        .expect(prefix)
        .to_owned()
}

fn remove_peer(host: &str) -> String {
    let command = documented("nats request '$JS.API.STREAM.PEER.REMOVE");
    assert!(command.contains("\"e\""), "{command}");
    format!("{} # prints: \"success\":true", command.replace("\"e\"", &format!("{host:?}")))
}

/// Restores or discards the replica with messages that `c` keeps.
fn decide(site: &mut Site, decision: &str) {
    let [list, command] = ["list", decision]
        .map(|verb| documented(&format!("sudo -u ringmesh ringmesh store {verb}")));
    let (command, _example_id) = command.rsplit_once(' ').unwrap();
    stop(site, "c");
    site.run(&format!("ssh c {command} $({list} | grep ' messages, ' | cut -d ' ' -f 1)"));
    start(site, "c");
    site.run(IS_HEALTHY);
}

/// Runs `commands` in the `store_dir` of each of `hosts`, while all of them are stopped.
fn change_stores(site: &mut Site, hosts: &str, commands: &str) {
    stop(site, hosts);
    on_each(site, hosts, &format!("set -e; cd /var/lib/ringmesh; {commands}"));
    start(site, hosts);
}

fn start(site: &mut Site, hosts: &str) {
    on_each(site, hosts, "systemctl start ringmesh");
}

fn stop(site: &mut Site, hosts: &str) {
    on_each(site, hosts, "systemctl stop ringmesh");
}

/// Each letter of `hosts` is a host.
fn on_each(site: &mut Site, hosts: &str, command: &str) {
    hosts.chars().for_each(|host| site.run(&format!("ssh {host} {command}")));
}

const RESCUE: &str = "nats --context sys request '$JS.API.META.RESCUE'";
const HAS_FIRST_ORDER: &str = "nats stream get ORDERS 1 # prints: first order";
const IS_HEALTHY: &str = "curl -fsS http://c:8222/healthz";
