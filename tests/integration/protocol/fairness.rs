//! Expensive clients must not starve others.

use std::io::{Read, Write};
use std::net::Shutdown;

use ringmesh_test_support::{Broker, Client, Kind, Listener};
use tempfile::TempDir;

#[test]
#[ignore = "slow"]
fn password_checks_of_disconnected_clients_do_not_delay_authentication() {
    const WRONG: usize = 60;
    for shards in [1, 4] {
        let dir = TempDir::new().unwrap();
        let config = dir.path().join("x.conf");
        // A slow hash, with an authentication timeout that does not expire meanwhile.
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
#[ignore = "slow"]
fn pipelined_pings_are_served_while_the_client_reads() {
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
