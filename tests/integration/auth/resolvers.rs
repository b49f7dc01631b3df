//! The URL and cache resolvers, which load accounts on demand.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nkeys::{KeyPair, KeyPairType};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};

use super::operator_options::login;
use ringmesh_test_support::certificates::Authority;
use ringmesh_test_support::client::await_interest_all;
use ringmesh_test_support::jwt::{Operator, jwt, key, now};
use ringmesh_test_support::ports::Port;
use ringmesh_test_support::{Broker, Client, Kind, Listener, eventually, on_each_kind, poll};

on_each_kind! {
    the_url_resolver_loads_accounts_and_their_exporters
    the_url_resolver_verifies_its_server_with_resolver_tls
    the_url_resolver_follows_redirects_and_ignores_proxy_variables
    the_cache_resolver_looks_accounts_up_in_its_cluster
    a_file_that_is_added_later_is_found_at_a_login
}

/// An account server with JWTs by path. Its thread ends with the test process.
pub(super) struct AccountServer {
    pub(super) address: String,
    jwts: Arc<Mutex<BTreeMap<String, String>>>,
}

impl AccountServer {
    pub(super) fn start(tree: &Operator, tls: Option<Arc<rustls::ServerConfig>>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let jwts = Arc::new(Mutex::new(BTreeMap::from([("/accounts/".into(), String::new())])));
        let server = Self { address, jwts: Arc::clone(&jwts) };
        server.set(&tree.system, tree.account_jwt(&tree.system, "SYS", &json!({})));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A client may reject the certificate.
                let _ = match tls.clone().map(|tls| rustls::ServerConnection::new(tls).unwrap()) {
                    Some(tls) => respond(rustls::StreamOwned::new(tls, stream), &jwts),
                    None => respond(stream, &jwts),
                };
            }
        });
        server
    }

    pub(super) fn set(&self, account: &KeyPair, jwt: String) {
        self.jwts.lock().unwrap().insert(format!("/accounts/{}", account.public_key()), jwt);
    }
}

fn respond(
    mut stream: impl Read + Write,
    jwts: &Mutex<BTreeMap<String, String>>,
) -> std::io::Result<()> {
    let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
    let has_login = head.iter().any(|line| line == "Authorization: Basic YW5uOnNAY3JldA==");
    let empty =
        |status: &str| format!("{status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    let response = if !head.first().is_some_and(|line| line.ends_with("HTTP/1.1")) {
        // As a service mesh does.
        empty("426 Upgrade Required")
    } else if let Some(account) = path.strip_prefix("/moved/").filter(|_| has_login) {
        empty(&format!("307 Temporary Redirect\r\nLocation: ../accounts/{account}"))
    } else if path == "/loop/" {
        empty("302 Found\r\nLocation: /loop/")
    } else if let Some(jwt) = jwts.lock().unwrap().get(path) {
        let chunks = jwt.as_bytes().chunks(100).map(String::from_utf8_lossy);
        let chunks: String =
            chunks.map(|chunk| format!("{:x}\r\n{chunk}\r\n", chunk.len())).collect();
        format!(
            "200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}0\r\n\r\n"
        )
    } else {
        empty("404 Not Found")
    };
    stream.write_all(format!("HTTP/1.1 {response}").as_bytes())?;
    stream.flush()
}

fn config(tree: &Operator, resolver: &str) -> String {
    let config = tree.config(&[]);
    format!("{}{resolver}\n", config.split_once("resolver: MEMORY").unwrap().0)
}

/// A lookup may time out on a busy machine, and a cache may not know its peer yet.
pub(super) fn await_login(broker: &Broker, account: &KeyPair) -> Client {
    poll(|| login(broker, account, &json!({})).ok()).expect("the account is never loaded")
}

/// The URL resolver has a fixed timeout, which also applies at startup.
pub(super) fn start(kind: Kind, config: &str) -> Broker {
    if kind == Kind::NatsServer {
        return Broker::with_config(kind, config);
    }
    poll(|| match Broker::try_with_args(kind, config, &["-m", "-1"]) {
        Err(log) if log.contains("timed out") => None,
        started => Some(started.unwrap()),
    })
    .expect("the account server never responds")
}

/// Pushes a JWT of the usual account that revokes its user.
fn revoke(tree: &Operator, broker: &Broker) {
    let claims = json!({"revocations": {tree.user.public_key(): now()}});
    let subject = format!("$SYS.REQ.ACCOUNT.{}.CLAIMS.UPDATE", tree.account.public_key());
    let pushed = tree.account_jwt(&tree.account, "Acme", &claims);
    let response: Value = await_login(broker, &tree.system).request(&subject, &pushed).json();
    assert_eq!(response["data"]["code"], 200, "{response}");
}

