//! Placeholders that nearly are a parameter's name. Any other braces and variables belong to awk, JSON or the shell.

use crate::placeholder::{Placeholder, is_of_name};

/// Names of at least this length may have a wrong letter; shorter ones differ by design, as `wd` and `ws` do.
const LONG: usize = 5;
/// Variables that tasks have anyway, and that differ from everyday names of parameters only in case.
const OF_TASKS: [&str; 18] = [
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "NODE_RANK",
    "MASTER_ADDR",
    "MASTER_PORT",
    "HOSTNAME",
    "PWD",
    "TMPDIR",
    "UID",
    "HOME",
    "PATH",
    "USER",
    "LANG",
    "SHELL",
    "TERM",
    "RANDOM",
    "SECONDS",
];

/// Without what people vary: case, `-`, `_` and spaces.
pub(crate) fn folded(name: &str) -> String {
    let letters = name.chars().filter(|c| !matches!(c, '-' | '_' | ' '));
    letters.flat_map(char::to_lowercase).collect()
}

/// True if somebody who wrote this probably meant the parameter. Both names are [`folded`].
pub(crate) fn is_near(found: Placeholder<'_>, written: &str, parameter: &str) -> bool {
    if written == parameter {
        return !(found.has_dollar() && OF_TASKS.contains(&found.name));
    }
    let shortest = written.len().min(parameter.len());
    if shortest < 2 || written.len().abs_diff(parameter.len()) > 1 {
        return false;
    }
    let sorted = |name: &str| {
        let mut letters: Vec<char> = name.chars().collect();
        letters.sort_unstable();
        letters
    };
    let digits = |name: &str| name.replace(|c: char| !c.is_ascii_digit(), "");
    let is_slip = || match written.len() == parameter.len() {
        true if sorted(written) == sorted(parameter) => true,
        // Nodes and sourced scripts set variables that nobody here knows of.
        _ if found.has_dollar() => false,
        true => shortest >= LONG,
        false => true,
    };
    strsim::damerau_levenshtein(written, parameter) == 1
        && digits(written) == digits(parameter)
        && is_slip()
}

/// True for a parameter with something behind it that makes it another name: `$LR_run`, or a format as in `{LR:.2f}`.
pub(crate) fn begins_with(found: Placeholder<'_>, parameter: &str, text: &str) -> bool {
    let Some(rest) = found.name.strip_prefix(parameter) else {
        return false;
    };
    if let Some(format) = rest.strip_prefix(':').filter(|_| !found.has_dollar()) {
        let kind = format.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        return kind.len() < format.len() && ["d", "e", "f", "g"].contains(&kind);
    }
    // `$MODEL_DIR` may well be a variable of the node, and so may any that a script reads from a file.
    let reads_some = || text.split_whitespace().any(|w| w == "source" || w == ".");
    found.written.strip_prefix('$') == Some(found.name)
        && rest.starts_with('_')
        && rest.contains(char::is_lowercase)
        && !reads_some()
}

/// True if a script gives this name a value of its own: `lr=0.1`, `for lr in`, `read lr`. `lr={lr}` is an argument, as for Hydra.
pub(crate) fn is_assigned(text: &str, name: &str) -> bool {
    text.match_indices(name).any(|(at, _)| {
        let (before, behind) = (&text[..at], &text[at + name.len()..]);
        let is_word = !behind.starts_with(is_of_name)
            && (before.chars().next_back())
                .is_none_or(|c| c.is_whitespace() || ";(,'\"".contains(c));
        if !is_word {
            return false;
        }
        if let Some(value) = behind.trim_start_matches(' ').strip_prefix('=') {
            let own = Placeholder::leading(value.trim_start_matches(['"', '\'', ' ']));
            return own.is_none_or(|own| own.name != name);
        }
        let mut words = before.rsplit(' ').take(8);
        words.any(|word| matches!(word.rsplit(['\n', ';']).next(), Some("for" | "read")))
    })
}
