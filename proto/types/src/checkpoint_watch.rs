//! Checkpoints that a program writes where it likes, and that its node watches for.

use serde::{Deserialize, Serialize};

use crate::Fault;

/// Each task would get the files of rank 0 in the place of its own.
const OF_A_TASK: [&str; 7] = [
    "RANK",
    "LOCAL_RANK",
    "NODE_RANK",
    "GROUP_RANK",
    "BERTH_GROUP_RANK",
    "SLURM_PROCID",
    "SLURM_NODEID",
];
const A_PATTERN: &str =
    "name the checkpoints themselves, such as \"output/checkpoint-*\" or \"last.ckpt\"";
const A_MARKER: &str = "name the file that is written last, such as \"done\" in the checkpoint's directory or \"{name}.done\" beside it";

/// What is wrong, and what would be right.
type Wrong = (String, String);

/// Which files are checkpoints, and when they are complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// Each match is one checkpoint. A relative pattern starts at the task's working directory.
    pub pattern: String,
    /// The file that is written last; if empty, the checkpoint's format tells when it is complete.
    pub complete: String,
}

impl Watch {
    pub(crate) fn faults(&self, faults: &mut Vec<Fault>) {
        if let Err((what, hint)) = check_pattern(&self.pattern) {
            faults.push(Fault::new("checkpoint.watch", what, hint));
        }
        if !self.complete.is_empty()
            && let Err((what, hint)) = check_marker(&self.complete)
        {
            faults.push(Fault::new("checkpoint.complete", what, hint));
        }
    }
}

fn wrong(what: &str, hint: &str) -> Result<(), Wrong> {
    Err((what.to_owned(), hint.to_owned()))
}

fn check_pattern(text: &str) -> Result<(), Wrong> {
    check_wildcards(text, A_PATTERN)?;
    if text.contains("://") {
        return wrong("is a URL", "give a path on the nodes");
    }
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    for rest in text.split('$').skip(1) {
        let braced = rest.strip_prefix('{');
        let name = braced
            .unwrap_or(rest)
            .split(|c| !is_name(c))
            .next()
            .unwrap_or_default();
        if braced.is_some_and(|rest| !rest[name.len()..].starts_with('}')) {
            return wrong("has more than a name in `${…}`", "write $NAME or ${NAME}");
        } else if OF_A_TASK.contains(&name) {
            let hint = "only rank 0 registers checkpoints: match a directory that holds the files of all ranks";
            return wrong(&format!("has ${name}, which differs between tasks"), hint);
        }
    }
    let last = text.trim_end_matches('/').rsplit('/').next();
    if matches!(last, Some("" | "." | ".." | "~")) {
        return wrong(&format!("`{text}` names no checkpoint"), A_PATTERN);
    }
    let is_fixed = |part: &&str| !part.contains(['*', '?', '[']);
    let mut varying = text.split('/').skip_while(is_fixed);
    if varying.any(|part| part == "..") {
        return wrong("has `..` behind a wildcard", A_PATTERN);
    }
    Ok(())
}

fn check_marker(text: &str) -> Result<(), Wrong> {
    check_wildcards(text, A_MARKER)?;
    if text.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return wrong(&format!("`{text}` is no plain relative path"), A_MARKER);
    }
    Ok(())
}

fn check_wildcards(text: &str, hint: &str) -> Result<(), Wrong> {
    if text.trim().is_empty() {
        return wrong("empty", hint);
    }
    if text.contains(char::is_control) {
        return wrong("has a control character", hint);
    }
    if text.contains("**") {
        let hint = "write one `*` for each level, such as \"logs/*/checkpoints/*.ckpt\"";
        return wrong("has `**`", hint);
    }
    if text.rfind('[') > text.rfind(']') {
        return wrong("has `[` without `]`", "close it, as in \"step-[0-9]*\"");
    }
    Ok(())
}
