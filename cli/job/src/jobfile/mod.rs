//! Job files: TOML or YAML in, a [`JobSpec`] or every fault at once out.
//!
//! [`parse`] makes a generic document, [`set`] changes a key of it (`--set`), [`read`] walks it. The keys are declared
//! once, in [`keys`]; [`schema`] publishes them.

mod begin;
mod document;
#[cfg(test)]
mod habits;
pub mod keys;
mod order;
mod reader;
pub mod schema;
mod setup;
mod syntax;
#[cfg(test)]
#[allow(clippy::disallowed_methods)] // they compare with the published schema and the guide
mod tests;
mod units;
mod watch;
mod written;

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_types::{
    CheckpointSpec, Fault, GroupSpec, JobSpec, LostNodeRule, MILLI, Resources, RestartSpec,
};

use crate::Files;
use crate::launchers::{Launcher, Launchers};
pub use document::{Document, Format, MAX_FILE_BYTES, parse, set};
pub use order::Named;
use reader::Table;
use serde_json::Value;
pub use syntax::refusal::{MAX_ALIASED_BYTES, MAX_ALIASED_VALUES, MAX_NESTING};
pub use units::thousandths;
use watch::Watch;

/// What the reader takes from the one who submits.
pub struct Submitter<'a> {
    /// Name of the user.
    pub user: String,
    /// Name of the job if the file gives none.
    pub job_name: String,
    /// Where relative paths start.
    pub directory: PathBuf,
    /// Since the epoch.
    pub now: Duration,
    /// The value of an environment variable; asked only for what the job file names.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    /// For programs of the job that know each other by it; the same for the same submission.
    pub secret: String,
    /// Where launchers are.
    pub launchers: Launchers,
    /// Asked only for launchers, and for what the job file names.
    pub files: &'a dyn Files,
}

/// Reads a job from a document.
///
/// # Errors
/// Every fault of the document, with the line and the path of its key.
pub fn read(document: &Document, submitter: &Submitter<'_>) -> Result<JobSpec, Vec<Fault>> {
    let faults = &mut Vec::new();
    let launcher = read_launcher(&document.value, submitter, faults);
    let value = match &launcher {
        Some(launcher) => Cow::Owned(launcher.beneath(&document.value)),
        None => Cow::Borrowed(&document.value),
    };
    let table = Table::open("", keys::JOB, Some(&value), faults);
    let short = !table.has("groups");
    let mut groups = read_groups(&table, faults);
    if let Some(launcher) = &launcher {
        launcher.complete(&mut groups);
    }
    if short && groups.iter().any(|group| group.command.is_empty()) && !table.has("command") {
        let hint = "give a list such as [\"python3\", \"train.py\"]";
        faults.push(Fault::new("command", "no command and no [[groups]]", hint));
    }
    let defaults = JobSpec::default();
    let directory = &submitter.directory;
    let checkpoint = table.table("checkpoint", faults);
    let watch = Watch::read(&checkpoint, faults);
    let mut spec = JobSpec {
        name: table
            .text("name", faults)
            .unwrap_or_else(|| submitter.job_name.clone()),
        user: table
            .text("user", faults)
            .unwrap_or_else(|| submitter.user.clone()),
        queue: table.text("queue", faults).unwrap_or(defaults.queue),
        priority: table.integer("priority", faults).unwrap_or(0),
        groups,
        env: table.map("env", faults).unwrap_or_default(),
        work_dir: read_path(&table, "work_dir", directory, faults),
        checkpoint: read_checkpoint(&checkpoint, directory, faults),
        restart: read_restart(&table.table("restart", faults), faults),
        time_limit_ms: table.duration_ms("time_limit", faults).unwrap_or(0),
        expected_ms: table.duration_ms("expected", faults).unwrap_or(0),
        grace_ms: table
            .duration_ms("grace", faults)
            .unwrap_or(defaults.grace_ms),
        start_now: table.flag("start_now", faults).unwrap_or(false),
        labels: table.map("labels", faults).unwrap_or_default(),
        speculation: table.flag("speculation", faults),
        array: order::read_array(&table, faults),
        starts: order::read_starts(&table, submitter, faults),
        ends_with: table.text("ends_with", faults),
        tasks: order::read_tasks(&table, faults),
        setup: setup::read(&table, submitter, faults),
    };
    spec.take_settings();
    take_environment(&table, submitter, &mut spec, faults);
    add_spec_faults(&spec, &table, short, faults);
    if let Some(launcher) = launcher.filter(|_| faults.is_empty()) {
        launch(&launcher, &submitter.secret, &mut spec, faults);
    }
    if let Some(watch) = watch.filter(|_| faults.is_empty()) {
        watch.apply(&mut spec, faults);
    }
    if faults.is_empty() {
        Ok(spec)
    } else {
        let faults = faults.drain(..);
        Err(faults.map(|fault| document.located(fault)).collect())
    }
}

