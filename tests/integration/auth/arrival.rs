//! Accounts that arrive and leave while two servers are connected, on one server after the other.
//!
//! Every option that names an account is combined with every way in which an account can arrive.
//! The options that connect servers are a [`Via`]; the others are set in every case.

use std::fmt;

use nkeys::{KeyPair, KeyPairType};
use ringmesh_test_support::jwt::{Operator, key};
use ringmesh_test_support::layout::on_each;
use ringmesh_test_support::{Broker, Client, Kind, Listener, await_interest, eventually, poll};
use serde_json::{Value, json};

use super::resolvers::{AccountServer, await_login, start};

#[test]
fn an_account_is_added_by_a_reload() {
    check(Arrival::Reload, Kind::DEFAULT, &LINKS);
}

#[test]
fn an_account_is_preloaded_by_a_reload() {
    check(Arrival::Preload, Kind::DEFAULT, &LINKS);
}

#[test]
fn an_account_is_pushed() {
    check(Arrival::Push, Kind::DEFAULT, &LINKS);
}

#[test]
fn an_account_is_fetched_from_a_url() {
    check(Arrival::Url, Kind::DEFAULT, &LINKS);
}

/// A leaf node has no access to the resolvers of its hub.
#[test]
fn an_account_is_looked_up_by_a_cache() {
    check(Arrival::Cache, Kind::DEFAULT, &[Via::Pool, Via::Pinned, Via::Gateway]);
}

