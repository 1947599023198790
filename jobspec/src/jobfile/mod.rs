//! Job files: TOML or YAML in, a [`JobSpec`] or every fault at once out.
//!
//! [`parse`] makes a generic document, [`set`] changes a key of it (`--set`), [`read`] walks it. The keys are declared
//! once, in [`keys`]; [`schema`] publishes them.

mod begin;
mod counted;
mod document;
mod environment;
mod foreign;
pub mod keys;
mod layout;
#[cfg(test)]
mod leniency_tests;
pub mod missing_env;
mod notify;
mod paths;
#[cfg(test)]
mod paths_tests;
mod reader;
mod role;
mod scheduling;
pub mod schema;
mod service;
mod syntax;
mod syntax_tree;
#[cfg(test)]
#[allow(clippy::disallowed_methods)] // they compare with the published schema and the guide
mod tests;
mod units;
mod workflow;
#[cfg(test)]
mod workflow_tests;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_types::legacy_labels::DASHBOARD_LABEL;
use berth_types::{
    After, CheckpointSpec, Fault, GroupSpec, JobSpec, LostNodeRule, MILLI, Resources, RestartSpec,
    Watch, WorkflowJob,
};

use crate::Files;
use crate::launchers::{self, LauncherFile, Launchers};
pub use document::{Document, Format, MAX_FILE_BYTES, decode, parse, set};
use paths::{Paths, Scope};
use reader::Table;
pub use scheduling::dependency;
use serde_json::Value;
pub use syntax::error::{MAX_ALIASED_BYTES, MAX_ALIASED_VALUES, MAX_NESTING};
pub(crate) use units::memory_bytes;
pub use units::{duration_ms, is_minutes_or_months, thousandths};
pub use workflow::read_all;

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
    /// What the secrets of launchers are made from; the same for the same submission.
    pub secret: String,
    /// Where launchers are.
    pub launchers: Launchers,
    /// Asked only for launchers, and for what the job file names.
    pub files: &'a dyn Files,
    /// True if a shell has read the command already, so that `~` and `$NAME` in its arguments are text.
    pub from_shell: bool,
}

/// Reads a document with a single job. Names in `after` are left out; [`read_all`] has them.
///
/// # Errors
/// Every fault of the document, with the line and the path of its key.
pub fn read(document: &Document, submitter: &Submitter<'_>) -> Result<JobSpec, Vec<Fault>> {
    match read_all(document, submitter)?.jobs.as_slice() {
        [job] => Ok(JobSpec::clone(&job.spec)),
        jobs => {
            let what = format!("{} jobs", jobs.len());
            Err(vec![Fault::new("jobs", what, "give a file with one")])
        }
    }
}

/// Reads and checks the job with this key in its file; the only one has none.
fn read_job(own: &Value, key: &str, submitter: &Submitter<'_>) -> Result<WorkflowJob, Vec<Fault>> {
    let mut faults = Vec::new();
    let launcher = read_launcher(own, submitter, &mut faults);
    let value = match &launcher {
        Some(launcher) => Cow::Owned(launcher.beneath(own)),
        None => Cow::Borrowed(own),
    };
    let (mut spec, after) = read_keys(&value, submitter, &mut faults);
    if own.get("name").is_none() && !key.is_empty() {
        key.clone_into(&mut spec.name);
    }
    let short = own.get("groups").is_none();
    if let Some(launcher) = &launcher {
        launcher.attach(&mut spec, &launchers::secret(&submitter.secret, key));
    }
    let groups = own
        .get("groups")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    for (index, group) in groups.enumerate() {
        let mut found: Vec<Fault> = Vec::new();
        if let Some(file) = read_launcher(group, submitter, &mut found) {
            let secret = launchers::secret(&submitter.secret, key);
            found.extend(
                launchers::adopt_file(&mut spec, Some(index), &file, &secret)
                    .err()
                    .into_iter()
                    .flatten(),
            );
        }
        faults.extend(
            found
                .into_iter()
                .map(|fault| fault.within(&format!("groups[{index}]"))),
        );
    }
    spec.arrange_roles();
    if short && own.get("command").is_none() && !spec.has_head() {
        let hint = "give a list such as [\"python3\", \"train.py\"]";
        faults.push(Fault::new("command", "no command and no [[groups]]", hint));
    }
    spec.arrange_head();
    add_spec_faults(&spec, short, &mut faults);
    let (key, spec) = (key.to_owned(), Arc::new(spec));
    match faults.is_empty() {
        true => Ok(WorkflowJob { key, spec, after }),
        false => Err(faults),
    }
}