fn launch(launcher: &Launcher, secret: &str, spec: &mut JobSpec, faults: &mut Vec<Fault>) {
    faults.extend(launcher.apply(spec, secret).err());
    // What was sound before can only be too long now.
    let too_much = spec.faults().into_iter().map(|fault| Fault {
        field: "launcher".to_owned(),
        ..fault
    });
    faults.extend(too_much);
}

fn read_launcher(
    document: &Value,
    submitter: &Submitter<'_>,
    faults: &mut Vec<Fault>,
) -> Option<Launcher> {
    // What is no text is reported with the other keys.
    let name = document.get("launcher")?.as_str()?;
    let found = submitter
        .launchers
        .find(name, &submitter.directory, submitter.files);
    found.map_err(|fault| faults.push(fault)).ok()
}

/// A job of a file, and the jobs that it names as coming first.
#[derive(Clone, Debug, PartialEq)]
pub struct Planned {
    /// Its key in `jobs`; empty for the only one.
    pub key: String,
    /// What is submitted.
    pub spec: JobSpec,
    /// Jobs that come first and are named otherwise than by their ids.
    pub after: Vec<Named>,
}

/// Reads all jobs of a document, each behind those of them that it names.
///
/// # Errors
/// As [`read`].
pub fn read_all(
    document: &Document,
    submitter: &Submitter<'_>,
) -> Result<Vec<Planned>, Vec<Fault>> {
    let named = |value: &Value| {
        let table = Table::open("", keys::JOB, Some(value), &mut Vec::new());
        order::read_after(&table, &mut Vec::new()).1
    };
    let Some(jobs) = document.value.get("jobs") else {
        let spec = read(document, submitter)?;
        let after = named(&document.value);
        let key = String::new();
        return Ok(vec![Planned { key, spec, after }]);
    };
    let Some(jobs) = jobs.as_object().filter(|jobs| !jobs.is_empty()) else {
        let hint = "a table for each job: [jobs.prepare], [jobs.train]";
        return Err(vec![Fault::new("jobs", "no table of jobs", hint)]);
    };
    let (mut planned, mut faults) = (Vec::new(), Vec::new());
    for (key, job) in jobs {
        // What stands beside `jobs` holds for all of them.
        let mut value = document.value.clone();
        if let (Some(all), Some(own)) = (value.as_object_mut(), job.as_object()) {
            all.remove("jobs");
            all.remove("name");
            let own = own.iter().map(|(key, value)| (key.clone(), value.clone()));
            all.extend(own);
        }
        let submitter = Submitter {
            user: submitter.user.clone(),
            job_name: key.clone(),
            directory: submitter.directory.clone(),
            launchers: submitter.launchers.clone(),
            secret: submitter.secret.clone(),
            ..*submitter
        };
        let after = named(&value);
        match read(&Document::from(value), &submitter) {
            Ok(spec) => planned.push(Planned {
                key: key.clone(),
                spec,
                after,
            }),
            Err(wrong) => faults.extend(wrong.into_iter().map(|mut fault| {
                fault.field = format!("jobs.{key}.{}", fault.field);
                document.located(fault)
            })),
        }
    }
    match faults.is_empty() {
        true => in_order(planned),
        false => Err(faults),
    }
}

