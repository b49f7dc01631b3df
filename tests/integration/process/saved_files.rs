//! Files as people save them, and `-t` as the check of a start.

use std::fs;
use std::path::Path;

use data_encoding::BASE64;
use rcgen::SanType;
use ringmesh_test_support::jwt::Operator;
use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Broker, Kind, Listener, eventually};
use serde_json::json;

/// The bytes of a text as various editors and shells save it.
fn saved_forms(text: &str) -> [Vec<u8>; 5] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    [
        windows.clone().into_bytes(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        [b"# Werk M\xfcnchen\n\n", text.as_bytes()].concat(),
        text.trim_end().replace('\n', "\r").into(),
    ]
}

fn check(directory: &Path, config: &[u8]) -> (bool, String) {
    fs::write(directory.join("x.conf"), config).unwrap();
    let output = Kind::DEFAULT.run(&["-t", "-c", "x.conf"], directory);
    (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[track_caller]
fn assert_mutual_tls(ca: &Authority, client: &std::sync::Arc<rustls::ClientConfig>) -> Broker {
    let broker = Broker::new(&ca.block("verify: true, timeout: 50"));
    broker.connect_tls(Listener::Client, client).handshake("").unwrap();
    broker
}

#[test]
fn a_configuration_means_the_same_in_every_form() {
    let home = tempfile::tempdir().unwrap();
    let text = "server_name: münchen\nauthorization {\n  token: t\n}\n";
    let clean = check(home.path(), text.as_bytes());
    assert!(clean.0, "{}", clean.1);
    for form in saved_forms(text) {
        assert_eq!(check(home.path(), &form), clean, "the output has the digest");
    }
}

#[test]
fn certificates_and_keys_work_in_every_form() {
    let ca = Authority::new();
    ca.sign("client", vec![SanType::DnsName("client".try_into().unwrap())]);
    let client = ca.client(Some("client"));
    let files = ["server.pem", "server.key", "ca.pem"].map(|name| ca.path(name));
    let [certificate, key, root] = files.clone().map(|file| fs::read_to_string(file).unwrap());
    for form in 0..5 {
        for (file, text) in files.iter().zip([&certificate, &key, &root]) {
            fs::write(file, &saved_forms(text)[form]).unwrap();
        }
        assert_mutual_tls(&ca, &client);
    }
    for label in ["RSA PRIVATE KEY", "ECDSA PRIVATE KEY"] {
        fs::write(&files[1], key.replace("PRIVATE KEY", label)).unwrap();
        assert_mutual_tls(&ca, &client);
    }
    let begin = "-----BEGIN CERTIFICATE-----\n";
    let end = "-----END CERTIFICATE-----\n";
    let damaged = format!("{begin}!\n{end}{begin}{}\n{end}{begin}AAAA\n", BASE64.encode(b"text"));
    fs::write(&files[2], format!("{damaged}\u{feff}{root}")).unwrap();
    let log = assert_mutual_tls(&ca, &client).log();
    for line in [1, 4, 7] {
        assert!(log.contains(&format!("ca.pem:{line}: skipping a damaged CA")), "{log}");
    }
}

#[test]
fn operator_and_credentials_files_work_in_every_form_and_below_variables() {
    let home = tempfile::tempdir().unwrap();
    let armored = |label: &str, text: &str| {
        format!("-----BEGIN {label}-----\n{text}\n------END {label}------\n")
    };
    let operator = Operator::new();
    let (account, user) = (&operator.account, &operator.user);
    let config = operator.config(&[(account, operator.account_jwt(account, "A", &json!({})))]);
    let mut words = config.split(|c: char| c == '"' || c.is_whitespace());
    let operator_jwt = words.find(|word| word.starts_with("eyJ")).unwrap();
    let operator_file = home.path().join("operator.jwt");
    let config = config.replace(operator_jwt, operator_file.to_str().unwrap());
    let user_jwt = operator.user_jwt(account, &json!({}), &json!({}));
    let credentials =
        armored("NATS USER JWT", &user_jwt) + &armored("USER NKEY SEED", &user.seed().unwrap());
    let paths = ["~/a.creds", "$HOME/a.creds", "${HOME}/a.creds", "~/$UNSET/a.creds", "~/a.creds"];
    for (form, path) in paths.into_iter().enumerate() {
        let text = armored("NATS OPERATOR JWT", operator_jwt);
        fs::write(&operator_file, &saved_forms(&text)[form]).unwrap();
        fs::write(home.path().join("a.creds"), &saved_forms(&credentials)[form]).unwrap();
        let hub =
            Broker::new(&format!("{config}\nhttp: \"127.0.0.1:-1\"\nleaf {{ listen: {{leaf}} }}"));
        let url = format!("nats://{}", hub.address(Listener::Leaf));
        let site = format!("leaf {{ remotes: [{{ url: {url:?}, credentials: {path:?} }}] }}");
        fs::write(home.path().join("site.conf"), site).unwrap();
        let mut command = Kind::DEFAULT.command();
        command.args(["-a", "127.0.0.1", "-p", "-1", "-c", "site.conf"]);
        let _site =
            Broker::spawn(Kind::DEFAULT, command.current_dir(&home).env("HOME", home.path()));
        eventually(path, || hub.monitor("/leafz")["leafnodes"] == 1);
    }
}

#[test]
fn the_check_refuses_what_cannot_start() {
    let ca = Authority::new();
    for (config, cause) in [
        ("cluster { name: c, port: -1, compression: zstd }", "compression mode"),
        ("cluster { name: a, port: -1 }\ngateway { name: b, port: -1 }", "name conflicts"),
        ("max_payload: 100MB", "max_pending"),
        ("websocket { port: -1 }", "requires TLS"),
        ("authorization { token: \"\" }", "would need no login"),
        ("https_port: -1", "TLS cert and key required"),
        ("http_port: 1, https_port: 2", "both HTTP"),
        ("cluster { port: -1, tls { timeout: 1 } }", "needs cert_file"),
        ("http: \"127.0.0.1:7\", leaf { listen: \"127.0.0.1:7\" }", "both listen on port 7"),
        (&(ca.block("") + "ocsp { mode: always }"), "no available ocsp servers"),
    ] {
        let (is_valid, output) = check(&ca.path(""), config.as_bytes());
        assert!(!is_valid && output.contains(cause), "{config}: {output}");
        let log = Broker::try_with_args(Kind::DEFAULT, config, &[]).err().unwrap();
        assert!(log.contains(cause), "{config}: {log}");
    }
}

#[test]
fn ignored_keys_are_named_in_a_log_file_and_at_a_reload() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("log");
    let config = |key: &str| format!("listen: \"127.0.0.1:-1\", log_file: {path:?}, {key}: 1");
    fs::write(home.path().join("x.conf"), config("prof_port")).unwrap();
    let mut command = Kind::DEFAULT.command();
    let broker = Broker::spawn(Kind::DEFAULT, command.args(["-c", "x.conf"]).current_dir(&home));
    let await_log = |text: &str| {
        eventually(text, || fs::read_to_string(&path).is_ok_and(|log| log.contains(text)));
    };
    await_log("\"prof_port\" is ignored");
    await_log("Server is ready");
    fs::write(home.path().join("x.conf"), config("prof_block_rate")).unwrap();
    broker.signal("HUP");
    await_log("\"prof_block_rate\" is ignored");
}
