//! Tests of the whole module. The tables' texts come from nats-server 2.15.1 itself.

mod accounts;
mod as_typed;
mod callout;
mod cluster;
mod cluster_examples;
mod cluster_flags;
mod cluster_reload;
mod differences;
mod flags_and_file;
mod gateway;
mod imports;
mod leafnodes;
mod mappings;
mod monitoring;
mod mqtt;
mod never_open;
mod operator;
mod tables;
mod user_permissions;
mod websocket;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use proptest::prelude::*;
use ringmesh_base::encryption::{Algorithm, Encryption};
use ringmesh_transport::Mode;

use super::syntax::parser::{Inputs, parse_file};
use super::syntax::tree::{self, Map};
use super::*;
use tables::{FRAGMENTS, SYNTAX_ERRORS, VALUES, WRONG_VALUES};

/// Parses a text as the file `x.conf`, beside two files it may include.
fn parse(text: &[u8]) -> Result<Map, String> {
    let inputs = Inputs {
        read_file: &|path| match path {
            "x.conf" => Ok(text.to_vec()),
            "inc.conf" => Ok(b"debug: true\nport: x\n".to_vec()),
            "bad.conf" => Ok(b"a [".to_vec()),
            "loop.conf" => Ok(b"include loop.conf\n".to_vec()),
            "sub/dir/in.conf" => Ok(b"include ../up.conf\n".to_vec()),
            "sub/up.conf" => Ok(b"up: 1\n".to_vec()),
            _ => Err(format!("open {path}: no such file or directory")),
        },
        variable: &|name| match name {
            "EV" => Some("12".into()),
            "CYCLE" => Some("$CYCLE".into()),
            "TEXT" => Some("\"12\"".into()),
            "MAP" => Some("{ user: $EV }".into()),
            _ => None,
        },
    };
    parse_file("x.conf", &inputs)
}

fn reader(text: &str) -> keys::ConfigReader {
    keys::read(parse(text.as_bytes()).unwrap(), Settings::default())
}

/// The output of `-t` for a text, without the program's name.
fn diagnostics(text: &str) -> String {
    match parse(text.as_bytes()) {
        Err(error) => error,
        Ok(tree) => {
            let empty = tree.is_empty().then(|| "x.conf: config has no values or is empty".into());
            let file = File {
                reader: keys::read(tree.clone(), Settings::default()),
                digest: tree::digest(&tree),
                empty,
            };
            file.diagnostics().trim_end().to_owned()
        }
    }
}

fn options(text: &str) -> Result<Options, String> {
    let reader = reader(text);
    assert!(reader.errors.is_empty(), "{text:?}: {:?}", reader.errors);
    reader.settings.into_options(Environment::default())
}

/// A certificate and its key, as one file may hold them.
fn certificate_and_key() -> String {
    let made = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
    made.cert.pem() + &made.signing_key.serialize_pem()
}

#[test]
fn values_match_nats_server() {
    for (text, json) in VALUES.iter().copied() {
        assert_eq!(
            parse(text.as_bytes()).map(|tree| tree::json(&tree)).as_deref(),
            Ok(json),
            "{text:?}"
        );
    }
}

#[test]
fn syntax_errors_match_nats_server() {
    for (text, error) in SYNTAX_ERRORS.iter().copied() {
        assert_eq!(parse(text.as_bytes()).map(|_| ()), Err(error.into()), "{text:?}");
    }
}

#[test]
fn value_errors_match_nats_server() {
    for (text, expected) in WRONG_VALUES.iter().copied() {
        assert_eq!(diagnostics(text), expected, "{text:?}");
    }
}

#[test]
fn digest_matches_nats_server() {
    for (text, digest) in [
        (
            "max_payload: 2MB\nmax_pending: 1MB",
            "sha256:3f4865c822be14c90290f2fc379739492765ef0b7f2e1a5c0a7de7e1c7cab088",
        ),
        ("port: $EV", "sha256:7d88f9705dcf6844abe6c34f175f745d7bee677657298b5792f96803f2528dfc"),
        (
            "x: 5\nport: $x",
            "sha256:2c5e6fd6870f5614a30d9fa16f626cef8f85600f99dff43b391b62faa056536f",
        ),
    ] {
        assert_eq!(tree::digest(&parse(text.as_bytes()).unwrap()), digest, "{text:?}");
    }
}

#[test]
fn reports_all_warnings_then_all_errors() {
    let text = "port: x\nnosuch: 1\nping_interval: 5\nauthorization {\n  users: [{user: 5 }]\n}\n";
    assert_eq!(
        diagnostics(text).lines().collect::<Vec<_>>(),
        [
            "x.conf:3:1: invalid use of field \"ping_interval\": ping_interval should be converted \
             to a duration",
            "x.conf:1:0: expected a number, got a string",
            "x.conf:2:1: unknown field \"nosuch\"",
            "x.conf:5:12: expected a string, got a number: put the value in quotes",
        ]
    );
}

