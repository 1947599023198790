//! Parses the settings after a policy's name: `las:queues=18000,starvation=8`.
//!
//! A name, a colon, then `key=value` separated by commas; a list inside a value is separated by `/`. Nothing in it
//! needs quotes in a shell or in TOML.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;

use berth_planner::policy::BackfillMode;
use thiserror::Error;

use crate::packing::WorkloadSource;

/// Reads a file that a setting names. Policies do no I/O themselves.
pub type ReadFileFn = fn(&str) -> std::io::Result<Vec<u8>>;

/// A [`ReadFileFn`] that always fails, for callers that allow no files.
pub fn no_files(_path: &str) -> std::io::Result<Vec<u8>> {
    Err(std::io::Error::other("files are not read here"))
}

/// An invalid policy name or setting.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PolicyNameError {
    #[error("no policy is called `{name}`; did you mean `{nearest}`? (there are {available})")]
    UnknownPolicy {
        name: String,
        nearest: &'static str,
        available: String,
    },
    #[error("`{text}` is not a setting; settings look like `las:queues=18000,starvation=8`")]
    Syntax { text: String },
    #[error("policy `{policy}` has no setting `{key}`; {hint}")]
    UnknownKey {
        policy: String,
        key: String,
        hint: String,
    },
    #[error("policy `{policy}`: {key}={value} is invalid; it takes {expected}")]
    InvalidValue {
        policy: String,
        key: &'static str,
        value: String,
        expected: String,
    },
}

/// The settings of one policy. The policy consumes those that it knows, and `finish` rejects the rest.
#[derive(Clone, Debug)]
pub struct PolicyOptions {
    policy: String,
    pairs: Vec<(String, String)>,
    /// The keys that the policy has looked up, for error hints.
    known_keys: Vec<&'static str>,
    read_file: ReadFileFn,
    workload: WorkloadSource,
}

impl PolicyOptions {
    /// Splits `NAME` or `NAME:KEY=VALUE,...` into the name and its settings.
    ///
    /// # Errors
    /// If a setting has no `=`, or appears twice.
    pub fn parse(text: &str) -> Result<(&str, Self), PolicyNameError> {
        let (name, settings) = text.split_once(':').unwrap_or((text, ""));
        let mut pairs: Vec<(String, String)> = Vec::new();
        for setting in settings.split(',').filter(|setting| !setting.is_empty()) {
            if let Some((key, value)) = setting.split_once('=')
                && pairs.iter().all(|(other, _)| other != key)
            {
                pairs.push((key.to_owned(), value.to_owned()));
            } else {
                let text = setting.to_owned();
                return Err(PolicyNameError::Syntax { text });
            }
        }
        let options = Self {
            policy: name.to_owned(),
            pairs,
            known_keys: Vec::new(),
            read_file: no_files,
            workload: WorkloadSource::default(),
        };
        Ok((name, options))
    }

    /// Allows settings to name files.
    pub fn with_file_reader(self, read_file: ReadFileFn) -> Self {
        Self { read_file, ..self }
    }

    /// Supplies the typical workload in advance.
    pub fn with_workload(self, workload: WorkloadSource) -> Self {
        Self { workload, ..self }
    }

    pub fn workload(&self) -> WorkloadSource {
        self.workload.clone()
    }

    /// Reads and parses the file that `key` names. Returns `None` if the setting is absent.
    pub fn file<T, E: Display>(
        &mut self,
        key: &'static str,
        parse: impl FnOnce(&[u8]) -> Result<T, E>,
    ) -> Result<Option<T>, PolicyNameError> {
        let Some(path) = self.take(key) else {
            return Ok(None);
        };
        let invalid = |reason: String| {
            let expected = format!("a file that can be read ({reason})");
            self.invalid_value(key, path.clone(), &expected)
        };
        let bytes = (self.read_file)(&path).map_err(|error| invalid(error.to_string()))?;
        let parsed = parse(&bytes).map_err(|error| invalid(error.to_string()))?;
        Ok(Some(parsed))
    }