fn in_order(mut left: Vec<Planned>) -> Result<Vec<Planned>, Vec<Fault>> {
    let mut ordered: Vec<Planned> = Vec::new();
    while !left.is_empty() {
        let waits = |job: &Planned| {
            let mut names = job.after.iter();
            names.any(|after| left.iter().any(|other| other.key == after.name))
        };
        let Some(next) = left.iter().position(|job| !waits(job)) else {
            let keys: Vec<&str> = left.iter().map(|job| job.key.as_str()).collect();
            let what = format!("{} wait for each other", keys.join(", "));
            let hint = "one of them has to come first";
            return Err(vec![Fault::new("jobs", what, hint)]);
        };
        ordered.push(left.remove(next));
    }
    Ok(ordered)
}

fn read_groups(table: &Table<'_>, faults: &mut Vec<Fault>) -> Vec<GroupSpec> {
    if !table.has("groups") {
        return vec![read_short(table, faults)];
    }
    refuse_short_keys(table, faults);
    let tables = table.tables("groups", faults);
    tables.iter().map(|g| read_group(g, faults)).collect()
}

fn refuse_short_keys(table: &Table<'_>, faults: &mut Vec<Fault>) {
    for key in keys::SHORT.iter().filter(|k| table.has(k.name)) {
        let hint = format!("move `{}` into [[groups]], or drop the groups", key.name);
        faults.push(Fault::new(key.name, "given beside [[groups]]", hint));
    }
}

fn read_short(table: &Table<'_>, faults: &mut Vec<Fault>) -> GroupSpec {
    let (min_workers, max_workers) = read_workers(table, faults);
    GroupSpec {
        name: "worker".into(),
        command: table.command("command", faults).unwrap_or_default(),
        min_workers,
        max_workers,
        gang: table.flag("gang", faults).unwrap_or(true),
        resources: read_resources(table, faults),
        node_labels: table.map("node_labels", faults).unwrap_or_default(),
        nodes: order::read_nodes(table, "nodes", faults),
        exclude_nodes: order::read_nodes(table, "exclude_nodes", faults),
        within: order::read_within(table, faults),
        ..GroupSpec::default()
    }
}

fn read_group(table: &Table<'_>, faults: &mut Vec<Fault>) -> GroupSpec {
    let (min_workers, max_workers) = read_workers(table, faults);
    GroupSpec {
        name: table
            .text("name", faults)
            .unwrap_or_else(|| "worker".into()),
        command: table.command("command", faults).unwrap_or_default(),
        min_workers,
        max_workers,
        gang: table.flag("gang", faults).unwrap_or(true),
        resources: read_resources(&table.table("resources", faults), faults),
        node_labels: table.map("node_labels", faults).unwrap_or_default(),
        nodes: order::read_nodes(table, "nodes", faults),
        exclude_nodes: order::read_nodes(table, "exclude_nodes", faults),
        within: order::read_within(table, faults),
        ..GroupSpec::default()
    }
}

fn read_workers(table: &Table<'_>, faults: &mut Vec<Fault>) -> (u32, u32) {
    let workers = table.integer("workers", faults);
    let min: Option<u32> = table.integer("min_workers", faults);
    let max = table.integer("max_workers", faults);
    if table.has("workers") && (table.has("min_workers") || table.has("max_workers")) {
        faults.push(Fault::new(
            table.path("workers"),
            "given beside min_workers or max_workers",
            "one number, or a range",
        ));
    }
    match workers {
        Some(n) => (n, n),
        // A range whose one end is wrong is reported already; it must not be reported again as empty.
        None => (min.unwrap_or(1), max.unwrap_or(min.unwrap_or(1))),
    }
}

