//! nats-py and the `nats` CLI, without TLS.
//!
//! Runs the Python tests of `tests/python/`, except those that `cluster::clients` runs.
//! `scripts/tools` installs the clients; without Go, the CLI test reports SKIPPED.

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use ringmesh_test_support::{Broker, Kind, cli_home, nats_cli, on_each_kind, run_nats_py};

on_each_kind! {
    nats_py_works
    #[ignore = "needs Go"]
    nats_cli_works
}

fn nats_py_works(kind: Kind) {
    run_nats_py(kind, &["test_messages", "test_trouble"], &[]);
}

fn nats_cli_works(kind: Kind) {
    let Some(program) = nats_cli() else { return };
    let broker = Broker::start(kind, &[] as &[&str]);
    let home = tempfile::tempdir().unwrap();
    let cli = Cli { program: &program, url: broker.url(), home: home.path() };

    cli.run(super::CHECK_CONNECTION, "OK Connection OK");
    cli.run(&["rtt", "3"], "nats://127.0.0.1");
    cli.publishes_and_subscribes();
    cli.requests_and_replies();
    cli.benchmarks();
}

/// The `nats` CLI with a temporary home directory, so that the developer's contexts do not apply.
struct Cli<'a> {
    program: &'a Path,
    url: String,
    home: &'a Path,
}

impl Cli<'_> {
    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(self.program);
        command.arg("--server").arg(&self.url).args(args);
        command.envs(cli_home(self.home));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn run(&self, args: &[&str], wanted: &str) -> Output {
        let output = self.command(args).output().unwrap();
        assert!(output.status.success(), "nats {args:?}: {}", printed(&output));
        assert!(
            printed(&output).contains(wanted),
            "no {wanted:?} from {args:?}: {}",
            printed(&output)
        );
        output
    }

    /// Spawns a long-running command and waits for its subscription.
    ///
    /// The subscription is active once a request no longer gets the no-responders status.
    fn start(&self, args: &[&str], subject: &str) -> Child {
        let child = self.command(args).spawn().unwrap();
        let received = ringmesh_test_support::poll(|| {
            let output =
                self.command(&["pub", subject, "probe", "--reply", "nobody.cares"]).output();
            let probe = self.command(&["request", subject, "probe", "--timeout", "100ms"]).output();
            let printed = [printed(&output.unwrap()), printed(&probe.unwrap())].concat();
            (!printed.contains("No responders")).then_some(())
        });
        assert!(received.is_some(), "nats {args:?} does not subscribe");
        child
    }

    fn publishes_and_subscribes(&self) {
        let subscriber = self.start(&["sub", "news.>", "--count", "20"], "news.probe");
        self.run(&["pub", "news.today", "hello {{.Count}}", "--count", "20"], "");
        let output = subscriber.wait_with_output().unwrap();
        assert!(output.status.success(), "nats sub: {}", printed(&output));
        assert!(printed(&output).contains("Received on \"news.today\""), "{}", printed(&output));
        assert!(printed(&output).contains("hello "), "{}", printed(&output));
    }

    fn requests_and_replies(&self) {
        let mut replier = self.start(&["reply", "echo", "re: {{.Request}}"], "echo");
        self.run(&["request", "echo", "hello"], "re: hello");
        replier.kill().unwrap();
        replier.wait().unwrap();
        self.run(&["request", "nobody", "hello"], "No responders are available");
    }

    fn benchmarks(&self) {
        let args = ["bench", "pub", "bench.subject", "--msgs", "5000", "--size", "64"];
        self.run(&[&args[..], &["--clients", "2", "--no-progress"]].concat(), "msgs/sec");
    }
}

fn printed(output: &Output) -> String {
    [&output.stdout[..], &output.stderr].map(String::from_utf8_lossy).concat()
}
