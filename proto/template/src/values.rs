//! What the placeholders of one job stand for, and how much of it has been used.

use std::cell::Cell;
use std::collections::BTreeMap;

use berth_types::JobSpec;
use berth_types::job::MAX_NAME_LEN;

use crate::Instance;
use crate::placeholder::{self, Placeholder, is_path, is_word};

/// Most bytes of a job's commands, `env` and paths once they are filled in. Linux takes no argument above 128 KiB.
pub const MAX_FILLED_BYTES: usize = 120 * 1024;

/// Variables of tasks that are the same for a whole job, so that its paths may have them.
pub const JOB_VARIABLES: [&str; 11] = [
    "BERTH_JOB_ID",
    "BERTH_JOB_NAME",
    "BERTH_USER",
    "BERTH_ARRAY_ID",
    "BERTH_ARRAY_INDEX",
    "SLURM_JOB_ID",
    "SLURM_JOBID",
    "SLURM_JOB_NAME",
    "SLURM_JOB_USER",
    "SLURM_ARRAY_JOB_ID",
    "SLURM_ARRAY_TASK_ID",
];

/// The values of one job.
pub(crate) struct Values<'a> {
    pub(crate) spec: &'a JobSpec,
    instance: Instance<'a>,
    /// The job's, with its parameters.
    pub(crate) name: String,
    /// Bytes that were put in. Once they are past the limit no more are, so that a job costs little before it is refused.
    used: Cell<usize>,
}

impl<'a> Values<'a> {
    pub(crate) fn new(spec: &'a JobSpec, instance: Instance<'a>) -> Self {
        let mut values = Self {
            spec,
            instance,
            name: String::new(),
            used: Cell::new(0),
        };
        values.name = values.job_name();
        values
    }

    /// Names become parts of paths, so a value such as `org/model` loses its slash here.
    fn job_name(&self) -> String {
        let plain = |value: &str| value.replace(|c: char| c == '/' || c.is_control(), "_");
        let mut name = self.text(&self.spec.name, plain);
        name.truncate(name.floor_char_boundary(MAX_NAME_LEN));
        match name.as_str() {
            "" | "." | ".." => self.spec.name.clone(),
            _ => name,
        }
    }

    pub(crate) fn used(&self) -> usize {
        self.used.get()
    }

    /// The value, while there is room for it.
    pub(crate) fn counted<'v>(&self, value: &'v str) -> &'v str {
        self.used.set(self.used().saturating_add(value.len()));
        match self.used() <= MAX_FILLED_BYTES {
            true => value,
            false => "",
        }
    }

    pub(crate) fn parameter(&self, name: &str) -> Option<&'a str> {
        let value = self.instance.parameters.get(name)?;
        Some(self.counted(value))
    }

    pub(crate) fn has_parameters(&self) -> bool {
        !self.instance.parameters.is_empty()
    }

    fn job_variable(&self, name: &str) -> Option<String> {
        let element = self.instance.element;
        Some(match name {
            "BERTH_JOB_ID" | "SLURM_JOB_ID" | "SLURM_JOBID" => self.instance.id.to_string(),
            "BERTH_JOB_NAME" | "SLURM_JOB_NAME" => self.name.clone(),
            "BERTH_USER" | "SLURM_JOB_USER" => self.spec.user.clone(),
            "BERTH_ARRAY_ID" | "SLURM_ARRAY_JOB_ID" => element?.array.to_string(),
            "BERTH_ARRAY_INDEX" | "SLURM_ARRAY_TASK_ID" => element?.index.to_string(),
            _ => return None,
        })
    }

    /// A text with the parameters, each as `escape` writes it.
    pub(crate) fn text(&self, text: &str, escape: fn(&str) -> String) -> String {
        placeholder::replace(text, |found| self.parameter(found.name).map(escape))
    }

    /// The same for a value of `env`, with the job's variables if it is one word.
    pub(crate) fn variable(&self, text: &str) -> String {
        match is_word(text) {
            true => self.path(text, &BTreeMap::new(), str::to_owned),
            false => self.text(text, str::to_owned),
        }
    }

    /// The same for an argument. Outside arrays only paths count: `grep '$SLURM_JOB_ID'` looks for that text.
    pub(crate) fn argument(&self, text: &str) -> String {
        let value = text.split_once('=').map_or(text, |(_, value)| value);
        match self.instance.element.is_some() || is_path(text) || is_path(value) {
            true => self.variable(text),
            false => self.text(text, str::to_owned),
        }
    }

    pub(crate) fn all_are(&self, test: impl Fn(&str) -> bool) -> bool {
        self.instance.parameters.values().all(|value| test(value))
    }

    /// A path with the parameters, the job's variables and those of `env`.
    pub(crate) fn path(
        &self,
        text: &str,
        env: &BTreeMap<String, String>,
        escape: fn(&str) -> String,
    ) -> String {
        let variable = |found: Placeholder<'_>| {
            let own = self.job_variable(found.name);
            let value = own.as_deref().or(env.get(found.name).map(String::as_str))?;
            Some(escape(self.counted(value)))
        };
        placeholder::replace(text, |found| match self.parameter(found.name) {
            Some(value) => Some(escape(value)),
            None if found.has_dollar() => variable(found),
            None => None,
        })
    }
}