fn read_resources(table: &Table<'_>, faults: &mut Vec<Fault>) -> Resources {
    Resources {
        milligpu: table.thousandths("gpus", faults).unwrap_or(0),
        millicpu: table.thousandths("cpus", faults).unwrap_or(MILLI),
        mem_bytes: table.memory_bytes("memory", faults).unwrap_or(0),
        gpu_types: table.texts("gpu_types", faults).unwrap_or_default(),
        gpu_mem_bytes: table.memory_bytes("gpu_memory", faults).unwrap_or(0),
        ports: table.integer("ports", faults).unwrap_or(0),
    }
}

fn read_checkpoint(table: &Table<'_>, directory: &Path, faults: &mut Vec<Fault>) -> CheckpointSpec {
    CheckpointSpec {
        dir: read_path(table, "dir", directory, faults),
        keep: table
            .integer("keep", faults)
            .unwrap_or(CheckpointSpec::default().keep),
        every_ms: table.duration_ms("every", faults),
        grace_ms: table.duration_ms("grace", faults),
        copies: table.integer("copies", faults),
    }
}

fn read_restart(table: &Table<'_>, faults: &mut Vec<Fault>) -> RestartSpec {
    let defaults = RestartSpec::default();
    RestartSpec {
        max_restarts: table
            .integer("max_restarts", faults)
            .unwrap_or(defaults.max_restarts),
        backoff_ms: table
            .duration_ms("backoff", faults)
            .unwrap_or(defaults.backoff_ms),
        on_lost_node: match table.text("on_lost_node", faults).as_deref() {
            Some("fence") => LostNodeRule::Fence,
            Some("wait") => LostNodeRule::Wait,
            _ => LostNodeRule::Restart,
        },
        hang_timeout_ms: table.duration_ms("hang_timeout", faults),
        cure_slow: table.flag("cure_slow", faults),
        after_time_limit: table.flag("after_time_limit", faults),
    }
}

/// A path of the document, made absolute; empty if there is none.
fn read_path(table: &Table<'_>, key: &str, directory: &Path, faults: &mut Vec<Fault>) -> String {
    let Some(text) = table.text(key, faults) else {
        return String::new();
    };
    if text.is_empty() {
        let hint = "give a directory, or drop the key";
        faults.push(Fault::new(table.path(key), "empty", hint));
        return text;
    }
    let mut path = directory.to_path_buf();
    path.extend(Path::new(&text).components());
    path.to_string_lossy().into_owned()
}

/// Copies the variables that the file names from the submitter's environment. The file's own values win.
fn take_environment(
    table: &Table<'_>,
    submitter: &Submitter<'_>,
    spec: &mut JobSpec,
    faults: &mut Vec<Fault>,
) {
    let names = table.texts("env_from_submitter", faults);
    for name in names.unwrap_or_default() {
        if spec.env.contains_key(&name) {
            continue;
        }
        match (submitter.variable)(&name) {
            Some(value) => {
                spec.env.insert(name, value);
            }
            None => faults.push(Fault::new(
                "env_from_submitter",
                format!("`{name}` is not set, or not UTF-8"),
                "set it before submitting, or drop it from the list",
            )),
        }
    }
}

/// Adds what is wrong with the job as a whole, named as the file names it, and nothing that was reported already.
fn add_spec_faults(spec: &JobSpec, table: &Table<'_>, short: bool, faults: &mut Vec<Fault>) {
    let reported: Vec<String> = faults.iter().map(|f| f.field.clone()).collect();
    for mut fault in spec.faults() {
        if short && let Some(key) = fault.field.strip_prefix("groups[0].") {
            fault.field = key.strip_prefix("resources.").unwrap_or(key).to_owned();
        }
        // Defaults stand in for what could not be read; complaints about them would only confuse.
        let stands_in = reported.iter().any(|field| {
            fault.field.starts_with(field.as_str()) || field.starts_with(&fault.field)
        });
        let no_command = short && fault.field == "command" && !table.has("command");
        if !stands_in && !no_command {
            faults.push(fault);
        }
    }
}
