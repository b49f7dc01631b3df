//! Runs the guides in `docs/` from top to bottom against real servers, with the `nats` CLI.
//!
//! Getting started runs as one shell script. The other guides assume several hosts. There,
//! `ssh HOST …` acts on a local server that has the `conf` block with that `server_name`, or else
//! the first. Other commands run in a shell, and are repeated until they succeed and print the text
//! after `# prints:`. Only addresses, the store directory and passwords are substituted, and lame
//! duck mode is shortened.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use ringmesh_test_support::ports::Port;
use ringmesh_test_support::{Broker, Kind, cli_home, nats_cli, poll, root, wait_exit};
use rustix::process::{Pid, Signal, kill_process_group};

const STORE_DIR: &str = "/var/lib/ringmesh";
const PASSWORDS: [(&str, &str); 2] = [("ADMIN_PASSWORD", "admin1"), ("SHOP_PASSWORD", "shop1")];
/// The errors of a command whose earlier attempt took effect, although it failed.
const ALREADY_DONE: [&str; 4] =
    ["did not find a replica named", "already exist", "already in use", "stream not found"];

#[test]
#[ignore = "slow"]
fn the_book_builds_without_a_broken_link() {
    if !ringmesh_test_support::has_program("mdbook") {
        return;
    }
    let book = tempfile::tempdir().unwrap();
    let output = Command::new(root().join("scripts/book")).arg(book.path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn the_reference_has_every_option() {
    let output = Command::new(root().join("scripts/options")).arg("--check").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Runs everything after the installation in one shell, with only the ports replaced. Each command
/// must succeed, and the lines of the `text` blocks must be printed in their order.
#[test]
#[ignore = "needs Go"]
fn getting_started() {
    if !ringmesh_test_support::has_program("curl") {
        return;
    }
    let Some(cli) = nats_cli() else { return };
    let page = std::fs::read_to_string(root().join("docs/start/getting-started.md")).unwrap();
    let (_, steps) = page.split_once("## Start a server").unwrap();
    let (script, _ports) = with_reserved_ports(&blocks(steps, "sh").concat());

    let temporary = tempfile::tempdir().unwrap();
    let home = temporary.path();
    std::os::unix::fs::symlink(Kind::DEFAULT.binary(), home.join("ringmesh")).unwrap();
    std::os::unix::fs::symlink(cli, home.join("nats")).unwrap();
    let log = File::create(home.join("output")).unwrap();
    let mut shell = Command::new("bash")
        .args(["-e", "-c", &script])
        .env_clear()
        .env("PATH", format!("{}:{}", home.display(), std::env::var("PATH").unwrap()))
        .env("TMPDIR", home)
        .envs(cli_home(home))
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .process_group(0)
        .spawn()
        .unwrap();
    let status = wait_exit(&mut shell);
    let has_left_processes = kill_process_group(Pid::from_child(&shell), Signal::KILL).is_ok();
    shell.wait().unwrap();

    let output = std::fs::read_to_string(home.join("output")).unwrap();
    assert!(status.is_some_and(|status| status.success()), "{status:?}\n{output}");
    assert!(!has_left_processes, "the page does not stop all that it starts");
    let mut rest = output.as_str();
    for line in blocks(steps, "text").concat().lines() {
        rest = rest.split_once(line).unwrap_or_else(|| panic!("no {line:?} in:\n{output}")).1;
    }
}

/// Replaces the ports of Getting started, whose last digit is the number of a server. The page
/// writes them out (`4221`) or computes them (`422$1`); the latter become lookups in an array.
fn with_reserved_ports(script: &str) -> (String, Vec<Port>) {
    let listeners = [("422", "client"), ("622", "route"), ("822", "monitor")];
    // A reserved port can contain the digits of a prefix, so all prefixes go first.
    let mut script = listeners.iter().fold(script.to_owned(), |script, (prefix, name)| {
        script.replace(prefix, &format!("<{name}>"))
    });
    let mut reserved = Vec::new();
    for (_, name) in listeners {
        for server in 1..=3 {
            let port = Port::reserve();
            script = script.replace(&format!("<{name}>{server}"), &port.number.to_string());
            script = format!("{name}[{server}]={}\n{script}", port.number);
            reserved.push(port);
        }
        for variable in ["$1", "$leader"] {
            let lookup = format!("${{{name}[{variable}]}}");
            script = script.replace(&format!("<{name}>{variable}"), &lookup);
        }
    }
    (script, reserved)
}

#[test]
#[ignore = "needs Go"]
fn operating_a_cluster() {
    run_guide(&operating_and_recovery(), &["a", "b", "c", "d", "e", "f"]);
}

#[test]
#[ignore = "needs Go"]
fn hub_and_edge() {
    run_guide(&read_page("guides/hub-and-edge.md"), &["hub", "edge"]);
}

fn run_guide(text: &str, hosts: &[&str]) {
    let Some(mut site) = Site::new(text, hosts) else { return };
    site.run(&blocks(text, "sh").concat());
}

/// The commands of the second page continue with the cluster that the first has left.
pub(crate) fn operating_and_recovery() -> String {
    ["operate/operating.md", "operate/recovery.md"].map(read_page).concat()
}

fn read_page(page: &str) -> String {
    std::fs::read_to_string(root().join("docs").join(page)).unwrap()
}

pub(crate) fn blocks(text: &str, language: &str) -> Vec<String> {
    let fence = format!("```{language}\n");
    let blocks = text.split(fence.as_str()).skip(1);
    blocks.map(|rest| rest.split_once("```").unwrap().0.to_owned()).collect()
}

/// The hosts of a guide, and the operator's workstation.
pub(crate) struct Site {
    pub(crate) servers: BTreeMap<String, Broker>,
    configs: Vec<String>,
    /// By the `host:port` of the guide.
    ports: Vec<(String, Port)>,
    home: tempfile::TempDir,
    cli: PathBuf,
}

impl Site {
    /// Hosts with the configurations in `text`. `None` if a program is missing.
    pub(crate) fn new(text: &str, hosts: &[&str]) -> Option<Self> {
        let cli = ringmesh_test_support::has_program("curl").then(nats_cli)??;
        let addresses = hosts
            .iter()
            .flat_map(|host| [4222, 6222, 7422, 8222].map(|port| format!("{host}:{port}")));
        Some(Self {
            servers: BTreeMap::new(),
            configs: blocks(text, "conf"),
            ports: addresses.map(|address| (address, Port::reserve())).collect(),
            home: tempfile::tempdir().unwrap(),
            cli,
        })
    }

    pub(crate) fn run(&mut self, script: &str) {
        assert!(!script.is_empty());
        for line in script.replace("\\\n", "").lines().map(str::trim) {
            match line.strip_prefix("ssh ").and_then(|rest| rest.split_once(' ')) {
                Some((host, command)) => self.run_on_host(host, command),
                None => self.run_until_success(line),
            }
        }
    }

    fn localize(&self, text: &str) -> String {
        let replace =
            |text: String, (address, port): &(String, Port)| text.replace(address, &port.address());
        self.ports.iter().fold(text.to_owned(), replace)
    }

    fn store_dir(&self, host: &str) -> PathBuf {
        self.home.path().join(format!("store-{host}"))
    }

    fn run_on_host(&mut self, host: &str, command: &str) {
        match command {
            "systemctl start ringmesh" => self.start(host),
            "systemctl stop ringmesh" => self.stop(host),
            "systemctl restart ringmesh" => {
                self.stop(host);
                self.start(host);
            }
            "systemctl kill --signal KILL ringmesh" => self.servers.remove(host).unwrap().kill(),
            _ => {
                assert!(command.contains(STORE_DIR), "unknown command: {command}");
                let command = command
                    .replace(STORE_DIR, self.store_dir(host).to_str().unwrap())
                    .replace("sudo -u ringmesh ringmesh", Kind::DEFAULT.binary().to_str().unwrap());
                self.run_until_success(&command);
            }
        }
    }

    fn start(&mut self, host: &str) {
        let name = format!("server_name: {host}\n");
        let config = self.configs.iter().find(|config| config.starts_with(&name));
        let (_, config) = config.unwrap_or(&self.configs[0]).split_once('\n').unwrap();
        let config = self.localize(&config.replace("0.0.0.0", host));
        let config = config.replace(STORE_DIR, self.store_dir(host).to_str().unwrap());
        let path = self.home.path().join(format!("{host}.conf"));
        std::fs::write(&path, format!("{name}{config}lame_duck_grace_period: \"10ms\"\n")).unwrap();
        let server = poll(|| try_start(&path)).expect("the listeners are never released");
        self.servers.insert(host.to_owned(), server);
    }

    /// The systemd unit stops a server with lame duck mode.
    fn stop(&mut self, host: &str) {
        let mut server = self.servers.remove(host).unwrap();
        server.signal("USR2");
        assert!(server.wait_exit().success());
    }

    fn run_until_success(&self, line: &str) {
        let expected = line.split_once("# prints: ").map(|(_, text)| text);
        let mut outputs = Vec::new();
        let succeeded = poll(|| {
            let (is_ok, output) = self.run_shell(line);
            let is_done = match expected {
                Some(text) => is_ok && output.contains(text),
                None => is_ok || (!outputs.is_empty() && is_already_done(line, &output)),
            };
            outputs.push(output);
            is_done.then_some(())
        });
        outputs.dedup();
        assert!(succeeded.is_some(), "{line}\n{}", outputs.join("\n"));
    }

    fn run_shell(&self, line: &str) -> (bool, String) {
        let home = self.home.path();
        let path = std::env::var("PATH").unwrap();
        let output = Command::new("sh")
            .args(["-c", &self.localize(line)])
            .current_dir(home)
            .env_clear()
            .env("PATH", format!("{}:{path}", self.cli.parent().unwrap().display()))
            .envs(cli_home(home))
            .env("NATS_TIMEOUT", "10s")
            .envs(PASSWORDS)
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let text =
            [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes)).concat();
        (output.status.success(), text)
    }
}

fn is_already_done(line: &str, output: &str) -> bool {
    [" peer-remove ", " restore ", " rm "].iter().any(|verb| line.contains(verb))
        && ALREADY_DONE.iter().any(|error| output.contains(error))
}

/// `None` while the kernel has not released the listeners of the previous process.
fn try_start(config: &Path) -> Option<Broker> {
    let mut command = Kind::DEFAULT.command();
    let mut server = Broker::spawn(Kind::DEFAULT, command.arg("-c").arg(config).envs(PASSWORDS));
    match server.await_ready() {
        Ok(()) => Some(server),
        Err(log) if log.to_lowercase().contains("address already in use") => None,
        Err(log) => panic!("the server does not start:\n{log}"),
    }
}