fn the_url_resolver_loads_accounts_and_their_exporters(kind: Kind) {
    let (tree, exporter) = (Operator::new(), key(KeyPairType::Account, 7));
    let server = AccountServer::start(&tree, None);
    let export = json!({"exports": [{"subject": "news", "type": "stream"}]});
    let import = json!({"subject": "news", "type": "stream", "account": exporter.public_key()});
    server.set(&exporter, tree.account_jwt(&exporter, "Press", &export));
    server.set(&tree.account, tree.account_jwt(&tree.account, "A", &json!({"imports": [import]})));
    let config = config(&tree, &format!("resolver: URL(http://{}/accounts)", server.address));
    let broker = start(kind, &config);
    let mut reader = await_login(&broker, &tree.account);
    reader.subscribe("news");
    reader.flush();
    let mut writer = await_login(&broker, &exporter);
    eventually("the import is in force", || !writer.has_no_responders("news"));
    assert_eq!(reader.message().subject, "news");

    let unknown = key(KeyPairType::Account, 8);
    let foreign = Operator { operator: key(KeyPairType::Operator, 9), ..Operator::new() };
    assert!(login(&broker, &unknown, &json!({})).is_err());
    for wrong in [foreign.account_jwt(&unknown, "X", &json!({})), tree.usual_account(&json!({}))] {
        server.set(&unknown, wrong);
        assert!(login(&broker, &unknown, &json!({})).is_err());
    }
    broker.reload(&config);
    reader.flush();
    revoke(&tree, &broker);
    reader.await_text("User Authentication Revoked");
}

fn the_url_resolver_follows_redirects_and_ignores_proxy_variables(kind: Kind) {
    let (tree, home) = (Operator::new(), tempfile::tempdir().unwrap());
    let server = AccountServer::start(&tree, None);
    server.set(&tree.account, tree.account_jwt(&tree.account, "A", &json!({})));
    // Loopback is never proxied, but this address leads there too.
    let address = server.address.replace("127.0.0.1", "0.0.0.0");
    let path = home.path().join("server.conf");
    let resolver = format!("resolver: \"URL(http://ann:s%40cret@{address}/moved/)\"");
    std::fs::write(&path, config(&tree, &resolver)).unwrap();
    let broker = poll(|| {
        let mut command = kind.command();
        command.args(["-a", "127.0.0.1", "-p", "-1", "-c"]).arg(&path);
        let mut broker = Broker::spawn(kind, command.env("HTTP_PROXY", "proxy.invalid:1"));
        match broker.await_ready() {
            Err(log) if log.contains("timed out") => None,
            ready => Some(ready.map(|()| broker).unwrap()),
        }
    });
    await_login(&broker.expect("the account server never responds"), &tree.account);
}

#[test]
fn the_url_resolver_bounds_redirects_and_responses() {
    let tree = Operator::new();
    let server = AccountServer::start(&tree, None);
    server.jwts.lock().unwrap().insert("/large/".into(), "x".repeat(2 << 20));
    for (path, error) in [("loop", "stopped after 10 redirects"), ("large", "is too large")] {
        let config = config(&tree, &format!("resolver: URL(http://{}/{path}/)", server.address));
        let log = poll(|| Broker::try_new(&config).err().filter(|log| !log.contains("timed out")));
        assert!(log.as_ref().unwrap().contains(error), "{log:?}");
    }
}

fn the_url_resolver_verifies_its_server_with_resolver_tls(kind: Kind) {
    let (tree, home) = (Operator::new(), tempfile::tempdir().unwrap());
    let [authority, other] = ["ca", "other"].map(|name| Authority::new(home.path(), name));
    authority.tls(home.path(), "web", &["127.0.0.1"]);
    let chain = vec![CertificateDer::from_pem_file(home.path().join("web-cert.pem")).unwrap()];
    let private = PrivateKeyDer::from_pem_file(home.path().join("web-key.pem")).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = rustls::ServerConfig::builder_with_provider(provider);
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let tls = Arc::new(tls.with_single_cert(chain, private).unwrap());
    let server = AccountServer::start(&tree, Some(tls));
    server.set(&tree.account, tree.account_jwt(&tree.account, "A", &json!({})));
    let config = |authority: &Authority| {
        let tls = format!("resolver_tls {{ ca_file: {:?} }}", authority.file);
        config(&tree, &format!("resolver: URL(https://{}/accounts/)\n{tls}", server.address))
    };
    await_login(&start(kind, &config(&authority)), &tree.account);
    assert!(Broker::try_new(&config(&other)).err().unwrap().contains("could not fetch"));
}

#[test]
fn the_account_server_of_the_operator_is_the_default_resolver() {
    let tree = Operator::new();
    let server = AccountServer::start(&tree, None);
    let url = format!("http://{}", server.address);
    let claims = json!({"type": "operator", "version": 2, "account_server_url": url});
    let operator = jwt(&tree.operator, &tree.operator, "O", &json!({}), &claims);
    await_login(&start(Kind::DEFAULT, &format!("operator: {operator}")), &tree.system);
}

