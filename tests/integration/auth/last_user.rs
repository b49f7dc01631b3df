//! Who gets in once the last user has been removed.

use nkeys::KeyPair;
use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Broker, Client, Listener, credentials};

const ANN: &str = "{ user: ann, password: p }";
const WEBSOCKET: &str = "websocket { listen: {websocket}, no_tls: true }\n";
const LEAFNODES: &str = "leafnodes { listen: {leaf} }\n";

fn is_admitted(client: Client, listener: Listener, fields: &str) -> bool {
    match listener {
        Listener::Leaf => client.leaf_handshake(fields).is_ok(),
        _ => client.handshake(fields).is_ok(),
    }
}

fn admits(broker: &Broker, listener: Listener, fields: &str) -> bool {
    is_admitted(broker.connect(listener), listener, fields)
}

#[track_caller]
fn assert_closed(broker: &Broker, case: &str) {
    for listener in [Listener::Client, Listener::WebSocket, Listener::Leaf] {
        for fields in [String::new(), credentials("ann", "p")] {
            assert!(!admits(broker, listener, &fields), "{case}: {listener:?} admits {fields:?}");
        }
    }
}

#[test]
fn the_last_user_is_locked_out_and_nobody_is_admitted() {
    let key = KeyPair::new_user();
    let by_key = format!("{{ nkey: {} }}", key.public_key());
    for block in ["authorization { USERS }", "accounts { A { USERS } }"] {
        let config = |users: &str| block.replace("USERS", users) + "\n" + WEBSOCKET + LEAFNODES;
        let broker = Broker::new(&config("users: []"));
        assert_closed(&broker, block);
        // A template may leave out the key together with its last entry.
        for emptied in ["users: []", ""] {
            broker.reload(&config(&format!("users: [{ANN}, {by_key}]")));
            let signer = broker.connect(Listener::Client);
            let signed =
                format!(r#""nkey":"{}","sig":"{}""#, key.public_key(), signer.sign_nonce(&key));
            let signer = signer.handshake(&signed).unwrap();
            let clients = [signer, broker.login("ann", "p"), broker.leaf(&credentials("ann", "p"))];
            broker.reload(&config(emptied));
            for mut client in clients {
                client.read_until_closed();
            }
            assert_closed(&broker, block);
            broker.reload(&config(emptied));
            assert_closed(&broker, block);
        }
        broker.await_log("the next start will admit everybody");
        broker.reload(&format!("{WEBSOCKET}{LEAFNODES}"));
        assert!(admits(&broker, Listener::Client, ""), "{block}");
    }
}

#[cfg(feature = "mqtt")]
#[test]
fn mqtt_admits_nobody_without_users() {
    use std::io::{Read as _, Write as _};

    use ringmesh_test_support::mqtt::Options;

    let broker = Broker::new(
        "server_name: s\njetstream { store_dir: {dir} }\nmqtt { listen: {mqtt} }\n\
         authorization { users: [] }",
    );
    let mut stream = broker.dial(Listener::Mqtt);
    stream.write_all(&Options::new("c").packet()).unwrap();
    let mut connack = [0; 4];
    stream.read_exact(&mut connack).unwrap();
    assert_eq!(connack, [0x20, 2, 0, 5], "not authorized");
}

#[test]
fn anonymous_clients_outlast_the_last_user_of_the_system_account() {
    let config = |user| format!("accounts {{ SYS {{ users: [{user}] }} }}\nsystem_account: SYS");
    let broker = Broker::new(&config(ANN));
    let (mut anonymous, mut ann) = (broker.client(), broker.login("ann", "p"));
    broker.reload(&config(""));
    ann.read_until_closed();
    anonymous.flush();
    assert!(admits(&broker, Listener::Client, ""));
    assert!(!admits(&broker, Listener::Client, &credentials("ann", "p")));
}

#[test]
fn a_listener_keeps_a_login_of_its_own() {
    let broker = Broker::new(&format!(
        "authorization {{ users: [] }}\n\
         websocket {{ listen: {{websocket}}, no_tls: true, authorization {{ token: t }} }}\n\
         leafnodes {{ listen: {{leaf}}, authorization {{ users: [{ANN}] }} }}"
    ));
    assert!(admits(&broker, Listener::WebSocket, r#""auth_token":"t""#));
    assert!(admits(&broker, Listener::Leaf, &credentials("ann", "p")));
    assert!(!admits(&broker, Listener::Client, r#""auth_token":"t""#));
}

#[test]
fn leaf_nodes_without_users_share_a_login_but_not_its_absence() {
    let users = format!("authorization {{ users: [{ANN}] }}\n");
    for (clients, admits_ann) in [
        (String::new(), false),
        (format!("accounts {{ \"$SYS\" {{ users: [{ANN}] }} }}"), false),
        (format!("{users}no_auth_user: ann"), false),
        (users, true),
    ] {
        let leafnodes = "leafnodes { listen: {leaf}, authorization { users: [] } }";
        let broker = Broker::new(&format!("{leafnodes}\n{clients}"));
        assert!(!admits(&broker, Listener::Leaf, ""), "{clients}");
        let is_in = admits(&broker, Listener::Leaf, &credentials("ann", "p"));
        assert_eq!(is_in, admits_ann, "{clients}");
    }
}

#[test]
fn a_required_certificate_is_the_login_of_its_own_listener() {
    let ca = Authority::new();
    ca.sign("ann", Vec::new());
    let tls = |keys: &str| ca.block(&format!("timeout: 30, {keys}"));
    let verify = tls("verify: true");
    let admits_certificate = |broker: &Broker, listener| {
        is_admitted(broker.connect_tls(listener, &ca.client(Some("ann"))), listener, "")
    };
    let listeners = [Listener::Client, Listener::WebSocket, Listener::Leaf];
    for login in ["users: []", "token: ''"] {
        let broker = Broker::new(&format!(
            "authorization {{ {login} }}\n{verify}websocket {{ listen: {{websocket}}, {verify} }}\n\
             leafnodes {{ listen: {{leaf}}, {verify} }}"
        ));
        for listener in listeners {
            assert!(admits_certificate(&broker, listener), "{login}: {listener:?}");
        }
    }

    // In these files, some client needs no certificate.
    for (config, listener) in [
        (format!("{verify}allow_non_tls: true"), Listener::Client),
        (format!("{verify}{WEBSOCKET}"), Listener::WebSocket),
        (format!("{verify}{LEAFNODES}"), Listener::Leaf),
    ] {
        let broker = Broker::new(&format!("authorization {{ users: [] }}\n{config}"));
        assert!(!admits(&broker, listener, ""), "{config}");
        let refused = Broker::try_new(&format!("authorization {{ token: '' }}\n{config}"));
        assert!(refused.is_err_and(|log| log.contains("would need no login")), "{config}");
    }
    for keys in ["verify: optional", "verify_and_map: true"] {
        let broker = Broker::new(&format!("authorization {{ users: [] }}\n{}", tls(keys)));
        assert!(!admits_certificate(&broker, Listener::Client), "{keys}");
    }
}

#[test]
fn the_last_user_does_not_get_back_in_with_its_certificate() {
    let ca = Authority::new();
    ca.sign("ann", Vec::new());
    let verify = ca.block("timeout: 30, verify: true");
    let listeners = [Listener::Client, Listener::WebSocket, Listener::Leaf];
    let config = |logins: &str| {
        format!(
            "{logins}\n{verify}websocket {{ listen: {{websocket}}, {verify} }}\n\
             leafnodes {{ listen: {{leaf}}, {verify} }}"
        )
    };
    let ann = credentials("ann", "p");
    for block in ["authorization { USERS }", "accounts { A { USERS } }"] {
        let with = |users: &str| config(&block.replace("USERS", users));
        let broker = Broker::new(&with("users: []"));
        let connect = |listener| broker.connect_tls(listener, &ca.client(Some("ann")));
        // The certificate has been the login from the start, and a reload leaves it so.
        broker.reload(&with("users: []"));
        assert!(is_admitted(connect(Listener::Client), Listener::Client, ""), "{block}");
        for emptied in ["users: []", ""] {
            broker.reload(&with(&format!("users: [{ANN}]")));
            let mut client = connect(Listener::Client).handshake(&ann).unwrap();
            for _ in 0..2 {
                broker.reload(&with(emptied));
                for listener in listeners {
                    for fields in ["", &ann] {
                        let is_in = is_admitted(connect(listener), listener, fields);
                        assert!(!is_in, "{block}: {listener:?} admits {fields:?}");
                    }
                }
            }
            client.read_until_closed();
        }
        broker.await_log("the next start will admit every client with a certificate");
        broker.reload(&config(""));
        assert!(is_admitted(connect(Listener::Client), Listener::Client, ""), "{block}");
    }
}
