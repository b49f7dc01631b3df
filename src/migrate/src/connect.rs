//! Connects to one of the two NATS deployments (*systems*) of a migration.
//!
//! The settings are those of the `nats` CLI, and can come from a *context*: a JSON file in which
//! the CLI saves a URL and its credentials.

use std::path::PathBuf;

use ringmesh_auth::UserKey;
use ringmesh_base::files::decode_text;
use ringmesh_transport::tls::TlsOptions;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::api::System;
use crate::client::Client;
use crate::dial::{self, Dialer};
use crate::error::{Error, Result};

/// How to reach a system. The fields are named as in a context file.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Access {
    /// The context that supplies what is not set here.
    #[serde(skip)]
    pub(crate) context: Option<String>,
    pub(crate) url: Option<String>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) token: Option<String>,
    pub(crate) creds: Option<String>,
    pub(crate) nkey: Option<String>,
    pub(crate) user_jwt: Option<String>,
    pub(crate) user_seed: Option<String>,
    pub(crate) cert: Option<String>,
    pub(crate) key: Option<String>,
    pub(crate) ca: Option<String>,
    pub(crate) tls_first: bool,
    pub(crate) jetstream_domain: Option<String>,
    pub(crate) jetstream_api_prefix: Option<String>,
    pub(crate) inbox_prefix: Option<String>,
}

/// Connects, and checks that the system has JetStream and is no nats-server before 2.10. `role`
/// names the system in errors.
pub(crate) async fn connect(role: &'static str, access: &Access) -> Result<System> {
    let mut system = open(role, access).await.map_err(|error| error.about(role))?;
    system.read_level().await?;
    Ok(system)
}

async fn open(role: &'static str, access: &Access) -> Result<System> {
    let mut access = match &access.context {
        Some(name) => access.clone().over(read_context(name)?),
        None => access.clone(),
    };
    let urls = access.url.as_deref().unwrap_or("nats://127.0.0.1:4222").split(',');
    let urls = urls.map(str::trim).filter(|url| !url.is_empty()).map(dial::parse_url);
    let urls = urls.collect::<Result<Vec<_>>>()?;
    // The CLI prefers the credentials in a URL to all others.
    if let Some(url) = urls.iter().find(|url| !url.username().is_empty()) {
        let decode = |text| percent_encoding::percent_decode_str(text).decode_utf8_lossy().into();
        access.user = Some(decode(url.username()));
        access.password = url.password().map(decode);
    }
    let (secrets, key, tls) = (access.secrets()?, access.user_key()?, access.tls()?);
    let dialer = Dialer { urls, secrets, key, tls, tls_first: access.tls_first };
    let client =
        Client::connect(dialer, access.inbox_prefix.as_deref().unwrap_or("_INBOX")).await?;
    let prefix = match (&access.jetstream_domain, &access.jetstream_api_prefix) {
        (Some(domain), _) => format!("$JS.{domain}.API"),
        (None, Some(prefix)) => prefix.trim_end_matches('.').to_owned(),
        (None, None) => "$JS.API".to_owned(),
    };
    Ok(System::new(role, client, prefix))
}

impl Access {
    /// Fills what is not set from a context.
    fn over(self, context: Self) -> Self {
        Self {
            context: None,
            url: self.url.or(context.url),
            user: self.user.or(context.user),
            password: self.password.or(context.password),
            token: self.token.or(context.token),
            creds: self.creds.or(context.creds),
            nkey: self.nkey.or(context.nkey),
            cert: self.cert.or(context.cert),
            key: self.key.or(context.key),
            ca: self.ca.or(context.ca),
            tls_first: self.tls_first || context.tls_first,
            jetstream_domain: self.jetstream_domain.or(context.jetstream_domain),
            ..context
        }
    }

    /// The fields of CONNECT for a password or a token.
    fn secrets(&self) -> Result<Value> {
        Ok(match (&self.user, &self.password, &self.token) {
            (Some(user), Some(password), _) => {
                json!({"user": user, "pass": literal_secret(password)?})
            }
            // A user name without a password is a token, as in `nats://token@host`.
            (Some(token), None, _) | (None, _, Some(token)) => {
                json!({"auth_token": literal_secret(token)?})
            }
            (None, _, None) => json!({}),
        })
    }

    fn user_key(&self) -> Result<Option<UserKey>> {
        let text = if let Some(creds) = &self.creds {
            file_secret(creds)?
        } else if let (Some(jwt), Some(seed)) = (&self.user_jwt, &self.user_seed) {
            // Every JWT starts with `eyJ`, the Base64 of `{"`. Any other text says where to find
            // it.
            let jwt = if jwt.starts_with("eyJ") { jwt.clone() } else { file_secret(jwt)? };
            format!("{jwt}\n{}", read_seed(seed)?)
        } else if let Some(nkey) = &self.nkey {
            read_seed(nkey)?
        } else {
            return Ok(None);
        };
        let key =
            UserKey::from_file(&text).map_err(|error| Error::failed(error).about("credentials"))?;
        if self.creds.is_some() && key.jwt().is_none() {
            return Err(Error::failed("the credentials file has no user JWT"));
        }
        Ok(Some(key))
    }

