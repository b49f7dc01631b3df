//! Runs the examples of `docs/guides/workers.md` with the `nats` CLI, nats-py and async-nats.

use std::process::{Command, Stdio};
use std::time::Duration;

use async_nats::jetstream::{self, AckKind, consumer::pull, stream};
use futures_util::StreamExt;
use ringmesh_test_support::{Broker, cli_home, nats_cli, poll, python, root};
use serde_json::{Value, json};

const CONFIG: &str = "jetstream { store_dir: {dir} }";

/// The page's code blocks in one language, joined.
fn code(language: &str) -> String {
    let text = std::fs::read_to_string(root().join("docs/guides/workers.md")).unwrap();
    let fence = format!("```{language}\n");
    let blocks = text.split(fence.as_str()).skip(1);
    let code: String = blocks.map(|rest| rest.split_once("```").unwrap().0).collect();
    assert!(!code.is_empty(), "no {language} example");
    code
}

/// Whether a command succeeds, and its output.
fn run(command: &mut Command) -> (bool, String) {
    let output = command.stdin(Stdio::null()).output().unwrap();
    let text = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    (output.status.success(), text.concat())
}

#[test]
#[ignore = "needs Go"]
fn the_cli_examples_print_what_they_promise() {
    let Some(cli) = nats_cli() else { return };
    let broker = Broker::new(CONFIG);
    for line in code("sh").lines() {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", line]).env_clear().env("PATH", cli.parent().unwrap());
        shell.envs(cli_home(broker.dir())).env("NATS_URL", broker.url()).env("NATS_TIMEOUT", "30s");
        // A dead letter is stored after the TERM has returned.
        let may_be_early = line.starts_with("nats stream get");
        let result = poll(|| Some(run(&mut shell)).filter(|(is_ok, _)| *is_ok || !may_be_early));
        let (is_ok, output) = result.expect(line);
        let expected = line.split_once("# prints: ").map_or("", |(_, text)| text);
        assert!(is_ok && output.contains(expected), "{line}\n{output}");
    }
}

#[test]
fn the_python_example_runs() {
    let broker = Broker::new(CONFIG);
    let script = code("python").replace("nats://localhost:4222", &broker.url());
    let (is_ok, output) = run(Command::new(python()).args(["-c", &script]));
    assert!(is_ok, "{output}");
}

#[tokio::test]
async fn the_rust_example_runs() {
    let source = include_str!("workers_guide.rs");
    let is_compiled = |line: &str| source.lines().any(|ours| ours.trim() == line.trim());
    assert_eq!(code("rust").lines().find(|line| !is_compiled(line)), None);
    let broker = Broker::new(CONFIG);
    let url = broker.url();
    tokio::time::timeout(Duration::from_secs(60), example(&url)).await.unwrap().unwrap();
}

/// The page's Rust example.
async fn example(url: &str) -> Result<(), async_nats::Error> {
    let js = jetstream::new(async_nats::connect(url).await?);
    let config = |name: &str, subject: &str| stream::Config {
        name: name.into(),
        subjects: vec![subject.into()],
        ..Default::default()
    };
    let mut orders = config("ORDERS", "orders.>");
    orders.metadata.insert("ringmesh.dead_letter_prefix".into(), "dead".into());
    let orders = js.create_stream(orders).await?;
    let dead = js.create_stream(config("DEAD", "dead.>")).await?;
    let options = [("ringmesh.order_by", "prefix:2"), ("ringmesh.dead_letter", "true")];
    let ship = pull::Config {
        durable_name: Some("ship".into()),
        metadata: options.map(|(key, value)| (key.into(), value.into())).into(),
        ..Default::default()
    };
    let mut worker = orders.create_consumer(ship).await?.messages().await?;
    for subject in ["orders.ann.new", "orders.ann.paid", "orders.bob.new"] {
        js.publish(subject, "".into()).await?.await?;
    }

    // Ordering: Ann's second message waits for her first, but Bob's does not.
    let ann = worker.next().await.ok_or("closed")??;
    let bob = worker.next().await.ok_or("closed")??;
    assert_eq!(bob.subject.as_str(), "orders.bob.new");
    ann.ack().await?;
    let paid = worker.next().await.ok_or("closed")??;
    paid.ack().await?;

    // Dead letters: Bob's order fails.
    bob.ack_with(AckKind::Term).await?;
    let mut inspector = dead.create_consumer(pull::Config::default()).await?.messages().await?;
    let letter = inspector.next().await.ok_or("closed")??;
    let headers = letter.headers.as_ref().ok_or("no headers")?;
    let seq: u64 = headers.get("Ringmesh-Dead-Sequence").ok_or("no sequence")?.as_str().parse()?;

    // Redrive: try it again.
    let body = json!({ "seqs": [seq] });
    loop {
        let response: Value = js.request("CONSUMER.REDRIVE.ORDERS.ship", &body).await?;
        if response["remaining"].as_u64().ok_or("refused")? == 0 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let again = worker.next().await.ok_or("closed")??;
    assert_eq!(again.subject.as_str(), "orders.bob.new");
    again.ack().await
}
