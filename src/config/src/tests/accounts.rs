//! Accounts and their users. The table's texts come from nats-server 2.15.1.

use ringmesh_auth::account::StorageLimits;

use super::*;

#[test]
fn account_errors_match_nats_server() {
    let output = WRONG_VALUES.iter().map(|(text, _)| (*text, diagnostics(text)));
    let wrong: Vec<_> = output
        .zip(WRONG_VALUES)
        .filter(|((_, output), (_, expected))| output != expected)
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn user(name: &str, password: &str) -> User {
    User { user: name.into(), password: password.into(), ..User::default() }
}

fn account(name: &str, users: &[User], jetstream: bool) -> AccountOptions {
    let name = name.into();
    AccountOptions { name, users: users.to_vec(), jetstream, ..AccountOptions::default() }
}

#[test]
fn accounts_have_users_and_may_use_jetstream() {
    let text = "accounts {\n  B { users: [{user: b, password: p}, {user: c}] }\n  \
                a { jetstream: enabled } \n}\n";
    let accounts =
        vec![account("B", &[user("b", "p"), user("c", "")], false), account("a", &[], true)];
    check(text, |o| o.accounts.clone(), accounts);
    let names = vec![account("A", &[], false), account("B", &[], false)];
    check("accounts: [A, B]", |o| o.accounts.clone(), names);
}

#[test]
fn users_of_the_authorization_block_belong_to_the_global_account() {
    let options = options(
        "authorization { users: [{user: g}] }\naccounts { A { users: [{user: a}] } }\n\
         no_auth_user: a",
    )
    .unwrap();
    let users: Vec<_> = options.users().map(|(account, user)| (account, &*user.user)).collect();
    assert_eq!(users, [("$G", "g"), ("A", "a")]);
    assert_eq!(options.no_auth_user.as_deref(), Some("a"));
}

#[test]
fn account_users_require_authentication() {
    check("accounts { A { users: [{user: a}] } }", Options::auth_required, true);
    assert!(!options("accounts: [A]").unwrap().auth_required());
}

#[test]
fn jetstream_in_an_account_is_on_or_off_or_has_limits() {
    let limits = StorageLimits {
        max_memory: 1_000_000_000,
        max_storage: 2,
        max_streams: 3,
        max_consumers: 4,
        max_ack_pending: 5,
        memory_max_stream_bytes: 6,
        storage_max_stream_bytes: 7,
        max_bytes_required: true,
    };
    let all = "{ max_mem: 1G, disk: 2, max_streams: 3, consumers: 4, max_ack_pending: 5, \
               memory_max_stream_bytes: 6, disk_max_stream_bytes: 7, max_bytes: true, \
               cluster_traffic: owner }";
    for (value, on, limits) in [
        ("true", true, StorageLimits::NONE),
        ("off", false, StorageLimits::NONE),
        ("enable", true, StorageLimits::NONE),
        ("Disabled", false, StorageLimits::NONE),
        ("{}", true, StorageLimits::NONE),
        (all, true, limits),
    ] {
        let options = options(&format!("accounts {{ A {{ jetstream: {value} \n}} }}")).unwrap();
        let account = &options.accounts[0];
        assert_eq!((account.jetstream, account.storage), (on, limits), "{value}");
    }
}

#[test]
fn system_account_name_is_configurable() {
    let system = |o: &Options| (o.system_account.clone(), o.no_system_account);
    assert_eq!(system(&Options::default()), ("$SYS".into(), false));
    check("system_account: X\naccounts: [X]", system, ("X".into(), false));
    check("system: X\naccounts: [X]", system, ("X".into(), false));
    for key in ["no_system_account", "no_system", "no_sys_acc"] {
        check(&format!("{key}: true"), system, ("$SYS".into(), true));
    }
    for (text, exists) in [
        ("max_payload: 5", true),
        ("no_system_account: true", false),
        ("no_system_account: true\naccounts: [A]", false),
        ("no_system_account: true\naccounts { \"$SYS\" { users: [{user: s}] } }", true),
    ] {
        assert_eq!(options(text).unwrap().has_system_account(), exists, "{text:?}");
    }
    let options = options("accounts { \"$SYS\" { users: [{user: s}] } }").unwrap();
    assert_eq!(options.accounts[0].name, options.system_account);
    assert!(options.allows_anonymous(), "all users are the system account's");
}

#[test]
fn authorization_block_disables_anonymous_access() {
    for (text, anonymous) in [
        ("accounts { \"$SYS\" { users: [{user: s}] } }", true),
        ("accounts { \"$SYS\" { users: [{user: s}] } }\nauthorization {}", false),
        ("accounts { \"$SYS\" { users: [{user: s}] } }\nno_auth_user: s", false),
        ("accounts { \"$SYS\" { users: [{user: s}] }, A {} \n}", false),
        ("accounts { A { users: [{user: s}] } }", false),
        ("accounts { A { users: [{user: s}] } }\nsystem_account: A", true),
    ] {
        assert_eq!(options(text).unwrap().allows_anonymous(), anonymous, "{text:?}");
    }
}

#[test]
fn a_password_that_is_not_hashed_is_plaintext() {
    let hash = "\"$2a$04$abcdefghijklmnopqrstuu369LYjJlegQeGD0CWsjs58fASePKjWq\"";
    for (text, plaintext) in [
        ("x: 1".to_owned(), false),
        ("authorization { token: t }".to_owned(), false),
        ("authorization { user: a, password: p }".to_owned(), true),
        ("authorization { user: a }".to_owned(), false),
        (format!("authorization {{ user: a, password: {hash} }}"), false),
        (format!("authorization {{ users: [{{user: a, password: {hash}}}] }}"), false),
        (format!("accounts {{ A {{ users: [{{user: a, password: {hash}}}] }} }}"), false),
        ("accounts { A { users: [{user: a, password: p}] } }".to_owned(), true),
        ("accounts { A { users: [{user: a}] } }".to_owned(), true),
    ] {
        let text = text.replace("x: 1", "max_payload: 5");
        assert_eq!(options(&text).unwrap().has_plaintext_password(), plaintext, "{text}");
    }
}

#[test]
fn conflicting_accounts_are_rejected() {
    let missing = "error resolving system account: account missing";
    for (text, error) in [
        ("system_account: X", missing),
        ("system_account: \"$SYS\"", missing),
        ("no_system_account: true\nsystem_account: X", missing),
        (
            "no_auth_user: z\naccounts { X { users: [{user: a}] } }",
            "no_auth_user: \"z\" not present as user or nkey in authorization block or account \
             configuration",
        ),
        (
            "no_auth_user: z\naccounts { X {} \n}",
            "no_auth_user: \"z\" present, but users/nkeys are not defined",
        ),
    ] {
        assert_eq!(options(text).map(|_| ()), Err(error.into()), "{text:?}");
    }
}

#[test]
fn unsupported_account_keys_are_rejected() {
    for (key, error) in [
        ("limits { data: 1 }", "Unknown field \"data\" parsing account limits"),
        ("limits: 5", "Expected account limits to be a map/struct, got 5"),
    ] {
        let output = diagnostics(&format!("accounts {{ A {{ {key} }} }}"));
        assert!(output.contains(error), "{key}: {output}");
    }
    assert_eq!(diagnostics("accounts { A { imports: [], exports: [] } }"), "");
    let user = diagnostics("accounts { A { users: [{proxy_required: true}] } }");
    assert!(user.starts_with("x.conf:1:24: \"proxy_required\" is not supported yet: "), "{user}");
}

#[test]
fn parses_msg_trace() {
    let account = |rule: &str| options(&format!("accounts {{ A {{ {rule} }} }}"));
    for (rule, dest, sampling) in [
        ("msg_trace: a.b", "a.b", 100),
        ("trace_dest: { dest: a, sampling: 5 }", "a", 5),
        ("msg_trace: { dest: a, sampling: \"50%\" }", "a", 50),
    ] {
        let found = account(rule).unwrap().accounts[0].msg_trace.clone().unwrap();
        assert_eq!((&*found.dest, found.sampling), (dest, sampling), "{rule}");
    }
    for (rule, error) in [
        ("msg_trace: \"a.*\"", "15: Trace destination \"a.*\" is not valid"),
        (
            "msg_trace: { sampling: 5 }",
            "15: Trace destination sampling ignored since no destination was set",
        ),
        (
            "msg_trace: { dest: a, sampling: 0 }",
            "37: Trace destination sampling value 0 is invalid, needs to be [1..100]",
        ),
        (
            "msg_trace: { dest: a, sampling: \"x%\" }",
            "37: Invalid trace destination sampling value \"x%\"",
        ),
        (
            "msg_trace: 5",
            "15: Expected account message trace \"msg_trace\" to be a string or a map/struct, got a number",
        ),
    ] {
        let output = diagnostics(&format!("accounts {{ A {{ {rule} }} }}"));
        assert_eq!(output, format!("x.conf:1:{error}"), "{rule}");
    }
}

#[test]
fn duplicate_users_are_reported_at_the_second_entry() {
    assert_eq!(
        diagnostics("accounts { A { users: [{user: a}] }\n B { users: [{user: a}] } }"),
        "x.conf:2:6: Duplicate user \"a\" detected"
    );
    assert_eq!(diagnostics("accounts: 5"), "x.conf:1:0: expected a block, got a number");
}

#[test]
fn reload_changes_accounts_but_not_the_system_account() {
    let old = "accounts { A { users: [{user: a}] } }\n";
    assert_eq!(reloaded(&[], old, "accounts { B { users: [{user: b}] } }\n"), Ok(Vec::new()));
    for (old, new, change) in [
        ("x: 1", "system_account: A", "SystemAccount: old=, new=A"),
        ("system_account: A", "x: 1", "SystemAccount: old=A, new="),
        ("system_account: A", "system_account: B", "SystemAccount: old=A, new=B"),
        ("x: 1", "no_system_account: true", "NoSystemAccount: old=false, new=true"),
    ] {
        let file =
            |text: &str| format!("y: 1\nport: $y\n{text}\naccounts: [A, B]").replace("x: 1", "");
        let error = format!("config reload not supported for {change}");
        assert_eq!(reloaded(&[], &file(old), &file(new)), Err(error), "{old:?} to {new:?}");
    }
}

#[test]
fn no_auth_user_may_belong_to_an_account() {
    let users = "accounts { A { users: [{user: a}] } }";
    let both = format!("no_auth_user: a\n{users}");
    assert_eq!(
        reloaded(&[], &both, users),
        Err("config reload not supported for NoAuthUser: old=a, new=".into())
    );
    assert_eq!(reloaded(&[], &both, "accounts: [A]"), Ok(Vec::new()));
}

/// Configurations and their `-t` errors in nats-server 2.15.1; empty if valid.
const WRONG_VALUES: &[(&str, &str)] = &[
    ("accounts: [A, A]", "x.conf:1:14: Duplicate Account Entry: A"),
    ("accounts: [\"$G\"]", "x.conf:1:12: \"$G\" is a Reserved Account"),
    ("accounts { \"$G\" {users: []} }", "x.conf:1:12: \"$G\" is a Reserved Account"),
    ("accounts { A: 5 }", "x.conf:1:11: Expected map entries for accounts"),
    ("accounts { A { nosuch: 1 } }", "x.conf:1:15: unknown field \"nosuch\""),
    ("accounts { A { users: 5 } }", "Expected users field to be an array, got 5"),
    (
        "accounts { A { users: [{user: a}, {user: a}] } }",
        "x.conf:1:15: Duplicate user \"a\" detected",
    ),
    (
        "accounts { A { users: [{user: a}] } }\nauthorization {user: x, password: y}",
        "x.conf:2:1: Can not have a single user/pass and a users array",
    ),
    (
        "accounts { A { users: [{user: a}] } }\nauthorization {users: [{user: a}]}",
        "x.conf:2:1: Duplicate user \"a\" detected",
    ),
    (
        "accounts { A { jetstream: 5 } }",
        "Expected map, bool or string to define JetStream, got a number",
    ),
    (
        "accounts { A { jetstream: foo } }",
        "Expected 'enabled' or 'disabled' for string value, got 'foo'",
    ),
    (
        "accounts { A { jetstream: {max_mem: 5, nosuch: 1} } }",
        "x.conf:1:39: unknown field \"nosuch\"",
    ),
    (
        "accounts { A { jetstream: {max_mem: x } } }",
        "x.conf:1:27: Expected a parseable size for \"max_mem\", got x",
    ),
    (
        "accounts { A { jetstream: {max_bytes: x } } }",
        "x.conf:1:27: Expected a parseable bool for \"max_bytes\", got x",
    ),
    (
        "accounts { A { jetstream: {cluster_traffic: x } } }",
        "x.conf:1:27: Expected 'system' or 'owner' string value for \"cluster_traffic\", got x",
    ),
    ("accounts { A { jetstream: {cluster_traffic: owner } } }", ""),
    (
        "accounts { A { jetstream: {max_ack_pending: x } } }",
        "x.conf:1:27: Expected a parseable size for \"max_ack_pending\", got x",
    ),
    ("accounts { A { jetstream: disabled } }", ""),
    (
        "accounts { A { jetstream: 1.5 } }",
        "Expected map, bool or string to define JetStream, got a decimal number",
    ),
    ("accounts [5 ]", "x.conf:1:10: expected a string, got a number: put the value in quotes"),
    ("accounts { }", ""),
    ("accounts []", ""),
    (
        "x: 1\naccounts { A { users: [{user: $x }] } }",
        "x.conf:2:25: expected a string, got a number: put the value in quotes",
    ),
    ("accounts { A {users: [{password: b}]} }", "x.conf:1:23: User entry requires a user"),
    ("system_account: 5", "x.conf:1:0: system account name must be a string"),
    ("system: X", ""),
    (
        "no_system_account: x",
        "x.conf:1:0: expected a boolean, got a string: write true or false, without quotes",
    ),
    (
        "accounts { A { users: [5 ] } }",
        "x.conf:1:23: Expected user entry to be a map/struct, got 5",
    ),
];

#[test]
fn post_quantum_keys_and_account_hashes_are_named_as_unsupported() {
    for text in [
        "authorization { users: [{ nkey: UPQ2@ }] }",
        "authorization { auth_callout { issuer: APQ3@ } }",
        "authorization { auth_callout { xkey: XPQW@ } }",
        "trusted_keys: [OPQ5@]",
        "leafnodes { remotes: [{ url: 'nats://hub', nkey: SUPQ2@ }] }",
        "leafnodes { remotes: [{ deny_exports: 'a.{{account-hash-leaf-remote()}}' }] }",
        "accounts { A { exports: [{ service: 'a.{{ Account-Hash() }}' }] } }",
        "mappings { 'a.{{account-hash()}}': b }",
    ] {
        let error = diagnostics(&text.replace('@', &"A".repeat(56)));
        assert!(error.starts_with("x.conf:1:") && error.contains("not supported yet: "), "{error}");
        assert!(!error.contains("AAAA"), "a seed is a secret: {error}");
    }
}
