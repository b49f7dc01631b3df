//! The options for a host that is dedicated to the server: `shard_cpus`, `lock_memory`,
//! `busy_poll` and `napi_busy_poll`.
//!
//! They spend CPU time and memory to lower the latency of the shards. `shard_cpus` pins each shard
//! to a CPU, and `lock_memory` keeps the process's pages resident. With `busy_poll` an idle shard
//! spins instead of sleeping, and with `napi_busy_poll` the kernel polls the network card while the
//! shard waits.

use std::fmt;
use std::time::Duration;

use super::keys::{ConfigReader, decode};
use super::options::{BusyPoll, Options, Shards};
use super::settings::Settings;
use super::syntax::tree::{ConfigError, Node, Value};

/// The number of CPUs that the C library's affinity mask can name.
const CPUS_MAX: usize = 1024;
/// io_uring polls no longer than this, whatever it is asked.
const NAPI_MAX: Duration = Duration::from_millis(10);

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
        let entries = match &node.value {
            Value::Array(entries) => &entries[..],
            _ => std::slice::from_ref(node),
        };
        let texts = self.take(entries.iter().map(text).collect::<Result<Vec<_>, ConfigError>>())?;
        self.take(CpuList::parse(&texts.join(",")).map_err(|text| node.error(text)))
    }

    /// Reads a duration. `None` for `off`.
    pub(super) fn napi_busy_poll(&mut self, node: &Node) -> Option<Duration> {
        let parsed = match &node.value {
            Value::Bool(false) => Some(BusyPoll::Off),
            Value::Text(text) => BusyPoll::parse(text).ok(),
            _ => None,
        };
        match parsed {
            Some(BusyPoll::Off) => None,
            Some(BusyPoll::For(time)) if (Duration::from_micros(1)..=NAPI_MAX).contains(&time) => {
                Some(time)
            }
            Some(_) | None => {
                let text = "napi_busy_poll must be 'off' or a duration from \"1us\" to \"10ms\"";
                self.errors.push(node.error(text));
                None
            }
        }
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
        options.napi_busy_poll = self.napi_busy_poll;
        // The kernel polls the network card only while the shard waits in a system call.
        let is_kernel_polling = self.napi_busy_poll.is_some();
        options.busy_poll = match self.busy_poll {
            Some(BusyPoll::Always | BusyPoll::For(_)) if is_kernel_polling => {
                return Err("napi_busy_poll replaces busy_poll: remove one of them".into());
            }
            Some(busy_poll) => busy_poll,
            // A shard that has its own CPU polls by default, because no other thread wants that
            // CPU.
            None if self.shard_cpus.is_some() && !is_kernel_polling => BusyPoll::Always,
            None => BusyPoll::Off,
        };
        Ok(options)
    }
}
