//! `checkpoint.watch`: checkpoints that a program writes where it likes.
//!
//! No daemon knows the key. It becomes variables of the job, and each command starts through a program of the Python package
//! that agents bring along (`sdk/python/berth/supervisor.py`).

use berth_types::{Fault, JobSpec};

use super::reader::Table;
use super::units::Wrong;

const PATTERN: &str = "BERTH_CHECKPOINT_WATCH";
const COMPLETE: &str = "BERTH_CHECKPOINT_COMPLETE";
/// With the value `auto`, the agent puts the directory of that program first on `PYTHONPATH`.
const PROGRESS: &str = "BERTH_PROGRESS";
/// The command follows. With `-I -S`, no module of the job takes the place of one of Python's own.
const START: &str = r#"watch=${PYTHONPATH%%:*}/berth_supervisor.py
[ -f "$watch" ] || { echo "berth: checkpoint.watch needs a newer agent on $BERTH_NODE_NAME" >&2; exit 127; }
command -v python3 > /dev/null || { echo "berth: checkpoint.watch needs python3 on $BERTH_NODE_NAME, or in the image if there is one" >&2; exit 127; }
exec python3 -I -S "$watch""#;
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

/// Which files are checkpoints, and when they are complete.
pub(super) struct Watch {
    pattern: String,
    complete: Option<String>,
}

impl Watch {
    /// Reads its keys of `[checkpoint]`.
    pub(super) fn read(table: &Table<'_>, faults: &mut Vec<Fault>) -> Option<Self> {
        let mut read = |key: &str, check: fn(&str) -> Result<(), Wrong>| {
            let text = table.text(key, faults)?;
            let wrong = check(&text).err();
            faults.extend(wrong.map(|(what, hint)| Fault::new(table.path(key), what, hint)));
            Some(text)
        };
        let pattern = read("watch", check_pattern);
        let complete = read("complete", check_marker);
        if table.has("complete") && !table.has("watch") {
            let hint = "add `watch`, such as \"output/checkpoint-*\", or drop this key";
            let field = table.path("complete");
            faults.push(Fault::new(field, "given without `watch`", hint));
        }
        pattern.map(|pattern| Self { pattern, complete })
    }

    /// Makes the tasks of a sound job watch.
    pub(super) fn apply(self, spec: &mut JobSpec, faults: &mut Vec<Fault>) {
        let progress = spec.env.insert(PROGRESS.into(), "auto".into());
        if let Some(other) = progress.filter(|value| value != "auto") {
            let what = format!("given beside env.{PROGRESS} = {other:?}");
            let hint = "drop that variable, or set it to \"auto\"";
            faults.push(Fault::new("checkpoint.watch", what, hint));
        }
        let has_upload = spec
            .setup
            .as_ref()
            .is_some_and(|setup| setup.upload.is_some());
        let is_own =
            self.pattern.contains('$') || has_upload && !self.pattern.starts_with(['/', '~']);
        if spec.array.is_some() && !is_own {
            let what = "the elements of the array would take each other's checkpoints";
            let hint = "give each its own place, such as \"out/$BERTH_ARRAY_INDEX/checkpoint-*\"";
            faults.push(Fault::new("checkpoint.watch", what, hint));
        }
        spec.env.insert(PATTERN.into(), self.pattern);
        let complete = self.complete.map(|marker| (COMPLETE.into(), marker));
        spec.env.extend(complete);
        for group in &mut spec.groups {
            group.command = supervised(&group.command);
        }
        // What was sound before can only be too long now.
        faults.extend(spec.faults().into_iter().map(|fault| Fault {
            field: "checkpoint.watch".to_owned(),
            ..fault
        }));
    }
}

/// The first line is what people are shown of it, as with launchers.
fn supervised(command: &[String]) -> Vec<String> {
    let told = match command {
        [_, _, script] if script.starts_with("# ") => script[2..].to_owned(),
        words => words.join(" "),
    };
    let told = told.lines().next().unwrap_or_default();
    // A NUL is a fault of the job, which is found before.
    let words = shlex::try_join(command.iter().map(String::as_str)).unwrap_or_default();
    let script = format!("# {told}\n{START} {words}");
    vec!["/bin/sh".to_owned(), "-c".to_owned(), script]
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
