//! Redelivery on disconnect, publish rate limits, and the examples of their page in `docs/`.

mod bursts;
mod disconnect;
mod rate;
mod rust_examples;

use std::process::Command;

use ringmesh_test_support::{Broker, cli_home, nats_cli, python, root};

const PAGE: &str = "docs/guides/disconnects-and-rate-limits.md";
const JETSTREAM: &str = "jetstream { store_dir: {dir} }";

/// One of the page's code blocks in this language.
fn example(language: &str, index: usize) -> String {
    let text = std::fs::read_to_string(root().join(PAGE)).unwrap();
    let rest = text.split(&format!("```{language}\n")).nth(index + 1).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

fn limited_broker() -> Broker {
    Broker::new(&example("conf", 0).replace("$SENSOR_PASSWORD", "secret"))
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn run_python(broker: &Broker, index: usize) -> String {
    let address = format!("127.0.0.1:{}", broker.port);
    let script = example("python", index).replace("localhost:4222", &address);
    output_of(Command::new(python()).args(["-c", &script]))
}

#[test]
#[ignore = "slow"]
fn python_examples_lose_nothing() {
    assert_eq!(run_python(&Broker::new(JETSTREAM), 0), "delivery 2\n");
    assert_eq!(run_python(&limited_broker(), 1), "last reading 749\n");
}

#[test]
#[ignore = "needs Go"]
fn cli_examples_lose_nothing() {
    if !ringmesh_test_support::has_program("curl") {
        return;
    }
    let Some(cli) = nats_cli() else { return };
    let path = format!("{}:{}", cli.parent().unwrap().display(), std::env::var("PATH").unwrap());
    let run = |broker: &Broker, index: usize| {
        let script = example("sh", index).replace("localhost:8222", &broker.monitor_address());
        let mut shell = Command::new("sh");
        shell.args(["-ec", &script]).env_clear().env("PATH", &path).envs(cli_home(broker.dir()));
        output_of(shell.env("NATS_URL", broker.url()).env("NATS_TIMEOUT", "30s"))
    };
    let output = run(&Broker::new(JETSTREAM), 0);
    assert!(output.contains("tries: 2"), "{output}");

    let broker = limited_broker();
    let mut subscriber = broker.login("sensor", "secret");
    subscriber.subscribe("readings");
    subscriber.flush();
    let output = run(&broker, 1);
    assert!(output.contains(r#"ringmesh_throttled_seconds_total{account="SHOP"}"#), "{output}");
    assert_eq!(subscriber.messages(750)[749].text(), "750");
}
