//! Parses a launcher file: the command template that a job carries, and defaults for job file keys.

use std::sync::Arc;

use berth_types::{JobSpec, LauncherSpec, ValidationError};
use serde::Deserialize;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use crate::jobfile::keys;

/// A value in `[job.env]` that is replaced by a per-job secret.
pub(super) const SECRET_PLACEHOLDER: &str = "{secret}";
/// Keys that a launcher may not set, because they identify the job or would change its structure.
const FORBIDDEN_KEYS: [&str; 6] = ["command", "groups", "jobs", "launcher", "name", "user"];

/// The contents of a launcher's TOML file. [`LauncherSpec`] documents the template fields.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LauncherFile {
    /// The name by which job files refer to the launcher.
    #[serde(skip)]
    name: String,
    /// A one-line description for `berth launchers`.
    pub(super) about: String,
    #[serde(default)]
    drops: Vec<String>,
    #[serde(default)]
    prepare: String,
    #[serde(default)]
    first: String,
    #[serde(default)]
    each: String,
    #[serde(default)]
    ready: String,
    #[serde(default)]
    command: String,
    #[serde(default)]
    ssh: bool,
    /// Defaults for job file keys.
    #[serde(default)]
    pub(super) job: Map<String, Value>,
}

impl LauncherFile {
    pub(super) fn parse(name: &str, text: &str) -> Result<Self, String> {
        let text = crate::jobfile::decode(text.as_bytes())?;
        let mut file: Self = toml::from_str(&text).map_err(|e| e.to_string())?;
        let is_job_key = |name: &String| keys::JOB.iter().any(|key| key.name == name);
        if let Some(name) = file.job.keys().find(|name| !is_job_key(name)) {
            return Err(format!("[job] has `{name}`, which is no key of a job file"));
        }
        if let Some(name) = file
            .job
            .keys()
            .find(|name| FORBIDDEN_KEYS.contains(&name.as_str()))
        {
            return Err(format!("[job] has `{name}`, which only a job file sets"));
        }
        if file.first.is_empty() && !(file.each.is_empty() && file.ready.is_empty()) {
            return Err("`each` and `ready` belong to `first`, which is not there".to_owned());
        }
        name.clone_into(&mut file.name);
        Ok(file)
    }

    /// Returns the job document with the launcher's defaults filled in.
    pub(crate) fn with_defaults(&self, job: &Value) -> Value {
        let mut job = job.clone();
        let Some(table) = job.as_object_mut() else {
            return job;
        };
        let has_groups = table.contains_key("groups");
        for (name, value) in &self.job {
            let has_name = |key: &&keys::KeySpec| key.name == name;
            if !has_groups || !keys::SHORT_FORM.iter().any(|key| has_name(&key)) {
                insert_default(table, name, value);
                continue;
            }
            let groups = table.get_mut("groups").and_then(Value::as_array_mut);
            for group in groups
                .into_iter()
                .flatten()
                .filter_map(Value::as_object_mut)
                .filter(|group| !has_own_world(group))
            {
                if !keys::RESOURCES.iter().any(|key| has_name(&key)) {
                    insert_default(group, name, value);
                    continue;
                }
                let resources = group.entry("resources");
                let resources = resources.or_insert_with(|| Value::Object(Map::new()));
                if let Some(resources) = resources.as_object_mut() {
                    insert_default(resources, name, value);
                }
            }
        }
        job
    }

    /// Attaches the template to a job, and substitutes `secret` where the launcher's `env` has the placeholder.
    pub(crate) fn attach(&self, spec: &mut JobSpec, secret: &str) {
        let env = self.job.get("env").and_then(Value::as_object);
        for name in env.into_iter().flat_map(Map::keys) {
            if let Some(value) = spec
                .env
                .get_mut(name)
                .filter(|value| *value == SECRET_PLACEHOLDER)
            {
                secret.clone_into(value);
            }
        }
        spec.launcher = Some(Arc::new(self.template()));
    }

    pub(super) fn template(&self) -> LauncherSpec {
        LauncherSpec {
            name: self.name.clone(),
            drops: self.drops.clone(),
            prepare: self.prepare.clone(),
            first: self.first.clone(),
            each: self.each.clone(),
            ready: self.ready.clone(),
            command: self.command.clone(),
            ssh: self.ssh,
        }
    }
}

/// True for a group that the job's launcher does not start.
fn has_own_world(group: &Map<String, Value>) -> bool {
    let by_default = group.contains_key("launcher") || group.contains_key("ready");
    group
        .get("world")
        .map_or(by_default, |world| world == "group")
}

pub(super) fn invalid_launcher_error(file: &str, error: &str) -> ValidationError {
    let message = format!("{file} cannot be used: {}", error.trim_end());
    ValidationError::new(
        "launcher",
        message,
        "`berth launchers show ray` is an example",
    )
}

/// Derives the secret of the job with the key `job`. Repeating a submission with the same seed gives the same secret.
pub(crate) fn derive_secret(seed: &str, job: &str) -> String {
    let hash = Sha256::new()
        .chain_update(seed)
        .chain_update([0])
        .chain_update(job);
    hash.finalize()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Inserts `value` unless the key is already set. Tables are merged recursively.
fn insert_default(table: &mut Map<String, Value>, name: &str, value: &Value) {
    match (table.get_mut(name), value) {
        (None, _) => _ = table.insert(name.to_owned(), value.clone()),
        (Some(Value::Object(existing)), Value::Object(value)) => {
            for (name, value) in value {
                insert_default(existing, name, value);
            }
        }
        (Some(_), _) => {}
    }
}