#[test]
fn referenced_variable_is_not_an_unknown_field() {
    assert_eq!(diagnostics("mine: 5\nport: $mine"), "");
    assert_eq!(options("mine: 5\nport: $mine").unwrap().port, 5);
    assert_eq!(diagnostics("authorization { mine: joe, user: $mine }"), "");
}

#[test]
fn the_environment_is_parsed_as_a_value_is() {
    assert_eq!(options("port: $EV").unwrap().port, 12);
    assert!(diagnostics("port: $TEXT").starts_with("x.conf:1:0: expected a number, got a string"));
    assert_eq!(tree::json(&parse(b"m: $MAP").unwrap()), "{\"m\":{\"user\":12}}");
    assert_eq!(
        diagnostics("port: $CYCLE"),
        "variable reference for 'CYCLE' on line 1 could not be parsed: variable reference for \
         'CYCLE' on line 1 could not be parsed: variable reference cycle for 'CYCLE'"
    );
}

#[test]
fn an_include_is_relative_to_the_file_that_names_it() {
    let tree = parse(b"include sub/dir/in.conf\n").unwrap();
    assert_eq!(tree::json(&tree), "{\"up\":1}");
}

#[test]
fn nesting_includes_and_variables_are_bounded() {
    let deep = [b"a: ".to_vec(), b"[".repeat(100_000)].concat();
    assert!(parse(&deep).unwrap_err().contains("levels of nesting"));
    let maps = b"a { ".repeat(100_000);
    assert!(parse(&maps).unwrap_err().contains("levels of nesting"));
    assert!(parse(b"include loop.conf\n").unwrap_err().contains("include each other"));
    let mut bomb = String::from("v0: [a, a]\n");
    for i in 1..64 {
        bomb.push_str(&format!("v{i}: [$v{0}, $v{0} ]\n", i - 1));
    }
    assert!(parse(bomb.as_bytes()).is_err());
    let mut tower = String::from("v0: [a ]\n");
    for i in 1..200 {
        tower.push_str(&format!("v{i}: [$v{} ]\n", i - 1));
    }
    assert!(parse(tower.as_bytes()).unwrap_err().contains("levels of nesting"));
}

#[test]
fn unsupported_keys_are_rejected() {
    for (text, start) in [
        ("port: 1\njetstream { tpm { pcr: 1 } }", "x.conf:2:13: \"tpm\" is not supported yet: "),
        ("system_account: \"$G\"", "x.conf:1:0: system_account \"$G\" is not supported yet: "),
    ] {
        assert!(diagnostics(text).starts_with(start), "{text:?}: {}", diagnostics(text));
    }
    assert_eq!(diagnostics("jetstream: disabled\nsyslog: off\nprof_port: 0\n"), "");
}

#[test]
fn the_failure_timeout_is_a_duration_within_bounds() {
    let text = |value: &str| format!("jetstream {{ failure_timeout: {value} }}");
    let timeout = options(&text("\"2.5s\"")).unwrap().jetstream.unwrap().failure_timeout;
    assert_eq!(timeout, Duration::from_millis(2500));
    for value in ["\"299ms\"", "\"61s\"", "\"-1s\"", "\"soon\"", "700"] {
        let error = diagnostics(&text(value));
        assert!(error.starts_with("x.conf:1:12: failure_timeout must be"), "{value}: {error}");
    }
}

#[test]
fn direct_gets_are_confirmed_or_local() {
    use ringmesh_base::jetstream::DirectGets;
    let text = |value: &str| format!("jetstream {{ direct_gets: {value} }}");
    for (value, expected) in [("Local", DirectGets::Local), ("confirmed", DirectGets::Confirmed)] {
        assert_eq!(options(&text(value)).unwrap().jetstream.unwrap().direct_gets, expected);
    }
    let error = diagnostics(&text("near"));
    assert!(error.starts_with("x.conf:1:12: expected 'confirmed' or 'local'"), "{error}");
}

#[test]
fn the_sync_interval_is_a_duration_or_always() {
    let text = |value: &str| format!("jetstream {{ sync_interval: {value} }}");
    let interval = |value: &str| options(&text(value)).unwrap().sync_interval();
    assert_eq!(interval("\"2m\""), Some(Duration::from_secs(120)));
    for value in ["Always", "\"0s\"", "\"-1s\""] {
        assert_eq!(interval(value), None, "{value}");
    }
    assert!(diagnostics(&text("never")).contains("error parsing sync_interval"));
}

