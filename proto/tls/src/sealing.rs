//! The keys under which masters keep secrets.
//!
//! A sealed value is a version byte, a nonce, and the value under ChaCha20-Poly1305. User and name are authenticated with it, so
//! it opens for nobody else. A key file has one key a line, in Base64: the first seals, and all open.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use berth_types::SecretValue;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

use crate::{Authority, SigningKey, TlsError, files};

const VERSION: u8 = 1;
const KEY_BYTES: usize = 32;

/// Keys, newest first.
#[derive(Debug)]
pub struct SealingKeys(Vec<Key>, Option<hmac::Key>);

#[derive(Clone, Debug)]
struct Key {
    cipher: LessSafeKey,
    /// Derives the nonces of [`SealingKeys::seal_repeatably`].
    nonces: hmac::Key,
}

fn key(bytes: &[u8]) -> Option<Key> {
    let nonces = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, bytes), b"berth nonces 1");
    Some(Key {
        cipher: LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, bytes).ok()?),
        nonces: hmac::Key::new(hmac::HMAC_SHA256, nonces.as_ref()),
    })
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .expect("Linux has getrandom");
    bytes
}

/// Puts a new key first into a key file, which is made if need be.
///
/// # Errors
/// If the file cannot be read or written.
pub fn add_sealing_key(file: &Path) -> Result<(), TlsError> {
    let older = match file.exists() {
        true => files::read_secret(file)?,
        false => String::new(),
    };
    files::replace(
        file,
        &format!("{}\n{older}", STANDARD.encode(random::<KEY_BYTES>())),
        0o600,
    )
}

impl SealingKeys {
    /// Those of a file, and behind them one that is derived from the authority's key.
    ///
    /// # Errors
    /// If the file cannot be read, others may read it, or a line is no key.
    pub fn load(file: Option<&Path>, authority: Option<&Authority>) -> Result<Self, TlsError> {
        let (mut keys, mut root) = (Vec::new(), None);
        if let Some(file) = file {
            let text = files::read_secret(file)?;
            let lines = (1..).zip(text.lines().map(str::trim));
            for (number, line) in
                lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
            {
                let bytes = STANDARD.decode(line).unwrap_or_default();
                root.get_or_insert_with(|| hmac::Key::new(hmac::HMAC_SHA256, &bytes));
                keys.push(key(&bytes).ok_or_else(|| TlsError::Content {
                    path: file.to_owned(),
                    what: format!("line {number} is no key"),
                    hint: "`berth secret new-key FILE` makes one",
                })?);
            }
        }
        if let Some(authority) = authority {
            let root = root.insert(hmac::Key::new(hmac::HMAC_SHA256, &authority.key_der()));
            keys.extend(key(hmac::sign(root, b"berth secrets 1").as_ref()));
        }
        Ok(Self(keys, root))
    }

    /// The key of a user's webhooks: derived from the authority's key, or else from the first. `None` if there is neither.
    pub fn signing_key(&self, user: &str) -> Option<SigningKey> {
        let about = format!("berth webhooks 1 {user}");
        let derived = hmac::sign(self.1.as_ref()?, about.as_bytes());
        Some(SigningKey(derived.as_ref().to_vec()))
    }

    /// `None` if there is no key.
    pub fn seal(&self, user: &str, name: &str, value: &SecretValue) -> Option<SecretValue> {
        self.seal_with(random(), user, name, value)
    }

    /// Like [`seal`](Self::seal), but equal values of one user give equal bytes. The nonce is a keyed hash of all the input, as in SIV mode.
    pub fn seal_repeatably(
        &self,
        user: &str,
        name: &str,
        value: &SecretValue,
    ) -> Option<SecretValue> {
        let mut hash = hmac::Context::with_key(&self.0.first()?.nonces);
        for part in [user.as_bytes(), name.as_bytes(), &value.0] {
            hash.update(&(part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        self.seal_with(*hash.sign().as_ref().first_chunk()?, user, name, value)
    }

    /// True if there is no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn seal_with(
        &self,
        nonce: [u8; NONCE_LEN],
        user: &str,
        name: &str,
        value: &SecretValue,
    ) -> Option<SecretValue> {
        let mut body = value.0.clone();
        let unique = Nonce::assume_unique_for_key(nonce);
        self.0
            .first()?
            .cipher
            .seal_in_place_append_tag(unique, whose(user, name), &mut body)
            .ok()?;
        Some(SecretValue([&[VERSION][..], &nonce, &body].concat()))
    }

    /// True if the key that seals now has sealed this.
    pub fn is_under_first(&self, user: &str, name: &str, sealed: &SecretValue) -> bool {
        Self(self.0.first().cloned().into_iter().collect(), None)
            .open(user, name, sealed)
            .is_some()
    }

    /// `None` if none of the keys has sealed this for this user and name.
    pub fn open(&self, user: &str, name: &str, sealed: &SecretValue) -> Option<SecretValue> {
        let (nonce, body) = sealed.0.strip_prefix(&[VERSION])?.split_first_chunk()?;
        self.0.iter().find_map(|key| {
            let mut body = body.to_vec();
            let value = key.cipher.open_in_place(
                Nonce::assume_unique_for_key(*nonce),
                whose(user, name),
                &mut body,
            );
            Some(SecretValue(value.ok()?.to_vec()))
        })
    }
}

fn whose(user: &str, name: &str) -> Aad<String> {
    Aad::from(format!("{user}/{name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_opens_for_its_user_and_name_with_any_key_of_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("keys");
        let rotated = || {
            add_sealing_key(&file).unwrap();
            SealingKeys::load(Some(&file), None).unwrap()
        };
        let (old, both) = (rotated(), rotated());
        let value = SecretValue(b"open sesame".into());
        let sealed = old.seal("ada", "KEY", &value).unwrap();
        assert_eq!(both.open("ada", "KEY", &sealed), Some(value.clone()));
        assert_eq!(both.open("bob", "KEY", &sealed), None);
        assert_eq!(both.open("ada", "OTHER", &sealed), None);
        assert_eq!(
            old.open("ada", "KEY", &both.seal("ada", "KEY", &value).unwrap()),
            None
        );
    }
}