    fn take(&mut self, key: &'static str) -> Option<String> {
        self.known_keys.push(key);
        let index = self.pairs.iter().position(|(other, _)| other == key)?;
        let (_, value) = self.pairs.remove(index);
        Some(value)
    }

    fn invalid_value(&self, key: &'static str, value: String, expected: &str) -> PolicyNameError {
        PolicyNameError::InvalidValue {
            policy: self.policy.clone(),
            key,
            value,
            expected: expected.to_owned(),
        }
    }

    /// Takes a number within `bounds`, or returns `default` if the setting is absent.
    pub fn number<N>(
        &mut self,
        key: &'static str,
        default: N,
        bounds: RangeInclusive<N>,
    ) -> Result<N, PolicyNameError>
    where
        N: FromStr + PartialOrd + Display,
    {
        let Some(value) = self.take(key) else {
            return Ok(default);
        };
        let number = value.parse().ok().filter(|number| bounds.contains(number));
        let expected = || format!("a number from {} to {}", bounds.start(), bounds.end());
        number.ok_or_else(|| self.invalid_value(key, value, &expected()))
    }

    /// Takes strictly ascending numbers separated by `/`, or returns `default` if the setting is absent.
    pub fn ascending(
        &mut self,
        key: &'static str,
        default: &[u64],
    ) -> Result<Vec<u64>, PolicyNameError> {
        let Some(value) = self.take(key) else {
            return Ok(default.to_vec());
        };
        let numbers: Option<Vec<u64>> = value.split('/').map(|n| n.parse().ok()).collect();
        match numbers {
            Some(numbers) if numbers.is_sorted_by(|a, b| a < b) => Ok(numbers),
            _ => Err(self.invalid_value(key, value, "ascending numbers, such as 3250/7200")),
        }
    }

    /// Takes one of `choices`. The first is the default.
    pub fn choice<T: Copy>(
        &mut self,
        key: &'static str,
        choices: &[(&'static str, T)],
    ) -> Result<T, PolicyNameError> {
        let value = self.take(key);
        let chosen = match value.as_deref() {
            Some(value) => choices.iter().find(|(word, _)| *word == value),
            None => choices.first(),
        };
        chosen.map(|(_, chosen)| *chosen).ok_or_else(|| {
            let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
            let expected = format!("one of {}", words.join(", "));
            self.invalid_value(key, value.unwrap_or_default(), &expected)
        })
    }

    /// Takes `yes` or `no`.
    pub fn flag(&mut self, key: &'static str, default: bool) -> Result<bool, PolicyNameError> {
        if default {
            self.choice(key, &[("yes", true), ("no", false)])
        } else {
            self.choice(key, &[("no", false), ("yes", true)])
        }
    }

    /// Takes `backfill=easy` (the default), `greedy` or `none`.
    pub fn backfill(&mut self) -> Result<BackfillMode, PolicyNameError> {
        self.choice(
            "backfill",
            &[
                ("easy", BackfillMode::BehindReservation),
                ("greedy", BackfillMode::Greedy),
                ("none", BackfillMode::Strict),
            ],
        )
    }

    /// Fails if any setting was not consumed, suggesting the nearest known key.
    pub fn finish(self) -> Result<(), PolicyNameError> {
        let Some((key, _)) = self.pairs.into_iter().next() else {
            return Ok(());
        };
        let known_keys = self.known_keys.iter();
        let hint = match known_keys.min_by_key(|known| strsim::damerau_levenshtein(known, &key)) {
            Some(nearest) => format!(
                "did you mean `{nearest}`? (there are {})",
                self.known_keys.join(", ")
            ),
            None => "it has none".to_owned(),
        };
        let policy = self.policy;
        Err(PolicyNameError::UnknownKey { policy, key, hint })
    }
}