    fn tls(&self) -> Result<TlsOptions> {
        if self.cert.is_some() != self.key.is_some() {
            return Err(Error::failed("a client certificate and its key are needed together"));
        }
        let file = |name: Option<&str>| name.map(path).unwrap_or_default();
        let ca = self.ca.as_deref().map(path);
        Ok(TlsOptions::new(file(self.cert.as_deref()), file(self.key.as_deref()), ca))
    }
}

fn read_context(name: &str) -> Result<Access> {
    let file = if name.contains('/') || name.ends_with(".json") {
        path(name)
    } else {
        let home = std::env::var_os("XDG_CONFIG_HOME").filter(|home| !home.is_empty());
        let home = home.map_or_else(|| path("~/.config"), PathBuf::from);
        home.join(format!("nats/context/{name}.json"))
    };
    let access = std::fs::read(&file).map_err(Error::failed).and_then(|text| parse_context(&text));
    access.map_err(|error| error.about(format!("context {}", file.display())))
}

fn parse_context(text: &[u8]) -> Result<Access> {
    let mut fields: Map<String, Value> =
        serde_json::from_str(&decode_text(text)).map_err(Error::failed)?;
    // The CLI writes an empty string for a setting that is not set.
    fields.retain(|_, value| value != "");
    let unsupported = ["socks_proxy", "nsc", "windows_cert_store"];
    if let Some(field) = unsupported.iter().find(|field| fields.contains_key(**field)) {
        return Err(Error::failed(format!("`{field}` is not supported")));
    }
    serde_json::from_value(fields.into()).map_err(Error::failed)
}

fn path(text: &str) -> PathBuf {
    let text = text.strip_prefix("file://").unwrap_or(text);
    match (text.strip_prefix("~/"), std::env::var_os("HOME")) {
        (Some(rest), Some(home)) => PathBuf::from(home).join(rest),
        _ => text.into(),
    }
}

/// Resolves the URIs by which a context refers to a secret. `None` if `text` is not one.
fn resolve(text: &str) -> Option<Result<String>> {
    if let Some(name) = text.strip_prefix("env://") {
        return Some(std::env::var(name).map_err(|error| Error::failed(error).about(name)));
    }
    if let Some((_, data)) = text.strip_prefix("data:").and_then(|rest| rest.split_once("base64,"))
    {
        let bytes = data_encoding::BASE64.decode(data.as_bytes()).map_err(Error::failed);
        return Some(bytes.and_then(|bytes| String::from_utf8(bytes).map_err(Error::failed)));
    }
    if text.starts_with("op://") || text.starts_with("nsc://") {
        return Some(Err(Error::failed(format!("{text} is not supported: use a file"))));
    }
    text.starts_with("file://").then(|| read_file(text))
}

fn read_file(name: &str) -> Result<String> {
    let bytes = std::fs::read(path(name)).map_err(|error| Error::failed(error).about(name))?;
    Ok(decode_text(&bytes).into_owned())
}

/// A secret that is given as a URI or as the name of a file.
fn file_secret(text: &str) -> Result<String> {
    resolve(text).unwrap_or_else(|| read_file(text))
}

/// A secret that is given as a URI or as itself.
fn literal_secret(text: &str) -> Result<String> {
    resolve(text).map_or_else(|| Ok(text.to_owned()), |secret| Ok(secret?.trim_end().to_owned()))
}

/// A user's seed. Its file may have comments around it, or be a credentials file.
fn read_seed(text: &str) -> Result<String> {
    let is_seed = |line: &str| UserKey::from_seed(line).is_ok();
    let content = if is_seed(text) { text.to_owned() } else { file_secret(text)? };
    let seed = content.lines().map(str::trim).find(|line| is_seed(line));
    seed.map(str::to_owned).ok_or_else(|| Error::failed("the NKey file has no user seed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_override_a_context() {
        let text = br#"{"url":"nats://a","user":"u","password":"data:;base64,cAo=","creds":""}"#;
        let flags = Access { url: Some("nats://b".into()), ..Access::default() };
        let access = flags.over(parse_context(text).unwrap());
        assert_eq!(access.url.unwrap(), "nats://b");
        assert_eq!(access.creds, None);
        assert_eq!(literal_secret(&access.password.unwrap()).unwrap(), "p");
        assert!(parse_context(br#"{"socks_proxy":"host:1080"}"#).is_err());
    }
}
