//! The INFO that a server sends to its clients.
//!
//! The common part is rendered once ([`InfoTemplate`]), and per-client fields are added on accept.
//! Fields are in nats-server's order, and empty ones are omitted. There are no extensions, because
//! some clients reject unknown fields.

use std::net::IpAddr;

use ringmesh_base::json;
use serde::de::IgnoredAny;

use super::encode::decimal;

/// The version that INFO advertises. Clients enable features by version, so this is the version of
/// the nats-server with which we are compatible.
pub const COMPATIBLE_VERSION: &str = "2.15.4";

/// This server's own version.
pub const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The value of the field `go`: the language of this server.
pub const LANGUAGE: &str = "rust";

/// The client protocol version; 1 adds asynchronous INFO.
const PROTOCOL: u64 = 1;

/// The JetStream API level.
pub const API_LEVEL: u64 = 5;

/// The part of INFO that is the same for all clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerInfo {
    /// The server's public nkey.
    pub server_id: String,
    /// The configured name; the id if there is none.
    pub server_name: String,
    /// The commit that the server was built from.
    pub git_commit: String,
    /// The advertised host.
    pub host: String,
    /// The advertised port.
    pub port: u16,
    /// Whether messages may have headers.
    pub headers: bool,
    /// Whether clients must authenticate.
    pub auth_required: bool,
    /// Whether clients must use TLS.
    pub tls_required: bool,
    /// Whether clients must present a certificate.
    pub tls_verify: bool,
    /// Whether TLS is optional.
    pub tls_available: bool,
    /// The maximum payload, in bytes.
    pub max_payload: u32,
    /// Whether this server has JetStream enabled.
    pub jetstream: bool,
    /// The cluster's name; left out if empty.
    pub cluster: String,
    /// The JetStream domain; left out if empty.
    pub domain: String,
    /// Where the cluster's servers can be reached, this one first; left out if empty.
    pub connect_urls: Vec<String>,
    /// Whether the server is in lame duck mode.
    pub lame_duck: bool,
    /// The server's public curve key; left out if empty.
    pub xkey: String,
}

/// The part of INFO that is for one client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InfoExtra<'a> {
    /// The nonce, if nkey authentication is enabled.
    pub nonce: Option<&'a str>,
    /// The client's account; only in the INFO after the first PONG.
    pub connect_info: Option<ConnectInfo<'a>>,
    /// The client's maximum payload, if it is lower than the server's.
    pub max_payload: Option<u32>,
    /// Signals lame duck mode to this client only.
    pub lame_duck: bool,
}

/// The account that a client is bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectInfo<'a> {
    /// The name of the account.
    pub remote_account: &'a str,
    /// Whether that is the system account.
    pub is_system: bool,
}

/// A pre-rendered INFO line, without the per-client fields.
#[derive(Clone, Debug)]
pub struct InfoTemplate {
    /// The text before `max_payload`.
    head: Box<[u8]>,
    max_payload: u32,
    /// The text between `max_payload` and the client id.
    limits_end: Box<[u8]>,
    /// The text between the nonce and the account.
    middle: Box<[u8]>,
    /// The text after the account.
    tail: Box<[u8]>,
    /// The server is in lame duck mode.
    lame_duck: bool,
}

impl InfoTemplate {
    /// Renders the common fields.
    pub fn new(info: &ServerInfo) -> Self {
        Self {
            head: head(info),
            max_payload: info.max_payload,
            limits_end: limits_end(info),
            middle: middle(info),
            tail: tail(info),
            lame_duck: info.lame_duck,
        }
    }

    /// Appends the line for one client, with its address if that is known, and its line end.
    /// Allocates only to grow `out`.
    pub fn encode(
        &self,
        out: &mut Vec<u8>,
        client_id: u64,
        client_ip: Option<IpAddr>,
        extra: InfoExtra<'_>,
    ) {
        out.extend_from_slice(&self.head);
        let max_payload = extra.max_payload.unwrap_or(u32::MAX).min(self.max_payload);
        number_field(out, "max_payload", max_payload.into());
        out.extend_from_slice(&self.limits_end);
        decimal(out, client_id);
        if let Some(client_ip) = client_ip {
            key(out, "client_ip");
            json::write(out, &client_ip.to_canonical());
        }
        if let Some(nonce) = extra.nonce {
            text_field(out, "nonce", nonce);
        }
        out.extend_from_slice(&self.middle);
        // If the whole server is in lame duck mode, `middle` already has this field.
        flag_if_set(out, "ldm", extra.lame_duck && !self.lame_duck);
        if let Some(connect_info) = extra.connect_info {
            out.extend_from_slice(b",\"connect_info\":true");
            text_field(out, "remote_account", connect_info.remote_account);
            flag_if_set(out, "acc_is_sys", connect_info.is_system);
        }
        out.extend_from_slice(&self.tail);
    }
}