/// What the keys of a job say, sound or not, and the jobs that come first.
pub(crate) fn read_keys(
    value: &Value,
    submitter: &Submitter<'_>,
    faults: &mut Vec<Fault>,
) -> (JobSpec, Vec<After>) {
    let table = Table::open("", keys::JOB, Some(value), faults);
    let defaults = JobSpec::default();
    let mut groups = read_groups(&table, faults);
    let written = table.map("env", faults).unwrap_or_default();
    let mut env = written.clone();
    take_environment(&table, submitter, &mut env, faults);
    let array = scheduling::read_array(&table, faults);
    let paths = Paths::new(submitter, &env, array.as_ref());
    for group in &mut groups {
        let mut env = Cow::Borrowed(&env);
        if let Some(role) = group.role.as_mut().map(Arc::make_mut) {
            role.env = paths.role_env(&role.env);
            env.to_mut().extend(role.env.clone());
        }
        if !submitter.from_shell {
            paths.with_env(&env, |paths| paths.arguments(group));
        }
    }
    let mut spec = JobSpec {
        name: (table.text("name", faults)).unwrap_or_else(|| submitter.job_name.clone()),
        user: (table.text("user", faults)).unwrap_or_else(|| submitter.user.clone()),
        queue: table.text("queue", faults).unwrap_or(defaults.queue),
        priority: table.integer("priority", faults).unwrap_or(0),
        groups,
        env: env.clone().into_iter().chain(paths.env(&written)).collect(),
        work_dir: read_path(&table, "work_dir", &paths, faults),
        checkpoint: read_checkpoint(&table.table("checkpoint", faults), &paths, faults),
        restart: read_restart(&table.table("restart", faults), faults),
        time_limit_ms: table.duration_ms("time_limit", faults).unwrap_or(0),
        expected_ms: table.duration_ms("expected", faults).unwrap_or(0),
        grace_ms: (table.duration_ms("grace", faults)).unwrap_or(defaults.grace_ms),
        start_now: table.flag("start_now", faults).unwrap_or(false),
        labels: table.map("labels", faults).unwrap_or_default().into(),
        speculation: table.flag("speculation", faults),
        borrow: table.flag("borrow", faults),
        preemptible: table.flag("preemptible", faults),
        gradient_compression: (table.text("gradient_compression", faults))
            .and_then(|name| berth_types::Compression::named(&name)),
        share_gpus: table.flag("share_gpus", faults),
        starts: scheduling::read_starts(&table, submitter, faults),
        ends_with: table.text("ends_with", faults),
        tasks: scheduling::read_tasks(&table, faults),
        setup: environment::read(&table, (submitter, &paths), faults),
        dashboard: table.integer("dashboard", faults),
        array: array.map(Box::new),
        service: service::read(&table, faults).map(Arc::new),
        notify: notify::read(&table, faults).map(Arc::new),
        booking: layout::read_booking(&table, faults),
        pods: None,
        requested: None,
        clearance: None,
        batch: None,
        launcher: None,
        origin: None,
    };
    // Files of earlier releases say it with a label, which then comes before what a launcher says.
    let label = spec.labels.get(DASHBOARD_LABEL);
    let label = label.and_then(|label| label.parse().ok());
    spec.dashboard = label.filter(|port| *port > 0).or(spec.dashboard);
    spec.take_settings();
    (spec, scheduling::read_after(&table, faults))
}

