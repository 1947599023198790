//! Texts for a shell are written for bash. `/bin/sh` is dash on Debian and Ubuntu, which passes over much of them and goes on.

use crate::shell::shell_text;

/// First words that bash has alone or takes differently.
const OF_THE_SHELL: [&str; 14] = [
    ".", "source", "time", "ulimit", "printf", "test", "read", "let", "declare", "shopt", "pushd",
    "exec", "command", "eval",
];

/// The command, by bash if it is a text for a shell and the node or image has bash.
pub(crate) fn where_needed(mut command: Vec<String>) -> Vec<String> {
    if let Some(text) = shell_text(&command).filter(|text| !is_plain(text)) {
        // Its `echo` reads backslashes as that of dash does. Without `--norc` it takes a socket at its input for a login.
        let bash = format!("bash --norc -O xpg_echo{} -c \"$1\" /bin/sh", flags(text));
        let either = format!("command -v bash > /dev/null && exec {bash}; exec /bin/sh -c \"$1\"");
        command.splice(2..2, [either, "sh".to_owned()]);
    }
    command
}

/// A program and its arguments, which every shell starts alike, and dash sooner.
fn is_plain(text: &str) -> bool {
    let is_letter = |c: char| c.is_alphanumeric() || " -_=./:,@%".contains(c);
    let program = text
        .split(' ')
        .find(|word| !word.is_empty() && !word.contains('='));
    // A script without `#!` is read by the shell that starts it.
    let is_shells = |program: &str| OF_THE_SHELL.contains(&program) || program.contains('/');
    text.trim_end().chars().all(is_letter)
        && !program.is_some_and(is_shells)
        && !text.starts_with("echo -")
}

/// Those of a first line such as `#!/bin/bash -eu`, with a space in front.
fn flags(text: &str) -> String {
    let first = text.strip_prefix("#!").and_then(|rest| rest.lines().next());
    let letters = first.and_then(|line| line.split_whitespace().last()?.strip_prefix('-'));
    let letters = letters
        .filter(|letters| !letters.is_empty() && letters.chars().all(|c| "euxlE".contains(c)));
    letters.map_or(String::new(), |letters| format!(" -{letters}"))
}
