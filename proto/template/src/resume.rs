//! `{resume}` in a command: arguments that it has only if there is a checkpoint.
//!
//! Which checkpoint is whole, and where it lies, is known only on the node. So the placeholder becomes a reference to the variable
//! that says so.

use berth_types::job::{RESUME, RESUME_PATH, RESUME_STEP};
use berth_types::{Fault, JobSpec};

use crate::shell::{self, shell_text};
use crate::values::Values;

/// An agent of an older release does not set the variable.
const STEP: &str = "\"${BERTH_RESUME_STEP:?needs a newer agent}\"";

/// What is wrong with `checkpoint.resume`, or with the lack of it.
pub(crate) fn fault(spec: &JobSpec) -> Option<Fault> {
    let resume = &spec.checkpoint.resume;
    let commands = || spec.groups.iter().map(|group| group.command.as_slice());
    let is_used = |command: &[String]| match shell_text(command) {
        Some(text) => places(text).next().is_some(),
        None => command.iter().any(|word| word == RESUME),
    };
    let is_parameter = || has_parameter(spec, "resume");
    if let Some(written) = resume
        .iter()
        .find_map(|word| unknown_placeholder(spec, word))
    {
        let what = format!("`{written}` stands for nothing");
        return Some(Fault::new(
            "checkpoint.resume",
            what,
            "write {path}, {step} or a parameter",
        ));
    }
    let (what, hint) = match (resume.is_empty(), commands().any(is_used)) {
        (true, true) if !is_parameter() => (
            "missing, and the command has {resume}",
            "say what that stands for, such as \"--resume {path}\"",
        ),
        (false, false) => (
            "no command has {resume}",
            "write it where these arguments belong, as a word of its own and without quotes",
        ),
        (false, true) if is_parameter() => (
            "a parameter is called `resume`, too",
            "rename the parameter",
        ),
        _ if resume.iter().any(|word| word.contains('\0')) => ("contains a NUL byte", "remove it"),
        _ => return None,
    };
    Some(Fault::new("checkpoint.resume", what, hint))
}

fn has_parameter(spec: &JobSpec, name: &str) -> bool {
    let mut axes = spec.array.iter().flat_map(|array| &array.axes);
    axes.any(|axis| axis.names.iter().any(|own| own == name))
}

/// A value that is nothing but an unknown name in braces. Within a longer text, braces may be the program's own.
fn unknown_placeholder<'w>(spec: &JobSpec, word: &'w str) -> Option<&'w str> {
    let value = word.rsplit('=').next()?;
    let name = value.strip_prefix('{')?.strip_suffix('}')?;
    let is_known = [RESUME_PATH, RESUME_STEP].contains(&value) || has_parameter(spec, name);
    let is_formatted = name.starts_with("step:");
    ((crate::placeholder::is_identifier(name) || is_formatted) && !is_known).then_some(value)
}

/// Where the placeholder is a word of a text for a shell.
fn places(text: &str) -> impl Iterator<Item = usize> {
    let is_end = |c: Option<char>| c.is_none_or(|c| c.is_whitespace() || ";&|()<>".contains(c));
    let all = text.match_indices(RESUME).map(|(at, _)| at);
    all.filter(move |at| {
        is_end(text[..*at].chars().next_back()) && is_end(text[at + RESUME.len()..].chars().next())
    })
}

fn quoted(word: &str) -> String {
    // A NUL is a fault of the job, which is found before.
    shlex::try_quote(word).unwrap_or_default().into_owned()
}

/// The arguments for a shell, which drops them if there is no checkpoint.
fn optional(values: &Values<'_>) -> String {
    let checkpoint = &values.spec.checkpoint;
    let variable = match checkpoint.watch {
        Some(_) => "BERTH_RESUME_PATH",
        None => "BERTH_RESUME_FROM",
    };
    let literal = |part: &str| quoted(&values.text(part, str::to_owned));
    let with_step = |part: &str| match has_parameter(values.spec, "step") {
        true => literal(part),
        false => Vec::from_iter(part.split(RESUME_STEP).map(literal)).join(STEP),
    };
    let words = checkpoint.resume.iter().map(|word| {
        let parts = word.split(RESUME_PATH).map(with_step);
        let word = Vec::from_iter(parts).join(&format!("\"${variable}\""));
        format!("${{{variable}:+{word}}}")
    });
    Vec::from_iter(words).join(" ")
}

/// A text for a shell, with the placeholder replaced.
pub(crate) fn in_text(text: &str, values: &Values<'_>) -> String {
    if values.spec.checkpoint.resume.is_empty() {
        return text.to_owned();
    }
    let (mut filled, mut start, optional) = (String::new(), 0, optional(values));
    for at in places(text) {
        filled += &text[start..at];
        filled += values.counted(&optional);
        start = at + RESUME.len();
    }
    filled + &text[start..]
}

/// Program and arguments, filled, as a text for a shell.
pub(crate) fn joined(command: &[String], values: &Values<'_>) -> String {
    let has_some = !values.spec.checkpoint.resume.is_empty();
    let words = shell::arguments(command, values);
    let words =
        words
            .iter()
            .zip(command)
            .map(|(word, written)| match has_some && written == RESUME {
                true => optional(values),
                false => quoted(word),
            });
    Vec::from_iter(words).join(" ")
}

/// Program and arguments, filled.
pub(crate) fn arguments(command: &[String], values: &Values<'_>) -> Vec<String> {
    let by_shell = |text| vec!["/bin/sh".to_owned(), "-c".to_owned(), text];
    match shell_text(command) {
        _ if values.spec.checkpoint.resume.is_empty() => shell::arguments(command, values),
        Some(text) => shell::arguments(&by_shell(in_text(text, values)), values),
        None if command.iter().any(|word| word == RESUME) => {
            by_shell(format!("exec {}", joined(command, values)))
        }
        None => shell::arguments(command, values),
    }
}
