//! The warnings about settings that are ignored or differ from nats-server's.

use crate::{Invocation, command_line, load_text};

/// The warnings that `-t` prints for a valid file, without their positions.
#[track_caller]
fn check(text: &str) -> Vec<String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let args = ["ringmesh", "-t", "-c", file.path().to_str().unwrap()];
    let loaded = match command_line(args.map(Into::into).into_iter()) {
        Invocation::Check(loaded) => loaded,
        other => panic!("{text}: {other:?}"),
    };
    let warnings = loaded.warnings.iter().filter_map(|line| line.split_once(": warning: "));
    warnings.map(|(_, warning)| warning.to_owned()).collect()
}

#[test]
fn an_ignored_setting_fails_neither_the_check_nor_startup() {
    for (text, key) in [
        ("prof_port: 65432", "prof_port"),
        ("accounts { A { jetstream { cluster_traffic: owner } } }", "cluster_traffic"),
        ("accounts { A { nkey: AX } }", "nkey"),
        ("jetstream { request_queue_limit: 5 }", "request_queue_limit"),
        ("authorization { token: t, permissions { publish: a } }", "permissions"),
    ] {
        let start = format!("{key:?} is ignored");
        assert!(matches!(&check(text)[..], [warning] if warning.starts_with(&start)), "{text}");
        assert!(load_text(text.as_bytes()).unwrap().warnings[0].contains(&start), "{text}");
    }
    let Invocation::Run(loaded) =
        command_line(["ringmesh", "--profile=1"].map(Into::into).into_iter())
    else {
        panic!("--profile starts the server");
    };
    assert!(loaded.warnings[0].starts_with("warning: flag -profile is ignored"));
}

#[test]
fn the_check_names_each_setting_that_differs() {
    let remote = "leafnodes { remotes: [{url: \"nats://h\", account: \"$SYS\"}] }";
    for (text, keys) in [
        ("jetstream { key: k, sync: \"1m\", strict: false }", &[][..]),
        ("JETSTREAM: on\ncluster { routes: [\"nats://h:1\"] }", &["JETSTREAM"]),
        ("jetstream { enabled: false }\ncluster { routes: [\"nats://h:1\"] }", &[]),
        ("jetstream: on\ncluster { routes: [\"nats://h:1\"] }", &["jetstream"]),
        (&format!("jetstream: on\n{remote}"), &["jetstream"]),
        (&format!("jetstream {{ extension_hint: no_extend }}\n{remote}"), &[]),
        ("accounts { A { jetstream { max_ack_pending: 5 } } }", &["max_ack_pending"]),
        ("accounts: [A, B], default_js_domain { A: \"\", B: hub }", &[]),
        ("authorization { users: [{user: a}], default_permissions { publish: a } }", &[]),
    ] {
        let warnings = check(text);
        let named: Vec<_> = warnings.iter().filter_map(|line| line.split('"').nth(1)).collect();
        assert_eq!(named, keys, "{text}");
    }
}

#[test]
fn the_check_names_the_remedy_for_a_default_cluster_port_and_for_narrow_reply_permissions() {
    for (text, remedy) in [
        ("cluster { host: h }", "set the port"),
        ("cluster { routes: [\"nats://h:1\"] }", "set the port"),
        ("feature_flags { js_api_reply_v2: true }", "$JSC.R.*"),
    ] {
        assert!(matches!(&check(text)[..], [warning] if warning.contains(remedy)), "{text}");
    }
}

#[test]
fn the_check_warns_of_a_route_listener_that_is_more_open_than_that_of_clients() {
    let login = "authorization { user: u, password: p }";
    for (text, expected) in [
        (format!("{login}\ncluster {{ port: 6000 }}"), Some("whoever reaches the route port")),
        (format!("{login}\ncluster {{ host: h }}"), Some("runs standalone")),
        (format!("{login}\ncluster {{ port: 6000, {login} }}"), None),
        (format!("{login}\ncluster {{ name: c }}"), None),
        ("host: 127.0.0.1\ncluster { port: 6000 }".into(), Some("routes from other hosts")),
        ("host: localhost\ncluster { listen: \"[::1]:6000\" }".into(), None),
        ("cluster { port: 6000 }".into(), None),
    ] {
        match (&check(&text)[..], expected) {
            ([], None) => {}
            ([warning], Some(expected)) if warning.contains(expected) => {}
            (warnings, _) => panic!("{text}: {warnings:?}"),
        }
    }
}