#[test]
fn a_jetstream_size_in_quotes_has_a_binary_unit() {
    let block = |size: &str| {
        let keys = ["max_mem", "max_file", "max_buffered_size", "max_outstanding_catchup"];
        format!("jetstream {{ {} }}", keys.map(|key| format!("{key}: {size:?}")).join(", "))
    };
    for (size, bytes) in [("3K", 3 << 10), ("48M", 48 << 20), ("1G", 1 << 30), ("2T", 2 << 40)] {
        let config = options(&block(size)).unwrap().jetstream.unwrap();
        assert_eq!((config.max_memory, config.max_storage), (bytes, Some(bytes)), "{size}");
        let buffers = [config.inbox_limits.bytes, config.max_outstanding_catchup];
        assert_eq!(buffers.map(|size| size as u64), [bytes; 2], "{size}");
    }
    for size in ["1024", "1g", "1GB", "1.5G", "G", "1é", "9000000T"] {
        assert!(diagnostics(&block(size)).contains("invalid size"), "{size}");
    }
}

#[test]
fn jetstream_is_on_or_off_and_has_limits() {
    let jetstream = |text: &str| options(text).unwrap().jetstream;
    for off in ["", "jetstream: disabled", "jetstream { enabled: false }", "store_dir: /a"] {
        assert_eq!(jetstream(off), None, "{off:?}");
    }
    for on in ["jetstream: true", "jetstream {}", "jetstream: enabled"] {
        assert!(jetstream(on).is_some(), "{on:?}");
    }
    let text = "jetstream { store_dir: /a, max_mem: 1M, max_file: 2G, domain: hub, sync: always, \
                limits { max_ack_pending: 5, max_request_batch: 6 }, key: a, prev_ek: b, cipher: AES }";
    let expected = JetStreamConfig {
        inbox_limits: ringmesh_base::jetstream::InboxLimits::default(),
        store_dir: "/a/jetstream".into(),
        max_memory: 1_000_000,
        max_footprint: 768 << 20,
        memory_budget: 256 << 20,
        defers_to_nats_server: false,
        max_storage: Some(2_000_000_000),
        domain: "hub".into(),
        will_extend: None,
        ignores_unknown_fields: false,
        max_ack_pending: 5,
        max_request_batch: 6,
        stream_limits: ringmesh_base::jetstream::StreamLimits::default(),
        max_ha_assets: 0,
        max_outstanding_catchup: 64 << 20,
        failure_timeout: Duration::from_millis(700),
        sync_interval: None,
        direct_gets: ringmesh_base::jetstream::DirectGets::Confirmed,
        unique_tag: String::new(),
        encryption: Some(Encryption {
            algorithm: Algorithm::Aes256Gcm,
            key: "a".into(),
            previous: Some("b".into()),
        }),
    };
    assert_eq!(jetstream(text), Some(expected));
    let reserved = diagnostics("jetstream { domain: ACK }");
    assert!(reserved.contains("\"ACK\": it is reserved"), "{reserved}");
    let wrong = diagnostics("jetstream { domain: a.b }");
    assert!(wrong.contains("invalid domain name \"a.b\""), "{wrong}");
    assert_eq!(
        diagnostics("jetstream { key: a, cipher: x }"),
        "x.conf:1:20: Unknown cipher type: \"x\""
    );
    let clustered = "cluster { name: c, listen: -1 }\njetstream";
    for kind in [": true", " { domain: hub }"] {
        assert!(options(&format!("{clustered}{kind}")).is_ok(), "{kind}");
    }
    assert!(diagnostics("jetstream: 5").contains("expected map, bool or string"));
}

#[track_caller]
fn check<T: PartialEq + Debug>(text: &str, option: impl Fn(&Options) -> T, expected: T) {
    assert_ne!(option(&Options::default()), expected, "{text:?} is the default");
    assert_eq!(option(&options(text).unwrap()), expected, "{text:?}");
}

#[test]
fn parses_network_options() {
    check("listen: \"h:5\"", |o| (o.host.clone(), o.port), ("h".into(), 5));
    check("listen: 5", |o| o.port, 5);
    check("listen: 127.0.0.1:-1", |o| (o.host.clone(), o.port), ("127.0.0.1".into(), 0));
    check("host: h", |o| o.host.clone(), "h".into());
    check("net: h", |o| o.http_host.clone(), "h".into());
    check("port: 5", |o| o.port, 5);
    check("http: \"h:5\"", |o| (o.http_host.clone(), o.http_port), ("h".into(), Some(5)));
    check("http_port: 5", |o| o.http_port, Some(5));
    check("monitor_port: -1", |o| o.http_port, Some(0));
    check("http_base_path: \"a//b/\"", |o| o.http_base_path.clone(), "/a/b".into());
    let advertise = Advertise { text: "h:5".into(), host: "h".into(), port: Some(5) };
    check("client_advertise: \"h:5\"", |o| o.client_advertise.clone(), Some(advertise));
    let advertise = Advertise { text: "h".into(), host: "h".into(), port: None };
    check("client_advertise: h", |o| o.client_advertise.clone(), Some(advertise));
}

