//! A launcher's file: the template that a job takes along, and keys of a job file for jobs that do not set them.

use std::sync::Arc;

use berth_types::{Fault, JobSpec, Launcher};
use serde::Deserialize;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use crate::jobfile::keys;

/// A value of `[job.env]` that stands for a text which only this job knows.
pub(super) const SECRET: &str = "{secret}";
/// What a launcher may not set: it is the job's own, or it would make another job of it.
const NOT_SET: [&str; 6] = ["command", "groups", "jobs", "launcher", "name", "user"];

/// As it is written; [`Launcher`] says what the texts are for.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LauncherFile {
    /// As job files call it.
    #[serde(skip)]
    name: String,
    /// A line for `berth launchers`.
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
    /// Keys of a job file, for jobs that do not set them.
    #[serde(default)]
    pub(super) job: Map<String, Value>,
}

impl LauncherFile {
    pub(super) fn read(name: &str, text: &str) -> Result<Self, String> {
        let text = crate::jobfile::decode(text.as_bytes())?;
        let mut file: Self = toml::from_str(&text).map_err(|e| e.to_string())?;
        let known = |name: &String| keys::JOB.iter().any(|key| key.name == name);
        if let Some(name) = file.job.keys().find(|name| !known(name)) {
            return Err(format!("[job] has `{name}`, which is no key of a job file"));
        }
        if let Some(name) = file
            .job
            .keys()
            .find(|name| NOT_SET.contains(&name.as_str()))
        {
            return Err(format!("[job] has `{name}`, which only a job file sets"));
        }
        if file.first.is_empty() && !(file.each.is_empty() && file.ready.is_empty()) {
            return Err("`each` and `ready` belong to `first`, which is not there".to_owned());
        }
        name.clone_into(&mut file.name);
        Ok(file)
    }

    /// The job file with what the launcher sets beneath it.
    pub(crate) fn beneath(&self, job: &Value) -> Value {
        let mut job = job.clone();
        let Some(table) = job.as_object_mut() else {
            return job;
        };
        let has_groups = table.contains_key("groups");
        for (name, value) in &self.job {
            let is = |key: &&keys::Key| key.name == name;
            if !has_groups || !keys::SHORT.iter().any(|key| is(&key)) {
                lay_beneath(table, name, value);
                continue;
            }
            let groups = table.get_mut("groups").and_then(Value::as_array_mut);
            for group in groups
                .into_iter()
                .flatten()
                .filter_map(Value::as_object_mut)
                .filter(|group| !has_own_world(group))
            {
                if !keys::RESOURCES.iter().any(|key| is(&key)) {
                    lay_beneath(group, name, value);
                    continue;
                }
                let resources = group.entry("resources");
                let resources = resources.or_insert_with(|| Value::Object(Map::new()));
                if let Some(resources) = resources.as_object_mut() {
                    lay_beneath(resources, name, value);
                }
            }
        }
        job
    }

    /// Gives a job the template, and its own secret where the launcher asks for one.
    pub(crate) fn attach(&self, spec: &mut JobSpec, secret: &str) {
        let env = self.job.get("env").and_then(Value::as_object);
        for name in env.into_iter().flat_map(Map::keys) {
            if let Some(value) = spec.env.get_mut(name).filter(|value| *value == SECRET) {
                secret.clone_into(value);
            }
        }
        spec.launcher = Some(Arc::new(self.template()));
    }

    pub(super) fn template(&self) -> Launcher {
        Launcher {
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

/// The fault of a job whose launcher has a file that cannot be read.
pub(super) fn unusable(file: &str, error: &str) -> Fault {
    let what = format!("{file} cannot be used: {}", error.trim_end());
    Fault::new("launcher", what, "`berth launchers show ray` is an example")
}

/// The secret of the job with this key in a submission. Whoever submits the same again with the same seed comes to the same.
pub(crate) fn secret(seed: &str, job: &str) -> String {
    let hash = Sha256::new()
        .chain_update(seed)
        .chain_update([0])
        .chain_update(job);
    hash.finalize()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Tables are joined, and anything else counts only where there is nothing.
fn lay_beneath(table: &mut Map<String, Value>, name: &str, value: &Value) {
    match (table.get_mut(name), value) {
        (None, _) => _ = table.insert(name.to_owned(), value.clone()),
        (Some(Value::Object(own)), Value::Object(value)) => {
            for (name, value) in value {
                lay_beneath(own, name, value);
            }
        }
        (Some(_), _) => {}
    }
}
