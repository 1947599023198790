//! Heuristics that detect misspelt parameter names. All other braces and variables are assumed to belong to awk, JSON
//! or the shell.

use crate::placeholder::{Placeholder, is_name_char};

/// Shortest name in which one substituted letter counts as a typo. Shorter names, such as `wd` and `ws`, differ on
/// purpose.
const MIN_SUBSTITUTION_LEN: usize = 5;
/// Standard environment variables that differ from common parameter names only in case.
const TASK_VARIABLES: [&str; 18] = [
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

/// Lowercases a name and removes `-`, `_` and spaces.
pub(crate) fn normalise_name(name: &str) -> String {
    let letters = name.chars().filter(|c| !matches!(c, '-' | '_' | ' '));
    letters.flat_map(char::to_lowercase).collect()
}

/// True if `written` was probably meant to be `parameter`. Both names must come from [`normalise_name`].
pub(crate) fn is_likely_typo(found: Placeholder<'_>, written: &str, parameter: &str) -> bool {
    if written == parameter {
        return !(found.has_dollar() && TASK_VARIABLES.contains(&found.name));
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
    let is_plausible_edit = || match written.len() == parameter.len() {
        true if sorted(written) == sorted(parameter) => true,
        // A `$NAME` may be set by the node or a sourced script, so only swapped letters count.
        _ if found.has_dollar() => false,
        true => shortest >= MIN_SUBSTITUTION_LEN,
        false => true,
    };
    strsim::damerau_levenshtein(written, parameter) == 1
        && digits(written) == digits(parameter)
        && is_plausible_edit()
}

/// True if a suffix turns the parameter into another name, as in `$LR_run` or the format `{LR:.2f}`.
pub(crate) fn is_suffixed_parameter(found: Placeholder<'_>, parameter: &str, text: &str) -> bool {
    let Some(rest) = found.name.strip_prefix(parameter) else {
        return false;
    };
    if let Some(format) = rest.strip_prefix(':')
        && !found.has_dollar()
    {
        let kind = format.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        return kind.len() < format.len() && ["d", "e", "f", "g"].contains(&kind);
    }
    // `$MODEL_DIR` may well be a variable of the node, and so may any that a script reads from a file.
    let sources_file = || text.split_whitespace().any(|w| w == "source" || w == ".");
    found.raw.strip_prefix('$') == Some(found.name)
        && rest.starts_with('_')
        && rest.contains(char::is_lowercase)
        && !sources_file()
}

/// True if the script itself assigns the variable: `lr=0.1`, `for lr in`, `read lr`. A Hydra-style argument, `lr={lr}`,
/// does not count.
pub(crate) fn is_assigned(text: &str, name: &str) -> bool {
    text.match_indices(name).any(|(offset, _)| {
        let before = &text[..offset];
        let after = &text[offset + name.len()..];
        let is_word = !after.starts_with(is_name_char)
            && before
                .chars()
                .next_back()
                .is_none_or(|c| c.is_whitespace() || ";(,'\"".contains(c));
        if !is_word {
            return false;
        }
        if let Some(value) = after.trim_start_matches(' ').strip_prefix('=') {
            let leading = Placeholder::parse_prefix(value.trim_start_matches(['"', '\'', ' ']));
            return leading.is_none_or(|leading| leading.name != name);
        }
        let mut words = before.rsplit(' ').take(8);
        words.any(|word| matches!(word.rsplit(['\n', ';']).next(), Some("for" | "read")))
    })
}