/// A server with all accounts, and one with a cache that has the options `cache`.
fn full_and_cache(kind: Kind, tree: &Operator, accounts: &[&KeyPair], cache: &str) -> [Broker; 2] {
    let jwts: Vec<_> =
        accounts.iter().map(|key| (*key, tree.account_jwt(key, "A", &json!({})))).collect();
    let resolver = "resolver { type: full, dir: {dir} }\ncluster { name: C, listen: {route} }";
    let full = Broker::new(&tree.config(&jwts).replace("resolver: MEMORY", resolver));
    let routes = format!("routes: [ \"nats://{}\" ]", full.address(Listener::Route));
    let cluster = format!("cluster {{ name: C, listen: {{route}}, {routes} }}");
    let resolver = format!("resolver {{ type: cache, dir: {{dir}}, {cache} }}\n{cluster}");
    [full, Broker::with_config(kind, &config(tree, &resolver))]
}

fn the_cache_resolver_looks_accounts_up_in_its_cluster(kind: Kind) {
    let tree = Operator::new();
    let [full, cache] = full_and_cache(kind, &tree, &[&tree.account], "timeout: \"1s\"");
    let mut subscriber = await_login(&full, &tree.account);
    subscriber.subscribe("early");
    subscriber.flush();
    await_interest_all(&mut [&cache, &full].map(|broker| await_login(broker, &tree.system)));
    // The interest may have arrived before the account.
    let mut client = await_login(&cache, &tree.account);
    eventually("the interest is known", || !client.has_no_responders("early"));
    assert!(cache.dir().join(format!("{}.jwt", tree.account.public_key())).exists());
    assert!(login(&cache, &key(KeyPairType::Account, 8), &json!({})).is_err());
    revoke(&tree, &full);
    client.await_text("User Authentication Revoked");
}

/// Logins that name accounts which do not exist.
fn logins_to_unknown_accounts(broker: &Broker, count: usize) -> Vec<Client> {
    let user = key(KeyPairType::User, 6);
    let claims = json!({"type": "user", "version": 2});
    let connect = |_| {
        let token = jwt(&KeyPair::new_account(), &user, "eve", &json!({}), &claims);
        let mut client = broker.connect(Listener::Client);
        let sig = client.sign_nonce(&user);
        client.send_lines(&format!("CONNECT {}", json!({"jwt": token, "sig": sig})));
        client
    };
    (0..count).map(connect).collect()
}

#[test]
fn lookups_of_unknown_accounts_do_not_lock_out_a_valid_user() {
    let (tree, other) = (Operator::new(), key(KeyPairType::Account, 7));
    let [_full, cache] =
        full_and_cache(Kind::DEFAULT, &tree, &[&tree.account, &other], "timeout: \"5s\"");
    await_login(&cache, &other);
    let _waiting = logins_to_unknown_accounts(&cache, 300);
    login(&cache, &tree.account, &json!({})).unwrap();
}

#[test]
fn a_lookup_ends_with_the_last_login_that_waits_for_it() {
    let tree = Operator::new();
    let resolver = "resolver { type: cache, dir: {dir}, timeout: \"10m\" }";
    let jwts = [(&tree.account, tree.usual_account(&json!({})))];
    let broker = Broker::new(&tree.config(&jwts).replace("resolver: MEMORY", resolver));
    let mut system = await_login(&broker, &tree.system);
    let account = key(KeyPairType::Account, 8);
    let sid = system.subscribe(&format!("$SYS.REQ.ACCOUNT.{}.CLAIMS.LOOKUP", account.public_key()));
    system.flush();
    let user = key(KeyPairType::User, 6);
    let token = jwt(&account, &user, "eve", &json!({}), &json!({"type": "user", "version": 2}));
    // A login that joins a running lookup causes no request.
    let mut requests = 0;
    eventually("a second lookup", || {
        let mut client = broker.connect(Listener::Client);
        client.send_lines(&format!("CONNECT {}", json!({"jwt": token, "sig": "AAAA"})));
        requests += usize::from(system.message_within(sid, Duration::from_millis(200)).is_some());
        let kick = format!("$SYS.REQ.SERVER.{}.KICK", client.info["server_id"].as_str().unwrap());
        system.request(&kick, &json!({"cid": client.info["client_id"]}).to_string());
        requests == 2
    });
}