/// Whether an INFO from a client is a JSON object or `null`. Anything else closes the connection.
pub fn is_readable(json: &[u8]) -> bool {
    let text = String::from_utf8_lossy(json);
    let value = text.trim_ascii();
    (value.starts_with('{') || value == "null") && serde_json::from_str::<IgnoredAny>(value).is_ok()
}

fn head(info: &ServerInfo) -> Box<[u8]> {
    let mut out = b"INFO {".to_vec();
    out.extend_from_slice(b"\"server_id\":");
    json::write(&mut out, &info.server_id);
    text_field(&mut out, "server_name", &info.server_name);
    text_field(&mut out, "version", COMPATIBLE_VERSION);
    number_field(&mut out, "proto", PROTOCOL);
    text_field(&mut out, "git_commit", &info.git_commit);
    text_field(&mut out, "go", LANGUAGE);
    text_field(&mut out, "host", &info.host);
    number_field(&mut out, "port", info.port.into());
    flag_field(&mut out, "headers", info.headers);
    flag_if_set(&mut out, "auth_required", info.auth_required);
    flag_if_set(&mut out, "tls_required", info.tls_required);
    flag_if_set(&mut out, "tls_verify", info.tls_verify);
    flag_if_set(&mut out, "tls_available", info.tls_available);
    out.into()
}

fn limits_end(info: &ServerInfo) -> Box<[u8]> {
    let mut out = Vec::new();
    flag_if_set(&mut out, "jetstream", info.jetstream);
    key(&mut out, "client_id");
    out.into()
}

fn middle(info: &ServerInfo) -> Box<[u8]> {
    let mut out = Vec::new();
    text_if_set(&mut out, "cluster", &info.cluster);
    text_if_set(&mut out, "domain", &info.domain);
    list_if_any(&mut out, "connect_urls", &info.connect_urls);
    flag_if_set(&mut out, "ldm", info.lame_duck);
    out.into()
}

fn tail(info: &ServerInfo) -> Box<[u8]> {
    let mut out = Vec::new();
    number_field(&mut out, "api_lvl", API_LEVEL);
    text_if_set(&mut out, "xkey", &info.xkey);
    // nats-server sends this trailing space.
    out.extend_from_slice(b"} \r\n");
    out.into()
}

fn key(out: &mut Vec<u8>, name: &str) {
    out.extend_from_slice(b",\"");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
}

fn text_field(out: &mut Vec<u8>, name: &str, text: &str) {
    key(out, name);
    json::write(out, text);
}

fn text_if_set(out: &mut Vec<u8>, name: &str, text: &str) {
    if !text.is_empty() {
        text_field(out, name, text);
    }
}

fn number_field(out: &mut Vec<u8>, name: &str, number: u64) {
    key(out, name);
    decimal(out, number);
}

fn flag_field(out: &mut Vec<u8>, name: &str, flag: bool) {
    key(out, name);
    out.extend_from_slice(if flag { b"true" } else { b"false" });
}

fn flag_if_set(out: &mut Vec<u8>, name: &str, flag: bool) {
    if flag {
        flag_field(out, name, flag);
    }
}

