//! `ocsp_peer`, with `openssl ocsp` as the responder.

mod stapling;

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use data_encoding::BASE64;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, SanType,
};
use ringmesh_test_support::client::CLOSED;
use ringmesh_test_support::tls::{Authority, secure};
use ringmesh_test_support::{
    Broker, Kind, Listener, await_interest, eventually, has_program, http, mqtt, on_each_kind,
    websocket,
};
use serde_json::{Value, json};

on_each_kind! {
    only_cleared_chains_are_admitted
    only_authentic_responses_count
    an_unreachable_responder_is_handled_as_configured
    no_input_takes_effect_before_the_client_is_cleared
    every_listener_checks_its_peers
    a_leaf_node_checks_its_hub
    responders_are_reached_through_the_proxy_of_the_environment
}

/// A CA with a responder, which knows the certificates `good` and `revoked` but not `unknown`.
/// `plain` and `server` name no responder.
pub(crate) struct Pki {
    pub(crate) ca: Authority,
    address: String,
    responder: Arc<Responder>,
    serials: AtomicUsize,
}

/// Its threads end with the test process.
#[derive(Default)]
struct Responder {
    /// Locked while a request is served, so a test that holds the lock makes the responder silent.
    mode: Mutex<Mode>,
    requests: AtomicUsize,
}

