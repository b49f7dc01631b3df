//! Imports and exports. Error messages are those of nats-server 2.15.1.

use super::*;

/// An account with exports, and one with these imports.
fn importing(imports: &str) -> String {
    format!(
        "accounts {{ E {{ exports: [ {{stream: \"a.*\"}}, {{stream: priv, accounts: [J]}}, \
         {{stream: \"tok.*\", account_token_position: 2}} ] }}, J {{}}\n I {{ imports: [ {imports} ] }} }}"
    )
}

#[test]
fn resolves_authorized_stream_imports() {
    for (imports, expected) in [
        ("{stream: {account: E, subject: \"a.*\"}}", "a.* a.*"),
        ("{stream: {account: E, subject: \"a.1\"}, prefix: p}", "a.1 p.a.1"),
        ("{stream: {account: E, subject: \"a.*\"}, to: \"q.$1.r\"}", "a.* q.*.r"),
        ("{stream: {account: E, subject: \"a.*\"}, to: \"q.*\", allow_trace: true}", "a.* q.*"),
        ("{stream: {account: E, subject: \"tok.I\"}}", "tok.I tok.I"),
        ("{prefix: x}", ""),
    ] {
        let text = importing(imports);
        assert_eq!(diagnostics(&text), "", "{text}");
        let accounts = options(&text).unwrap().accounts;
        let streams = accounts.iter().flat_map(|account| &account.streams);
        let found: Vec<_> =
            streams.map(|stream| format!("{} {}", stream.subject(), stream.local())).collect();
        assert_eq!(found.join(", "), expected, "{imports}");
    }
}

#[test]
fn import_errors_match_nats_server() {
    let all = "{stream: {account: E, subject: \"a.*\"}";
    let adding = "1:0: Error adding stream import";
    let mapping = "failed to create mapping transform for stream import subject from \"a.*\" to";
    for (imports, expected) in [
        (
            "{stream: {account: E, subject: b}}".to_owned(),
            format!("{adding} \"b\": stream import not authorized"),
        ),
        (
            "{stream: {account: E, subject: priv}}".into(),
            format!("{adding} \"priv\": stream import not authorized"),
        ),
        (
            "{stream: {account: E, subject: \"tok.*\"}}".into(),
            format!("{adding} \"tok.*\": stream import not authorized"),
        ),
        (
            "{stream: {account: X, subject: b}}".into(),
            "1:0: \"X\" account not defined for stream import".into(),
        ),
        (
            format!("{all}, prefix: \"p.*\"}}"),
            format!("{adding} \"a.*\": stream import prefix can not contain wildcard tokens"),
        ),
        (
            format!("{all}, to: q}}"),
            format!(
                "{adding} \"a.*\": {mapping} \"q\": invalid mapping destination: not using all of \
                 the token wildcard(s) in q"
            ),
        ),
        (
            format!("{all}, to: \"q.{{{{left(1,2)}}}}\"}}"),
            format!(
                "{adding} \"a.*\": {mapping} \"q.{{{{left(1,2)}}}}\": invalid mapping destination: \
                 the only mapping function allowed for import transforms is {{{{Wildcard()}}}} in \
                 {{{{left(1,2)}}}}"
            ),
        ),
        (
            format!("{all}}}, {all}, prefix: z}}"),
            format!("{adding} \"a.*\": stream import already exists"),
        ),
        ("{stream: {account: E}}".into(), "2:18: Expect an account name and a subject".into()),
        ("{stream: x}".into(), "2:18: Stream entry should be an account map, got a string".into()),
        ("3".into(), "2:17: Import Items should be a map with type entry, got a number".into()),
        (format!("{all}, zz: 1}}"), "2:56: unknown field \"zz\"".into()),
    ] {
        assert_eq!(diagnostics(&importing(&imports)), format!("x.conf:{expected}"), "{imports}");
    }
}

