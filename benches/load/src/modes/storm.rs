//! A connection storm: concurrent cycles of connect, optional TLS, CONNECT, PONG and close.

use super::{Bench, Meter};
use crate::args::StormArgs;
use crate::client::{Client, Traffic};
use crate::error::Fault;
use crate::interrupt;
use crate::progress::Progress;
use crate::recorder::Recorder;
use crate::report::{Report, Run, show};
use crate::server::{Server, ServerInfo, connect_fault};
use crate::stream::Stream;
use crate::sys::{self, Interest, Poller, Ready, SECOND_NS};
use crate::wire::{Event, Inbox};
use std::io;

/// Longest wait for an event.
const WAIT_NS_MAX: u64 = 1_000_000_000;
/// First size of a slot's read buffer: INFO, PONG and the second INFO.
const INBOX_BYTES: usize = 4 << 10;

/// Keeps `at_once` connections in flight until `count` have completed or progress times out.
///
/// # Errors
/// If the run cannot start.
pub(crate) fn run(args: &StormArgs) -> Result<Report, Fault> {
    let bench = Bench::recording(&args.target, &args.output)?;
    let probe = Client::dial(&bench.server, "the first connection", Traffic::Idle)?;
    let load = format!("{} connections, {} at once", show(args.count as f64), args.at_once);
    let mut report = bench.report("storm", &probe, load);
    let server = bench.server.current();
    let (upgrades, hello) = (server.upgrades(&probe.info)?, server.hello(&probe.info));
    drop(probe);

    let progress = bench.display.start("connecting", args.count);
    let mut storm = Storm {
        bench: &bench,
        handshake: Handshake { server, hello, upgrades },
        slots: Vec::new(),
        free: Vec::new(),
        begun: 0,
        done: 0,
        latencies: bench.recorder(""),
    };
    let meter = Meter::start(&bench.processes);
    report.fault = storm.run(args, &progress).err();
    let mut run = Run::new("storm");
    run.add_count("connections", storm.done);
    run.add("connects_per_s", storm.done as f64 / meter.elapsed_s());
    if storm.done < args.count && report.fault.is_none() {
        report.fault = Some(Fault::Lost { received: storm.done, wanted: args.count });
    }
    run.add_latencies(storm.latencies.finish());
    meter.add_to(&mut run, &[("cpu_per_connect_us", storm.done)]);
    run.add("load_busy", meter.load_busy());
    report.runs.push(run);
    Ok(report)
}

/// The handshake parameters, learned from a probe connection.
struct Handshake<'a> {
    server: &'a Server,
    /// CONNECT and PING, for a login that needs no INFO.
    hello: Vec<u8>,
    /// Whether INFO is awaited, and TLS follows it.
    upgrades: bool,
}

/// One connection in flight.
struct Slot {
    stream: Stream,
    /// The events that epoll watches the socket for: writing while it connects.
    watched: Interest,
    began_ns: u64,
    sent_connect: bool,
    inbox: Inbox,
}

struct Storm<'a> {
    bench: &'a Bench,
    handshake: Handshake<'a>,
    slots: Vec<Option<Slot>>,
    /// Slots without a connection, and their buffers.
    free: Vec<(usize, Inbox)>,
    begun: u64,
    done: u64,
    latencies: Recorder,
}

