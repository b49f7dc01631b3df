//! Questions and messages of the system account's users.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use serde_json::Value;

use super::run::{Server, both};

const ACCOUNTS: &str = "accounts {
    SYS { users: [ { user: sys, password: sys } ] }
    APP { users: [ { user: app, password: app } ] }
}
system_account: SYS";

struct Client(BufReader<TcpStream>);

impl Client {
    fn login(server: &Server, user: &str) -> Self {
        let mut client = Self(BufReader::new(server.connect()));
        client.line();
        client.say(&format!(
            "CONNECT {{\"verbose\":false,\"user\":\"{user}\",\"pass\":\"{user}\"}}\r\n"
        ));
        client.flush();
        client
    }

    fn say(&mut self, text: &str) {
        self.0.get_mut().write_all(text.as_bytes()).unwrap();
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    /// Everything up to the answer to a PING, but INFOs.
    fn flush(&mut self) -> Vec<String> {
        self.say("PING\r\n");
        let lines = std::iter::from_fn(|| Some(self.line()).filter(|line| line != "PONG"));
        lines.filter(|line| !line.starts_with("INFO")).collect()
    }
}

#[test]
fn clients_are_found_by_a_filter_that_overlaps_their_subscriptions() {
    let dir = tempfile::tempdir().unwrap();
    for server in both(ACCOUNTS, &[], dir.path()) {
        let mut app = Client::login(&server, "app");
        app.say("SUB s.5 1\r\nSUB t.> 2\r\n");
        app.flush();
        let mut system = Client::login(&server, "sys");
        system.say("SUB answers 1\r\n");
        for (filter, found) in [
            ("s.*", 1),
            ("s.5", 1),
            ("*.5", 1),
            ("t.a.b", 1),
            (">", 1),
            ("s", 0),
            ("t", 0),
            ("s.6", 0),
        ] {
            let question = format!("{{\"acc\":\"APP\",\"filter_subject\":\"{filter}\"}}");
            let length = question.len();
            system
                .say(&format!("PUB $SYS.REQ.SERVER.PING.CONNZ answers {length}\r\n{question}\r\n"));
            while !system.line().starts_with("MSG answers") {}
            let answer: Value = serde_json::from_str(&system.line()).unwrap();
            let listed = answer["data"]["connections"].as_array().map_or(0, Vec::len);
            assert_eq!(listed, found, "{filter}: {answer:#}");
        }
    }
}

#[test]
fn only_the_system_account_may_speak_to_groups_of_servers() {
    let dir = tempfile::tempdir().unwrap();
    let [real, ours] = both(ACCOUNTS, &[], dir.path()).map(|server| {
        let mut heard = Vec::new();
        for user in ["sys", "app"] {
            let mut client = Client::login(&server, user);
            client.say("SUB $NRG.> 1\r\nSUB $GR.> 2\r\nSUB foo 3\r\n");
            for subject in ["$NRG.foo", "$NRG.a.b", "$GR.x", "_GR_.x", "foo _R_.a", "foo $NRG.a"] {
                client.say(&format!("PUB {subject} 1\r\nx\r\n"));
                heard.push((user, subject, client.flush()));
            }
        }
        heard
    });
    assert_eq!(ours, real);
}

/// Requests to JetStream are also ordinary messages of their account.
#[test]
fn requests_to_jetstream_reach_subscribers_in_their_account() {
    let dir = tempfile::tempdir().unwrap();
    for server in both("server_name: one", &[], dir.path()) {
        let mut listener = Client::login(&server, "");
        listener.say("SUB $JS.API.> 1\r\n");
        listener.flush();
        let mut asker = Client::login(&server, "");
        asker.say("PUB $JS.API.INFO answers 0\r\n\r\n");
        asker.flush();
        assert_eq!(listener.line(), "MSG $JS.API.INFO 1 answers 0");
    }
}
