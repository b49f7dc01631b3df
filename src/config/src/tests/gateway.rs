use super::*;

#[test]
fn parses_gateway_block() {
    let text = "gateway { name: A, listen: \"127.0.0.1:7222\", reject_unknown_cluster: true
        advertise: \"a.example.com\", connect_retries: 5
        authorization { user: g, password: p, timeout: 3 }
        gateways: [ { name: A, url: \"nats://own:1\" }
                    { name: B, urls: [ \"nats://b1:1\", \"nats://x:y@b2\" ] } ] }";
    let options = options(text).unwrap();
    let cluster = options.cluster.unwrap();
    assert_eq!((cluster.name.as_deref(), cluster.port), (Some("A"), None));
    let gateway = options.gateway.unwrap();
    assert_eq!((&*gateway.name, &*gateway.host, gateway.port), ("A", "127.0.0.1", 7222));
    assert_eq!(gateway.login.map(|login| login.user).as_deref(), Some("g"));
    assert_eq!(gateway.auth_timeout, Some(Duration::from_secs(3)));
    assert_eq!((gateway.connect_retries, gateway.rejects_unknown), (5, true));
    assert_eq!(gateway.advertise.unwrap().host, "a.example.com");
    let [other] = &gateway.remotes[..] else { panic!("{:?}", gateway.remotes) };
    let urls: Vec<_> = other.urls.iter().map(RouteUrl::address).collect();
    assert_eq!((&*other.name, &urls[..]), ("B", &["b1:1".to_owned(), "b2:7222".to_owned()][..]));
}

#[test]
fn gateway_errors_have_positions() {
    for (text, error) in [
        ("gateway: 1", "x.conf:1:0: Expected gateway to be a map, got a number"),
        ("gateway { name: \"a b\", port: 1 }", "x.conf:1:10: gateway name cannot contain spaces"),
        (
            "gateway { authorization { token: t } }",
            "x.conf:1:10: Gateway authorization does not support tokens",
        ),
        (
            "gateway { gateways: [ { url: \"nats://b:1\" } ] }",
            "x.conf:1:43: a gateway in the list has no name",
        ),
        ("gateway { gateways: [ { name: B } ] }", "x.conf:1:33: gateway \"B\" has no URL"),
    ] {
        assert_eq!(diagnostics(text), error, "{text}");
    }
    for (text, error) in [
        ("gateway { port: 1 }", "x.conf:1:0: gateway has no name"),
        (
            "gateway { name: A }",
            "x.conf:1:0: gateway \"A\" has no port specified (select -1 for random port)",
        ),
        (
            "cluster { name: C }\ngateway { name: A, port: 1 }",
            "cluster name conflicts between cluster and gateway definitions",
        ),
    ] {
        assert_eq!(options(text).unwrap_err(), error, "{text}");
    }
    assert_eq!(options("gateway {}").unwrap().gateway, None);
}