#[test]
fn reports_client_tls_errors() {
    for (inside, output) in [
        ("first: maybe", "x.conf:1:6: field \"first\"'s value \"maybe\" is invalid"),
        ("first: 5", "x.conf:1:6: field \"first\" should be a boolean or a string, got a number"),
        (
            "cipher_suites: []",
            "x.conf:1:6: error parsing tls config, 'cipher_suites' cannot be empty",
        ),
        ("cipher_suites: [x]", "x.conf:1:22: unrecognized cipher x"),
        ("curve_preferences: [x]", "x.conf:1:26: unrecognized curve preference x"),
        (
            "verify_cert_and_check_known_urls: true",
            "x.conf:1:6: verify_cert_and_check_known_urls not supported in this context",
        ),
    ] {
        assert_eq!(diagnostics(&format!("tls {{ {inside} }}")).trim_end(), output, "{inside}");
    }
    let insecure = diagnostics("tls { cipher_suites: [TLS_RSA_WITH_RC4_128_SHA] }");
    assert!(insecure.contains("without 'allow_insecure_cipher_suites' option set"), "{insecure}");
    let none =
        "tls { allow_insecure_cipher_suites: on, cipher_suites: [TLS_RSA_WITH_RC4_128_SHA] }";
    assert!(diagnostics(none).contains("lists no supported algorithm"));
}

#[test]
fn parses_log_options() {
    check("debug: on", |o| o.debug, true);
    check("trace: on", |o| o.trace, true);
    check("trace_verbose: on", |o| (o.trace, o.trace_verbose), (true, true));
    check("trace_headers: on", |o| (o.trace, o.trace_headers), (true, true));
    check("logtime: off", |o| o.logtime, false);
    check("logtime_utc: on", |o| o.logtime_utc, true);
    for key in ["log_file", "logfile"] {
        check(&format!("{key}: f"), |o| o.log_file.clone(), Some("f".into()));
    }
    for key in ["log_size_limit", "logfile_size_limit"] {
        check(&format!("{key}: 1k"), |o| o.log_size_limit, Some(1000));
    }
    for key in ["log_max_num", "logfile_max_num"] {
        check(&format!("{key}: 3"), |o| o.log_max_num, Some(3));
    }
    check("max_traced_msg_len: 5", |o| o.max_traced_msg_len, Some(5));
    for key in ["pid_file", "pidfile"] {
        check(&format!("{key}: f"), |o| o.pid_file.clone(), Some("f".into()));
    }
    check("ports_file_dir: d", |o| o.ports_file_dir.clone(), Some("d".into()));
    check("connect_error_reports: 5", |o| o.connect_error_reports, 5);
    check("reconnect_error_reports: 5", |o| o.reconnect_error_reports, 5);
}

#[test]
fn parses_limits() {
    for key in ["max_connections", "max_conn"] {
        check(&format!("{key}: 5"), |o| o.max_connections, 5);
        check(&format!("{key}: 0"), |o| o.max_connections, 0);
        check(&format!("{key}: -5"), |o| o.max_connections, 0);
    }
    for key in ["max_subscriptions", "max_subs"] {
        check(&format!("{key}: 5"), |o| o.max_subscriptions, Some(5));
    }
    for key in ["max_sub_tokens", "max_subscription_tokens"] {
        check(&format!("{key}: 5"), |o| o.max_sub_tokens, Some(5));
    }
    check("max_control_line: 2kb", |o| o.max_control_line, 2048);
    check("MAX_PAYLOAD: 2MB", |o| o.max_payload, 2 << 20);
    check("max_pending: 2MB", |o| o.max_pending, 2 << 20);
    check("max_pending: 64MB", |o| o.is_max_pending_set, true);
    check("max_pending_total: 2GB", |o| o.max_pending_total, 2 << 30);
    check("max_pending_total: 2GB", |o| o.pending_total_yields, false);
    check("max_closed_clients: 5", |o| o.max_closed_clients, 5);
    check("ping_max: 5", |o| o.ping_max, 5);
    check("shards: 3", |o| o.shards, Shards::Count(3));
    check("no_header_support: on", |o| o.no_header_support, true);
    for key in ["disable_sublist_cache", "no_sublist_cache"] {
        check(&format!("{key}: on"), |o| o.disable_sublist_cache, true);
    }
}

#[test]
fn parses_durations() {
    let seconds = Duration::from_secs;
    check("ping_interval: 30s", |o| o.ping_interval, seconds(30));
    check("ping_interval: 30", |o| o.ping_interval, seconds(30));
    check("write_deadline: \"2s\"", |o| o.write_deadline, seconds(2));
    check("write_timeout: close", |o| o.write_timeout, WriteTimeout::Close);
    check("write_timeout: retry", |o| o.write_timeout, WriteTimeout::Retry);
    check("lame_duck_duration: \"30s\"", |o| o.lame_duck_duration, seconds(30));
    check("lame_duck_grace_period: \"5s\"", |o| o.lame_duck_grace_period, seconds(5));
    check("no_fast_producer_stall: on", |o| o.no_fast_producer_stall, true);
    check("busy_poll: always", |o| o.busy_poll, BusyPoll::Always);
    let spin = BusyPoll::For(Duration::from_micros(100));
    check("busy_poll: \"100us\"", |o| o.busy_poll, spin);
    check("io: epoll", |o| o.io, Io::Epoll);
    check("io: uring", |o| o.io, Io::Uring);
}

