//! Binds a thread of the pool to the CPU of a ring for one short write, and releases it again.
//!
//! The kernel would wake the thread on an idle CPU, and then the ring on its own, which has gone
//! idle meanwhile. Those two wake-ups take longer than the write and the rest of the request.

use rustix::thread::{CpuSet, Pid, gettid, sched_getaffinity, sched_setaffinity};

/// Where one thread may run.
pub(super) struct Affinity {
    thread: Pid,
    /// The CPU to which the thread is bound, and the CPUs on which it could run before.
    binding: Option<(usize, CpuSet)>,
}

impl Affinity {
    /// The affinity of the calling thread. Any thread may then change it.
    pub(super) fn current() -> Self {
        Self { thread: gettid(), binding: None }
    }

    /// The CPU to which the thread is bound.
    pub(super) fn cpu(&self) -> Option<usize> {
        self.binding.as_ref().map(|(cpu, _)| *cpu)
    }

    /// Binds the thread to `cpu` if it may run there, or releases it for `None`.
    pub(super) fn set(&mut self, cpu: Option<usize>) {
        if cpu == self.cpu() {
            return;
        }
        let Ok(present) = sched_getaffinity(Some(self.thread)) else { return };
        // If an operator has moved the thread with `taskset` meanwhile, that choice stays.
        let usual = match self.binding {
            Some((bound, usual)) if present == only(bound) => usual,
            Some(_) | None => present,
        };
        let cpu = cpu.filter(|cpu| *cpu < CpuSet::MAX_CPU && usual.is_set(*cpu));
        let wanted = cpu.map_or(usual, only);
        if wanted == present || sched_setaffinity(Some(self.thread), &wanted).is_ok() {
            self.binding = cpu.map(|cpu| (cpu, usual));
        }
    }
}

fn only(cpu: usize) -> CpuSet {
    let mut set = CpuSet::new();
    set.set(cpu);
    set
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binding_keeps_to_the_cpus_that_an_operator_has_chosen() {
        let check = || {
            let present = || sched_getaffinity(None).unwrap();
            let all = present();
            let cpus: Vec<_> = (0..CpuSet::MAX_CPU).filter(|cpu| all.is_set(*cpu)).collect();
            let (first, last) = (cpus[0], cpus[cpus.len() - 1]);
            let mut affinity = Affinity::current();
            for cpu in [Some(first), Some(last), None, Some(first)] {
                affinity.set(cpu);
                assert_eq!((affinity.cpu(), present()), (cpu, cpu.map_or(all, only)));
            }
            sched_setaffinity(None, &only(last)).unwrap();
            for cpu in [None, Some(first), Some(CpuSet::MAX_CPU), None] {
                affinity.set(cpu);
                assert_eq!(present(), only(last), "{cpu:?}");
            }
        };
        std::thread::spawn(check).join().unwrap();
    }
}
