//! Prints the events of a replay, those of the servers included.

use std::fmt::{Debug, Write};

use tracing::field::Field;
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// Calls `run`, and prints what it logs.
pub fn printing(run: impl FnOnce()) {
    let _guard = print();
    run();
}

/// Prints what this thread logs until the guard is dropped.
pub fn print() -> DefaultGuard {
    tracing::subscriber::set_default(tracing_subscriber::registry().with(Printer))
}

struct Printer;

impl<S: Subscriber> Layer<S> for Printer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let (level, mut line) = (*event.metadata().level(), String::new());
        event.record(&mut |_: &Field, value: &dyn Debug| write!(line, " {value:?}").unwrap());
        if level <= Level::INFO {
            eprintln!("{level:5}{line}");
        }
    }
}
