//! The checks of `--doctor` for the CPUs on which the shards run.
//!
//! A message is delayed if the shard's CPU must first wake from a deep idle state, runs at a low
//! frequency, or handles a device's interrupts. The checks read `/proc` and `/sys` below a `root`
//! directory, so that tests can supply their own files.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;

use ringmesh_base::ids::ShardId;
use ringmesh_config::{BusyPoll, CpuList, Options};

use super::{Finding, ok, warning};
use crate::dedicated;

/// An idle state that takes longer than this to leave costs more than delivering a message does.
const WAKE_MICROS_MAX: u64 = 10;
/// The most interrupts that a finding names.
const INTERRUPTS_SHOWN: usize = 8;

/// Tries the options that a host may refuse, as the server does when it starts.
pub(super) fn try_options(options: &Options) -> Result<(), String> {
    dedicated::check_memory_limit(options)?;
    let pin = || {
        dedicated::leave_shard_cpus(options)?;
        let cpus = &options.shard_cpus.0;
        ShardId::first(u16::try_from(cpus.len()).unwrap_or(u16::MAX))
            .try_for_each(|shard| dedicated::pin_shard(cpus, shard))
    };
    // Try it on a temporary thread, so that the calling thread keeps its CPU affinity.
    thread::scope(|scope| scope.spawn(pin).join()).expect("pinning a thread does not panic")
}

/// The frequency governor of the shards' CPUs. If the CPUs have different governors, this returns a
/// governor other than `performance`.
pub(super) fn governor(root: &Path, options: &Options) -> Option<String> {
    let governors = cpu_directories(root, options)
        .filter_map(|cpu| read(&cpu.join("cpufreq/scaling_governor")));
    governors.min_by_key(|governor| governor == "performance")
}

/// Checks the idle states and, if the shards have CPUs of their own, the interrupts.
pub(super) fn findings(root: &Path, options: &Options) -> Vec<Finding> {
    let mut findings = vec![idle_states(root, options)];
    if !options.shard_cpus.0.is_empty() {
        findings.push(interrupts(root, &options.shard_cpus));
    }
    findings
}

fn idle_states(root: &Path, options: &Options) -> Finding {
    if options.busy_poll == BusyPoll::Always {
        return ok("The shards never sleep, so idle states do not delay them.".to_owned());
    }
    let deepest = cpu_directories(root, options)
        .flat_map(|cpu| subdirectories(&cpu.join("cpuidle")))
        .filter(|state| read(&state.join("disable")).as_deref() == Some("0"))
        .filter_map(|state| {
            let micros: u64 = read(&state.join("latency"))?.parse().ok()?;
            Some((micros, read(&state.join("name"))?))
        })
        .max();
    match deepest {
        Some((micros, name)) if micros > WAKE_MICROS_MAX => warning(
            format!(
                "The idle state {name} is enabled: after a pause, a message waits up to {micros} us \
                 for the CPU to wake up."
            ),
            &format!(
                "Run `cpupower idle-set -D {}`, or set busy_poll: always.",
                WAKE_MICROS_MAX + 1
            ),
        ),
        Some(_) => ok(format!("The CPUs wake up within {WAKE_MICROS_MAX} us.")),
        None => ok("CPU idle states are not controlled by this host.".to_owned()),
    }
}

fn interrupts(root: &Path, shard_cpus: &CpuList) -> Finding {
    let mut found = Vec::new();
    let all = subdirectories(&root.join("proc/irq"));
    for interrupt in &all {
        // An interrupt has a directory for each device that uses it, and an unused one has none.
        let Some(device) = subdirectories(interrupt).pop() else { continue };
        let cpus = ["effective_affinity_list", "smp_affinity_list"]
            .into_iter()
            .find_map(|file| CpuList::parse(&read(&interrupt.join(file))?).ok());
        if cpus.is_some_and(|cpus| cpus.0.iter().any(|cpu| shard_cpus.0.contains(cpu))) {
            found.push(format!("{} ({})", file_name(interrupt), file_name(&device)));
        }
    }
    if all.is_empty() {
        return ok("Interrupts are not visible here: check /proc/irq on the host.".to_owned());
    }
    if found.is_empty() {
        return ok(format!("No device interrupts the shards' CPUs ({shard_cpus})."));
    }
    let more = match found.len().saturating_sub(INTERRUPTS_SHOWN) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    found.truncate(INTERRUPTS_SHOWN);
    warning(
        format!(
            "Devices interrupt the shards' CPUs ({shard_cpus}), and messages wait meanwhile: IRQ \
             {}{more}.",
            found.join(", ")
        ),
        &format!(
            "Write other CPUs to /proc/irq/N/smp_affinity_list, and set \
             IRQBALANCE_BANNED_CPULIST={shard_cpus}."
        ),
    )
}

/// The directories of the shards' CPUs in `/sys`. Without `shard_cpus`, the first CPU stands for
/// all.
fn cpu_directories<'a>(root: &'a Path, options: &'a Options) -> impl Iterator<Item = PathBuf> + 'a {
    let cpus = if options.shard_cpus.0.is_empty() { &[0] } else { &options.shard_cpus.0[..] };
    cpus.iter().map(move |cpu| root.join(format!("sys/devices/system/cpu/cpu{cpu}")))
}

/// The sorted directories in `path`; none if it cannot be read.
fn subdirectories(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let mut paths: Vec<_> =
        entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect();
    paths.sort();
    paths
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn read(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cpus_of_the_shards_are_judged() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: String, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        for (cpu, governor, disable) in [(2, "performance", "1"), (3, "powersave", "0")] {
            let cpu = format!("sys/devices/system/cpu/cpu{cpu}");
            write(format!("{cpu}/cpufreq/scaling_governor"), governor);
            for (file, text) in [("name", "C6"), ("latency", "170"), ("disable", disable)] {
                write(format!("{cpu}/cpuidle/state3/{file}"), text);
            }
        }
        write("proc/irq/40/eth0-rx-0/placeholder".into(), "");
        write("proc/irq/40/smp_affinity_list".into(), "0-3");
        write("proc/irq/40/effective_affinity_list".into(), "3");
        write("proc/irq/41/smp_affinity_list".into(), "0-3");
        let costs = |options: &Options| -> Vec<String> {
            let findings = findings(root.path(), options).into_iter();
            findings.filter(|found| !found.remedy.is_empty()).map(|found| found.text).collect()
        };

        let tuned = Options { shard_cpus: CpuList(vec![2]), ..Options::default() };
        assert_eq!(governor(root.path(), &tuned).as_deref(), Some("performance"));
        assert_eq!(costs(&tuned), [""; 0]);

        let both = Options { shard_cpus: CpuList(vec![2, 3]), ..Options::default() };
        assert_eq!(governor(root.path(), &both).as_deref(), Some("powersave"));
        let [idle, interrupts] = &costs(&both)[..] else { panic!("{:?}", costs(&both)) };
        assert!(idle.contains("C6") && idle.contains("170 us"), "{idle}");
        assert!(interrupts.ends_with("IRQ 40 (eth0-rx-0)."), "{interrupts}");
        assert_eq!(costs(&Options { busy_poll: BusyPoll::Always, ..both }).len(), 1);
    }
}
