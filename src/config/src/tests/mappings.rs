//! Subject mappings. The texts come from nats-server 2.15.1.

use super::*;

#[test]
fn mappings_are_read_in_every_form() {
    for text in [
        "mappings { foo: bar }",
        "maps { \"foo.*\": \"bar.{{partition(3,1)}}.$1\" }",
        "mappings { foo: { destination: b, weight: \"10%\" } }",
        "mappings { foo: { Dest: b, Weight: \"0\" } }",
        "mappings { foo: [] }",
        "mappings { foo: [ {dest: bar, weight: 60, cluster: a}, {dest: baz, weight: 60} ] }",
        "accounts { A { mappings { \"foo.*\": \"foo.$1\" } } }",
    ] {
        assert_eq!(diagnostics(text), "", "{text}");
        let options = options(text).unwrap();
        let accounts = options.accounts.iter().map(|account| account.mappings.len());
        assert_eq!(options.mappings.len() + accounts.sum::<usize>(), 1, "{text}");
    }
}

#[test]
fn mapping_errors_match_nats_server() {
    let wrong = "invalid mapping destination:";
    for (text, expected) in [
        ("{ \"a..b\": c }", "0: Subject \"a..b\" is not a valid subject".to_owned()),
        (
            "{ a: \"b..c\" }",
            format!("11: Error adding mapping for \"a\" to \"b..c\" : {wrong} invalid transform"),
        ),
        (
            "{ foo: [ { destination: \"b.$1\", weight: 10 } ] }",
            format!(
                "11: Error adding mapping for \"foo\" : {wrong} wildcard index out of range in $1"
            ),
        ),
        (
            "{ foo: { destination: bar, weight: 101 } }",
            "36: Invalid weight 101 for mapping destination".into(),
        ),
        (
            "{ foo: { destination: bar, weight: \"x\" } }",
            "36: Invalid weight \"x\" for mapping destination".into(),
        ),
        (
            "{ foo: { destination: bar, weight: true } }",
            "36: Unknown entry type for weight of true".into(),
        ),
        (
            "{ foo: { destination: bar } }",
            "11: Missing weight for mapping destination \"bar\"".into(),
        ),
        (
            "{ foo: { destination: bar, weight: 10, x: 1 } }",
            "48: Unknown field \"x\" for mapping destination".into(),
        ),
        (
            "{ foo: [ { dest: bar, weight: 60 }, { dest: baz, weight: 60 } ] }",
            "11: Error adding mapping for \"foo\" : total weight needs to be <= 100".into(),
        ),
        (
            "{ foo: [ { dest: bar, weight: 60 }, { dest: bar, weight: 10 } ] }",
            "11: Error adding mapping for \"foo\" : duplicate entry for \"bar\"".into(),
        ),
        ("{ foo: 3 }", "11: Expected an entry for the mapping destination".into()),
        (": 3", "0: expected a block, got a number".into()),
    ] {
        let output = diagnostics(&format!("mappings {text}"));
        assert_eq!(output, format!("x.conf:1:{expected}"), "{text}");
    }
}
