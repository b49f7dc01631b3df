//! NKey users: reporting and reloads.

use nkeys::{KeyPair, KeyPairType};

use ringmesh_test_support::{Broker, Kind, on_each_kind};
use ringmesh_test_support::{Client, Listener};

on_each_kind! { reload_keeps_an_nkey_client_while_it_is_authorized }

fn login(broker: &Broker, key: &KeyPair) -> Client {
    let mut client = broker.connect(Listener::Client);
    let signature = client.sign_nonce(key);
    client.send_lines(&format!(
        "CONNECT {{\"verbose\":false,\"protocol\":1,\"nkey\":\"{}\",\"sig\":\"{signature}\"}}",
        key.public_key()
    ));
    assert_eq!(client.ping(), "");
    let info = client.read_until("\r\n");
    assert!(info.contains("\"connect_info\":true") && !info.contains("nonce"), "{info}");
    client
}

fn reload_keeps_an_nkey_client_while_it_is_authorized(kind: Kind) {
    let [one, other] =
        [1, 2].map(|number| KeyPair::new_from_raw(KeyPairType::User, [number; 32]).unwrap());
    let (name, other_name) = (one.public_key(), other.public_key());
    let users = |users: &str| format!("authorization {{ users: [ {users} ] }}\n");
    let both = format!("{{nkey: {name}}}, {{nkey: {other_name}}}");
    let server = Broker::with_config(kind, &users(&both));
    let [mut one, mut other] = [&one, &other].map(|key| login(&server, key));
    one.send_lines("SUB _INBOX.> 1\nPUB $SYS.REQ.USER.INFO _INBOX.a 0\n");
    one.read_until(&format!("\"user\":\"{name}\",\"account\":\"$G\""));
    one.read_until("\r\n");

    server.reload(&users(&format!("{{nkey: {name}, permissions {{ publish {{ deny: x }} }} }}")));
    assert_eq!(other.ping(), "<closed>");
    assert_eq!(one.exchange("PUB x 0\n"), "-ERR 'Permissions Violation for Publish to \"x\"'\r\n");
    server.await_log(&format!("\"$G/nkey:{name}\" - Publish Violation - Subject \"x\""));

    server.reload(&users(&format!("{{nkey: {name}, allowed_connection_types: [MQTT]}}")));
    assert_eq!(one.ping(), "-ERR 'Authorization Violation'\r\n<closed>");
    server.await_log(&format!("authentication error - Nkey \"{name}\""));
}
