//! A program that carries its own broker, and counts its runs in a key-value bucket.
//!
//! ```sh
//! cargo run --example embedded -- /tmp/ringmesh-example
//! ```

#![allow(clippy::print_stdout, reason = "the output is the result")]

use async_nats::jetstream::{self, kv};
use ringmesh::{Options, Server};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = std::env::args().nth(1).ok_or("usage: embedded STORE_DIRECTORY")?;
    let config = format!("listen: 127.0.0.1:-1, jetstream {{ store_dir: {directory:?} }}");
    let server = Server::start(Options::parse(&config)?)?;

    let jetstream = jetstream::new(async_nats::connect(server.url()).await?);
    let bucket = kv::Config { bucket: "example".into(), ..kv::Config::default() };
    let bucket = jetstream.create_key_value(bucket).await?;
    let runs: u64 = match bucket.get("runs").await? {
        Some(value) => str::from_utf8(&value)?.parse()?,
        None => 0,
    };
    bucket.put("runs", (runs + 1).to_string().into()).await?;
    println!("Run {}, against {}", runs + 1, server.url());

    server.shutdown();
    Ok(())
}
