//! Routes and gateways that authenticate by certificate.

use ringmesh_test_support::certificates::Authority;
use ringmesh_test_support::{Broker, Kind, Listener, await_interest, on_each_kind};

on_each_kind! {
    routes_authenticate_by_certificate_name
    gateways_authenticate_by_certificate_name
    a_remote_gateway_has_its_own_tls_block
    an_address_is_verified_by_a_host_name_or_by_itself
}

const VIOLATION: &str = "Authorization Violation";

/// The key of the `tls` block, and the settings beside it, that admit only the server `good`.
const MAPPED: (&str, &str) = ("verify_and_map", "authorization { user: \"CN=good\" }");

/// Issues `tls` blocks for servers on loopback that are also called `<name>.localhost`.
struct Pki {
    home: tempfile::TempDir,
    authority: Authority,
}

impl Pki {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        Self { authority: Authority::new(home.path(), "ca"), home }
    }

    fn tls(&self, name: &str, key: &str) -> String {
        let hosts = ["127.0.0.1", &format!("{name}.localhost")];
        let block = self.authority.tls(self.home.path(), name, &hosts);
        block.replace("timeout: 5", &format!("timeout: 30, {key}: true"))
    }
}

fn routes_authenticate_by_certificate_name(kind: Kind) {
    let pki = Pki::new();
    let known = ("verify_cert_and_check_known_urls", "routes: [ \"nats://good.localhost:1\" ]");
    for (key, settings) in [MAPPED, known] {
        let cluster =
            |inside: String| format!("cluster {{ name: C, listen: {{route}}\n{inside} }}");
        let config = cluster(format!("{}\n{settings}", pki.tls("seed", key)));
        let seed = Broker::with_config(kind, &config);
        let routes = format!("routes: [ \"nats://CN=good:@{}\" ]", seed.address(Listener::Route));
        let join = |name| Broker::new(&cluster(format!("{}\n{routes}", pki.tls(name, "verify"))));
        join("bad").await_log(VIOLATION);
        let good = join("good");
        await_interest(&mut good.client(), &mut seed.client());
        if kind != Kind::NatsServer {
            seed.reload(&config.replace("good", "other"));
            good.await_log(VIOLATION);
        }
    }
}

fn gateway(name: &str, inside: &str) -> String {
    format!("gateway {{ name: {name}, listen: {{gateway}}\n{inside} }}")
}

fn gateways_authenticate_by_certificate_name(kind: Kind) {
    let pki = Pki::new();
    let remotes = "gateways: [ { name: X, url: \"nats://good.localhost:1\" } ]";
    for (key, settings) in [MAPPED, ("verify_cert_and_check_known_urls", remotes)] {
        let config = gateway("A", &format!("{}\n{settings}", pki.tls("seed", key)));
        let seed = Broker::with_config(kind, &config);
        let url = format!("nats://CN=good:@{}", seed.address(Listener::Gateway));
        let [bad, good] = ["bad", "good"].map(|name| {
            let remotes = format!("gateways: [ {{ name: A, url: {url:?} }} ]");
            Broker::new(&gateway(name, &format!("{}\n{remotes}", pki.tls(name, "verify"))))
        });
        bad.await_log(VIOLATION);
        await_interest(&mut good.client(), &mut seed.client());
    }
}

fn a_remote_gateway_has_its_own_tls_block(kind: Kind) {
    let (ours, theirs) = (Pki::new(), Pki::new());
    let other = Broker::new(&gateway("B", &theirs.tls("b", "verify")));
    let url = format!("nats://{}", other.address(Listener::Gateway));
    let remote = format!("{{ name: B, url: {url:?}, {} }}", theirs.tls("guest", "verify"));
    let inside = format!("{}\ngateways: [ {remote} ]", ours.tls("a", "verify"));
    let server = Broker::with_config(kind, &gateway("A", &inside));
    await_interest(&mut server.client(), &mut other.client());
}

/// The URL with the host name is dead, as after the loss of the server that advertised the other.
fn an_address_is_verified_by_a_host_name_or_by_itself(kind: Kind) {
    let pki = Pki::new();
    let tls = |name, host| pki.authority.tls(pki.home.path(), name, &[host]);
    let own = tls("own", "localhost");
    for certified in ["localhost", "127.0.0.1"] {
        let tls = tls("peer", certified);
        let urls = |peer: &Broker, listener| {
            format!("urls: [\"nats://localhost:1\", \"nats://{}\"]", peer.address(listener))
        };
        let hub = Broker::new(&format!("leafnodes {{ listen: {{leaf}}, {tls} }}"));
        let remote = format!("{{ {}, {own} }}", urls(&hub, Listener::Leaf));
        let leaf = Broker::with_config(kind, &format!("leafnodes {{ remotes: [ {remote} ] }}"));
        await_interest(&mut leaf.client(), &mut hub.client());

        let other = Broker::new(&gateway("B", &tls));
        let remote = format!("{{ name: B, {} }}", urls(&other, Listener::Gateway));
        let config = gateway("A", &format!("{own}\ngateways: [ {remote} ]"));
        let server = Broker::with_config(kind, &config);
        await_interest(&mut server.client(), &mut other.client());
    }
}

/// nats-server warns of hubs only if it also listens for leaf nodes.
#[test]
fn unverified_hubs_and_gateways_cause_a_warning() {
    let pki = Pki::new();
    let tls = pki.tls("a", "insecure");
    let leaf = format!("leafnodes {{ remotes: [ {{ url: \"nats://127.0.0.1:1\", {tls} }} ] }}");
    for (config, peers) in [(leaf, "leafnodes"), (gateway("A", &tls), "gateways")] {
        Broker::new(&config).await_log(&format!("{peers} will not be verified"));
    }
}
