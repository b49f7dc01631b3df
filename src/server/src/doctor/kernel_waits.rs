//! The checks of `--doctor` for two waits that a server asks the kernel to shorten: for a CPU that
//! another program holds, and for the retransmission of a lost packet.

use std::time::Duration;
use std::{io, thread};

use ringmesh_ring::link::{self, Floors, NEAR_ROUND_TRIP_MAX};
use ringmesh_ring::time_slice::{self, Unchanged};

use super::{Finding, ok, warning};

/// Makes the requests that a server makes, and reports what the kernel has granted.
pub(super) fn findings() -> [Finding; 2] {
    // Try it on a temporary thread, so that the calling thread keeps its slice.
    let granted = thread::spawn(time_slice::shorten).join().expect("the request does not panic");
    [slice(granted), retransmission(link::probe())]
}

fn slice(granted: Result<Duration, Unchanged>) -> Finding {
    let usual = |reason: &str, remedy| {
        let cost = "A message can wait milliseconds while another program has the CPU";
        warning(format!("The shards have the usual time slice: {reason}. {cost}."), remedy)
    };
    match granted {
        Ok(slice) => ok(format!("The shards have a time slice of {} us.", slice.as_micros())),
        Err(Unchanged::Policy) => {
            ok("The shards keep the chosen scheduling policy, and its time slice.".to_owned())
        }
        Err(Unchanged::Unsupported) => {
            usual("a short slice needs Linux 6.12", "Use that kernel, or dedicated CPUs.")
        }
        Err(Unchanged::Refused(error)) => usual(
            &format!("the request failed with \"{error}\""),
            "Allow sched_getattr and sched_setattr in SystemCallFilter= or the seccomp profile.",
        ),
    }
}

fn retransmission(granted: io::Result<Floors>) -> Finding {
    const LINKS: &str = "Routes, gateways and leaf nodes";
    match granted {
        Ok(Floors { near, distant }) if near == distant => {
            ok(format!("{LINKS} have a retransmission floor of {} ms.", near.as_millis()))
        }
        Ok(Floors { near, distant }) => warning(
            format!(
                "{LINKS} have a retransmission floor of {} ms, but of {} ms if their round trip \
                 exceeds {} ms. After a pause, a large message takes a few more round trips.",
                near.as_millis(),
                distant.as_millis(),
                NEAR_ROUND_TRIP_MAX.as_millis()
            ),
            "Set the sysctl net.ipv4.tcp_slow_start_after_idle to 0, and keep /proc/sys readable.",
        ),
        Err(error) => warning(
            format!(
                "{LINKS} have the host's retransmission floor, by default 200 ms for a lost \
                 packet: the request failed with \"{error}\"."
            ),
            "Use Linux 6.15, outside a sandbox that refuses TCP_RTO_MIN_US. On an older kernel, set \
             rto_min with `ip route`, and the sysctl net.ipv4.tcp_slow_start_after_idle to 0.",
        ),
    }
}
