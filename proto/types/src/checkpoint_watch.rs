//! Patterns by which a node detects the checkpoints that a program writes on its own.

use serde::{Deserialize, Serialize};

use crate::ValidationError;
use crate::validation::ErrorList;

/// Variables that patterns may not use, since every task would get rank 0's files instead of its own.
const PER_TASK_VARIABLES: [&str; 7] = [
    "RANK",
    "LOCAL_RANK",
    "NODE_RANK",
    "GROUP_RANK",
    "BERTH_GROUP_RANK",
    "SLURM_PROCID",
    "SLURM_NODEID",
];
const PATTERN_HINT: &str =
    "name the checkpoints themselves, such as \"output/checkpoint-*\" or \"last.ckpt\"";
const MARKER_HINT: &str = "name the file that is written last, such as \"done\" in the checkpoint's directory or \"{name}.done\" beside it";

struct PatternError {
    problem: String,
    hint: &'static str,
}

/// Describes which files are checkpoints, and when they are complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointWatch {
    /// Each match is one checkpoint. A relative pattern starts at the task's working directory.
    pub pattern: String,
    /// The file that is written last; if empty, the checkpoint's format tells when it is complete.
    pub complete: String,
}

impl CheckpointWatch {
    pub(crate) fn collect_errors(&self, errors: &mut Vec<ValidationError>) {
        if let Err(PatternError { problem, hint }) = check_pattern(&self.pattern) {
            errors.reject("checkpoint.watch", problem, hint);
        }
        if !self.complete.is_empty()
            && let Err(PatternError { problem, hint }) = check_marker(&self.complete)
        {
            errors.reject("checkpoint.complete", problem, hint);
        }
    }
}

fn reject(problem: &str, hint: &'static str) -> Result<(), PatternError> {
    Err(PatternError {
        problem: problem.to_owned(),
        hint,
    })
}

fn check_pattern(text: &str) -> Result<(), PatternError> {
    check_wildcards(text, PATTERN_HINT)?;
    if text.contains("://") {
        return reject("is a URL", "give a path on the nodes");
    }
    check_variables(text)?;

    let last = text.trim_end_matches('/').rsplit('/').next();
    if matches!(last, Some("" | "." | ".." | "~")) {
        return reject(&format!("`{text}` names no checkpoint"), PATTERN_HINT);
    }
    let is_fixed = |part: &&str| !part.contains(['*', '?', '[']);
    let mut from_first_wildcard = text.split('/').skip_while(is_fixed);
    if from_first_wildcard.any(|part| part == "..") {
        return reject("has `..` behind a wildcard", PATTERN_HINT);
    }
    Ok(())
}

/// Checks each `$NAME` and `${NAME}` in a pattern.
fn check_variables(text: &str) -> Result<(), PatternError> {
    for reference in text.split('$').skip(1) {
        let body = reference.strip_prefix('{').unwrap_or(reference);
        let name_end = body.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let (name, rest) = body.split_at(name_end.unwrap_or(body.len()));
        if reference.starts_with('{') && !rest.starts_with('}') {
            return reject("has more than a name in `${…}`", "write $NAME or ${NAME}");
        }
        if PER_TASK_VARIABLES.contains(&name) {
            let hint = "only rank 0 registers checkpoints: match a directory that holds the files of all ranks";
            return reject(&format!("has ${name}, which differs between tasks"), hint);
        }
    }
    Ok(())
}

/// Checks [`CheckpointWatch::complete`].
fn check_marker(text: &str) -> Result<(), PatternError> {
    check_wildcards(text, MARKER_HINT)?;
    if text.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return reject(&format!("`{text}` is no plain relative path"), MARKER_HINT);
    }
    Ok(())
}

/// The checks that patterns and markers share. `hint` is used for problems that have no specific one.
fn check_wildcards(text: &str, hint: &'static str) -> Result<(), PatternError> {
    if text.trim().is_empty() {
        return reject("empty", hint);
    }
    if text.contains(char::is_control) {
        return reject("has a control character", hint);
    }
    if text.contains("**") {
        let hint = "write one `*` for each level, such as \"logs/*/checkpoints/*.ckpt\"";
        return reject("has `**`", hint);
    }
    if let Some((_, class)) = text.rsplit_once('[')
        && !class.contains(']')
    {
        return reject("has `[` without `]`", "close it, as in \"step-[0-9]*\"");
    }
    Ok(())
}
