//! Values as people type them are read as meant, or get a message with the right spelling.

use super::*;

/// The tree of `text`, in which `$V` has the value `variable`.
fn with_variable(text: &str, variable: &str) -> Result<String, String> {
    let inputs = Inputs { read_file: &|_| Ok(text.into()), variable: &|_| Some(variable.into()) };
    parse_file("x.conf", &inputs).map(|tree| tree::json(&tree))
}

#[test]
fn the_escapes_of_json_are_decoded() {
    for (escaped, clean) in [
        (r#"a: "b.\u003e""#, r#"a: "b.>""#),
        (r#"a: "nats:\/\/h""#, r#"a: "nats://h""#),
        (r#"a: "\u00e9\ud83d\ude00\b\f""#, r#"a: "é😀\x08\x0c""#),
        (r#"{"m": {"a.\u003e": 1}}"#, r#"m { "a.>": 1 }"#),
        (r#"m { "CORP\users": 1, "a\nb": 2 }"#, r"m { 'CORP\users': 1, 'a\nb': 2 }"),
    ] {
        assert_eq!(with_variable(escaped, "").unwrap(), with_variable(clean, "").unwrap());
    }
    for wrong in [r#"a: "\u12""#, r#"a: "\ud83d""#, r#"a: "\u"#] {
        assert!(diagnostics(wrong).contains("four hexadecimal digits"), "{wrong}");
    }
}

#[test]
fn files_with_byte_order_marks_can_be_concatenated() {
    let joined = with_variable("\u{feff}a: 1\r\n\u{feff}# remark\r\n\u{feff}b: 2", "");
    assert_eq!(joined.unwrap(), r#"{"a":1,"b":2}"#);
}

#[test]
fn a_list_in_a_variable_keeps_all_its_entries() {
    let urls = Ok(r#"{"r":["nats://a:1","nats://b:2"]}"#.to_owned());
    for value in ["nats://a:1,nats://b:2", "nats://a:1, nats://b:2,", "nats://a:1\nnats://b:2\n"] {
        assert_eq!(with_variable("r: [$V]", value), urls, "{value}");
        assert_eq!(with_variable("r: $V", value), urls, "{value}");
    }
    assert_eq!(with_variable("r: [x, $V]", "a,b").unwrap(), r#"{"r":["x","a","b"]}"#);
    assert_eq!(with_variable("r: $V", "\"a,b\"").unwrap(), r#"{"r":"a,b"}"#);
    let error = with_variable("r: $V", "a;b=c").unwrap_err();
    assert!(error.contains("'V'") && error.contains("more than one value"), "{error}");
}

#[test]
fn a_value_that_is_hardly_meant_gets_a_warning_and_keeps_its_meaning() {
    for (text, advice) in [
        ("write_deadline: 1m", "write \"1m\" for minutes"),
        ("websocket { handshake_timeout: 2m }", "write \"2m\" for minutes"),
        ("jetstream { store_dir: \"~/nats\" }", "\"~\" is taken literally"),
        ("pid_file: \"/run/${NAME}/pid\"", "\"${NAME}\" is taken literally"),
        ("authorization { token: “secret” }", "typographic quotes"),
        ("server_name:\u{a0}one", "no-break space"),
        ("cluster { port: 1 }\ncluster { name: c }", "which loses its \"port\""),
    ] {
        let warnings = load_text(text.as_bytes()).unwrap().warnings.concat();
        assert!(warnings.starts_with("text:") && warnings.contains(advice), "{text}: {warnings}");
        assert!(!warnings.contains("secret"));
    }
    let options = options("jetstream { store_dir: \"~/nats\", max_buffered_msgs: 1m }").unwrap();
    assert_eq!(options.jetstream.unwrap().store_dir, "~/nats/jetstream");
}

#[test]
fn an_error_names_the_right_spelling() {
    for (text, advice) in [
        ("max_payload: 1.5MB", "x.conf:1:13: a size is a whole number"),
        ("jetstream { max_file: 64 GB }", "x.conf:1:22: a size is a whole number"),
        ("write_deadline: 1.5s", "a duration goes in quotes"),
        ("max_payload: \"1MB\"", "without quotes"),
        ("server_tags: [“a b”]", "typographic quotes"),
        ("p\0o\0r\0t\0", "save it as UTF-8"),
        ("cluster { routes: [\"nats://a:1,nats://b:2\"] }", "give each URL its own quotes"),
        ("ocsp: always", "{ mode: always }"),
        ("remote_syslog: \"logs:514\"", "udp://host:514"),
    ] {
        assert!(diagnostics(text).contains(advice), "{text}: {}", diagnostics(text));
    }
}