fn read_launcher(
    document: &Value,
    submitter: &Submitter<'_>,
    faults: &mut Vec<Fault>,
) -> Option<LauncherFile> {
    // What is no text is reported with the other keys.
    let name = document.get("launcher")?.as_str()?;
    let key = ("launcher", Scope::Submission);
    let name = Paths::new(submitter, &BTreeMap::new(), None).expand(key, name, faults);
    let found = (submitter.launchers).find(&name, &submitter.directory, submitter.files);
    found.map_err(|fault| faults.push(fault)).ok()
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
    let sizes = read_sizes(table, faults);
    let (min_workers, max_workers) = read_workers(table, &sizes, faults);
    GroupSpec {
        name: "worker".into(),
        command: table.command("command", faults).unwrap_or_default(),
        min_workers,
        max_workers,
        sizes,
        gang: table.flag("gang", faults).unwrap_or(true),
        resources: Resources {
            per_node: table.integer("workers_per_node", faults).unwrap_or(0),
            ..read_resources(table, faults)
        },
        node_labels: table.map("node_labels", faults).unwrap_or_default(),
        nodes: scheduling::read_nodes(table, "nodes", faults),
        exclude_nodes: scheduling::read_nodes(table, "exclude_nodes", faults),
        within: scheduling::read_within(table, faults),
        layout: layout::read(table, faults),
        ..GroupSpec::default()
    }
}

fn read_group(table: &Table<'_>, faults: &mut Vec<Fault>) -> GroupSpec {
    let sizes = read_sizes(table, faults);
    let (min_workers, max_workers) = read_workers(table, &sizes, faults);
    GroupSpec {
        role: role::read(table, faults),
        name: table
            .text("name", faults)
            .unwrap_or_else(|| "worker".into()),
        command: table.command("command", faults).unwrap_or_default(),
        min_workers,
        max_workers,
        sizes,
        gang: table.flag("gang", faults).unwrap_or(true),
        resources: Resources {
            per_node: table.integer("workers_per_node", faults).unwrap_or(0),
            ..read_resources(&table.table("resources", faults), faults)
        },
        node_labels: table.map("node_labels", faults).unwrap_or_default(),
        nodes: scheduling::read_nodes(table, "nodes", faults),
        exclude_nodes: scheduling::read_nodes(table, "exclude_nodes", faults),
        within: scheduling::read_within(table, faults),
        layout: layout::read(table, faults),
        ..GroupSpec::default()
    }
}

fn read_sizes(table: &Table<'_>, faults: &mut Vec<Fault>) -> Vec<u32> {
    let text = |item: &Value| {
        item.as_str()
            .map_or_else(|| item.to_string(), str::to_owned)
    };
    let texts: Vec<String> = match table.get("sizes") {
        Some(Value::Array(items)) => items.iter().map(text).collect(),
        one => Vec::from_iter(one.map(text)),
    };
    if table.has("sizes") && texts.is_empty() {
        let hint = "list worker counts such as [1, 2, 4], or drop the key to allow any";
        faults.push(Fault::new(table.path("sizes"), "the list is empty", hint));
    }
    let mut sizes = std::collections::BTreeSet::new();
    for text in texts.iter().flat_map(|text| text.split(',')) {
        match text.trim().parse() {
            Ok(size @ 1..) => _ = sizes.insert(size),
            _ => {
                let what = format!("`{}` is no number of workers", text.escape_debug());
                faults.push(Fault::new(table.path("sizes"), what, "such as [1, 2, 4]"));
            }
        }
    }
    sizes.into_iter().collect()
}

fn read_workers(table: &Table<'_>, sizes: &[u32], faults: &mut Vec<Fault>) -> (u32, u32) {
    let workers = table.integer("workers", faults);
    let min = table
        .integer("min_workers", faults)
        .or(sizes.first().copied());
    let max = table
        .integer("max_workers", faults)
        .or(sizes.last().copied());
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
    let milligpu = table.thousandths("gpus", faults).unwrap_or(0);
    Resources {
        milligpu,
        cpus_by_gpus: milligpu > 0 && !table.has("cpus"),
        slice_milligpu: 0,
        per_node: 0,
        millicpu: table.thousandths("cpus", faults).unwrap_or(MILLI),
        mem_bytes: table.memory_bytes("memory", faults).unwrap_or(0),
        gpu_types: table.texts("gpu_types", faults).unwrap_or_default(),
        gpu_mem_bytes: table.memory_bytes("gpu_memory", faults).unwrap_or(0),
        ports: table.integer("ports", faults).unwrap_or(0),
        counted: counted::read(table, faults),
    }
}