#[derive(Default)]
enum Mode {
    /// The CA that is asked signs the response.
    #[default]
    Honest,
    /// The response is signed with this certificate.
    SignedBy(&'static str),
    /// The last response is sent again.
    Replay,
    /// As `Honest`, but the response expires.
    ForOneMinute,
    /// As `Honest`, but a GET gets no response.
    PostOnly,
    Down,
}

impl Pki {
    pub(crate) fn new() -> Option<Self> {
        if !has_program("openssl") {
            return None;
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let ca = Authority::new();
        let responder = Arc::new(Responder::default());
        let shared = (Arc::clone(&responder), ca.path(""));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (responder, home) = shared.clone();
                std::thread::spawn(move || responder.serve(stream, &home));
            }
        });
        let pki = Self { ca, address, responder, serials: AtomicUsize::new(16) };
        pki.ca.sign("plain", Vec::new());
        for name in ["good", "revoked", "unknown"] {
            pki.issue(name, pki.params(name, &pki.url("ca")));
        }
        Some(pki)
    }

    /// The URL of the responder of a CA.
    fn url(&self, issuer: &str) -> String {
        format!("http://{}/{issuer}", self.address)
    }

    /// Enters a certificate in the index, with the status that its name begins with.
    fn params(&self, name: &str, responder: &str) -> CertificateParams {
        let serial = self.serials.fetch_add(1, SeqCst);
        if name != "unknown" {
            let is_revoked = name.starts_with("revoked");
            let (status, since) = if is_revoked { ("R", "200101000000Z") } else { ("V", "") };
            let index =
                std::fs::File::options().create(true).append(true).open(self.ca.path("index"));
            let line = format!("{status}\t491231000000Z\t{since}\t{serial:X}\tunknown\t/CN={name}");
            writeln!(index.unwrap(), "{line}").unwrap();
        }
        let der =
            |tag: u8, content: &[u8]| [&[tag, content.len().try_into().unwrap()], content].concat();
        let access = [der(6, b"\x2b\x06\x01\x05\x05\x07\x30\x01"), der(0x86, responder.as_bytes())];
        let content = der(0x30, &der(0x30, &access.concat()));
        let mut params = CertificateParams::default();
        params.serial_number = Some((serial as u64).into());
        params.distinguished_name.push(DnType::CommonName, name);
        params.custom_extensions =
            vec![CustomExtension::from_oid_content(&[1, 3, 6, 1, 5, 5, 7, 1, 1], content)];
        params
    }

    fn issue(&self, name: &str, params: CertificateParams) {
        self.ca.sign_with(name, vec![SanType::IpAddress([127, 0, 0, 1].into())], params);
    }

    /// Issues an intermediate CA, and below it a good certificate whose file has both.
    fn issue_below(&self, intermediate: &str, name: &str) {
        let mut params = self.params(intermediate, &self.url("ca"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        self.issue(intermediate, params.clone());
        let read = |end| std::fs::read_to_string(self.ca.path(&format!("{intermediate}.{end}")));
        let issuer = Issuer::new(params, KeyPair::from_pem(&read("key").unwrap()).unwrap());
        let key = KeyPair::generate().unwrap();
        let own = self.params(name, &self.url(intermediate)).signed_by(&key, &issuer).unwrap();
        let chain = own.pem() + &read("pem").unwrap();
        std::fs::write(self.ca.path(&format!("{name}.pem")), chain).unwrap();
        std::fs::write(self.ca.path(&format!("{name}.key")), key.serialize_pem()).unwrap();
    }

    fn set(&self, mode: Mode) {
        *self.responder.mode.lock().unwrap() = mode;
    }

    fn requests(&self) -> usize {
        self.responder.requests.load(SeqCst)
    }

    /// A `tls` block that requires client certificates and checks them, with patient timeouts.
    pub(crate) fn block(&self, options: &str) -> String {
        let peer = format!("ocsp_peer {{ verify: true, ca_timeout: 50\n{options}\n}}");
        self.ca.block(&format!("verify: true, timeout: 50\n{peer}"))
    }

    fn admits(&self, broker: &Broker, name: &str) -> bool {
        broker.connect_tls(Listener::Client, &self.ca.client(Some(name))).handshake("").is_ok()
    }
}

impl Responder {
    /// Serves `GET /<CA>/<request>` and `POST /<CA>`, also in the form that a proxy gets.
    fn serve(&self, mut stream: TcpStream, home: &Path) {
        let mut reader = BufReader::new(&stream);
        let lines = (&mut reader).lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let mut path = head[0].split(' ').nth(1).unwrap().rsplit('/');
        let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: "));
        let request = if let Some(length) = length {
            let mut body = vec![0; length.parse().unwrap()];
            reader.read_exact(&mut body).unwrap();
            body
        } else {
            let text: Vec<u8> =
                percent_encoding::percent_decode_str(path.next().unwrap()).collect();
            BASE64.decode(&text).unwrap()
        };
        let issuer = path.next().unwrap();
        self.requests.fetch_add(1, SeqCst);
        let mode = self.mode.lock().unwrap();
        let signer = match *mode {
            Mode::PostOnly if length.is_none() => return,
            Mode::Honest | Mode::ForOneMinute | Mode::PostOnly => Some(issuer),
            Mode::SignedBy(name) => Some(name),
            Mode::Replay => None,
            Mode::Down => return,
        };
        if let Some(signer) = signer {
            std::fs::write(home.join("request"), request).unwrap();
            let life = if matches!(*mode, Mode::ForOneMinute) { "-nmin 1" } else { "" };
            let certs = if signer == issuer { "-resp_no_certs" } else { "" };
            let arguments = format!(
                "ocsp -index index -CA {issuer}.pem -rsigner {signer}.pem -rkey {signer}.key \
                 {certs} {life} -reqin request -respout response"
            );
            let mut openssl = Command::new("openssl");
            let output = openssl.args(arguments.split_whitespace()).current_dir(home).output();
            assert!(output.as_ref().unwrap().status.success(), "{output:?}");
        }
        let body = std::fs::read(home.join("response")).unwrap();
        // Without `Connection`, nats-server may send its next request while this one closes.
        let fields = "Connection: close\r\nTransfer-Encoding: chunked";
        let head = format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n{:x}\r\n", body.len());
        // The server may have given up.
        let _ = stream.write_all(&[head.as_bytes(), &body, b"\r\n0\r\n\r\n"].concat());
    }
}

const CACHE: &str = "ocsp_cache { type: local, local_store: {dir} }\n";
const NO_CACHE: &str = "ocsp_cache: false\n";

fn start(kind: Kind, config: &str) -> Broker {
    Broker::with_args(kind, config, &["-m", "-1"])
}

fn only_cleared_chains_are_admitted(kind: Kind) {
    let Some(pki) = Pki::new() else { return };
    pki.issue_below("good-ca", "below-good");
    pki.issue_below("revoked-ca", "below-revoked");
    let accounts =
        "accounts { SYS { users: [{ user: sys }] } }\nsystem_account: SYS\nno_auth_user: sys";
    let config = |options: &str| format!("{}{CACHE}{accounts}", pki.block(options));
    let broker = start(kind, &config(""));
    let observer = broker.connect_tls(Listener::Client, &pki.ca.client(Some("plain")));
    let mut observer = observer.handshake("").unwrap();
    observer.subscribe("$SYS.SERVER.*.OCSP.>");
    observer.flush();
    let names = ["below-revoked", "below-good", "good", "revoked", "unknown"];
    let admitted = || names.map(|name| pki.admits(&broker, name));
    for _ in 0..2 {
        assert_eq!(admitted(), [false, true, true, false, false]);
        assert_eq!(pki.requests(), 7, "each certificate is asked about once");
    }
    broker.await_log("OCSP verify fail for [CN=revoked] with CA status [revoked]");
    broker.await_log("TLS handshake error: client not OCSP valid");

    let [link, rejection] = [(); 2].map(|()| observer.message());
    assert!(link.subject.ends_with(".OCSP.PEER.LINK.INVALID"), "{}", link.subject);
    assert!(rejection.subject.ends_with(".OCSP.PEER.CONN.REJECT"), "{}", rejection.subject);
    let pick = |event: Value, paths: [&str; 4]| json!(paths.map(|path| event.pointer(path)));
    assert_eq!(
        pick(link.json(), ["/type", "/link/subject", "/peer/subject", "/reason"]),
        json!([
            "io.nats.server.advisory.v1.ocsp_peer_link_invalid",
            "CN=revoked-ca",
            "CN=below-revoked",
            "Invalid OCSP response status: revoked"
        ])
    );
    assert_eq!(
        pick(rejection.json(), ["/type", "/kind", "/peer/issuer", "/reason"]),
        json!([
            "io.nats.server.advisory.v1.ocsp_peer_reject",
            "Client",
            "CN=revoked-ca",
            "client not OCSP valid"
        ])
    );
    let varz = broker.monitor("/varz");
    assert_eq!(varz["tls_ocsp_peer_verify"], true);
    let cache = json!({
        "cache_type": "local", "cache_hits": 7, "cache_misses": 7, "cached_responses": 7,
        "cached_good_responses": 4, "cached_revoked_responses": 2, "cached_unknown_responses": 1,
    });
    assert_eq!(varz["ocsp_peer_cache"], cache);

    broker.reload(&config("unknown_is_good: true"));
    assert_eq!(admitted(), [false, true, true, false, true]);
    broker.reload(&config("warn_only: true"));
    assert_eq!(admitted(), [true; 5]);
}

fn only_authentic_responses_count(kind: Kind) {
    let Some(pki) = Pki::new() else { return };
    let mut delegate = CertificateParams::default();
    delegate.extended_key_usages = vec![ExtendedKeyUsagePurpose::OcspSigning];
    pki.issue("delegate", delegate.clone());
    // This CA has the same name as the trusted one.
    let other = Authority::new();
    other.sign_with("foreign", Vec::new(), delegate);
    for file in ["foreign.pem", "foreign.key"] {
        std::fs::copy(other.path(file), pki.ca.path(file)).unwrap();
    }
    // A response that is not authentic does not count as no response.
    let broker = start(kind, &(pki.block("allow_when_ca_unreachable: true") + NO_CACHE));
    for (signer, is_admitted) in [("plain", false), ("foreign", false), ("delegate", true)] {
        pki.set(Mode::SignedBy(signer));
        assert_eq!(pki.admits(&broker, "good"), is_admitted, "{signer}");
    }
    pki.set(Mode::Replay);
    assert!(pki.admits(&broker, "good"));
    // The replayed response is for another serial number.
    if kind.is_at_least("2.15.2") {
        assert!(!pki.admits(&broker, "revoked"));
    }
}

fn an_unreachable_responder_is_handled_as_configured(kind: Kind) {
    let Some(pki) = Pki::new() else { return };
    let home = pki.ca.path("cache");
    let config = |peer: &str, cache: &str| {
        format!("{}ocsp_cache {{ local_store: {home:?}\n{cache}\n}}", pki.block(peer))
    };
    let admitted =
        |broker: &Broker| ["good", "revoked", "unknown"].map(|name| pki.admits(broker, name));
    // Each server continues with the other's file.
    let mut first = start(Kind::NatsServer, &config("", ""));
    assert!(!pki.admits(&first, "revoked"));
    first.stop();
    let second = start(kind, &config("", "save_interval: 1"));
    assert!(pki.admits(&second, "good"));
    let file = || std::fs::read_to_string(home.join("cache.json")).unwrap();
    eventually("the cache is saved", || file().contains("CN=good"));
    drop(second);
    pki.set(Mode::Down);
    assert_eq!(admitted(&start(Kind::NatsServer, &config("", ""))), [true, false, false]);
    let broker = start(kind, &config("", ""));
    assert_eq!(admitted(&broker), [true, false, false]);

    // The responses state no lifetime, so with these options all have expired.
    let expired = "cache_ttl_when_next_update_unset: 0, allowed_clockskew: \"0s\"";
    let lenient = format!("{expired}, allow_when_ca_unreachable: true");
    broker.reload(&config(&lenient, "preserve_revoked: true"));
    for _ in 0..2 {
        assert_eq!(admitted(&broker), [true, false, true]);
    }
    broker.reload(&config(&lenient, ""));
    assert_eq!([(); 2].map(|()| pki.admits(&broker, "revoked")), [false, true]);
    pki.set(Mode::Honest);
    assert!(!pki.admits(&broker, "good"), "the new response has expired too");
}

/// The check outlasts the handshake's own timeout.
#[test]
fn a_silent_responder_counts_as_unreachable_after_ca_timeout() {
    let Some(pki) = Pki::new() else { return };
    let peer = "ocsp_peer { verify: true, ca_timeout: 2.5, allow_when_ca_unreachable: true }";
    let broker =
        Broker::new(&(pki.ca.block(&format!("verify: true, timeout: 2, {peer}")) + NO_CACHE));
    let _silence = pki.responder.mode.lock().unwrap();
    // On a busy machine, a handshake may time out before its check begins.
    while pki.requests() == 0 {
        assert_eq!(pki.admits(&broker, "good"), pki.requests() > 0);
    }
}

fn no_input_takes_effect_before_the_client_is_cleared(kind: Kind) {
    let Some(pki) = Pki::new() else { return };
    let broker = start(kind, &(pki.block("") + NO_CACHE));
    let connect = |name| broker.connect_tls(Listener::Client, &pki.ca.client(Some(name)));
    let mut subscriber = connect("plain").handshake("").unwrap();
    subscriber.subscribe("news");
    subscriber.flush();
    let silence = pki.responder.mode.lock().unwrap();
    // In TLS 1.3 a client can send as soon as its own part of the handshake is complete.
    let [mut revoked, mut good] = ["revoked", "good"].map(|name| {
        let mut client = connect(name);
        client.send(format!(
            "CONNECT {{\"verbose\":false}}\r\nPUB news {}\r\n{name}\r\n",
            name.len()
        ));
        client
    });
    // More than the server buffers for a client that has not logged in, and then the end.
    good.publish("news", vec![b'x'; 40_000]);
    good.socket().shutdown(std::net::Shutdown::Write).unwrap();
    eventually("both checks have begun", || pki.requests() == 2);
    subscriber.flush();
    assert!(subscriber.take_all().is_empty());
    drop(silence);
    assert_eq!(subscriber.message().text(), "good");
    assert_eq!(subscriber.message().payload.len(), 40_000);
    assert_eq!(revoked.read_until_closed(), CLOSED);
    subscriber.flush();
    assert!(subscriber.take_all().is_empty());
}

fn every_listener_checks_its_peers(kind: Kind) {
    let Some(pki) = Pki::new() else { return };
    let tls = pki.block("");
    let config = format!(
        "server_name: s\n{tls}{CACHE}https: \"127.0.0.1:-1\"\njetstream {{ store_dir: {{dir}} }}\n\
         websocket {{ listen: {{websocket}}\n{tls} }}\nmqtt {{ listen: {{mqtt}}\n{tls} }}\n\
         leafnodes {{ listen: {{leaf}}, compression: off\n{tls} }}"
    );
    let broker = Broker::with_config(kind, &config);
    let log = broker.log();
    let monitor = log.split_once("Starting https monitor on ").unwrap().1.lines().next().unwrap();
    for (name, is_admitted) in [("good", true), ("revoked", false)] {
        let tls = pki.ca.client(Some(name));
        let responds = |listener, request: &[u8]| {
            let mut stream = secure(broker.dial(listener), &tls);
            stream.write_all(request).and_then(|()| stream.read_exact(&mut [0])).is_ok()
        };
        let varz = http::fetch(secure(TcpStream::connect(monitor.trim()).unwrap(), &tls), "/varz");
        let found = [
            responds(Listener::WebSocket, websocket::request("GET", "").as_bytes()),
            responds(Listener::Mqtt, &mqtt::Options::new(name).packet()),
            broker.connect_tls(Listener::Leaf, &tls).leaf_handshake("").is_ok(),
            varz.is_some(),
        ];
        assert_eq!(found, [is_admitted; 4], "{name}");
        if let Some(varz) = varz {
            let varz: Value = serde_json::from_slice(&varz).unwrap();
            for block in ["websocket", "mqtt", "leaf"] {
                assert_eq!(varz[block]["tls_ocsp_peer_verify"], true, "{block}");
            }
        }
    }
}

fn a_leaf_node_checks_its_hub(kind: Kind) {
    let Some(pki) = Pki::new() else { return };
    for (scheme, first) in [("tls", false), ("tls", true), ("wss", false)] {
        let hub_config = |name: &str| {
            let [cert, key] = ["pem", "key"].map(|end| pki.ca.path(&format!("{name}.{end}")));
            let tls = format!("tls {{ cert_file: {cert:?}, key_file: {key:?}, timeout: 50");
            format!(
                "debug: true, trace: true\nwebsocket {{ listen: {{websocket}}\n{tls} }} }}\n\
                 leafnodes {{ listen: {{leaf}}\n{tls}, handshake_first: {first} }}\n\
                 authorization {{ user: edge, password: p, timeout: 50 }} }}"
            )
        };
        let hub = start(Kind::DEFAULT, &hub_config("revoked"));
        let listener = if scheme == "wss" { Listener::WebSocket } else { Listener::Leaf };
        let leaf = start(
            kind,
            &format!(
                "{NO_CACHE}leafnodes {{ reconnect: \"200ms\", remotes: [{{\n\
                 url: \"{scheme}://edge:p@{}\"\n\
                 tls {{ ca_file: {:?}, handshake_first: {first}, ocsp_peer: true }} }}] }}",
                hub.address(listener),
                pki.ca.path("ca.pem"),
            ),
        );
        leaf.await_log("with CA status [revoked]");
        leaf.await_log("server not OCSP valid");
        assert!(!hub.log().contains("CONNECT {"), "the hub got credentials: {}", hub.log());
        hub.reload(&hub_config("good"));
        await_interest(&mut leaf.client(), &mut hub.client());
        assert!(hub.log().contains("CONNECT {"));
    }
}

fn responders_are_reached_through_the_proxy_of_the_environment(kind: Kind) {
    let Some(pki) = Pki::new() else { return };
    pki.issue("remote", pki.params("remote", "http://ocsp.invalid/ca/"));
    let path = pki.ca.path("server.conf");
    std::fs::write(&path, pki.block("") + NO_CACHE).unwrap();
    let mut command = kind.command();
    command.args(["-a", "127.0.0.1", "-p", "-1", "-c"]).arg(path);
    command.env("HTTP_PROXY", &pki.address).env("NO_PROXY", "other.invalid");
    let mut broker = Broker::spawn(kind, &mut command);
    broker.await_ready().unwrap();
    let client = broker.connect_tls(Listener::Client, &pki.ca.client(Some("remote")));
    client.handshake("").unwrap();
    assert_eq!(pki.requests(), 1);
}
