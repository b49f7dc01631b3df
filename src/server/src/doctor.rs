//! `--doctor`: checks the host for restrictions, and reports their cost and remedy.
//!
//! For example, a container may forbid io_uring, or limit locked memory. The server still runs
//! there, but more slowly. Each *finding* is one line of the report, marked `ok` or `cost`. A
//! *failure* is something that would keep the server from starting, and decides the last line.

mod cores;
mod kernel_waits;
mod store;

use std::fmt::Write;
use std::path::Path;

use ringmesh_config::{Io, Options, usable_memory_bytes};
use ringmesh_ring::epoll::Epoll;
use ringmesh_ring::uring::{StartError, Uring, UringOptions};
use ringmesh_ring::{BusyPoll, PoolState, RegisteredPool, uring};
use ringmesh_shard::ZERO_COPY_BYTES_MIN;
use rustix::process::{Resource, getrlimit};
use rustix::system::{sysinfo, uname};

use self::store::Trial;
use crate::dedicated::RAISE_MEMLOCK;
use crate::io::uring_required;
use crate::shards::shard_count;
use crate::streams::rehearse_import;

/// Runs all checks. Returns the report and whether a server with these options can run on this
/// host.
#[must_use]
pub fn examine(options: &Options) -> (String, bool) {
    let root = Path::new("/");
    let mut machine = Machine::probe(options, cores::governor(root, options));
    machine.failure = machine.failure.or_else(|| cores::try_options(options).err());
    let mut findings = machine.findings();
    findings.extend(cores::findings(root, options));
    findings.extend(kernel_waits::findings());
    match options.jetstream.as_ref().map(|config| Trial::run(Path::new(&config.store_dir))) {
        None => findings.push(ok("JetStream is off, so no store was tried.".to_owned())),
        Some(Ok(trial)) => findings.extend(trial.findings()),
        Some(Err(error)) => machine.failure = machine.failure.or(Some(error)),
    }
    if let Some(config) = &options.jetstream {
        let remedy = "If you need that data, repair it with nats-server before you switch.";
        let mut warn = |text| findings.push(warning(text, remedy));
        match rehearse_import(options, Path::new(&config.store_dir), &mut warn) {
            Ok(summary) => findings.extend(summary.map(ok)),
            Err(error) => machine.failure = machine.failure.or(Some(error)),
        }
    }
    let mut text = String::new();
    for finding in findings {
        let mark = if finding.remedy.is_empty() { "ok  " } else { "cost" };
        writeln!(text, "{mark}  {}{}", finding.text, finding.remedy)
            .expect("writing to memory does not fail");
    }
    let verdict = match &machine.failure {
        None => "Ringmesh can serve here.".to_owned(),
        Some(error) => format!("Ringmesh cannot serve here: {}.", error.trim_end_matches('.')),
    };
    (format!("{text}{verdict}\n"), machine.failure.is_none())
}

/// The relevant properties of the host.
struct Machine {
    /// The kernel's release.
    kernel: String,
    /// Why io_uring does not work, if it does not.
    io_uring: Result<(), String>,
    /// The error, if no I/O backend works or the host cannot honour an option.
    failure: Option<String>,
    /// Bytes of memory that may be locked; `None` without a limit.
    locked_bytes_max: Option<u64>,
    shards: u16,
    /// The result of registering the buffer pool of one shard.
    pool: PoolState,
    /// The configuration has `io: epoll`.
    wants_epoll: bool,
    /// The machine's memory, in bytes.
    memory_bytes: u64,
    /// The limit of the process's cgroups, if that is lower.
    memory_bytes_max: Option<u64>,
    /// `max_memory_store`; 0 without JetStream.
    memory_store_bytes: u64,
    /// Files that may be open; `None` without a limit.
    descriptors_max: Option<u64>,
    cpus: usize,
    /// The cgroup CPU quota, in CPUs.
    quota: Option<f64>,
    /// The CPU frequency governor; `None` if the host does not expose one.
    governor: Option<String>,
}

/// One line of the report. `remedy` is empty if there is no problem.
#[derive(Debug)]
struct Finding {
    text: String,
    remedy: String,
}

impl Machine {
    fn probe(options: &Options, governor: Option<String>) -> Self {
        let epoll = || Epoll::new(BusyPoll::Off).err().map(|error| error.to_string());
        // The server raises its limit on open files, but not its limit on locked memory, so the
        // soft limit applies here.
        let locked_bytes_max = getrlimit(Resource::Memlock).current;
        let shards = shard_count(options.shards);
        let pool = try_rings(shards, locked_bytes_max).map_err(|error| error.to_string());
        let system = sysinfo();
        let memory_bytes = system.totalram.saturating_mul(system.mem_unit.into());
        Self {
            kernel: uname().release().to_string_lossy().into_owned(),
            failure: match &pool {
                Ok(_) => None,
                Err(error) if options.io == Io::Uring => Some(uring_required(error)),
                Err(_) => epoll(),
            },
            io_uring: pool.clone().map(drop),
            locked_bytes_max,
            shards,
            pool: pool.unwrap_or_default(),
            wants_epoll: options.io == Io::Epoll,
            memory_bytes,
            memory_bytes_max: Some(usable_memory_bytes()).filter(|bytes| *bytes < memory_bytes),
            memory_store_bytes: options.jetstream.as_ref().map_or(0, |config| config.max_memory),
            descriptors_max: getrlimit(Resource::Nofile).maximum,
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            quota: ringmesh_ring::cpu_quota(),
            governor,
        }
    }

