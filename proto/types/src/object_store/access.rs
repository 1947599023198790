//! A store's settings on their way from the leader to the daemon that makes the requests.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{StoreUrl, TaskSecret};

/// The names of a store's settings, which are those of AWS's environment variables.
pub mod setting {
    pub const ACCESS_KEY_ID: &str = "AWS_ACCESS_KEY_ID";
    pub const SECRET_ACCESS_KEY: &str = "AWS_SECRET_ACCESS_KEY";
    pub const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";
    /// PEM text, not a path.
    pub const CA_BUNDLE: &str = "AWS_CA_BUNDLE";
    /// In order of precedence.
    pub const ENDPOINT: [&str; 2] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"];
    /// In order of precedence.
    pub const REGION: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];
    pub const ALL: [&str; 8] = [
        ACCESS_KEY_ID,
        SECRET_ACCESS_KEY,
        SESSION_TOKEN,
        CA_BUNDLE,
        ENDPOINT[0],
        ENDPOINT[1],
        REGION[0],
        REGION[1],
    ];
}

/// The ending of the secrets that apply to one bucket only: `__MY_LAB` for `my-lab`.
pub fn bucket_suffix(bucket: &str) -> String {
    let name = bucket.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    format!("__{}", name.to_ascii_uppercase())
}

/// Whose keys open a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum StoreOwner {
    #[default]
    User,
    Site,
}

/// How to reach a store. Until it leaves the master, a user's settings are sealed and the site's are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreAccess {
    pub owner: StoreOwner,
    /// The user to whom the encryption of `settings` is bound.
    pub user: String,
    /// Named as in [`setting`], with or without a [`bucket_suffix`]. An error in any makes the store unusable.
    pub settings: Vec<TaskSecret>,
    /// Overrides `settings`, unless empty.
    pub endpoint: String,
    /// Overrides `settings`, unless empty.
    pub region: String,
}

/// A URL, and the means to reach it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreLocation {
    pub url: StoreUrl,
    pub access: StoreAccess,
}

/// A store's settings in plaintext. An empty one is unset, and requests without keys are anonymous.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StoreCredentials {
    pub owner: StoreOwner,
    pub endpoint: String,
    pub region: String,
    pub access_key_id: String,
    pub secret_access_key: String,
    pub session_token: String,
    pub ca_pem: String,
}

impl fmt::Debug for StoreCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreCredentials")
            .field("owner", &self.owner)
            .finish_non_exhaustive()
    }
}

impl StoreAccess {
    /// The site's access on behalf of `user`, before the master fills it in.
    pub fn site(user: &str) -> Self {
        Self {
            owner: StoreOwner::Site,
            user: user.to_owned(),
            ..Self::default()
        }
    }

    /// Drops all settings, so that [`Self::credentials`] fails with `reason`.
    pub fn deny(&mut self, reason: String) {
        self.endpoint.clear();
        self.region.clear();
        self.settings = vec![TaskSecret {
            name: setting::ACCESS_KEY_ID.to_owned(),
            value: Err(reason),
        }];
    }

    /// Reads the settings, once they are unsealed. The error contains no value.
    pub fn credentials(&self) -> Result<StoreCredentials, String> {
        let mut credentials = StoreCredentials {
            owner: self.owner,
            endpoint: self.endpoint.trim().to_owned(),
            region: self.region.trim().to_owned(),
            access_key_id: self.first_of(&[setting::ACCESS_KEY_ID])?,
            secret_access_key: self.first_of(&[setting::SECRET_ACCESS_KEY])?,
            session_token: self.first_of(&[setting::SESSION_TOKEN])?,
            ca_pem: self.first_of(&[setting::CA_BUNDLE])?,
        };
        if credentials.endpoint.is_empty() {
            credentials.endpoint = self.first_of(&setting::ENDPOINT)?;
        }
        if credentials.region.is_empty() {
            credentials.region = self.first_of(&setting::REGION)?;
        }
        if credentials.access_key_id.is_empty() != credentials.secret_access_key.is_empty() {
            return Err(format!(
                "only one of {} and {} is set: set both",
                setting::ACCESS_KEY_ID,
                setting::SECRET_ACCESS_KEY
            ));
        }
        Ok(credentials)
    }

    /// The value of the first of `names` that is set, or an empty string.
    fn first_of(&self, names: &[&str]) -> Result<String, String> {
        for name in names {
            for secret in &self.settings {
                let value = secret.value.as_ref().map_err(String::clone)?;
                if secret.name.split("__").next() != Some(*name) {
                    continue;
                }
                let Ok(text) = std::str::from_utf8(&value.0) else {
                    return Err(format!(
                        "the secret `{}` is not text: set it again",
                        secret.name
                    ));
                };
                return Ok(bare_value(text));
            }
        }
        Ok(String::new())
    }
}

/// Drops the quotes of a copied value, and byte order marks, of which a concatenated CA bundle can have several.
fn bare_value(text: &str) -> String {
    let text = text.replace('\u{feff}', "");
    let text = text.trim();
    for quote in ['"', '\''] {
        // Empty quotes stay and are refused, since an empty endpoint would mean AWS.
        if let Some(rest) = text.strip_prefix(quote)
            && let Some(inner) = rest.strip_suffix(quote)
            && !inner.is_empty()
        {
            return inner.to_owned();
        }
    }
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SecretValue;

    fn access(settings: &[(&str, &str)]) -> StoreAccess {
        let mut access = StoreAccess::default();
        for (name, value) in settings {
            access.settings.push(TaskSecret {
                name: (*name).to_owned(),
                value: Ok(SecretValue(value.as_bytes().to_vec())),
            });
        }
        access
    }

    #[test]
    fn keys_are_trimmed_and_never_printed() {
        assert_eq!(bucket_suffix("my-lab.2"), "__MY_LAB_2");
        let access = access(&[
            ("AWS_ACCESS_KEY_ID__LAB", " dummy-id\n"),
            ("AWS_SECRET_ACCESS_KEY__LAB", "dummy-key\n"),
        ]);
        let credentials = access.credentials().expect("both keys");
        assert_eq!(credentials.access_key_id, "dummy-id");
        assert_eq!(credentials.secret_access_key, "dummy-key");
        assert!(!format!("{access:?} {credentials:?}").contains("dummy"));
    }

    #[test]
    fn settings_lose_quotes_and_byte_order_marks() {
        for (saved, expected) in [
            ("\u{feff}a\r\n\u{feff}b\r\n", "a\r\nb"),
            ("\"a\"\n", "a"),
            ("'a'", "a"),
            ("a'", "a'"),
            ("''", "''"),
        ] {
            let credentials = access(&[("AWS_CA_BUNDLE", saved)]).credentials();
            assert_eq!(credentials.expect("anonymous").ca_pem, expected);
        }
    }

    #[test]
    fn most_specific_endpoint_wins() {
        let mut access = access(&[("AWS_ENDPOINT_URL", "any"), ("AWS_ENDPOINT_URL_S3", "s3")]);
        assert_eq!(access.credentials().expect("anonymous").endpoint, "s3");
        access.endpoint = "job".to_owned();
        assert_eq!(access.credentials().expect("anonymous").endpoint, "job");
    }

    #[test]
    fn incomplete_keys_are_an_error_and_not_anonymous() {
        let mut access = access(&[("AWS_ACCESS_KEY_ID", "dummy")]);
        assert!(access.credentials().is_err());
        access.settings[0].value = Err("no key decrypts it".to_owned());
        assert_eq!(access.credentials(), Err("no key decrypts it".to_owned()));
    }
}