#[test]
fn the_server_polls_only_when_told_to_or_on_dedicated_cores() {
    for (text, expected) in [
        ("", BusyPoll::Off),
        ("shard_cpus: 1", BusyPoll::Always),
        ("shard_cpus: 1, busy_poll: off", BusyPoll::Off),
        ("shard_cpus: 1, busy_poll: \"1ms\"", BusyPoll::For(Duration::from_millis(1))),
    ] {
        assert_eq!(options(text).map(|options| options.busy_poll), Ok(expected), "{text}");
    }
    assert!(diagnostics("busy_poll: auto").contains("must be 'off', 'always' or a duration"));
}

#[test]
fn parses_identity_options() {
    check("server_name: n", |o| o.server_name.clone(), Some("n".into()));
    check("server_tags: \" A\"", |o| o.server_tags.clone(), vec!["a".into()]);
    let tags = vec!["a".into(), "b".into()];
    check("server_tags: [a, B, A]", |o| o.server_tags.clone(), tags);
    let metadata = BTreeMap::from([("k".into(), "v".into())]);
    check("server_metadata { k: v }", |o| o.server_metadata.clone(), metadata);
    let text = |text: &str| Some(text.to_owned());
    let single = |o: &Options| (o.authorization.user.clone(), o.authorization.password.clone());
    check("authorization { user: u, password: $2a$11$p }", single, (text("u"), text("$2a$11$p")));
    check("authorization { username: u, pass: p }", single, (text("u"), text("p")));
    check("authorization { token: t }", |o| o.authorization.token.clone(), text("t"));
    let timeout = |o: &Options| o.authorization.timeout;
    check("authorization { timeout: 0.5 }", timeout, Duration::from_millis(500));
    check("authorization { timeout: 3 }", timeout, Duration::from_secs(3));
    check("authorization { timeout: \"4s\" }", timeout, Duration::from_secs(4));
    let users = vec![
        User { user: "a".into(), password: "b".into(), ..User::default() },
        User { user: "c".into(), ..User::default() },
    ];
    let list = "authorization { users: [{user: a, password: b}, {user: c}] }\nno_auth_user: c";
    check(list, |o| o.authorization.users.clone(), users);
    check(list, |o| o.no_auth_user.clone(), text("c"));
    check(list, |o| o.authorization.required(), true);
}

#[test]
fn empty_configuration_yields_defaults() {
    assert_eq!(options("x: 1\nport: $x\n").map(|o| o.port), Ok(1));
    assert_eq!(options("port: 0\nmax_payload: 0\nmax_pending: 0\n"), Ok(Options::default()));
}

#[test]
fn options_that_contradict_each_other_are_refused_at_start() {
    for (text, error) in [
        (
            "max_payload: 2MB\nmax_pending: 1MB",
            "max_payload (2097152) cannot be higher than max_pending (1048576)",
        ),
        (
            "stall_for_slow_consumers: true\nno_fast_producer_stall: true",
            "stall_for_slow_consumers contradicts no_fast_producer_stall: remove one",
        ),
        ("max_pending: -5", "max_payload (1048576) cannot be higher than max_pending (-5)"),
        (
            "lame_duck_duration: 30s\nlame_duck_grace_period: 30s",
            "lame duck grace period (30s) should be strictly lower than lame duck duration (30s)",
        ),
        ("no_auth_user: a", "no_auth_user: \"a\" present, but users/nkeys are not defined"),
        (
            "no_auth_user: a\nauthorization { users: [{user: b}] }",
            "no_auth_user: \"a\" not present as user or nkey in authorization block or account \
             configuration",
        ),
        ("port: 70000", "invalid port 70000: use 1 to 65535, or -1 for any free one"),
        (
            "client_advertise: \"a:b:c\"",
            "invalid ClientAdvertise value of a:b:c, err=address a:b:c: too many colons in address",
        ),
        ("max_payload: -1", "max_payload can not be negative"),
    ] {
        assert_eq!(options(text).map(|_| ()), Err(error.into()), "{text:?}");
    }
}

/// Runs a command line as `nats-server`.
fn run(args: &[&str]) -> Invocation {
    command_line(std::iter::once(&"/usr/bin/nats-server").chain(args).map(OsString::from))
}

/// Standard error and the exit code; `+ usage` where the usage is printed.
fn ended(args: &[&str]) -> (String, u8) {
    let Invocation::Exit { stdout, stderr, code } = run(args) else {
        panic!("{args:?} did not end: {:?}", run(args))
    };
    let usage = if stdout.contains("Usage: nats-server") { "+ usage" } else { stdout.trim_end() };
    (format!("{}{usage}", stderr.replace('\n', "|")), code)
}

