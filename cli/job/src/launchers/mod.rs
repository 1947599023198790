//! Launchers: small files that say how a framework starts on the workers of a job. `docs/reference/launchers.md` has their keys.

mod script;
#[cfg(test)]
#[allow(clippy::disallowed_methods, clippy::disallowed_types)] // they run what launchers make
mod tests;

use std::path::{Path, PathBuf};

use berth_config::nearest;
use berth_types::{Fault, GroupSpec, JobSpec};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::Files;
use crate::jobfile::keys;

macro_rules! shipped {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../../launchers/", $name, ".toml")))),*]
    };
}

/// Those that come with Berth, by name.
const SHIPPED: &[(&str, &str)] = shipped![
    "accelerate",
    "dask",
    "deepspeed",
    "flink",
    "flower",
    "hadoop",
    "horovod",
    "jax",
    "lightning",
    "mpi",
    "mpich",
    "pmi",
    "pmix",
    "ray",
    "spark",
    "tensorflow",
    "torchrun",
];
/// A value of `[job.env]` that stands for a text which only this job knows.
const SECRET: &str = "{secret}";
/// What a launcher may not set: it is the job's own, or it would make another job of it.
const NOT_SET: [&str; 6] = ["command", "groups", "jobs", "launcher", "name", "user"];

/// How a framework starts.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Launcher {
    /// As job files call it.
    #[serde(skip)]
    name: String,
    /// A line for `berth launchers`.
    about: String,
    /// First words of a command that mean nothing here, such as `python` before a script.
    #[serde(default)]
    drops: Vec<String>,
    /// Runs at the beginning of each worker's script, for variables and files.
    prepare: Option<String>,
    /// Runs on the first worker beside the command.
    first: Option<String>,
    /// Runs on every worker as soon as `ready` is true.
    each: Option<String>,
    /// A condition for the shell.
    ready: Option<String>,
    /// What the job's command becomes.
    #[serde(default = "as_it_is")]
    command: String,
    /// Programs that call `ssh` reach the other workers.
    #[serde(default)]
    ssh: bool,
    /// Keys of a job file, for jobs that do not set them.
    #[serde(default)]
    job: Map<String, Value>,
}

fn as_it_is() -> String {
    "{command}".to_owned()
}

impl Launcher {
    /// Reads a launcher's file.
    fn read(text: &str) -> Result<Self, String> {
        let launcher: Self = toml::from_str(text).map_err(|e| e.to_string())?;
        let known = |name: &String| keys::JOB.iter().any(|key| key.name == name);
        if let Some(name) = launcher.job.keys().find(|name| !known(name)) {
            return Err(format!("[job] has `{name}`, which is no key of a job file"));
        }
        let taken = |name: &&String| NOT_SET.contains(&name.as_str());
        if let Some(name) = launcher.job.keys().find(taken) {
            return Err(format!("[job] has `{name}`, which only a job file sets"));
        }
        if launcher.first.is_none() && (launcher.each.is_some() || launcher.ready.is_some()) {
            return Err("`each` and `ready` belong to `first`, which is not there".to_owned());
        }
        Ok(launcher)
    }