impl Storm<'_> {
    fn run(&mut self, args: &StormArgs, progress: &Progress) -> Result<(), Fault> {
        let mut poller = Poller::new().map_err(Fault::os("epoll"))?;
        let slots = 0..args.at_once as usize;
        self.free = slots.map(|key| (key, Inbox::with_capacity(INBOX_BYTES))).collect();
        self.slots.resize_with(self.free.len(), || None);
        let began_ns = sys::now_ns();
        let (mut moved_ns, mut seen) = (began_ns, 0);
        while self.done < args.count {
            interrupt::check()?;
            let wait_ns = self.begin_due(&poller, args, began_ns)?;
            let ready: Vec<Ready> = poller.wait(wait_ns).map_err(Fault::os("epoll"))?.collect();
            for ready in ready {
                self.on_ready(&poller, ready)?;
            }
            progress.set(self.done);
            let now = sys::now_ns();
            if self.done != seen {
                seen = self.done;
                moved_ns = now;
            } else if now - moved_ns > self.bench.lost_after_ns {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Starts the connections that are due. Returns the time until the next one.
    fn begin_due(
        &mut self,
        poller: &Poller,
        args: &StormArgs,
        began_ns: u64,
    ) -> Result<u64, Fault> {
        while self.begun < args.count && !self.free.is_empty() {
            if let Some(rate) = args.rate {
                let first_of_burst = self.begun - self.begun % args.burst;
                #[expect(
                    clippy::cast_possible_truncation,
                    clippy::cast_sign_loss,
                    reason = "a time"
                )]
                let due_ns = began_ns + (first_of_burst as f64 / rate * SECOND_NS as f64) as u64;
                let now = sys::now_ns();
                if due_ns > now {
                    return Ok((due_ns - now).min(WAIT_NS_MAX));
                }
            }
            if let Some((key, inbox)) = self.free.pop() {
                self.slots[key] = Some(self.begin(poller, key, inbox)?);
                self.begun += 1;
            }
        }
        Ok(WAIT_NS_MAX)
    }

    fn begin(&self, poller: &Poller, key: usize, mut inbox: Inbox) -> Result<Slot, Fault> {
        let server = self.handshake.server;
        let began_ns = sys::now_ns();
        let socket =
            server.address.begin_connect().map_err(|error| connect_fault(&server.url, error))?;
        let watched = Interest::Write;
        poller.add(&socket, key, watched).map_err(Fault::os("epoll"))?;
        inbox.clear();
        Ok(Slot { stream: Stream::new(socket), watched, began_ns, sent_connect: false, inbox })
    }

    fn on_ready(&mut self, poller: &Poller, ready: Ready) -> Result<(), Fault> {
        let Some(slot) = &mut self.slots[ready.key] else { return Ok(()) };
        let has_pong = match slot.watched {
            Interest::Write => slot.on_connected(&self.handshake).map(|()| false)?,
            Interest::Read | Interest::ReadWrite => slot.has_pong(&self.handshake)?,
        };
        if !has_pong {
            return slot.watch(poller, ready.key).map_err(Fault::os("epoll"));
        }
        self.done += 1;
        let now = sys::now_ns();
        self.latencies.record(now, now - slot.began_ns, false);
        // Deregister before closing, because the descriptor may be reused.
        poller.remove(slot.stream.socket()).map_err(Fault::os("epoll"))?;
        slot.close();
        self.free.push((ready.key, std::mem::take(&mut slot.inbox)));
        self.slots[ready.key] = None;
        Ok(())
    }
}

/// The error for a connection that failed although the probe succeeded.
fn disconnected(why: String) -> Fault {
    Fault::Disconnected { role: "a new connection".into(), why }
}

impl Slot {
    fn on_connected(&mut self, handshake: &Handshake<'_>) -> Result<(), Fault> {
        let fault = |error: io::Error| disconnected(error.to_string());
        if let Some(error) = self.stream.socket().take_error().map_err(fault)? {
            return Err(fault(error));
        }
        handshake.server.begin(&mut self.stream, &self.inbox)?;
        if handshake.upgrades || handshake.server.needs_info() {
            return Ok(());
        }
        self.send_connect(&handshake.hello)
    }

    fn send_connect(&mut self, hello: &[u8]) -> Result<(), Fault> {
        self.sent_connect = true;
        match self.stream.send(hello) {
            Ok(sent) if sent == hello.len() => Ok(()),
            // CONNECT always fits in an empty send buffer.
            Ok(_) => Err(disconnected("short write of CONNECT".into())),
            Err(error) => Err(disconnected(error.to_string())),
        }
    }

    fn has_pong(&mut self, handshake: &Handshake<'_>) -> Result<bool, Fault> {
        if !self.stream.receive(&mut self.inbox).map_err(|error| disconnected(error.to_string()))? {
            return Ok(false);
        }
        while let Some(event) = self.inbox.next()? {
            match event {
                Event::Pong => return Ok(true),
                Event::Error(text) => return Err(disconnected(text.into())),
                Event::Info(json) if !self.sent_connect => {
                    let Handshake { server, hello, upgrades } = handshake;
                    let info = server.needs_info().then(|| ServerInfo::parse(json)).transpose()?;
                    if *upgrades {
                        server.secure(&mut self.stream, &self.inbox)?;
                    }
                    let signed = info.map(|info| server.hello(&info));
                    self.send_connect(signed.as_ref().unwrap_or(hello))?;
                }
                Event::Info(_) | Event::Ping | Event::Message(_) => {}
            }
        }
        Ok(false)
    }

    fn watch(&mut self, poller: &Poller, key: usize) -> io::Result<()> {
        let wanted = self.stream.interest();
        if self.watched != wanted {
            self.watched = wanted;
            poller.change(self.stream.socket(), key, wanted)?;
        }
        Ok(())
    }

    fn close(&self) {
        // Fails only if the server has already closed the connection.
        let _ = self.stream.socket().shutdown(std::net::Shutdown::Both);
    }
}