#[test]
fn a_mistyped_flag_fails_with_one_line_in_the_words_of_go() {
    for (args, text) in [
        (&["-nosuch"][..], "flag provided but not defined: -nosuch"),
        (&["-p", "abc"], "invalid value \"abc\" for flag -p: parse error"),
        (&["-p=08"], "invalid value \"08\" for flag -p: parse error"),
        (
            &["--port", "99999999999999999999"],
            "invalid value \"99999999999999999999\" for flag -port: value out of range",
        ),
        (&["-signal"], "flag needs an argument: -signal"),
        (&["-D=maybe"], "invalid boolean value \"maybe\" for -D: parse error"),
        (&["---x"], "bad flag syntax: ---x"),
        (&["-=5"], "bad flag syntax: -=5"),
        (&["-Dt"], "flag provided but not defined: -Dt"),
        (&["-p=x", "-p=1"], "invalid value \"x\" for flag -p: parse error"),
        (&["-t="], "invalid boolean value \"\" for -t: parse error"),
        (&["--connect_retries", "x"], "invalid value \"x\" for flag -connect_retries: parse error"),
        (&["--no_advertise=x"], "invalid boolean value \"x\" for -no_advertise: parse error"),
        (
            &["--completions", "csh"],
            "invalid value \"csh\" for flag -completions: use bash, elvish, fish, powershell, zsh",
        ),
        (
            &["--shards", "65"],
            "invalid value \"65\" for flag -shards: shards must be 'auto' or a number from 1 to 64",
        ),
    ] {
        let line = format!("nats-server: {text} (see nats-server --help)|");
        assert_eq!(ended(args), (line, 1), "{args:?}");
    }
}

#[test]
fn commands_that_exit_match_go() {
    for (args, text, code) in [
        (&["-h"][..], "+ usage", 0),
        (&["help"], "+ usage", 0),
        (&["-v"], "nats-server: v2.15.4", 0),
        // Not Go's: a container's command may begin with the program's name.
        (&["nats-server", "-v"], "nats-server: v2.15.4", 0),
        (&["-p", "0x1F", "--version=true", "bogus"], "nats-server: v2.15.4", 0),
        (&["VERSION"], "nats-server: v2.15.4", 0),
        (&["bogus", "-v"], "nats-server: unrecognized command: \"bogus\"|", 1),
        (&["--", "bogus"], "nats-server: unrecognized command: \"bogus\"|", 1),
        (
            &["-t"],
            "nats-server: must specify [-c, --config] option to check configuration file syntax|",
            1,
        ),
        (&["-c", "/nofile"], "nats-server: open /nofile: no such file or directory|", 1),
        (&["-t", "-c", "/"], "nats-server: read /: is a directory|", 1),
        (&["-n", "a b"], "nats-server: server name cannot contain spaces|", 1),
        (&["--signal", "foo=1"], "nats-server: unknown signal \"foo\"|", 1),
        (&["--signal", "reload=abc"], "nats-server: invalid pid: abc|", 1),
        (&["-sl=ldm=1=2=3"], "nats-server: invalid signal parameters: [2 3]|", 1),
    ] {
        assert_eq!(ended(args), (text.into(), code), "{args:?}");
    }
}

#[test]
fn every_flag_form_means_the_same() {
    let port = |args: &[&str]| match run(args) {
        Invocation::Run(loaded) => loaded.options.port,
        other => panic!("{args:?}: {other:?}"),
    };
    for args in [&["-p", "5"][..], &["--p", "5"], &["-p=5"], &["--port=5"], &["-p=7", "-port", "5"]]
    {
        assert_eq!(port(args), 5, "{args:?}");
    }
    assert_eq!(port(&["-p", "-1"]), 0);
    assert_eq!(port(&["-js=false", "--cluster", "", "-s=0", "-p=5"]), 5);
}

#[test]
fn parses_signal_requests() {
    let pid_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(pid_file.path(), "77\n").unwrap();
    let from_file = format!("term={}", pid_file.path().display());
    for (text, signal, target) in [
        ("reload", ServerSignal::Reload, SignalTarget::Only),
        ("reload=", ServerSignal::Reload, SignalTarget::Only),
        ("ldm=12", ServerSignal::LameDuck, SignalTarget::Process(12)),
        ("stop=12*", ServerSignal::Stop, SignalTarget::Prefix("12".into())),
        ("quit=*", ServerSignal::Quit, SignalTarget::Prefix(String::new())),
        (&from_file, ServerSignal::Term, SignalTarget::Process(77)),
    ] {
        match run(&["-sl", text]) {
            Invocation::Signal(request) => assert_eq!(request, SignalRequest { signal, target }),
            other => panic!("{text}: {other:?}"),
        }
    }
    assert_eq!(ended(&["-sl", "quit=-5"]), ("nats-server: invalid pid: -5|".into(), 1));
}

