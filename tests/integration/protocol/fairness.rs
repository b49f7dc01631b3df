//! Clients that ask for much, and what is left for the others.

use std::io::{Read, Write};
use std::net::Shutdown;

use support::{Broker, Client, Kind, Listener};
use tempfile::TempDir;

#[test]
fn wrong_passwords_of_clients_that_have_left_keep_no_log_in_waiting() {
    const WRONG: usize = 60;
    for shards in [1, 4] {
        let dir = TempDir::new().unwrap();
        let config = dir.path().join("x.conf");
        // A hash takes long, and no log-in runs out of time meanwhile.
        let hash = bcrypt::hash("right", 10).unwrap();
        let users = format!("user: ann, password: \"{hash}\", timeout: 600");
        std::fs::write(&config, format!("authorization {{ {users} }}\n")).unwrap();
        let broker = Broker::start(Kind::Ringmesh { shards }, &["-c".as_ref(), config.as_os_str()]);
        for _ in 0..WRONG {
            Client::new(broker.dial(Listener::Client))
                .send_lines("CONNECT {\"user\":\"ann\",\"pass\":\"wrong\"}\nPING");
        }
        broker.login("ann", "right");
        let refused = broker.log().matches("authentication error").count();
        assert!(refused < WRONG / 2, "{refused} were served first, {shards} shards");
    }
}

#[test]
fn a_client_that_pings_in_bulk_and_reads_every_answer_is_served() {
    const PINGS: usize = 12_000_000;
    let broker = Broker::start::<&str>(Kind::Ringmesh { shards: 1 }, &[]);
    let client = broker.bare_client("");
    let mut stream = client.socket();
    let mut writer = stream.try_clone().unwrap();
    let sender = std::thread::spawn(move || {
        let many = b"PING\r\n".repeat(10_000);
        for _ in 0..PINGS / 10_000 {
            writer.write_all(&many).unwrap();
        }
        writer.shutdown(Shutdown::Write).unwrap();
    });
    let (mut bytes, mut some) = (0, vec![0; 1 << 20]);
    while bytes < PINGS * 6 {
        let len = stream.read(&mut some).unwrap();
        assert!(len > 0, "closed after {bytes} bytes");
        bytes += len;
    }
    sender.join().unwrap();
}
