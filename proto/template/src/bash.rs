//! Texts that were written for bash. `/bin/sh` is dash on Debian and Ubuntu, which passes over much of them and goes on.

use crate::shell::shell_text;

/// Commands that dash lacks.
const COMMANDS: [&str; 13] = [
    "source",
    "[[",
    "function",
    "declare",
    "typeset",
    "pushd",
    "popd",
    "shopt",
    "mapfile",
    "readarray",
    "let",
    "disown",
    "time",
];
/// What dash refuses, or reads as something else.
const SYNTAX: [&str; 16] = [
    "pipefail",
    "<(",
    ">(",
    "<<<",
    "&>",
    "|&",
    "$'",
    "=(",
    "+=",
    " == ",
    "for ((",
    "echo -e",
    "RANDOM",
    "BASH_",
    "PIPESTATUS",
    "SECONDS",
];
/// Runs its argument by bash where there is one. Its `echo` reads backslashes as that of dash does.
const BY_BASH: &str =
    r#"command -v bash > /dev/null && exec bash -O xpg_echo -c "$1"; exec /bin/sh -c "$1""#;

/// The command, by bash if it is a text that needs it.
pub(crate) fn where_needed(mut command: Vec<String>) -> Vec<String> {
    if shell_text(&command).is_some_and(needs_bash) {
        command.splice(2..2, [BY_BASH, "sh"].map(String::from));
    }
    command
}

/// Bash runs whatever dash does, so it does no harm if this is true too often.
fn needs_bash(text: &str) -> bool {
    let mut words = text.split(|c: char| c.is_whitespace() || ";&|(`".contains(c));
    words.any(|word| COMMANDS.contains(&word))
        || SYNTAX.iter().any(|sign| text.contains(sign))
        || text
            .match_indices('{')
            .any(|(at, _)| has_bash_braces(&text[..at], &text[at + 1..]))
}

/// `{1..4}` and `{a,b}`; `${NAME/a/b}`, `${NAME:0:3}` and their like.
fn has_bash_braces(before: &str, after: &str) -> bool {
    let end = after.find(|c: char| matches!(c, '{' | '}') || c.is_whitespace());
    let Some(inner) = end
        .filter(|end| after[*end..].starts_with('}'))
        .map(|end| &after[..end])
    else {
        return false;
    };
    if !before.ends_with('$') {
        return inner.contains("..") || inner.contains(',');
    }
    let rest = inner.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
    let is_part = |rest: &str| !rest.starts_with(['-', '=', '+', '?']);
    rest.starts_with(['/', '^', ',', '[', '!']) || rest.strip_prefix(':').is_some_and(is_part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_dash_would_get_wrong_is_found() {
        for text in [
            "cd x && source venv/bin/activate",
            "set -euo pipefail",
            "if [[ -f a ]]; then b; fi",
            "train &> log",
            "for i in {1..3}; do a; done",
            "mkdir -p out/{a,b}",
            "echo ${NAME//a/b}",
            "echo ${NAME:0:3}",
            "a=(1 2); echo ${a[1]}",
        ] {
            assert!(needs_bash(text), "{text}");
        }
        for text in [
            "python train.py --source=a > log 2>&1",
            ". ./env.sh; echo ${A:-b} ${A%.*} ${#A} $((1 + 2))",
            "awk '{ print $1, $2 }'",
        ] {
            assert!(!needs_bash(text), "{text}");
        }
    }
}
