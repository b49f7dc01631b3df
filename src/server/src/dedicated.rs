//! Applies the options for a host with dedicated cores.
//!
//! - `shard_cpus` pins each shard to a CPU, and keeps all other threads off those CPUs.
//! - `lock_memory` keeps the process's memory resident, so that no message waits for a page fault.
//!
//! If the host cannot honour one of them, the server does not start. Otherwise it would run with a
//! higher latency than the operator expects, for no visible reason.

use std::io;

use ringmesh_base::files::os_error;
use ringmesh_base::ids::ShardId;
use ringmesh_config::{BusyPoll, Options};
use ringmesh_ring::cpus;
use rustix::process::{Resource, getrlimit};

/// How much of the heap is faulted in for each shard, and for the other threads together.
const PREFAULT_BYTES: usize = 32 << 20;
/// The bit of `CAP_IPC_LOCK` in a capability set.
const CAP_IPC_LOCK: u64 = 1 << 14;

/// Moves the calling thread off the shards' CPUs. Threads inherit their affinity, so the server
/// must call this before it starts any.
///
/// # Errors
/// No other CPU is available.
pub(super) fn leave_shard_cpus(options: &Options) -> Result<(), String> {
    let shard_cpus = &options.shard_cpus;
    if shard_cpus.0.is_empty() {
        return Ok(());
    }
    cpus::avoid(&shard_cpus.0).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidInput => format!(
            "shard_cpus ({shard_cpus}) leaves no CPU for the other threads: list fewer, or allow \
             the process more"
        ),
        _ => format!("shard_cpus cannot be applied: {}", os_error(&error)),
    })
}

/// Pins the calling thread to the CPU of a shard, if it has one.
///
/// # Errors
/// The process may not run on that CPU.
pub(super) fn pin_shard(shard_cpus: &[usize], shard: ShardId) -> Result<(), String> {
    let Some(&cpu) = shard_cpus.get(shard.index()) else { return Ok(()) };
    cpus::dedicate(cpu).map_err(|error| {
        format!(
            "Shard {shard} cannot run on CPU {cpu} ({}): shard_cpus must list online CPUs of the \
             process's cpuset",
            os_error(&error)
        )
    })?;
    tracing::info!("Shard {shard} runs on CPU {cpu}");
    Ok(())
}

/// Logs how the shards poll, so that an operator can confirm that the option has taken effect.
pub(super) fn announce_polling(options: &Options) {
    match options.busy_poll {
        BusyPoll::Off => {}
        BusyPoll::Always => tracing::info!("Busy polling: always; each shard takes a core"),
        time @ BusyPoll::For(_) => tracing::info!("Busy polling: for {time} after each arrival"),
    }
}

/// Whether the process may lock any amount of memory.
fn may_lock_all_memory() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capabilities = capabilities.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok());
    getrlimit(Resource::Memlock).current.is_none()
        || capabilities.is_some_and(|set| set & CAP_IPC_LOCK != 0)
}

/// Checks, before the server starts, that [`lock_memory`] can work.
///
/// # Errors
/// Locked memory is limited. An allocation beyond the limit would abort the server later.
pub(super) fn check_memory_limit(options: &Options) -> Result<(), String> {
    if options.lock_memory && !may_lock_all_memory() {
        return Err(format!("lock_memory needs unlimited locked memory. {RAISE_MEMLOCK}"));
    }
    Ok(())
}

/// Locks and prefaults the process's memory, once the shards have allocated their buffers.
///
/// # Errors
/// The kernel refuses.
pub(super) fn lock_memory(options: &Options, shards: u16) -> Result<(), String> {
    if options.lock_memory {
        ringmesh_ring::lock_memory(PREFAULT_BYTES * (usize::from(shards) + 1)).map_err(
            |error| format!("lock_memory failed: {}. {RAISE_MEMLOCK}", os_error(&error)),
        )?;
        tracing::info!("Memory is locked");
    }
    Ok(())
}

/// The remedy for a limit on locked memory.
pub(super) const RAISE_MEMLOCK: &str = "Set LimitMEMLOCK=infinity, or --ulimit memlock=-1.";
