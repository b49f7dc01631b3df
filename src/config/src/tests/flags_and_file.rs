//! Flags and configuration keys must be equivalent; an ignored one could leave a server
//! unprotected.

use std::path::Path;

use super::*;

/// Flags and the equivalent configuration.
const PAIRS: &[(&str, &str)] = &[
    ("--addr h", "host: h"),
    ("--port 5", "port: 5"),
    ("--server_name n", "server_name: n"),
    ("--pid p", "pid_file: p"),
    ("--http_port 6", "http_port: 6"),
    ("--https_port 6 --tls --tlscert CERT --tlskey KEY", "https_port: 6, tls { PAIR }"),
    ("--client_advertise \"c:7\"", "client_advertise: \"c:7\""),
    ("--ports_file_dir d", "ports_file_dir: d"),
    ("--log l", "log_file: l"),
    ("--syslog", "syslog: on"),
    ("--remote_syslog tcp://h:5", "remote_syslog: \"tcp://h:5\""),
    ("--logtime=false", "logtime: off"),
    ("--logtime_utc", "logtime_utc: on"),
    ("--log_format json", "log_format: json"),
    ("--debug", "debug: on"),
    ("--trace", "trace: on"),
    ("-VV", "trace_verbose: on"),
    ("-DV", "debug: on, trace: on"),
    ("-DVV", "debug: on, trace_verbose: on"),
    ("--log_size_limit 8", "log_size_limit: 8"),
    ("--max_traced_msg_len 9", "max_traced_msg_len: 9"),
    ("--user u --pass p", "authorization { user: u, password: p }"),
    ("--auth t", "authorization { token: t }"),
    ("--shards 2", "shards: 2"),
    ("--busy_poll always", "busy_poll: always"),
    ("--shard_cpus 2-3", "shard_cpus: \"2,3\""),
    ("--shard_cpus 2-3", "shard_cpus: [2, 3]"),
    ("--unix_socket /run/a.sock", "unix_socket: \"/run/a.sock\""),
    ("--io epoll", "io: epoll"),
    ("--cluster_listen nats://h:5", "cluster { listen: \"h:5\" }"),
    (
        "--cluster_listen nats://u:p@h:5",
        "cluster { listen: \"h:5\", authorization { user: u, password: p } }",
    ),
    (
        "--cluster_listen nats://h:5 --routes nats://a:1",
        "cluster { listen: \"h:5\", routes: [\"nats://a:1\"] }",
    ),
    ("--cluster_name n", "cluster { name: n }"),
    (
        "--cluster_listen nats://h:5 --cluster_advertise c:7 --no_advertise --connect_retries 9",
        "cluster { listen: \"h:5\", advertise: \"c:7\", no_advertise: true, connect_retries: 9 }",
    ),
    ("--jetstream", "jetstream: on"),
    ("--jetstream --store_dir d", "jetstream { store_dir: d }"),
    ("--tlscert CERT --tlskey KEY", "tls { PAIR }"),
    ("--tlscert CERT --tlskey KEY --tlsverify=optional", "tls { PAIR, verify: Optional }"),
    ("--tls --tlscert CERT --tlskey KEY --tlsverify", "tls { PAIR, verify: true }"),
    (
        "--tlscert CERT --tlskey KEY --tlsverify --tlscacert CERT",
        "tls { PAIR, verify: true, ca_file: \"CERT\" }",
    ),
];

/// A directory with a file for certificates and keys.
fn home() -> tempfile::TempDir {
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join("pem"), certificate_and_key()).unwrap();
    home
}

/// Substitutes file paths for the placeholders.
fn named(text: &str, home: &Path) -> String {
    let pem = home.join("pem").display().to_string();
    let pair = format!("cert_file: \"{pem}\", key_file: \"{pem}\"");
    text.replace("PAIR", &pair).replace("CERT", &pem).replace("KEY", &pem)
}

fn started(flags: &str, file: Option<&str>, home: &Path) -> Options {
    let flags = named(flags, home);
    let path = home.join("x.conf").display().to_string();
    let mut args: Vec<_> = flags.split_whitespace().map(|word| word.trim_matches('"')).collect();
    if let Some(file) = file {
        std::fs::write(&path, named(file, home)).unwrap();
        args.extend(["-c", &path]);
    }
    match run(&args) {
        Invocation::Run(loaded) => loaded.options,
        other => panic!("{args:?}: {other:?}"),
    }
}

#[test]
fn every_flag_does_what_its_key_does() {
    let home = home();
    for (flags, file) in PAIRS {
        let by_flags = started(flags, None, home.path());
        let mut by_file = started("", Some(file), home.path());
        assert_ne!(by_flags, started("", None, home.path()), "{flags} does nothing");
        // Only a file can have such a block.
        by_file.authorization.present = false;
        assert_eq!(by_flags, by_file, "{flags}");
    }
    let command = <Flags as clap::Args>::augment_args(clap::Command::new("flags"));
    let is_paired = |name: &&str| PAIRS.iter().any(|(flags, _)| is_in(name, flags));
    let missing: Vec<_> = command
        .get_arguments()
        .filter(|arg| !arg.get_long_and_visible_aliases().unwrap().iter().any(is_paired))
        .map(|arg| arg.get_id().as_str())
        .collect();
    assert_eq!(missing, [""; 0], "flags that no pair has");
}

fn is_in(id: &str, flags: &str) -> bool {
    let names = flags.split_whitespace().filter(|word| word.starts_with('-'));
    names.map(|word| word.trim_start_matches('-')).any(|word| word.split('=').next() == Some(id))
}

/// A deliberate difference: in nats-server, TLS flags replace the whole block.
#[test]
fn tls_flags_preserve_other_tls_options() {
    let home = home();
    let pin = "a".repeat(64);
    let strict = format!(
        "tls {{ PAIR, ca_file: \"CERT\", verify: true, min_version: \"1.3\", pinned_certs: [{pin}], \
         timeout: 7, cipher_suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256] }}"
    );
    let file = started("", Some(&strict), home.path()).tls;
    assert!(file.as_ref().is_some_and(|tls| tls.cipher_suites.len() == 1));
    for flags in ["--tls", "--tlsverify", "--tlscert CERT --tlskey KEY", "--tlscacert CERT"] {
        assert_eq!(started(flags, Some(&strict), home.path()).tls, file, "{flags}");
    }
    let open = started("--tlsverify=false", Some(&strict), home.path()).tls.unwrap();
    assert!(!open.verify.is_required() && open.min_version == TlsVersion::Tls13);
    assert_eq!(started("--tls=false", Some(&strict), home.path()).tls, None);
}