#[test]
fn export_errors_match_nats_server() {
    for (exports, expected) in [
        ("{stream: a}", "15: Exports should be an array, got a block"),
        ("[ 3 ]", "26: Export Items should be a map with type entry, got a number"),
        ("[ {stream: a, response: single} ]", "38: Detected response directive on non-service"),
        ("[ {stream: a, threshold: 1s} ]", "38: Detected response directive on non-service"),
        ("[ {stream: a, latency: x} ]", "38: Detected latency directive on non-service"),
        ("[ {stream: a, allow_trace: true} ]", "38: Detected allow_trace directive on non-service"),
        ("[ {stream: 3} ]", "27: Expected stream name to be string, got a number"),
        ("[ {stream: a, foo: 1} ]", "38: unknown field \"foo\""),
        ("[ {stream: a, accounts: [X]} ]", "0: \"X\" account not defined for stream export"),
        (
            "[ {stream: \"a.b\", account_token_position: 2} ]",
            "0: Error adding stream export \"a.b\": sublist: invalid subject",
        ),
    ] {
        let output = diagnostics(&format!("accounts {{ E {{ exports: {exports} }} }}"));
        assert_eq!(output, format!("x.conf:1:{expected}"), "{exports}");
    }
}

#[test]
fn import_cycles_are_rejected() {
    let account = |name: &str, from: &str| {
        format!(
            "{name} {{ exports: [ {{stream: a}} ], imports: [ {{stream: {{account: {from}, subject: a}}}} ] }}"
        )
    };
    let text = format!("accounts {{ {}, {} }}", account("A", "B"), account("B", "A"));
    let cycle = "x.conf:1:0: Error adding stream import \"a\": import forms a cycle";
    assert_eq!(diagnostics(&text), cycle);
}

#[test]
fn resolves_service_imports() {
    let with = |imports: &str| {
        format!(
            "accounts {{ E {{ exports: [ {{service: \"sv.*\", response: stream, threshold: \"5s\"}}, \
             {{service: one}} ] }}\n I {{ imports: [ {imports} ] }} }}"
        )
    };
    let service = |subject: &str, to: &str| {
        format!("{{service: {{account: E, subject: \"{subject}\"}}, to: \"{to}\"}}")
    };
    for (subject, to, expected) in [("sv.*", "x.*", (true, 5)), ("one", "two", (false, 120))] {
        let text = with(&service(subject, to));
        assert_eq!(diagnostics(&text), "", "{text}");
        let accounts = options(&text).unwrap().accounts;
        let [found] = &accounts[1].services[..] else { panic!("{accounts:?}") };
        let responses = (found.responses.is_streamed, found.responses.threshold.as_secs());
        assert_eq!((found.subject(), found.local(), responses), (subject, to, expected));
    }
    let adding = "x.conf:1:0: Error adding service import";
    let output = |imports: &str| diagnostics(&with(imports));
    assert_eq!(
        output(&service("no", "x")),
        format!("{adding} \"no\": service import not authorized")
    );
    assert_eq!(
        output(&service("sv.*", "x")),
        format!(
            "{adding} \"sv.*\": failed to create mapping transform for service import subject from \
             \"x\" to \"sv.*\": invalid mapping destination: not using all of the token wildcard(s) \
             in x"
        )
    );
    let twice = format!("{}, {}", service("sv.a", "x"), service("sv.b", "x"));
    let repeated = "Duplicate service import subject \"x\", previously used in import for account \
                    \"E\", subject \"sv.a\"";
    assert!(output(&twice).ends_with(repeated), "{}", output(&twice));
}

#[test]
fn service_errors_match_nats_server() {
    for (export, expected) in [
        ("service: a, response: x", "39: Unknown response type: \"x\""),
        (
            "service: a, threshold: x",
            "39: Expected response threshold to be a parseable time duration, got \"x\"",
        ),
        (
            "service: a, threshold: 5",
            "39: Expected response threshold to be a parseable time duration, got a number",
        ),
        ("service: a, accounts: [X]", "0: \"X\" account not defined for service export"),
        ("stream: a, service: b", "38: Detected service \"b\" but already saw a stream"),
        ("service: b, stream: a", "39: Detected stream \"a\" but already saw a service"),
    ] {
        let output = diagnostics(&format!("accounts {{ E {{ exports: [ {{{export}}} ] }} }}"));
        assert_eq!(output, format!("x.conf:1:{expected}"), "{export}");
    }
}
