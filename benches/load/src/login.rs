//! The logins that options give: a credentials file, an NKey seed or a token.

use crate::args::LoginArgs;
use crate::error::Fault;
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use serde_json::Value;
use std::path::Path;

/// What every connection adds to its CONNECT, besides the login in the server's URL.
#[derive(Default)]
pub(crate) struct Login {
    token: Option<String>,
    jwt: Option<String>,
    key: Option<KeyPair>,
}

impl Login {
    /// # Errors
    /// If a file is unreadable, or lacks its JWT or seed.
    pub(crate) fn new(args: &LoginArgs) -> Result<Self, Fault> {
        let mut login = Self { token: args.token.clone(), ..Self::default() };
        let Some(file) = args.creds.as_ref().or(args.nkey.as_ref()) else { return Ok(login) };
        let bytes = std::fs::read(file).map_err(Fault::os(file.display().to_string()))?;
        // A byte order mark selects UTF-16, as Windows PowerShell writes it.
        let text = encoding_rs::UTF_8.decode(&bytes).0;
        if args.creds.is_some() {
            // The base64 of `{"`, with which the header of every JWT begins.
            let jwt = find_line(&text, "eyJ");
            let hint = "no user JWT in it; a file with only a seed is for --nkey";
            login.jwt = Some(jwt.ok_or_else(|| invalid(file, hint))?.into());
        }
        let seed = find_line(&text, "SU")
            .ok_or_else(|| invalid(file, "no user seed in it, a line that begins with SU"))?;
        let key = KeyPair::from_seed(seed).map_err(|_| invalid(file, "the seed is damaged"))?;
        login.key = Some(key);
        Ok(login)
    }

    /// Whether CONNECT depends on the nonce in the connection's INFO.
    pub(crate) fn signs(&self) -> bool {
        self.key.is_some()
    }

    /// Adds the login to the options of a CONNECT.
    pub(crate) fn add_to(&self, options: &mut Value, nonce: &str) {
        if let Some(token) = &self.token {
            options["auth_token"] = token.as_str().into();
        }
        let Some(key) = &self.key else { return };
        let signature = key.sign(nonce.as_bytes()).expect("a key from a seed can sign");
        options["sig"] = BASE64URL_NOPAD.encode(&signature).into();
        match &self.jwt {
            Some(jwt) => options["jwt"] = jwt.as_str().into(),
            None => options["nkey"] = key.public_key().into(),
        }
    }
}

fn find_line<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    text.lines().map(str::trim).find(|line| line.starts_with(prefix))
}

/// The message never quotes the file, which holds a secret.
fn invalid(file: &Path, why: &str) -> Fault {
    Fault::Usage(format!("{}: {why}", file.display()))
}