#[test]
fn an_account_arrives_at_nats_server_first() {
    check(Arrival::Reload, Kind::NatsServer, &[Via::Pool, Via::Gateway, Via::Leaf]);
    check(Arrival::Push, Kind::NatsServer, &[Via::Pool, Via::Pinned, Via::Gateway]);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arrival {
    /// In the `accounts` block.
    Reload,
    /// In `resolver_preload`.
    Preload,
    /// By a request to a full resolver.
    Push,
    /// At its first login, from an account server.
    Url,
    /// By a push to the first server, at which the second looks it up.
    Cache,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Via {
    Pool,
    /// A route that is dedicated to the account.
    Pinned,
    Gateway,
    /// The second server is a leaf node of the first, with a remote for the account.
    Leaf,
}

const LINKS: [Via; 4] = [Via::Pool, Via::Pinned, Via::Gateway, Via::Leaf];

impl fmt::Display for Via {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// The first server is of that `kind`, and gets the account first.
fn check(arrival: Arrival, kind: Kind, links: &[Via]) {
    on_each(links, |link| {
        let site = Site::new(arrival, *link);
        let first = start(kind, &site.config(None, false));
        let second = start(Kind::SHARDED, &site.config(Some(&first), false));
        if *link != Via::Leaf {
            await_interest(&mut site.importer(&second), &mut site.importer(&first));
        }
        let mut importer = site.importer(&first);
        importer.subscribe("early");
        importer.flush();

        site.add(&first, None);
        let mut subscriber = site.login(&first);
        let early = subscriber.subscribe("early");
        subscriber.flush();
        site.add(&second, Some(&first));
        let mut publisher = site.login(&second);
        await_interest(&mut publisher, &mut subscriber);
        await_interest(&mut subscriber, &mut publisher);
        publisher.publish("early", "arrived");
        assert_eq!(subscriber.message_of(early).text(), "arrived");
        if kind != Kind::NatsServer {
            assert_eq!(importer.message().text(), "arrived");
        }
        if *link == Via::Pinned {
            eventually("the account has its route", || has_route(&second, &site.name()));
        }
        if arrival != Arrival::Reload {
            let api = publisher.subscribe("$JS.hub.API.INFO");
            publisher.publish("$JS.API.INFO", "in the default domain");
            publisher.message_of(api);
        }

        if matches!(arrival, Arrival::Reload | Arrival::Preload) {
            second.reload(&site.config(Some(&first), false));
            publisher.read_until_closed();
            let listed = second.monitor("/accountz")["accounts"].take();
            assert!(!listed.as_array().unwrap().contains(&json!(site.name())), "{listed}");
            let absent = subscriber.subscribe("absent");
            subscriber.flush();
            site.add(&second, Some(&first));
            let mut publisher = site.login(&second);
            await_interest(&mut publisher, &mut subscriber);
            for (subject, sid) in [("early", early), ("absent", absent)] {
                publisher.publish(subject, "returned");
                assert_eq!(subscriber.message_of(sid).text(), "returned");
            }
        }
    });
}

fn has_route(broker: &Broker, account: &str) -> bool {
    let routez = broker.monitor("/routez");
    routez["routes"].as_array().unwrap().iter().any(|route| route["account"] == account)
}

/// The account that arrives, and one that imports from it and is there from the start.
struct Site {
    arrival: Arrival,
    link: Via,
    tree: Operator,
    importer: KeyPair,
    server: AccountServer,
    home: tempfile::TempDir,
}

impl Site {
    fn new(arrival: Arrival, link: Via) -> Self {
        let tree = Operator::new();
        let server = AccountServer::start(&tree, None);
        let importer = key(KeyPairType::Account, 7);
        let home = tempfile::tempdir().unwrap();
        let site = Self { arrival, link, tree, importer, server, home };
        site.server.set(&site.importer, site.importer_jwt());
        let user = site.tree.user_jwt(&site.tree.account, &json!({}), &json!({}));
        let seed = site.tree.user.seed().unwrap();
        let credentials = format!(
            "-----BEGIN NATS USER JWT-----\n{user}\n------END NATS USER JWT------\n\n\
             -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
        );
        std::fs::write(site.home.path().join("user.creds"), credentials).unwrap();
        site
    }

    fn name(&self) -> String {
        if self.arrival == Arrival::Reload { "A".into() } else { self.tree.account.public_key() }
    }

    fn account_jwt(&self) -> String {
        let exports = json!({"exports": [{"subject": "early", "type": "stream"}]});
        self.tree.account_jwt(&self.tree.account, "A", &exports)
    }

    fn importer_jwt(&self) -> String {
        let exporter = self.tree.account.public_key();
        let imports = json!([{"subject": "early", "type": "stream", "account": exporter}]);
        self.tree.account_jwt(&self.importer, "I", &json!({"imports": imports}))
    }

    /// Makes the account available to a server. `first` is `None` for the first server itself.
    fn add(&self, broker: &Broker, first: Option<&Broker>) {
        match self.arrival {
            Arrival::Reload | Arrival::Preload => broker.reload(&self.config(first, true)),
            Arrival::Url => self.server.set(&self.tree.account, self.account_jwt()),
            Arrival::Cache if first.is_some() => {}
            Arrival::Push | Arrival::Cache => {
                let mut system = await_login(broker, &self.tree.system);
                let response: Value =
                    system.request("$SYS.REQ.CLAIMS.UPDATE", &self.account_jwt()).json();
                assert_eq!(response["data"]["code"], 200, "{response}");
            }
        }
    }

    fn login(&self, broker: &Broker) -> Client {
        self.login_to(broker, "a", &self.tree.account)
    }

    fn importer(&self, broker: &Broker) -> Client {
        self.login_to(broker, "i", &self.importer)
    }

    fn login_to(&self, broker: &Broker, user: &str, account: &KeyPair) -> Client {
        if self.arrival != Arrival::Reload {
            return await_login(broker, account);
        }
        let fields = format!("\"user\":\"{user}\",\"pass\":\"{user}\"");
        poll(|| broker.connect(Listener::Client).handshake(&fields).ok()).expect("no login")
    }

    fn config(&self, first: Option<&Broker>, has_account: bool) -> String {
        let accounts = if self.arrival == Arrival::Reload {
            configured_accounts(has_account).to_owned()
        } else {
            self.operator(first.is_none(), has_account)
        };
        format!("{accounts}\n{}\n", self.connection(first, has_account))
    }

    fn operator(&self, is_first: bool, has_account: bool) -> String {
        let mut preloaded = vec![(&self.importer, self.importer_jwt())];
        if has_account {
            preloaded.push((&self.tree.account, self.account_jwt()));
        }
        let config = self.tree.config(&preloaded);
        let (operator, preload) = config.split_once("resolver: MEMORY").unwrap();
        let resolver = match self.arrival {
            Arrival::Reload | Arrival::Preload => format!("resolver: MEMORY{preload}"),
            Arrival::Url => format!("resolver: URL(http://{}/accounts)", self.server.address),
            Arrival::Cache if !is_first => "resolver { type: cache, dir: {dir} }".to_owned(),
            Arrival::Push | Arrival::Cache => {
                format!("resolver {{ type: full, dir: {{dir}} }}{preload}")
            }
        };
        let (account, importer) = (self.name(), self.importer.public_key());
        format!(
            "{operator}{resolver}\nresolver_pinned_accounts: [{account}, {importer}]\n\
             default_js_domain {{ {account}: hub }}"
        )
    }

    fn connection(&self, first: Option<&Broker>, has_account: bool) -> String {
        let account = self.name();
        let address = |listener| first.map(|first| first.address(listener));
        match self.link {
            Via::Pool | Via::Pinned => {
                let url = address(Listener::Route).map(|address| format!("\"nats://{address}\""));
                let routes = url.unwrap_or_default();
                let pinned = if self.link == Via::Pinned { &account } else { "" };
                let options = format!("routes: [{routes}], accounts: [{pinned}]");
                format!("cluster {{ name: C, listen: {{route}}, {options} }}")
            }
            Via::Gateway => match address(Listener::Gateway) {
                None => "gateway { name: A, listen: {gateway} }".to_owned(),
                Some(address) => {
                    let remote = format!("{{ name: A, url: \"nats://{address}\" }}");
                    format!("gateway {{ name: B, listen: {{gateway}}, gateways: [{remote}] }}")
                }
            },
            Via::Leaf => {
                let Some(address) = address(Listener::Leaf) else {
                    return "leafnodes { listen: {leaf} }".to_owned();
                };
                // Without an operator, a remote is valid only together with its account.
                let remote = if self.arrival != Arrival::Reload {
                    let file = self.home.path().join("user.creds");
                    let url = format!("url: \"nats://{address}\"");
                    format!("{{ {url}, account: {account}, credentials: {file:?} }}")
                } else if has_account {
                    format!("{{ url: \"nats://a:a@{address}\", account: A }}")
                } else {
                    String::new()
                };
                format!("leafnodes {{ remotes: [{remote}] }}")
            }
        }
    }
}

fn configured_accounts(has_account: bool) -> &'static str {
    if !has_account {
        return "accounts { I { users: [{ user: i, password: i }] } }";
    }
    "accounts {
        A { users: [{ user: a, password: a }], exports: [{ stream: early }] }
        I {
            users: [{ user: i, password: i }]
            imports: [{ stream: { account: A, subject: early } }]
        }
    }"
}