fn list_if_any(out: &mut Vec<u8>, name: &str, texts: &[String]) {
    if !texts.is_empty() {
        key(out, name);
        json::write(out, texts);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn server() -> ServerInfo {
        ServerInfo {
            server_id: "NID".into(),
            server_name: "n1".into(),
            git_commit: "abc".into(),
            host: "0.0.0.0".into(),
            port: 4222,
            headers: true,
            max_payload: 1_048_576,
            xkey: "XKEY".into(),
            ..ServerInfo::default()
        }
    }

    fn line(info: &ServerInfo, ip: IpAddr, extra: InfoExtra<'_>) -> String {
        let mut out = Vec::new();
        InfoTemplate::new(info).encode(&mut out, 5, Some(ip), extra);
        String::from_utf8(out).unwrap()
    }

    /// Checks the fields between the client's address and the API level.
    #[track_caller]
    fn check(info: &ServerInfo, extra: InfoExtra<'_>, expected: &str) {
        let line = line(info, Ipv4Addr::LOCALHOST.into(), extra);
        let expected = format!("\"client_ip\":\"127.0.0.1\"{expected},\"api_lvl\":5,\"xkey\"");
        assert!(line.contains(&expected), "{line} lacks {expected}");
    }

    #[test]
    fn the_first_info_has_the_fields_that_clients_expect_in_their_order() {
        let expected = "INFO {\"server_id\":\"NID\",\"server_name\":\"n1\",\"version\":\"2.15.4\",\"proto\":1,\
             \"git_commit\":\"abc\",\"go\":\"rust\",\"host\":\"0.0.0.0\",\"port\":4222,\"headers\":true,\
             \"max_payload\":1048576,\"client_id\":5,\"client_ip\":\"127.0.0.1\",\
             \"api_lvl\":5,\"xkey\":\"XKEY\"} \r\n";
        assert_eq!(line(&server(), Ipv4Addr::LOCALHOST.into(), InfoExtra::default()), expected);
    }

    #[test]
    fn the_second_info_names_the_account() {
        let user = ConnectInfo { remote_account: "$G", is_system: false };
        let extra = InfoExtra { connect_info: Some(user), ..InfoExtra::default() };
        check(&server(), extra, ",\"connect_info\":true,\"remote_account\":\"$G\"");
        let system = ConnectInfo { remote_account: "$SYS", is_system: true };
        let extra = InfoExtra { connect_info: Some(system), ..extra };
        let expected = ",\"connect_info\":true,\"remote_account\":\"$SYS\",\"acc_is_sys\":true";
        check(&server(), extra, expected);
    }

    #[test]
    fn optional_fields_are_in_order() {
        let info = ServerInfo {
            auth_required: true,
            cluster: "cc".into(),
            domain: "hub".into(),
            connect_urls: vec!["10.0.0.1:4222".into(), "[::1]:4222".into()],
            lame_duck: true,
            ..server()
        };
        let extra = InfoExtra { nonce: Some("t2SlfVzS_1pxKV0"), ..InfoExtra::default() };
        let expected = ",\"nonce\":\"t2SlfVzS_1pxKV0\",\"cluster\":\"cc\",\"domain\":\"hub\",\
                        \"connect_urls\":[\"10.0.0.1:4222\",\"[::1]:4222\"],\"ldm\":true";
        check(&info, extra, expected);
        let line = line(&info, Ipv4Addr::LOCALHOST.into(), extra);
        assert!(line.contains("\"headers\":true,\"auth_required\":true,\"max_payload\""), "{line}");
    }

    #[test]
    fn names_are_escaped() {
        let name = "a\"\\\n\r\t\u{8}\u{c}\u{1}<&>\u{2028}\u{e9}";
        let info = ServerInfo { server_name: name.into(), ..server() };
        let line = line(&info, Ipv4Addr::LOCALHOST.into(), InfoExtra::default());
        assert!(line.contains(r#""a\"\\\n\r\t\b\f\u0001\u003c\u0026\u003e\u2028é""#), "{line}");
        let json: serde_json::Value = serde_json::from_str(&line["INFO ".len()..]).unwrap();
        assert_eq!(json["server_name"], name);
    }

    #[test]
    fn addresses_are_written_unescaped() {
        for (ip, expected) in [
            ("10.0.200.1", "10.0.200.1"),
            ("::1", "::1"),
            ("2001:db8::7", "2001:db8::7"),
            ("::ffff:127.0.0.1", "127.0.0.1"),
        ] {
            let line = line(&server(), ip.parse().unwrap(), InfoExtra::default());
            assert!(line.contains(&format!("\"client_ip\":\"{expected}\"")), "{line}");
        }
    }

    #[test]
    fn only_an_object_or_null_is_a_readable_info() {
        for json in ["{}", " {\"zz\":1} ", "null", "{\"a\":[{}]}"] {
            assert!(is_readable(json.as_bytes()), "{json}");
        }
        for json in ["", "x", "[]", "5", "\"a\"", "{\"x\":[}", "{} x", "{"] {
            assert!(!is_readable(json.as_bytes()), "{json}");
        }
    }
}
