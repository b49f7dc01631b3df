//! Reloads of the cluster. The lines come from nats-server 2.15.1.

use super::cluster::load_as_nats_server;
use super::*;

#[test]
fn reload_log_matches_nats_server() {
    let tail = "\naccounts: [A, B]";
    let old = format!("cluster {{ port: -1, host: h, name: c }}{tail}");
    for line in [
        "advertise: \"a:1\"",
        "no_advertise: true",
        "authorization {user: a, password: b}",
        "authorization {timeout: 3}",
        "connect_retries: 3",
        "connect_backoff: true",
        "permissions {import: a}",
        "pool_size: 5",
        "pool_size: -1",
        "accounts: [A]",
        "compression: fast",
        "ping_interval: 5s",
        "ping_max: 5",
        "write_deadline: 5s",
        "write_timeout: close",
        "tls {}",
    ] {
        let new = format!("cluster {{ port: -1, host: h, name: c, {line} }}{tail}");
        assert_eq!(reloaded(&[], &old, &new), Ok(vec!["Reloaded: cluster".into()]), "{line:?}");
    }
    let check = |new: &str, lines: &[&str]| {
        let lines = lines.iter().map(|line| (*line).to_owned()).collect();
        assert_eq!(reloaded(&[], &old, &format!("{new}{tail}")), Ok(lines), "{new:?}");
    };
    check("cluster { port: -1, host: h, name: c }", &[]);
    check("cluster { port: -1, host: h, name: c, accounts: [\"$SYS\"] }", &[]);
    check(
        "cluster { port: -1, host: h, name: d }",
        &["Cluster name updated to d", "Reloaded: cluster"],
    );
    check(
        "cluster { port: -1, host: h, name: c, routes: [\"nats://a:1\"] }",
        &["Reloaded: cluster routes"],
    );
    check(
        "cluster { port: -1, host: h, name: c }\nping_interval: 5s\nping_max: 7\nwrite_deadline: 3s",
        &[
            "Reloaded: ping_interval = 5s",
            "Reloaded: ping_max = 7",
            "Reloaded: write_deadline = 3s",
        ],
    );
    check(
        "cluster { port: -1, host: h, name: d, routes: [\"nats://a:1\"] }\ndebug: true\n\
         max_payload: 5000\npid_file: f\nwrite_deadline: 3s\nping_interval: 5s\nserver_tags: [a]",
        &[
            "Reloaded: debug = true",
            "Reloaded: ping_interval = 5s",
            "Reloaded: max_payload = 5000",
            "Cluster name updated to d",
            "Reloaded: cluster",
            "Reloaded: pid_file = f",
            "Reloaded: cluster routes",
            "Reloaded: write_deadline = 3s",
            "Reloaded: tags",
        ],
    );
    let swapped = |a: &str, b: &str| {
        format!("cluster {{ port: -1, routes: [\"nats://{a}:1\", \"nats://{b}:1\"] }}")
    };
    assert_eq!(reloaded(&[], &swapped("a", "b"), &swapped("b", "a")), Ok(Vec::new()));
    assert_eq!(
        reloaded(&[], "port: 5", "port: 5\ncluster { name: y }"),
        Ok(vec!["Cluster name updated to y".into(), "Reloaded: cluster".into()])
    );
}

#[test]
fn listen_address_requires_a_restart() {
    let fixed = |rest: &str| Err(format!("config reload not supported for cluster {rest}"));
    for (old, new, change) in [
        ("cluster { listen: \"h:5\" }", "cluster { listen: \"i:5\" }", "host: old=h, new=i"),
        ("cluster { listen: \"h:5\" }", "cluster { listen: \"h:6\" }", "port: old=5, new=6"),
        ("port: 5", "port: 5\ncluster { listen: \"h:5\" }", "host: old=, new=h"),
        ("port: 5\ncluster { listen: \"h:5\" }", "port: 5", "host: old=h, new="),
    ] {
        assert_eq!(reloaded(&[], old, new), fixed(change), "{old:?} to {new:?}");
    }
    assert_eq!(
        reloaded(&[], "cluster { port: 5 }", "cluster { port: 5, accounts: [Z] }"),
        Err("unable to add account \"Z\" to the list of dedicated routes: account missing".into())
    );
    let flag = &["--cluster", "nats://h:-1"];
    assert_eq!(reloaded(flag, "port: 5", "port: 5\ncluster { port: 9 }"), Ok(Vec::new()));
}

#[test]
fn reload_keeps_the_ephemeral_port() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().display().to_string();
    std::fs::write(&path, "cluster { port: -1 }").unwrap();
    let mut loaded = load_as_nats_server(&path);
    loaded.options.cluster.as_mut().unwrap().port = Some(4711);
    let again = reload(&loaded).unwrap();
    assert_eq!(again.loaded.options.cluster.unwrap().port, Some(4711));
}

#[test]
fn reload_reports_each_changed_option() {
    let changed = |line: &str| {
        let old = options("cluster { port: 1 }").unwrap();
        let new = options(&format!("cluster {{ port: 1\n{line}\n}}")).unwrap();
        let lines = reload::compare(&old, &new).unwrap().into_iter();
        let always = ["Reloaded: authorization users", "Reloaded: accounts"];
        lines.filter(|line| !always.contains(&line.as_str())).collect::<Vec<_>>()
    };
    for line in [
        "advertise: a",
        "no_advertise: true",
        "username: u",
        "authorization { timeout: 9 }",
        "connect_retries: 1",
        "connect_backoff: on",
        "permissions { import: a }",
        "pool_size: 1",
        "accounts: [\"$G\"]",
        "compression: best",
        "max_pending: 1",
        "ping_interval: 1s",
        "ping_max: 1",
        "write_deadline: 1s",
        "write_timeout: close",
        "tls {}",
    ] {
        assert_eq!(changed(line), ["Reloaded: cluster"], "{line:?}");
    }
    assert_eq!(changed("name: n"), ["Cluster name updated to n", "Reloaded: cluster"]);
    assert_eq!(changed("routes: [\"nats://a:1\"]"), ["Reloaded: cluster routes"]);
    assert!(changed("").is_empty());
    // The certificate's files may have changed, although no option has.
    let tls = "cluster { port: 1, tls {} }";
    assert_eq!(reloaded(&[], tls, tls), Ok(vec!["Reloaded: cluster".into()]));
}

#[test]
fn a_reload_neither_opens_the_default_port_nor_leaves_it_open_behind_a_login() {
    let open = "cluster { name: c, routes: [\"nats://a:1\"] }";
    let guarded = format!("{open}\nauthorization {{ token: t }}");
    let lines = reloaded(&[], &guarded, open).unwrap();
    assert!(!lines.iter().any(|line| line.contains("cluster")), "{lines:?}");
    let error = reloaded(&[], open, &guarded).unwrap_err();
    assert!(error.starts_with("routes would need no credentials"), "{error}");
}