#[test]
fn program_name_follows_argv0() {
    let run = |name: &str| command_line([name, "-v"].into_iter().map(OsString::from));
    let Invocation::Exit { stdout, .. } = run("nats-server") else { panic!("it must exit") };
    assert_eq!(stdout, "nats-server: v2.15.4\n");
    assert!(matches!(run("./ringmesh"), Invocation::Version));
}

#[test]
fn config_check_treats_warnings_as_errors() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().display().to_string();
    std::fs::write(&path, "max_payload: 2MB\nmax_pending: 1MB").unwrap();
    assert_eq!(ended(&["-t", "-c", &path]), ended(&["-c", &path]));
    std::fs::write(&path, "").unwrap();
    let empty = format!("nats-server: {path}: config has no values or is empty||");
    assert_eq!(ended(&["-t", "-c", &path]), (empty, 1));
    match run(&["-c", &path]) {
        Invocation::Run(loaded) => assert_eq!(loaded.warnings.len(), 1),
        other => panic!("{other:?}"),
    }
}

/// The log lines of a reload from one text to another, or its error.
fn reloaded(args: &[&str], old: &str, new: &str) -> Result<Vec<String>, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().display().to_string();
    std::fs::write(&path, old).unwrap();
    let Invocation::Run(loaded) = run(&[args, &["-c", &path]].concat()) else {
        panic!("{old:?} does not run")
    };
    std::fs::write(&path, new).unwrap();
    let reloaded = reload(&loaded).map_err(|error| error.replace(&path, "x.conf"))?;
    let lines = reloaded.lines.into_iter();
    // Every reload logs these two.
    let always = ["Reloaded: authorization users", "Reloaded: accounts"];
    Ok(lines.filter(|line| !always.contains(&line.as_str())).collect())
}

#[test]
fn reload_log_matches_nats_server() {
    for (new, line) in [
        ("debug: true", "Reloaded: debug = true"),
        ("trace: true", "Reloaded: trace = true"),
        ("logtime: false", "Reloaded: logtime = false"),
        ("logtime_utc: true", "Reloaded: logtime_utc = true"),
        ("log_file: f", "Reloaded: log_file = f"),
        ("syslog: true", "Reloaded: syslog = true"),
        ("remote_syslog: \"udp://h:514\"", "Reloaded: remote_syslog = udp://h:514"),
        ("ocsp { mode: must }", "Reloaded: OCSP"),
        ("max_connections: 0", "Reloaded: max_connections = -1"),
        ("max_connections: 5", "Reloaded: max_connections = 5"),
        ("authorization { user: a }", "Reloaded: authorization username"),
        ("authorization { token: a }", "Reloaded: authorization token"),
        ("authorization { timeout: 1.5 }", "Reloaded: authorization timeout = 1.5"),
        ("authorization { timeout: 5 }", "Reloaded: authorization timeout = 5"),
        ("max_control_line: 5000", "Reloaded: max_control_line = 5000"),
        ("max_payload: 5000", "Reloaded: max_payload = 5000"),
        ("ping_interval: 30s", "Reloaded: ping_interval = 30s"),
        ("ping_max: 5", "Reloaded: ping_max = 5"),
        ("write_deadline: 90s", "Reloaded: write_deadline = 1m30s"),
        ("queue_balance: random", "Reloaded: queue_balance = random"),
        ("no_fast_producer_stall: true", "Reloaded: fast producers will not be stalled"),
        ("stall_for_slow_consumers: false", "Reloaded: stall_for_slow_consumers = false"),
        ("client_advertise: \"a:1\"", "Reload: client_advertise = a:1"),
        ("pid_file: f", "Reloaded: pid_file = f"),
        ("ports_file_dir: f", "Reloaded: ports_file_dir = f"),
        ("max_traced_msg_len: 5", "Reloaded: max_traced_msg_len = 5"),
        ("connect_error_reports: 5", "Reloaded: connect_error_reports = 5"),
        ("reconnect_error_reports: 5", "Reloaded: reconnect_error_reports = 5"),
        ("server_tags: a", "Reloaded: tags"),
        ("server_metadata {a: b}", "Reloaded: metadata"),
    ] {
        let new = format!("{new}\nport: 5");
        assert_eq!(reloaded(&[], "port: 5", &new), Ok(vec![line.into()]), "{new:?}");
    }
    let verbose = ["Reloaded: trace = true", "Reloaded: trace_verbose = true"];
    assert_eq!(reloaded(&[], "port: 5", "port: 5\ntrace_verbose: on").unwrap(), verbose);
    assert_eq!(reloaded(&[], "pid_file: f", "port: 0"), Ok(Vec::new()));
    assert_eq!(reloaded(&[], "debug: on", "port: 0").unwrap(), ["Reloaded: debug = false"]);
}

