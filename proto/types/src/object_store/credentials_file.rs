//! The operator's file of AWS keys.

use super::setting;
use crate::{SecretValue, StoreAccess, TaskSecret};

impl StoreAccess {
    /// Adds or replaces a setting, unsealed.
    pub fn set_plain(&mut self, name: &str, value: &str) {
        self.settings.retain(|earlier| earlier.name != name);
        self.settings.push(TaskSecret {
            name: name.to_owned(),
            value: Ok(SecretValue(value.as_bytes().to_vec())),
        });
    }

    /// Reads the default profile of AWS's credentials file, or lines of `KEY=value` as in a shell.
    pub fn set_keys_from_file(&mut self, text: &str) -> Result<(), String> {
        let known = [
            setting::ACCESS_KEY_ID,
            setting::SECRET_ACCESS_KEY,
            setting::SESSION_TOKEN,
        ];
        let mut is_default_profile = true;
        for line in text.trim_start_matches('\u{feff}').lines().map(str::trim) {
            if line.starts_with('[') {
                is_default_profile = line.starts_with("[default]");
            } else if is_default_profile && let Some((name, value)) = line.split_once(['=', ':']) {
                let name = name
                    .trim_start_matches("export ")
                    .trim()
                    .to_ascii_uppercase();
                if known.contains(&name.as_str()) {
                    self.set_plain(&name, assigned_value(value));
                }
            }
        }
        if self
            .credentials()
            .is_ok_and(|keys| !keys.access_key_id.is_empty())
        {
            return Ok(());
        }
        let hint =
            "write aws_access_key_id and aws_secret_access_key, under [default] or no profile";
        Err(format!("lacks a key: {hint}"))
    }
}

/// A value without its quotes, and without a comment after it.
fn assigned_value(text: &str) -> &str {
    let mut value = text.trim();
    for quote in ['"', '\''] {
        if let Some(rest) = value.strip_prefix(quote)
            && let Some((inner, _)) = rest.split_once(quote)
        {
            return inner;
        }
    }
    for comment in [" #", "\t#", " ;", "\t;"] {
        if let Some((before, _)) = value.split_once(comment) {
            value = before;
        }
    }
    value.trim_end()
}
