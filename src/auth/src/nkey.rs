//! NKey authentication: the client signs the nonce from INFO.

use data_encoding::{BASE64, BASE64URL_NOPAD};
use nkeys::KeyPair;
use ringmesh_base::secrets::Secrets;

use crate::jwt::is_public_key;

/// A nonce signature error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// The signature is missing.
    #[error("Signature missing")]
    Missing,
    /// Neither URL-safe nor standard base64.
    #[error("Signature not valid base64")]
    NotBase64,
    /// Verification failed.
    #[error("Signature not verified")]
    NotVerified,
    /// The user requires a client certificate.
    #[error("User requires a client certificate")]
    NoCertificate,
}

/// Whether a text is the public key of a user.
#[must_use]
pub fn is_public_user_key(text: &str) -> bool {
    is_public_key(text, &['U'])
}

/// Verifies a signature over the nonce's base64 text.
pub(super) fn verify(
    key: &KeyPair,
    nonce: Option<&str>,
    signature: Option<&str>,
) -> Result<(), SignatureError> {
    let signature = signature.unwrap_or_default().as_bytes();
    if signature.is_empty() {
        return Err(SignatureError::Missing);
    }
    let decoded = BASE64URL_NOPAD.decode(signature).or_else(|_| BASE64.decode(signature));
    let decoded = decoded.map_err(|_| SignatureError::NotBase64)?;
    let nonce = nonce.ok_or(SignatureError::NotVerified)?;
    key.verify(nonce.as_bytes(), &decoded).map_err(|_| SignatureError::NotVerified)
}

/// A new nonce for a connection to sign.
#[must_use]
pub fn nonce(secrets: &mut Secrets) -> Box<str> {
    const BYTES: usize = 11;
    BASE64URL_NOPAD.encode(&secrets.bytes::<BYTES>()).into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn accepts_both_base64_alphabets() {
        let pair = KeyPair::new_user();
        let other = KeyPair::new_user();
        let key = KeyPair::from_public_key(&pair.public_key()).unwrap();
        let nonce = nonce(&mut Secrets::simulated(1));
        let signed = |pair: &KeyPair, bytes: &[u8]| pair.sign(bytes).unwrap();
        let right = signed(&pair, nonce.as_bytes());
        let check = |text: &str| verify(&key, Some(&nonce), Some(text));
        assert_eq!(check(&BASE64URL_NOPAD.encode(&right)), Ok(()));
        assert_eq!(check(&BASE64.encode(&right)), Ok(()));
        let bytes = BASE64URL_NOPAD.decode(nonce.as_bytes()).unwrap();
        for wrong in [signed(&pair, &bytes), signed(&other, nonce.as_bytes()), vec![0; 64], vec![1]]
        {
            let text = BASE64URL_NOPAD.encode(&wrong);
            assert_eq!(check(&text), Err(SignatureError::NotVerified), "{text}");
        }
        assert_eq!(check(""), Err(SignatureError::Missing));
        assert_eq!(check("!!!"), Err(SignatureError::NotBase64));
        let text = BASE64URL_NOPAD.encode(&right);
        assert_eq!(verify(&key, None, Some(&text)), Err(SignatureError::NotVerified));
    }

    #[test]
    fn nonces_are_unique_and_15_characters_long() {
        let mut secrets = Secrets::simulated(7);
        let mut nonces: Vec<_> = (0..1000).map(|_| nonce(&mut secrets)).collect();
        assert!(nonces.iter().all(|nonce| nonce.len() == 15));
        nonces.sort();
        nonces.dedup();
        assert_eq!(nonces.len(), 1000);
    }

    #[test]
    fn recognizes_only_public_user_keys() {
        let user = KeyPair::new_user();
        assert!(is_public_user_key(&user.public_key()));
        let seed = user.seed().unwrap();
        let others = [seed, KeyPair::new_account().public_key(), "UA".to_owned(), String::new()];
        for other in others {
            assert!(!is_public_user_key(&other), "{other}");
        }
    }

    proptest! {
        #[test]
        fn no_text_panics(key: String, nonce: String, signature: String) {
            let keys = [format!("U{key}"), key];
            let is_key = keys.iter().any(|key| is_public_user_key(key));
            prop_assert!(!is_key);
            let pair = KeyPair::new_user();
            prop_assert!(verify(&pair, Some(&nonce), Some(&signature)).is_err());
        }
    }
}
