//! The credentials with which this server logs in to another server: a user's nkey seed, or a
//! `.creds` file from `nsc`, which has a JWT and a seed.

use data_encoding::BASE64URL_NOPAD;
use nkeys::{KeyPair, KeyPairType};

/// A user's key, with its JWT if it has one.
pub struct UserKey {
    jwt: Option<String>,
    pair: KeyPair,
}

/// The input contains no user seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no seed of a user in it; a post-quantum key is not supported yet")]
pub struct NoUserKey;

impl UserKey {
    /// Parses a user seed.
    ///
    /// # Errors
    /// The input is not a user seed.
    pub fn from_seed(seed: &str) -> Result<Self, NoUserKey> {
        let pair = KeyPair::from_seed(seed).map_err(|_| NoUserKey)?;
        let is_user = pair.key_pair_type() == KeyPairType::User;
        is_user.then_some(Self { jwt: None, pair }).ok_or(NoUserKey)
    }

    /// Parses a `.creds` file.
    ///
    /// # Errors
    /// The file contains no user seed.
    pub fn from_file(text: &str) -> Result<Self, NoUserKey> {
        let lines = text.split(['\r', '\n']).map(str::trim);
        let parts = || lines.clone().filter(|line| !line.is_empty() && !line.starts_with("---"));
        let key = parts().find_map(|line| Self::from_seed(line).ok()).ok_or(NoUserKey)?;
        // Every JWT begins with `eyJ`, the base64 of the `{"` that opens its header.
        let jwt = parts().find(|line| line.starts_with("eyJ")).map(str::to_owned);
        Ok(Self { jwt, ..key })
    }

    /// The JWT of the user.
    #[must_use]
    pub fn jwt(&self) -> Option<&str> {
        self.jwt.as_deref()
    }

    /// The public key.
    #[must_use]
    pub fn public(&self) -> String {
        self.pair.public_key()
    }

    /// Signs the text of a nonce, and returns the signature in base64.
    #[must_use]
    pub fn sign(&self, nonce: &str) -> Option<String> {
        let signature = self.pair.sign(nonce.as_bytes()).ok()?;
        Some(BASE64URL_NOPAD.encode(&signature))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_creds_file() {
        let pair = KeyPair::new_user();
        let seed = pair.seed().unwrap();
        let file = format!(
            "-----BEGIN NATS USER JWT-----\neyJ0.e30.x\n------END NATS USER JWT------\n\n\
             ************************* IMPORTANT *************************\n\
             NKEY Seed printed below can be used to sign and prove identity.\n\n\
             -----BEGIN USER NKEY SEED-----\r\n{seed}\r\n------END USER NKEY SEED------\n"
        );
        let key = UserKey::from_file(&file).unwrap();
        assert_eq!((key.jwt(), key.public()), (Some("eyJ0.e30.x"), pair.public_key()));
        let alone = UserKey::from_seed(&seed).unwrap();
        assert_eq!((alone.jwt(), alone.sign("n")), (None, key.sign("n")));
        let account = KeyPair::new_account().seed().unwrap();
        for wrong in ["", "SU", &pair.public_key(), &account] {
            assert!(UserKey::from_seed(wrong).is_err() && UserKey::from_file(wrong).is_err());
        }
    }
}
