//! Network namespaces connected by veth pairs. They need `ip`, `tc` and `CAP_NET_ADMIN`, so tests
//! check [`available`] first.

use std::os::fd::AsFd;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::skipped;

/// A network namespace; removed when dropped.
pub struct Namespace {
    name: String,
}

/// A name unique on this machine and short enough for an interface.
fn fresh_name() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Relaxed is enough: only the number's uniqueness counts.
    format!("rm{}n{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Runs a command; the error holds its stderr.
fn run(program: &str, line: &str) -> Result<(), String> {
    let output = Command::new(program).args(line.split_whitespace()).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    output
        .status
        .success()
        .then_some(())
        .ok_or_else(|| format!("{program} {line}: {}", stderr.trim()))
}

/// Whether namespaces can be created; reports `what` as skipped otherwise.
pub fn available(what: &str) -> bool {
    let trial = || -> Result<(), String> {
        let (one, other) = (Namespace::try_new()?, Namespace::try_new()?);
        Veth::try_new(&one, "10.96.0.1", &other, "10.96.0.2").map(drop)
    };
    trial().inspect_err(|error| skipped(&format!("{what}: no network namespaces: {error}"))).is_ok()
}

impl Namespace {
    pub fn new() -> Arc<Self> {
        Arc::new(Self::try_new().unwrap())
    }

    fn try_new() -> Result<Self, String> {
        let space = Self { name: fresh_name() };
        run("ip", &format!("netns add {}", space.name))?;
        space.ip("link set lo up")?;
        Ok(space)
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Runs `ip` in the namespace.
    pub fn ip(&self, line: &str) -> Result<(), String> {
        run("ip", &format!("-n {} {line}", self.name))
    }

    /// Sets a sysctl below `net/ipv4`.
    pub fn set_sysctl(&self, name: &str, value: &str) {
        self.enter(|| std::fs::write(format!("/proc/sys/net/ipv4/{name}"), value)).unwrap();
    }

    /// Runs a closure inside the namespace. Sockets that it creates stay there.
    pub fn enter<T: Send>(&self, act: impl FnOnce() -> T + Send) -> T {
        // `setns` affects only the calling thread, so concurrent tests are safe.
        std::thread::scope(|scope| {
            let inside = scope.spawn(|| {
                let file = std::fs::File::open(format!("/var/run/netns/{}", self.name)).unwrap();
                move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
                act()
            });
            inside.join().unwrap()
        })
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = run("ip", &format!("netns del {}", self.name));
    }
}

/// A veth pair between two namespaces.
pub struct Veth {
    ends: [(String, String); 2],
}

impl Veth {
    pub fn new(one: &Namespace, address: &str, other: &Namespace, other_address: &str) -> Self {
        Self::try_new(one, address, other, other_address).unwrap()
    }

    fn try_new(
        one: &Namespace,
        address: &str,
        other: &Namespace,
        far: &str,
    ) -> Result<Self, String> {
        let names = [fresh_name(), fresh_name()];
        run(
            "ip",
            &format!(
                "link add {} netns {} type veth peer name {} netns {}",
                names[0], one.name, names[1], other.name
            ),
        )?;
        for (name, (space, address)) in names.iter().zip([(one, address), (other, far)]) {
            if !address.is_empty() {
                space.ip(&format!("addr add {address}/24 dev {name}"))?;
            }
            space.ip(&format!("link set {name} up"))?;
        }
        let [near, far] = names;
        Ok(Self { ends: [(one.name.clone(), near), (other.name.clone(), far)] })
    }

    /// Sets the far end down. The near end loses its carrier and keeps its address.
    pub fn cut(&self) {
        self.set_far_end("down");
    }

    pub fn heal(&self) {
        self.set_far_end("up");
    }

    fn set_far_end(&self, state: &str) {
        let (space, name) = &self.ends[1];
        run("ip", &format!("-n {space} link set {name} {state}")).unwrap();
    }

    /// Limits bandwidth in both directions; reports a skip and returns false if unsupported.
    pub fn limit(&self, megabits: u32) -> bool {
        self.ends.iter().all(|(space, name)| {
            let shape = format!("rate {megabits}mbit burst 64kb latency 50ms");
            let line = format!("netns exec {space} tc qdisc add dev {name} root tbf {shape}");
            run("ip", &line).inspect_err(|error| skipped(&format!("narrow links: {error}"))).is_ok()
        })
    }
}

/// Namespaces on one bridge, with addresses from `10.99.0.1`.
pub struct Switch {
    pub spaces: Vec<Arc<Namespace>>,
    pub cables: Vec<Veth>,
    _switch: Arc<Namespace>,
}

impl Switch {
    pub fn new(count: usize) -> Self {
        let switch = Namespace::new();
        switch.ip("link add bridge type bridge").unwrap();
        switch.ip("link set bridge up").unwrap();
        let spaces: Vec<_> = (0..count).map(|_| Namespace::new()).collect();
        let cable = |(index, space): (usize, &Arc<Namespace>)| {
            let cable = Veth::new(space, &Self::address(index), &switch, "");
            switch.ip(&format!("link set {} master bridge", cable.ends[1].1)).unwrap();
            cable
        };
        let cables = spaces.iter().enumerate().map(cable).collect();
        Self { spaces, cables, _switch: switch }
    }

    pub fn address(index: usize) -> String {
        format!("10.99.0.{}", index + 1)
    }
}
