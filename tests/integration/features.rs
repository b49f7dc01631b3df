//! What a build without a Cargo feature says to those who need it. Each module runs only in such a
//! build.

use ringmesh_test_support::{Broker, Kind};

/// Runs the executable in a directory whose `x.conf` is `config`. Returns its exit code and all of
/// its output.
fn run(args: &[&str], config: &str) -> (Option<i32>, String) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("x.conf"), config).unwrap();
    let output = ringmesh_test_support::run(&Kind::DEFAULT.binary(), args, dir.path());
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[track_caller]
fn assert_names(feature: &str, text: &str) {
    assert!(text.contains(&format!("needs the Cargo feature `{feature}`")), "{text}");
    assert!(text.contains(&format!("--features {feature}")), "{text}");
}

#[track_caller]
fn assert_command_is_refused(feature: &str, args: &[&str]) {
    // `-t` refuses an empty file before it looks at the flags.
    let (code, text) = run(args, "debug: false");
    assert_eq!(code, Some(1), "{text}");
    assert_names(feature, &text);
}

/// Checks a configuration of one line at startup, with `-t`, in a reload and in an embedded server.
fn assert_configuration_is_refused(feature: &str, line: &str) {
    let config = format!("# A comment.\n{line}\n");
    let mut errors = vec![ringmesh::Options::parse(&config).unwrap_err().to_string()];
    for args in [&["-c", "x.conf"][..], &["-t", "-c", "x.conf"]] {
        let (code, text) = run(args, &config);
        assert_eq!(code, Some(1), "{text}");
        errors.push(text);
    }
    let broker = Broker::new("");
    errors.push(broker.try_reload(&config).unwrap_err());
    broker.client();
    for error in errors {
        assert_names(feature, &error);
        assert!(error.contains(":2:1: ") && error.contains(", or remove "), "{error}");
    }
}

/// The help, the man page and the completions.
fn manuals() -> [String; 3] {
    [&["--help"][..], &["--man"], &["--completions", "bash"]].map(|args| {
        let (code, text) = run(args, "");
        assert_eq!(code, Some(0), "{text}");
        text.replace("\\-", "-")
    })
}

#[cfg(not(feature = "jetstream"))]
mod without_jetstream {
    use super::*;

    #[test]
    fn a_configuration_that_enables_it_is_refused() {
        for line in ["jetstream: true", "jetstream: enabled", "jetstream { max_mem: 1M }"] {
            assert_configuration_is_refused("jetstream", line);
        }
    }

    /// Other members of its cluster may have JetStream.
    #[test]
    fn a_configuration_that_leaves_it_off_is_served() {
        Broker::new("jetstream { enabled: false }, accounts { A { jetstream: enabled } }").client();
    }

    #[test]
    fn its_flag_and_its_commands_are_refused() {
        for args in [&["-js"][..], &["-js", "-t", "-c", "x.conf"], &["store", "verify", "."]] {
            assert_command_is_refused("jetstream", args);
        }
    }

    #[test]
    fn the_manuals_omit_it() {
        let [help, page, completions] = manuals();
        for text in [help, page] {
            assert!(!text.contains("--jetstream") && !text.contains("ringmesh store"), "{text}");
        }
        assert!(!completions.contains("discard"), "{completions}");
    }
}

#[cfg(not(feature = "mqtt"))]
mod without_mqtt {
    use super::*;

    #[test]
    fn a_listener_is_refused() {
        assert_configuration_is_refused("mqtt", "mqtt { port: -1, js_domain: hub }");
    }
}

#[cfg(not(feature = "migrate"))]
mod without_migrate {
    use super::*;

    #[test]
    fn the_command_is_refused_and_not_in_the_manuals() {
        assert_command_is_refused("migrate", &["migrate", "--help"]);
        for text in manuals() {
            assert!(!text.contains("migrate"), "{text}");
        }
    }
}

#[cfg(all(feature = "jetstream", not(feature = "migrate")))]
mod without_import {
    use std::fs;

    use super::*;

    const CONFIG: &str = "jetstream { store_dir: {dir} }";

    #[test]
    fn the_command_is_refused_and_not_in_the_help() {
        assert_command_is_refused("migrate", &["store", "import", "."]);
        let (_, help) = run(&["store", "--help"], "");
        assert!(help.contains("verify") && !help.contains("import"), "{help}");
    }

    #[test]
    fn a_store_of_nats_server_is_refused_and_left_alone() {
        let mut original = Broker::with_config(Kind::NatsServer, CONFIG);
        original.client().js_ok("STREAM.CREATE.S", r#"{"name":"S"}"#);
        original.stop();
        let config = format!("jetstream {{ store_dir: {:?} }}", original.dir());
        let entries = || fs::read_dir(original.dir().join("jetstream")).unwrap().count();
        let before = entries();
        assert_names("migrate", &Broker::try_new(&config).err().unwrap());
        assert_names("migrate", &Broker::new("").try_reload(&config).unwrap_err());
        assert_eq!(entries(), before);
    }

    #[test]
    fn an_imported_store_is_served_once_the_operator_has_given_up_its_sources() {
        let mut broker = Broker::new(CONFIG);
        broker.client().js_ok("STREAM.CREATE.S", r#"{"name":"S"}"#);
        // A store of its own is not taken for one of nats-server.
        broker.restart();
        broker.stop();
        let (aside, home) =
            (broker.dir().join("aside"), broker.dir().join("jetstream/$G/ringmesh"));
        fs::rename(broker.dir().join("jetstream"), &aside).unwrap();
        fs::create_dir_all(home.parent().unwrap()).unwrap();
        fs::rename(aside, &home).unwrap();
        fs::write(home.join("imported-from"), "fingerprint\n").unwrap();
        assert_names("migrate", &broker.try_restart().unwrap_err());
        fs::remove_file(home.join("imported-from")).unwrap();
        broker.restart();
        broker.client().js_ok("STREAM.INFO.S", "");
    }
}