    fn findings(&self) -> Vec<Finding> {
        let mut findings = vec![self.sockets()];
        // These matter only with io_uring. On epoll they would repeat one cause, with remedies that
        // do not help.
        if self.io_uring.is_ok() && !self.wants_epoll {
            findings.extend([self.locked_memory(), self.registered_buffers(), self.zero_copy()]);
        }
        findings.extend([self.memory(), self.descriptors(), self.cpu_time(), self.frequency()]);
        findings
    }

    fn sockets(&self) -> Finding {
        const COST: &str = "Latency and CPU time are about the same, but there are no zero-copy \
                            sends or registered buffers.";
        let kernel = &self.kernel;
        match &self.io_uring {
            Ok(()) if self.wants_epoll => warning(
                format!("Linux {kernel} allows io_uring, but io is set to epoll. {COST}"),
                "Remove that option.",
            ),
            Ok(()) => ok(format!("Linux {kernel} allows io_uring.")),
            // The error names the cause: a seccomp profile, a sysctl, a limit or an old kernel.
            Err(error) => warning(
                format!(
                    "io_uring is not available on this Linux {kernel}, so epoll serves. {COST}"
                ),
                &format!("{error}."),
            ),
        }
    }

    fn locked_memory(&self) -> Finding {
        match self.locked_bytes_max {
            Some(bytes) if bytes < LOCKED_BYTES_ENOUGH => warning(
                format!(
                    "{} KiB of memory may be locked, by all processes of this user together. If \
                     that runs out, large messages are copied, and a server may start on epoll.",
                    bytes >> 10
                ),
                RAISE_MEMLOCK,
            ),
            Some(bytes) => {
                ok(format!("{} MiB of memory may be locked, which is enough.", bytes >> 20))
            }
            None => ok("Any amount of memory may be locked.".to_owned()),
        }
    }

    fn registered_buffers(&self) -> Finding {
        let unused = |reason: &str, remedy| {
            let cost = "Large messages are sent from ordinary memory, for a little more CPU time";
            warning(format!("Registered buffers are not used: {reason}. {cost}."), remedy)
        };
        match self.pool {
            PoolState::Registered | PoolState::Idle => ok(format!(
                "Registered buffers work: each shard has a pool of up to {} KiB. \
                 registered_buffers in /varz counts its zero-copy, copied and fallback sends.",
                RegisteredPool::size_for(self.locked_bytes_max, self.shards) >> 10
            )),
            PoolState::Unsupported => unused("they need Linux 6.15", "Upgrade the kernel."),
            PoolState::LimitTooLow => unused("the locked memory limit is too low", RAISE_MEMLOCK),
            PoolState::Refused => {
                unused("this user's processes have locked too much memory", RAISE_MEMLOCK)
            }
        }
    }

    /// Every kernel that passes the io_uring probe has zero-copy sends. But such a send locks its
    /// memory, which some kernels charge to the limit on locked memory.
    fn zero_copy(&self) -> Finding {
        if self.locked_bytes_max.is_some_and(|bytes| bytes <= ZERO_COPY_BYTES_MIN as u64) {
            let text = "Zero-copy sends may be refused: the locked memory limit is too low. The \
                        kernel then copies large messages, for a little more CPU time.";
            warning(text.to_owned(), RAISE_MEMLOCK)
        } else {
            ok(format!(
                "Zero-copy sends are available, for {} KiB and more to another host. A connection \
                 stops using them if its network device makes the kernel copy.",
                ZERO_COPY_BYTES_MIN >> 10
            ))
        }
    }

    fn memory(&self) -> Finding {
        let machine = self.memory_bytes >> 20;
        let text = self.memory_bytes_max.map_or_else(
            || format!("There is no memory limit below the machine's {machine} MiB."),
            |bytes| {
                format!("The memory limit is {} MiB, of the machine's {machine} MiB.", bytes >> 20)
            },
        );
        if self.memory_store_bytes < self.memory_bytes_max.unwrap_or(self.memory_bytes) {
            return ok(text);
        }
        warning(
            format!(
                "{text} max_memory_store is {} MiB: the kernel kills the server before memory \
                 streams are full.",
                self.memory_store_bytes >> 20
            ),
            "Lower max_memory_store, or give the server more memory.",
        )
    }