#[test]
fn one_change_that_needs_a_restart_refuses_the_whole_reload() {
    for (new, change) in [
        ("server_name: foo", "ServerName: old=, new=foo"),
        ("host: h", "Host: old=0.0.0.0, new=h"),
        ("port: 5", "Port: old=4222, new=5"),
        ("disable_sublist_cache: true", "NoSublistCache: old=false, new=true"),
        ("no_header_support: true", "NoHeaderSupport: old=false, new=true"),
        ("max_subscriptions: 10", "MaxSubs: old=0, new=10"),
        ("max_sub_tokens: 5", "MaxSubTokens: old=0, new=5"),
        ("http_port: -1", "HTTPPort: old=0, new=-1"),
        ("max_pending: 5MB", "MaxPending: old=67108864, new=5242880"),
        ("log_size_limit: 5", "LogSizeLimit: old=0, new=5"),
        ("log_max_num: 5", "LogMaxFiles: old=0, new=5"),
        ("write_timeout: retry", "WriteTimeout: old=, new=retry"),
        ("max_closed_clients: 5", "MaxClosedClients: old=10000, new=5"),
        ("lame_duck_duration: 60s", "LameDuckDuration: old=2m0s, new=1m0s"),
        ("lame_duck_grace_period: 5s", "LameDuckGracePeriod: old=10s, new=5s"),
        ("no_auth_user: a\nauthorization { users: [{user: a}] }", "NoAuthUser: old=, new=a"),
        ("shards: 2", "Shards: old=auto, new=2"),
        ("busy_poll: 100us", "BusyPoll: old=off, new=100µs"),
        ("io: epoll", "IO: old=auto, new=epoll"),
    ] {
        let new = format!("{new}\ndebug: on");
        let error = format!("config reload not supported for {change}");
        assert_eq!(reloaded(&[], "debug: off", &new), Err(error), "{new:?}");
    }
    let member = "server_name: a, cluster { name: C, port: 6222, routes: [\"nats://b:6222\"] }";
    assert_eq!(
        reloaded(&[], member, &format!("{member}\njetstream {{ key: secret }}")),
        Err("config reload not supported for JetStream: old=false, new=true".into())
    );
    assert_eq!(reloaded(&[], "port: 0", "x: 1"), Err("x.conf:1:0: unknown field \"x\"".into()));
    assert_eq!(
        reload(&Loaded::with_options(Options::default())).map(|_| ()),
        Err("can only reload config when a file is provided using -c or --config".into())
    );
}

#[test]
fn no_auth_user_is_removable_only_with_its_user() {
    let users = "authorization { users: [{user: a}] }";
    let both = format!("no_auth_user: a\n{users}");
    assert_eq!(reloaded(&[], &both, "debug: off"), Ok(Vec::new()));
    assert_eq!(
        reloaded(&[], &both, users),
        Err("config reload not supported for NoAuthUser: old=a, new=".into())
    );
}

#[test]
fn a_reload_without_users_warns_of_a_listener_that_needs_no_certificate() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().display().to_string();
    let pem = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(pem.path(), certificate_and_key()).unwrap();
    let pem_path = pem.path().display();
    let listeners = format!(
        "tls {{ cert_file: '{pem_path}', key_file: '{pem_path}', verify: true }}\n\
         websocket {{ port: 8080, no_tls: true }}"
    );
    let write = |users: &str| {
        std::fs::write(&path, format!("authorization {{ {users} }}\n{listeners}")).unwrap();
    };
    write("users: [{ user: ann, password: p }]");
    let loaded = cluster::load_as_nats_server(&path);
    write("");
    let warnings = reload(&loaded).unwrap().loaded.warnings;
    assert!(warnings.iter().any(|text| text.contains("will admit everybody")), "{warnings:?}");
}

#[test]
fn flags_win_over_the_file_at_every_reload() {
    let args = &["-D=false", "-n", "n", "-p", "5"];
    assert_eq!(reloaded(args, "debug: off", "debug: on\nport: 9\nserver_name: n"), Ok(Vec::new()));
    assert_eq!(
        reloaded(args, "debug: off", "server_name: m"),
        Err("config reload not supported for ServerName: old=n, new=m".into()),
        "a reload compares the file's server name, as in nats-server"
    );
    assert_eq!(reloaded(args, "server_name: m", "debug: on"), Ok(Vec::new()));
    assert_eq!(reloaded(&["-p", "-1"], "debug: off", "port: 9"), Ok(Vec::new()));
}

/// Parses, and if that works reads all keys; neither may panic.
fn digest_bytes(bytes: &[u8]) {
    if let Ok(tree) = parse(bytes) {
        let reader = keys::read(tree.clone(), Settings::default());
        let _ = (tree::digest(&tree), reader.settings.into_options(Environment::default()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        digest_bytes(&bytes);
    }

    #[test]
    fn arbitrary_fragments_do_not_panic(
        chunks in proptest::collection::vec(proptest::sample::select(FRAGMENTS), 0..30),
    ) {
        digest_bytes(chunks.concat().as_bytes());
    }
}
