//! Words before a script that choose its environment: `cd`, `source`, `NAME=VALUE`, `uv run` and the like. They belong before the launcher's own program.

use berth_types::shell_words;

use crate::resume;
use crate::shell::{Script, shell_text};
use crate::values::Values;

/// Options of `uv run` whose value is the next word.
const UV_VALUES: &str = "--allow-insecure-host --cache-dir --color --config-file --config-setting --config-settings-package \
    --default-index --directory --env-file --exclude-newer --exclude-newer-package --extra --extra-index-url --find-links \
    --fork-strategy --group --index --index-strategy --index-url --keyring-provider --link-mode --no-binary-package \
    --no-build-isolation-package --no-build-package --no-extra --no-group --no-sources-package --only-group --package --prerelease \
    --project --python --python-platform --refresh-package --reinstall-package --resolution --upgrade-group --upgrade-package \
    --with --with-editable --with-requirements --no-editable-package --prerelease-package -C -P -f -i -p -w";

/// Commands that prepare for the next one.
const PREPARATIONS: [&str; 8] = [
    "cd", "export", "unset", "source", ".", "module", "ulimit", "set",
];

/// The prefix as a text for a shell that runs whatever is appended, and the command without it. `None` if there is no prefix.
pub(crate) fn split(command: &[String], values: &Values<'_>) -> Option<(String, Vec<String>)> {
    let Some(text) = shell_text(command) else {
        let (prefix, rest) =
            command.split_at(length(&Vec::from_iter(command.iter().map(String::as_str)))?);
        return Some((
            format!("exec env {}", resume::joined(prefix, values)),
            rest.to_vec(),
        ));
    };
    let text = text.trim();
    let (offsets, words): (Vec<usize>, Vec<&str>) = shell_words::split(text).into_iter().unzip();
    let prepared = preparations(&words);
    let count = prepared + length(&words[prepared..]).unwrap_or(0);
    let (prefix, rest) = text.split_at(*offsets.get(count).filter(|_| count > 0)?);
    let mut script = Script::new(values);
    let filled = script.fill(prefix);
    Some((
        script.finish(&filled),
        [&command[..2], &[rest.to_owned()]].concat(),
    ))
}

/// How many words the leading commands have that only prepare, with their operators.
fn preparations(words: &[&str]) -> usize {
    let prepares = |command: &&[&str]| match command {
        ["&" | "\n"] | ["uv", "sync", ..] | ["conda", "activate", ..] => true,
        [first, .., "&" | ";" | "\n"] => PREPARATIONS.contains(first),
        _ => false,
    };
    let commands = words.split_inclusive(|word| shell_words::is_operator(word));
    commands.take_while(prepares).map(<[_]>::len).sum()
}

/// The place after uv's options, which begin at `at`.
fn after_options(words: &[&str], mut at: usize) -> usize {
    while let Some(option) = words
        .get(at)
        .filter(|word| word.starts_with('-') && !matches!(**word, "-m" | "--module"))
    {
        at += 1 + usize::from(UV_VALUES.split(' ').any(|known| known == *option));
        if *option == "--" {
            break;
        }
    }
    at
}

/// In words. At least one follows.
fn length(words: &[&str]) -> Option<usize> {
    let words = words.split(|word| shell_words::is_operator(word)).next()?;
    let mut at = words
        .iter()
        .position(|word| !matches!(*word, "env" | "exec") && !shell_words::is_assignment(word))?;
    let verb = after_options(words, at + 1);
    if words[at].rsplit('/').next() == Some("uv") && words.get(verb) == Some(&"run") {
        at = after_options(words, verb + 1);
    }
    (1..words.len()).contains(&at).then_some(at)
}