    fn descriptors(&self) -> Finding {
        match self.descriptors_max {
            Some(count) if count < DESCRIPTORS_ENOUGH => warning(
                format!("{count} files may be open: about ten fewer connections at most."),
                "Set LimitNOFILE=, or --ulimit nofile=, to more than max_connections.",
            ),
            Some(count) => ok(format!("{count} files may be open, one for each connection.")),
            None => ok("Any number of files may be open, one for each connection.".to_owned()),
        }
    }

    fn cpu_time(&self) -> Finding {
        let cpus = self.cpus;
        match self.quota {
            Some(quota) => warning(
                format!(
                    "The CPU quota is {quota:.1} CPUs: when it is exhausted, all messages wait for \
                     the next period, up to 100 ms."
                ),
                "Remove the CPU limit, or give the broker dedicated CPUs (cpuset).",
            ),
            None if cpus == 1 => warning(
                "There is one CPU: messages wait while another thread or process runs.".to_owned(),
                "Add a second CPU.",
            ),
            None => ok(format!("{cpus} CPUs without a quota.")),
        }
    }

    fn frequency(&self) -> Finding {
        match self.governor.as_deref() {
            None => ok("CPU frequency scaling is not controlled by this host.".to_owned()),
            Some("performance") => ok("The CPUs run at their highest frequency.".to_owned()),
            Some(other) => warning(
                format!(
                    "The frequency governor is {other}: after a pause, messages wait until the CPU is fast \
                     again."
                ),
                "Run `cpupower frequency-set -g performance`.",
            ),
        }
    }
}

/// Creates as many rings as a starting server does, and registers the pool of the last ring.
fn try_rings(shards: u16, locked_bytes_max: Option<u64>) -> Result<PoolState, StartError> {
    uring::probe()?;
    let others = (1..shards).map(|_| Uring::new(UringOptions::default()));
    let _others = others.collect::<Result<Vec<_>, _>>()?;
    uring::probe_pool(RegisteredPool::size_for(locked_bytes_max, shards))
}

fn ok(text: String) -> Finding {
    Finding { text, remedy: String::new() }
}

fn warning(text: String, remedy: &str) -> Finding {
    Finding { text, remedy: format!(" Remedy: {remedy}") }
}

/// Enough for several rings and some zero-copy sends.
const LOCKED_BYTES_ENOUGH: u64 = 8 << 20;
/// The default `max_connections`.
const DESCRIPTORS_ENOUGH: u64 = 65_536;

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> Machine {
        Machine {
            kernel: "6.12.0".to_owned(),
            io_uring: Ok(()),
            failure: None,
            locked_bytes_max: None,
            shards: 1,
            pool: PoolState::Registered,
            wants_epoll: false,
            memory_bytes: 8 << 30,
            memory_bytes_max: None,
            memory_store_bytes: 1 << 30,
            descriptors_max: Some(1 << 20),
            cpus: 4,
            quota: None,
            governor: Some("performance".to_owned()),
        }
    }

    #[track_caller]
    fn check(machine: &Machine, costs: &[&str]) {
        let findings = machine.findings();
        let found: Vec<_> = findings.iter().filter(|finding| !finding.remedy.is_empty()).collect();
        assert_eq!(found.len(), costs.len(), "{found:?}");
        for (finding, part) in found.iter().zip(costs) {
            assert!(finding.text.contains(part), "{}", finding.text);
        }
    }

    #[test]
    fn each_restriction_is_a_finding_with_a_remedy() {
        check(&good(), &[]);
        let forbidden = Err("forbidden".to_owned());
        let docker = Machine { io_uring: forbidden, pool: PoolState::Unsupported, ..good() };
        check(&docker, &["epoll serves"]);
        check(&Machine { locked_bytes_max: Some(64 << 10), ..good() }, &["64 KiB", "Zero-copy"]);
        check(&Machine { wants_epoll: true, ..good() }, &["io is set to epoll"]);
        check(&Machine { memory_bytes_max: Some(2 << 30), ..good() }, &[]);
        check(&Machine { memory_bytes_max: Some(256 << 20), ..good() }, &["limit is 256 MiB"]);
        check(&Machine { pool: PoolState::Unsupported, ..good() }, &["Linux 6.15"]);
        check(&Machine { pool: PoolState::LimitTooLow, ..good() }, &["limit is too low"]);
        check(&Machine { pool: PoolState::Refused, ..good() }, &["locked too much"]);
        check(&Machine { descriptors_max: Some(1024), ..good() }, &["1024 files"]);
        check(&Machine { quota: Some(0.5), ..good() }, &["0.5 CPUs"]);
        check(&Machine { cpus: 1, ..good() }, &["one CPU"]);
        check(&Machine { governor: Some("powersave".to_owned()), ..good() }, &["powersave"]);
    }
}