fn read_checkpoint(
    table: &Table<'_>,
    paths: &Paths<'_>,
    faults: &mut Vec<Fault>,
) -> CheckpointSpec {
    CheckpointSpec {
        dir: read_path(table, "dir", paths, faults),
        keep: table
            .integer("keep", faults)
            .unwrap_or(CheckpointSpec::default().keep),
        every_ms: table.duration_ms("every", faults),
        grace_ms: table.duration_ms("grace", faults),
        copies: table.integer("copies", faults),
        watch: read_watch(table, faults).map(Arc::new),
        resume: read_resume(table, faults),
        inherits: None,
    }
}

/// A text is split into arguments as a shell would.
fn read_resume(table: &Table<'_>, faults: &mut Vec<Fault>) -> Vec<String> {
    let command = table.command("resume", faults).unwrap_or_default();
    let Some(text) = berth_template::shell_text(&command) else {
        return command;
    };
    shlex::split(text).unwrap_or_else(|| {
        let hint = "close it, or give a list";
        faults.push(Fault::new(table.path("resume"), "has an open quote", hint));
        Vec::new()
    })
}

/// Its `~` and variables are read on the node.
fn read_watch(table: &Table<'_>, faults: &mut Vec<Fault>) -> Option<Watch> {
    let complete = table.text("complete", faults);
    let field = table.path("complete");
    if table.has("complete") && !table.has("watch") {
        let hint = "add `watch`, such as \"output/checkpoint-*\", or drop this key";
        faults.push(Fault::new(field, "given without `watch`", hint));
    } else if complete.as_deref() == Some("") {
        faults.push(Fault::new(field, "empty", "name a file, or drop the key"));
    }
    Some(Watch {
        pattern: table.text("watch", faults)?,
        complete: complete.unwrap_or_default(),
    })
}

fn read_restart(table: &Table<'_>, faults: &mut Vec<Fault>) -> RestartSpec {
    let defaults = RestartSpec::default();
    let mitigate = table.spelling("mitigate_stragglers", "cure_slow", faults);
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
        standby: table.flag("standby", faults),
        cure_slow: table.flag(mitigate, faults),
        after_time_limit: table.flag("after_time_limit", faults),
        requeue: table.flag("requeue", faults),
        change_gpu_type: table.flag("change_gpu_type", faults).unwrap_or(false),
    }
}

/// A path of the document, made absolute; empty if there is none.
fn read_path(table: &Table<'_>, key: &str, paths: &Paths<'_>, faults: &mut Vec<Fault>) -> String {
    let Some(text) = table.text(key, faults) else {
        return String::new();
    };
    if text.is_empty() {
        let hint = "give a directory, or drop the key";
        faults.push(Fault::new(table.path(key), "empty", hint));
        return text;
    }
    paths.absolute((&table.path(key), Scope::Job), &text, faults)
}

/// Copies the variables that the file names from the submitter's environment. The file's own values win.
fn take_environment(
    table: &Table<'_>,
    submitter: &Submitter<'_>,
    env: &mut BTreeMap<String, String>,
    faults: &mut Vec<Fault>,
) {
    let names = table.texts("env_from_submitter", faults);
    for name in names.unwrap_or_default() {
        if env.contains_key(&name) {
            continue;
        }
        match (submitter.variable)(&name) {
            Some(value) => {
                env.insert(name, value);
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
fn add_spec_faults(spec: &JobSpec, short: bool, faults: &mut Vec<Fault>) {
    let reported: Vec<String> = faults.iter().map(|f| f.field.clone()).collect();
    for mut fault in berth_template::faults(spec) {
        if short && fault.field.starts_with("groups[1].") {
            // A launcher has made that group of the first one, whose faults it has.
            continue;
        }
        if short && let Some(key) = fault.field.strip_prefix("groups[0].") {
            fault.field = key.strip_prefix("resources.").unwrap_or(key).to_owned();
        }
        // Defaults stand in for what could not be read; complaints about them would only confuse.
        let stands_in = reported.iter().any(|field| {
            fault.field.starts_with(field.as_str()) || field.starts_with(&fault.field)
        });
        if !stands_in {
            faults.push(fault);
        }
    }
}
