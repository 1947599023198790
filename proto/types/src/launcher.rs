//! Launchers, which start a framework on a job's workers. The job stores the template, and the leader fills it in for
//! each attempt.

use serde::{Deserialize, Serialize};

use crate::job::validate_name;
use crate::validation::ErrorList;
use crate::{GroupSpec, JobSpec, ValidationError};

/// Maximum total size of a launcher's scripts.
pub const MAX_TEMPLATE_BYTES: usize = 24 * 1024;
const HEAD_GROUP: &str = "head";

/// A launcher's template at the time of submission. Its scripts are for bash; an empty script is skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LauncherSpec {
    /// Display name; has no effect on behaviour.
    pub name: String,
    /// Leading words to strip from the command, such as `python` before a script.
    #[serde(rename = "drops")]
    pub stripped_words: Vec<String>,
    /// Runs at the start of each worker's script, to set up variables and files.
    pub prepare: String,
    /// Starts a head service on the first worker. If set, the command runs only on that worker.
    #[serde(rename = "first")]
    pub head_script: String,
    /// Runs on every worker once `ready` succeeds.
    #[serde(rename = "each")]
    pub worker_script: String,
    /// Succeeds once the head service is usable. If empty, readiness means that something listens on `MASTER_PORT`.
    pub ready: String,
    /// Wraps the job's command, which replaces `{command}`.
    pub command: String,
    /// Lets programs reach the other workers by calling `ssh`.
    pub ssh: bool,
}

impl LauncherSpec {
    /// True if the first worker runs the command, and the others serve it.
    pub fn has_head(&self) -> bool {
        !self.head_script.is_empty()
    }

    fn scripts(&self) -> [&String; 5] {
        [
            &self.prepare,
            &self.head_script,
            &self.worker_script,
            &self.ready,
            &self.command,
        ]
    }

    pub fn text_bytes(&self) -> usize {
        let texts = self.scripts().into_iter().chain(&self.stripped_words);
        texts.map(|text| text.len() + 1).sum()
    }

    /// True if any script contains the variable's name.
    pub fn mentions(&self, variable: &str) -> bool {
        self.scripts()
            .iter()
            .any(|script| script.contains(variable))
    }

    /// Validates the launcher's name and scripts, independently of any job.
    pub(crate) fn validate_text(&self, errors: &mut Vec<ValidationError>) {
        validate_name("launcher.name", &self.name, errors);
        let texts = || self.scripts().into_iter().chain(&self.stripped_words);
        // One extra byte per text, so that empty ones count too.
        let bytes: usize = texts().map(|text| text.len() + 1).sum();
        if bytes > MAX_TEMPLATE_BYTES {
            let problem = format!("its texts take {bytes} bytes");
            let hint = format!("at most {MAX_TEMPLATE_BYTES}; put long scripts into files");
            errors.reject("launcher", problem, hint);
        }
        if texts().any(|text| text.contains('\0')) {
            errors.reject("launcher", "contains a NUL byte", "remove it");
        }
        if !self.has_head() && (!self.worker_script.is_empty() || !self.ready.is_empty()) {
            let problem = "`each` and `ready` belong to `first`, which is not there";
            errors.reject("launcher", problem, "add `first`, or drop them");
        }
    }

    /// Validates a job-level launcher against the job's groups.
    pub(crate) fn collect_errors(&self, spec: &JobSpec, errors: &mut Vec<ValidationError>) {
        self.validate_text(errors);
        if !self.has_head() {
            return;
        }
        if let Some(head) = spec.groups.first()
            && head.max_workers > 1
        {
            let problem = format!("{} to {} workers", head.min_workers, head.max_workers);
            let hint = "the first group has one worker, on which the command runs";
            errors.reject("groups[0].workers", problem, hint);
        }
        for (index, group) in spec.groups.iter().enumerate().skip(1) {
            if !group.command.is_empty() && !group.has_own_world() {
                let field = format!("groups[{index}].command");
                let hint = "drop it: the launcher says what the other groups run";
                errors.reject(field, "given beside `launcher`", hint);
            }
        }
    }
}

impl JobSpec {
    /// True if the job's launcher starts a head service on the first worker.
    pub fn has_head(&self) -> bool {
        self.launcher.as_deref().is_some_and(LauncherSpec::has_head)
    }

    /// Moves the launcher's head into its own group, whose end also ends the job. Idempotent.
    pub fn split_off_head(&mut self) {
        if !self.has_head() {
            return;
        }
        // With several groups, the first is already the head. Invalid sizes are left for validation to report.
        if let [head] = self.groups.as_mut_slice()
            && (1..=head.max_workers).contains(&head.min_workers)
        {
            let whole = head.clone();
            head.name = HEAD_GROUP.to_owned();
            head.min_workers = 1;
            head.max_workers = 1;
            head.sizes.clear();
            if whole.max_workers > 1 {
                self.groups.push(without_head(whole));
            }
        }
        if let Some(head) = self.groups.first_mut() {
            // The job cannot run without its head, even if the other workers are independent.
            head.gang = true;
            self.ends_with.get_or_insert_with(|| head.name.clone());
        }
    }
}

/// The workers that remain of a group once its first has become the head.
fn without_head(mut group: GroupSpec) -> GroupSpec {
    if group.name == HEAD_GROUP {
        group.name = "worker".to_owned();
    }
    group.sizes.retain(|size| *size > 1);
    for size in &mut group.sizes {
        *size -= 1;
    }
    let smallest = group.sizes.first().copied().unwrap_or(1);
    group.min_workers = (group.min_workers - 1).max(smallest);
    group.max_workers -= 1;
    group.command.clear();
    group
}