#[test]
fn a_cache_evicts_files_by_its_limit_but_not_at_its_start() {
    let tree = Operator::new();
    let accounts = [&tree.account, &tree.signer, &tree.scope];
    let [mut full, mut cache] =
        full_and_cache(Kind::DEFAULT, &tree, &accounts, "limit: 2, ttl: \"1h\"");
    // The system account takes an entry too, and must not do so in between.
    await_login(&cache, &tree.system);
    let mut clients = accounts.map(|account| await_login(&cache, account));
    let files = accounts.map(|key| cache.dir().join(format!("{}.jwt", key.public_key())));
    assert_eq!(files.each_ref().map(|file| file.exists()), [false, true, true]);
    clients[0].flush();

    full.kill();
    std::fs::File::open(&files[1]).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    cache.restart();
    assert_eq!(files.each_ref().map(|file| file.exists()), [false, true, true]);
    login(&cache, accounts[1], &json!({})).unwrap();
}

fn a_file_that_is_added_later_is_found_at_a_login(kind: Kind) {
    let tree = Operator::new();
    for resolver in ["full", "cache"] {
        let resolver = format!("resolver {{ type: {resolver}, dir: {{dir}}, limit: 1 }}");
        let config = tree.config(&[]).replace("resolver: MEMORY", &resolver);
        let broker = Broker::with_config(kind, &config);
        let file = |key: &KeyPair| broker.dir().join(format!("{}.jwt", key.public_key()));
        std::fs::write(file(&tree.account), tree.usual_account(&json!({}))).unwrap();
        login(&broker, &tree.account, &json!({})).unwrap();
        assert!(file(&tree.system).exists());
    }
}

/// Only the first server ever has a client of the account.
#[test]
fn clustered_jetstream_loads_the_accounts_of_its_streams() {
    let tree = Operator::new();
    let server = AccountServer::start(&tree, None);
    let limits = json!({"limits": {"disk_storage": -1, "streams": -1, "consumer": -1, "conn": -1,
        "subs": -1, "payload": -1, "data": -1}});
    server.set(&tree.account, tree.account_jwt(&tree.account, "A", &limits));
    let ports = [(); 3].map(|()| Port::reserve());
    let routes: Vec<_> = ports.iter().map(|port| format!("nats://{}", port.address())).collect();
    let brokers: Vec<_> = (ports.iter().zip(["a", "b", "c"]))
        .map(|(port, name)| {
            let more = format!(
                "resolver: URL(http://{}/accounts)\nserver_name: {name}\n\
                 jetstream {{ store_dir: {{dir}} }}\nhttp: \"127.0.0.1:-1\"\n\
                 cluster {{ name: C, listen: {:?}, routes: {routes:?} }}",
                server.address,
                port.address()
            );
            start(Kind::DEFAULT, &config(&tree, &more))
        })
        .collect();
    let mut client = await_login(&brokers[0], &tree.account);
    eventually("a stream", || {
        client.js_when_available("STREAM.CREATE.S", r#"{"name":"S","num_replicas":3}"#)["error"]
            .is_null()
    });
    let path = format!("/jsz?acc={}", tree.account.public_key());
    for broker in &brokers {
        eventually("the account is loaded", || broker.monitor(&path)["account_details"].is_array());
        assert_eq!(broker.monitor("/jsz")["accounts"], 1);
    }
}

#[test]
fn a_reload_changes_the_url_of_the_resolver() {
    let tree = Operator::new();
    let servers = [(); 2].map(|()| AccountServer::start(&tree, None));
    servers[1].set(&tree.account, tree.account_jwt(&tree.account, "A", &json!({})));
    let [old, new] = servers
        .map(|server| config(&tree, &format!("resolver: URL(http://{}/accounts)", server.address)));
    let broker = start(Kind::DEFAULT, &old);
    assert!(login(&broker, &tree.account, &json!({})).is_err());
    broker.reload(&new);
    await_login(&broker, &tree.account);
}

#[test]
fn a_full_resolver_looks_up_an_account_that_it_has_not_synchronized_yet() {
    let tree = Operator::new();
    let config = |accounts: &[(&KeyPair, String)], routes: &str| {
        let cluster = format!("cluster {{ name: C, listen: {{route}}, routes: [{routes}] }}");
        let resolver = "resolver { type: full, dir: {dir}, interval: \"1h\" }";
        tree.config(accounts).replace("resolver: MEMORY", &format!("{resolver}\n{cluster}"))
    };
    let first = Broker::new(&config(&[], ""));
    let routes = format!("\"nats://{}\"", first.address(Listener::Route));
    let second = Broker::new(&config(&[], &routes));
    await_interest_all(&mut [&first, &second].map(|broker| await_login(broker, &tree.system)));
    // Unlike a push, a preloaded JWT reaches only this server.
    first.reload(&config(&[(&tree.account, tree.account_jwt(&tree.account, "A", &json!({})))], ""));
    await_login(&second, &tree.account);
    assert!(second.dir().join(format!("{}.jwt", tree.account.public_key())).exists());
    assert!(login(&second, &key(KeyPairType::Account, 8), &json!({})).is_err());
}
