//! Ringmesh accepts the certificates that nats-server accepts, and no others.
//!
//! OpenSSL issues a certificate for each case. Two servers present it to each other, and verify it.
//! Two nats-servers give the expected outcome, and Ringmesh then takes the place of each in turn. A
//! case runs on one kind of connection, or in a full run on all.

use std::fmt;
use std::path::Path;
use std::process::Command;

use ringmesh_test_support::layout::on_each;
use ringmesh_test_support::{Broker, Kind, Listener, has_program, is_full, poll, skipped};

#[test]
#[ignore = "slow"]
fn names_match_as_in_nats_server() {
    let cases = [
        ("a.headless", "DNS:*.headless"),
        ("a.headless.svc", "DNS:*.headless.svc"),
        ("a.headless.svc", "DNS:*.svc"),
        ("headless", "DNS:*.headless"),
        ("headless", "DNS:*"),
        ("headless", "DNS:headless"),
        ("a.headless", "DNS:*.*"),
        ("a.headless.svc", "DNS:a.*.svc"),
        ("a-0.headless.svc", "DNS:a-*.headless.svc"),
        ("A.Headless", "DNS:*.HEADLESS"),
        ("a_0.head_less", "DNS:*.head_less"),
        ("a.headless.", "DNS:*.headless"),
        ("a.headless", "DNS:a.headless."),
        ("a.headless", "DNS:-x.1,DNS:*,DNS:a.headless"),
        ("a.headless", "IP:127.0.0.1"),
        ("a.headless", "URI:nats://a.headless,email:a@a.headless"),
        ("a.headless", ""),
        ("127.0.0.1", "IP:127.0.0.2,IP:127.0.0.1"),
        ("127.0.0.1", "IP:127.0.0.2"),
        ("127.0.0.1", "DNS:127.0.0.1"),
        ("127.0.0.1", "DNS:*.0.0.1"),
    ];
    let trial = with_hosts(Path::new("/etc/hosts"), &Command::new("true")).output();
    if !trial.is_ok_and(|output| output.status.success()) {
        return skipped("host names in certificates: no mount namespaces");
    }
    compare(cases.map(|(host, names)| Certificate { host, names, ..Certificate::PLAIN }));
}

#[test]
#[ignore = "slow"]
fn keys_and_digests_are_accepted_as_in_nats_server() {
    let mut keys = vec![P256, P384, P521, ED25519, RSA];
    if is_full() {
        keys.extend(["RSA -pkeyopt rsa_keygen_bits:3072", "RSA -pkeyopt rsa_keygen_bits:4096"]);
    }
    let mut signers = vec![(ED25519, "")];
    for digest in ["-sha1", "-sha224", "-sha256", "-sha384", "-sha512"] {
        signers.extend([P256, P384, P521, RSA].map(|ca_key| (ca_key, digest)));
    }
    signers.extend([
        (RSA, "-sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest"),
        (RSA, "-sha512 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest"),
    ]);
    // A key and the signature of its CA are verified independently, so the keys take turns.
    let cases = signers.into_iter().zip(keys.into_iter().cycle());
    compare(cases.map(|((ca_key, digest), key)| Certificate {
        key,
        ca_key,
        digest,
        ..Certificate::PLAIN
    }));
}

const P256: &str = "EC -pkeyopt ec_paramgen_curve:P-256";
const P384: &str = "EC -pkeyopt ec_paramgen_curve:P-384";
const P521: &str = "EC -pkeyopt ec_paramgen_curve:P-521";
const ED25519: &str = "ED25519";
const RSA: &str = "RSA -pkeyopt rsa_keygen_bits:2048";

/// A certificate, and the host for which it is verified.
#[derive(Clone, Copy, Debug)]
struct Certificate {
    /// The algorithm of its key, as arguments of `openssl genpkey`.
    key: &'static str,
    /// The same for its CA.
    ca_key: &'static str,
    /// How the CA signs, as arguments of `openssl x509`.
    digest: &'static str,
    /// The alternative names. The common name is always the host.
    names: &'static str,
    host: &'static str,
}

impl Certificate {
    const PLAIN: Self = Self {
        key: P256,
        ca_key: P256,
        digest: "-sha256",
        names: "IP:127.0.0.1",
        host: "127.0.0.1",
    };

    /// Writes the files to `dir`, and returns the `tls` block for them, without its braces.
    fn issue(&self, dir: &Path) -> String {
        let Self { key, ca_key, digest, names, host } = *self;
        let mut extensions = "extendedKeyUsage=serverAuth,clientAuth\n".to_owned();
        if !names.is_empty() {
            extensions += &format!("subjectAltName={names}\n");
        }
        std::fs::write(dir.join("extensions"), extensions).unwrap();
        for line in [
            format!("genpkey -out ca.key -algorithm {ca_key}"),
            format!("genpkey -out own.key -algorithm {key}"),
            "req -x509 -key ca.key -subj /CN=authority -out ca.pem".to_owned(),
            format!("req -new -key own.key -subj /CN={host} -out own.csr"),
            format!(
                "x509 -req -in own.csr -CA ca.pem -CAkey ca.key -extfile extensions -out own.pem \
                 {digest}"
            ),
        ] {
            let mut openssl = Command::new("openssl");
            let output = openssl.args(line.split_whitespace()).current_dir(dir).output().unwrap();
            assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        }
        let [cert, key, ca] = ["own.pem", "own.key", "ca.pem"].map(|name| dir.join(name));
        format!("cert_file: {cert:?}, key_file: {key:?}, ca_file: {ca:?}, timeout: 30")
    }
}

