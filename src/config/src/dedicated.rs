//! The options for a host that is dedicated to the server: `shard_cpus`, `lock_memory` and
//! `busy_poll`.
//!
//! They spend CPU time and memory to lower the latency of the shards. `shard_cpus` pins each shard
//! to a CPU, and `lock_memory` keeps the process's pages resident. With `busy_poll` an idle shard
//! spins instead of sleeping.

use std::fmt;

use super::keys::{ConfigReader, decode};
use super::options::{BusyPoll, Options, Shards};
use super::settings::Settings;
use super::syntax::tree::{ConfigError, Node, Value};

/// The number of CPUs that the C library's affinity mask can name.
const CPUS_MAX: usize = 1024;

/// Distinct CPU numbers, in the order in which they were written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CpuList(pub Vec<usize>);

impl CpuList {
    /// Parses the kernel's list format, such as `2-4,7`.
    ///
    /// # Errors
    /// The text is not such a list, or names a CPU twice.
    pub fn parse(text: &str) -> Result<Self, String> {
        let number = |text: &str| text.trim().parse().ok().filter(|cpu| *cpu < CPUS_MAX);
        let mut cpus = Vec::new();
        for range in text.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let range = number(first).zip(number(last)).filter(|(first, last)| first <= last);
            let (first, last) = range.ok_or_else(|| {
                format!("shard_cpus must list CPUs below {CPUS_MAX}, such as \"2-5,8\"")
            })?;
            for cpu in first..=last {
                if cpus.contains(&cpu) {
                    return Err(format!(
                        "shard_cpus lists CPU {cpu} twice: give each shard its own"
                    ));
                }
                cpus.push(cpu);
            }
        }
        Ok(Self(cpus))
    }
}

impl fmt::Display for CpuList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(usize::to_string).collect::<Vec<_>>().join(","))
    }
}

impl ConfigReader {
    /// Reads a number, a text in the kernel's list format, or an array of those.
    pub(super) fn shard_cpus(&mut self, node: &Node) -> Option<CpuList> {
        let text = |node: &Node| match &node.value {
            Value::Integer(cpu) => Ok(cpu.to_string()),
            _ => decode::<String>(node),
        };
        let entries = node.items();
        let texts = self.take(entries.iter().map(text).collect::<Result<Vec<_>, ConfigError>>())?;
        self.take(CpuList::parse(&texts.join(",")).map_err(|text| node.error(text)))
    }
}

impl Settings {
    /// Applies the options of this module, after `shards`.
    pub(super) fn dedicated(&self, mut options: Options) -> Result<Options, String> {
        options.lock_memory = self.lock_memory.unwrap_or(false);
        if let Some(cpus) = &self.shard_cpus {
            let count = u8::try_from(cpus.0.len()).ok().filter(|count| *count <= Shards::MAX);
            let count =
                count.ok_or_else(|| format!("shard_cpus may list at most {} CPUs", Shards::MAX))?;
            if ![Shards::Auto, Shards::Count(count)].contains(&options.shards) {
                return Err(format!(
                    "shards is {}, but shard_cpus lists {count}: remove shards, or list one CPU for \
                     each shard",
                    options.shards
                ));
            }
            options.shards = Shards::Count(count);
            options.shard_cpus = cpus.clone();
        }
        options.busy_poll = match self.busy_poll {
            Some(busy_poll) => busy_poll,
            // A shard that has its own CPU polls by default, because no other thread wants that
            // CPU.
            None if self.shard_cpus.is_some() => BusyPoll::Always,
            None => BusyPoll::Off,
        };
        Ok(options)
    }
}