    /// The job file with what the launcher sets beneath it.
    pub fn beneath(&self, job: &Value) -> Value {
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

    /// Gives groups without a command one that says that they only serve, where that is enough.
    pub fn complete(&self, groups: &mut [GroupSpec]) {
        if self.first.is_none() {
            return;
        }
        for group in groups.iter_mut().filter(|group| group.command.is_empty()) {
            group.command = script::serve();
        }
    }

    /// Makes the commands of a sound job start the framework.
    ///
    /// # Errors
    /// If the job's groups do not fit the launcher.
    pub fn apply(&self, spec: &mut JobSpec, secret: &str) -> Result<(), Fault> {
        for name in self
            .job
            .get("env")
            .and_then(Value::as_object)
            .into_iter()
            .flat_map(Map::keys)
        {
            if let Some(value) = spec.env.get_mut(name).filter(|value| *value == SECRET) {
                secret.clone_into(value);
            }
        }
        if self.first.is_none() {
            for group in &mut spec.groups {
                group.command = script::alone(self, group);
            }
            return Ok(());
        }
        if spec.groups.len() == 1 {
            split(&mut spec.groups);
        }
        let (head, others) = spec.groups.split_at_mut(1);
        let Some(head) = head.first_mut() else {
            return Ok(());
        };
        if head.max_workers > 1 {
            let what = format!("{} to {} workers", head.min_workers, head.max_workers);
            let hint = "the first group has one worker, on which the command runs";
            return Err(Fault::new("groups[0].workers", what, hint));
        }
        let own = others
            .iter()
            .position(|group| group.command != script::serve());
        if let Some(index) = own {
            let at = format!("groups[{}].command", index + 1);
            let hint = "drop it: the launcher says what the other groups run";
            return Err(Fault::new(at, "given beside `launcher`", hint));
        }
        for group in others {
            group.command = script::other(self, group);
        }
        // The job is nothing without it, whatever `gang` says of the others.
        head.gang = true;
        head.command = script::first(self, head);
        spec.ends_with = spec.ends_with.take().or(Some(head.name.clone()));
        Ok(())
    }
}

/// One worker for the command, and the others in a group of their own.
fn split(groups: &mut Vec<GroupSpec>) {
    let mut others = groups[0].clone();
    let head = &mut groups[0];
    "head".clone_into(&mut head.name);
    (head.min_workers, head.max_workers) = (1, 1);
    if others.max_workers > 1 {
        others.min_workers = others.min_workers.saturating_sub(1).max(1);
        others.max_workers -= 1;
        others.command = script::serve();
        groups.push(others);
    }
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

/// A launcher by its name, and where it is from.
pub struct Found {
    /// As job files say it.
    pub name: String,
    /// The file; none if it came with Berth.
    pub file: Option<PathBuf>,
    /// Its text.
    pub text: String,
}

impl Found {
    /// What it does, or why it cannot be read.
    pub fn about(&self) -> String {
        match Launcher::read(&self.text) {
            Ok(launcher) => launcher.about,
            Err(error) => format!(
                "cannot be used: {}",
                error.lines().next().unwrap_or_default()
            ),
        }
    }
}

/// Directories with launchers, those that count most first.
#[derive(Clone, Debug, Default)]
pub struct Launchers {
    directories: Vec<PathBuf>,
}

impl Launchers {
    /// Those in these directories, and those that come with Berth.
    pub fn new(directories: Vec<PathBuf>) -> Self {
        Self { directories }
    }

    /// All of them by name. One of a user takes the place of one that comes with Berth.
    pub fn all(&self, files: &dyn Files) -> Vec<Found> {
        let mut all: Vec<Found> = Vec::new();
        for directory in &self.directories {
            for file in files.list(directory) {
                let name = file.file_stem().and_then(|name| name.to_str());
                if let Some(name) = name.filter(|_| file.extension().is_some_and(|e| e == "toml"))
                    && !all.iter().any(|found| found.name == name)
                    && let Ok(text) = files.read(&file)
                {
                    all.push(Found {
                        name: name.to_owned(),
                        file: Some(file.clone()),
                        text,
                    });
                }
            }
        }
        for (name, text) in SHIPPED {
            if !all.iter().any(|found| found.name == *name) {
                all.push(Found {
                    name: (*name).to_owned(),
                    file: None,
                    text: (*text).to_owned(),
                });
            }
        }
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// The launcher of this name, or of this path: one with a slash or an extension.
    ///
    /// # Errors
    /// If there is none.
    pub fn text_of(&self, name: &str, directory: &Path, files: &dyn Files) -> Result<Found, Fault> {
        if name.contains('/') || name.to_ascii_lowercase().ends_with(".toml") {
            let file = directory.join(name);
            return match files.read(&file) {
                Ok(text) => Ok(Found {
                    name: file.file_stem().unwrap_or_default().display().to_string(),
                    file: Some(file),
                    text,
                }),
                Err(error) => {
                    let what = format!("{}: {error}", file.display());
                    let hint = "a relative path starts at the job file's directory";
                    Err(Fault::new("launcher", what, hint))
                }
            };
        }
        let all = self.all(files);
        let names: Vec<String> = all.iter().map(|found| found.name.clone()).collect();
        let found = all.into_iter().find(|found| found.name == name);
        found.ok_or_else(|| {
            let hint = match nearest(name, names.iter().map(String::as_str)) {
                Some(name) => format!("did you mean `{name}`? `berth launchers` lists them all"),
                None => "`berth launchers` lists them".to_owned(),
            };
            let what = format!("there is no launcher `{}`", name.escape_debug());
            Fault::new("launcher", what, hint)
        })
    }

    /// The same, read.
    pub(crate) fn find(
        &self,
        name: &str,
        directory: &Path,
        files: &dyn Files,
    ) -> Result<Launcher, Fault> {
        let found = self.text_of(name, directory, files)?;
        let launcher = Launcher::read(&found.text).map(|launcher| Launcher {
            name: found.name.clone(),
            ..launcher
        });
        launcher.map_err(|error| {
            let file = found
                .file
                .map_or(found.name, |file| file.display().to_string());
            let what = format!("{file} cannot be used: {}", error.trim_end());
            Fault::new("launcher", what, "`berth launchers show ray` is an example")
        })
    }
}