#[derive(Clone, Copy, Debug)]
enum Connection {
    Route,
    Gateway,
    Leaf,
    LeafByWebSocket,
}

impl Connection {
    const ALL: [Self; 4] = [Self::Route, Self::Gateway, Self::Leaf, Self::LeafByWebSocket];

    /// The configuration of the server that listens, and the listener to dial.
    fn accepting(self, tls: &str) -> (String, Listener) {
        let listen = format!("listen: \"127.0.0.1:-1\", tls {{ {tls}, verify: true }}");
        match self {
            Self::Route => (format!("cluster {{ name: a, {listen} }}"), Listener::Route),
            Self::Gateway => (format!("gateway {{ name: a, {listen} }}"), Listener::Gateway),
            Self::Leaf => (format!("leafnodes {{ {listen} }}"), Listener::Leaf),
            Self::LeafByWebSocket => (
                format!("websocket {{ {listen} }}\nleafnodes {{ listen: \"127.0.0.1:-1\" }}"),
                Listener::WebSocket,
            ),
        }
    }

    /// The configuration of the server that dials `address`.
    fn dialling(self, tls: &str, address: &str) -> String {
        let listen = format!("listen: \"127.0.0.1:-1\", tls {{ {tls} }}");
        let remote = |scheme| {
            format!(
                "leafnodes {{ remotes: [{{ url: \"{scheme}://{address}\", tls {{ {tls} }} }}] }}"
            )
        };
        match self {
            Self::Route => {
                format!("cluster {{ name: a, {listen}, routes: [\"tls://{address}\"] }}")
            }
            Self::Gateway => format!(
                "gateway {{ name: b, {listen}
                 gateways: [{{ name: a, url: \"tls://{address}\" }}] }}"
            ),
            Self::Leaf => remote("tls"),
            Self::LeafByWebSocket => remote("wss"),
        }
    }

    /// Whether the server that dials has registered the connection.
    fn is_established(self, dialler: &Broker) -> bool {
        match self {
            Self::Route => dialler.monitor("/routez")["num_routes"].as_u64() > Some(0),
            Self::Gateway => {
                dialler.monitor("/gatewayz")["outbound_gateways"]["a"]["connection"].is_object()
            }
            Self::Leaf | Self::LeafByWebSocket => dialler.log().contains("JetStream using domains"),
        }
    }
}

#[derive(Debug)]
struct Case {
    certificate: Certificate,
    connection: Connection,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl Case {
    /// Whether a connection forms. If not, the error has the logs.
    fn connect(&self, dir: &Path, tls: &str, [dials, listens]: [Kind; 2]) -> Result<(), String> {
        let Self { certificate: Certificate { host, .. }, connection } = *self;
        let (config, listener) = connection.accepting(tls);
        let acceptor = Broker::try_with_args(listens, &config, &[])?;
        let address = acceptor.address(listener).replace("127.0.0.1", host);

        let [file, hosts] = ["dialler.conf", "hosts"].map(|name| dir.join(name));
        std::fs::write(&file, connection.dialling(tls, &address)).unwrap();
        let mut command = dials.command();
        command.args(["-a", "127.0.0.1", "-p", "-1", "-m", "-1", "-c"]).arg(file);
        if host != "127.0.0.1" {
            let relative = host.trim_end_matches('.');
            std::fs::write(&hosts, format!("127.0.0.1 {relative} {relative}.\n")).unwrap();
            command = with_hosts(&hosts, &command);
        }
        let mut dialler = Broker::spawn(dials, &mut command);
        dialler.await_ready()?;

        let outcome = poll(|| {
            // The logs are read first: once a gateway is established, the other server dials back
            // by address, which may fail.
            let logs = dialler.log() + &acceptor.log();
            if connection.is_established(&dialler) {
                return Some(Ok(()));
            }
            logs.contains("handshake error").then_some(Err(logs))
        });
        outcome.expect("the handshake neither succeeds nor fails")
    }
}

fn compare(certificates: impl IntoIterator<Item = Certificate>) {
    if !has_program("openssl") {
        return;
    }
    let mut cases = Vec::new();
    for (number, certificate) in certificates.into_iter().enumerate() {
        for (index, connection) in Connection::ALL.into_iter().enumerate() {
            if is_full() || index == number % Connection::ALL.len() {
                cases.push(Case { certificate, connection });
            }
        }
    }
    on_each(&cases, |case| {
        let dir = tempfile::tempdir().unwrap();
        let tls = case.certificate.issue(dir.path());
        let expected = case.connect(dir.path(), &tls, [Kind::NatsServer; 2]);
        for kinds in [[Kind::DEFAULT, Kind::NatsServer], [Kind::NatsServer, Kind::DEFAULT]] {
            let found = case.connect(dir.path(), &tls, kinds);
            let is_same = found.is_ok() == expected.is_ok();
            assert!(is_same, "{case}, {kinds:?}: expected {expected:?}, found {found:?}");
        }
    });
}

/// Wraps a command so that it sees `hosts` as `/etc/hosts`.
fn with_hosts(hosts: &Path, command: &Command) -> Command {
    let script = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
    let mut wrapped = Command::new("unshare");
    wrapped.args(["--map-root-user", "--mount", "sh", "-c", script]).arg(hosts);
    wrapped.arg(command.get_program()).args(command.get_args());
    wrapped
}
