//! Words before a script that choose its environment: `NAME=VALUE` and `uv run`. They belong before the launcher's own program.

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
    let (prefix, rest) = text.split_at(offsets[length(&words)?]);
    let mut script = Script::new(values);
    let filled = script.fill(prefix);
    Some((
        script.finish(&filled),
        [&command[..2], &[rest.to_owned()]].concat(),
    ))
}

/// In words. At least one follows.
fn length(words: &[&str]) -> Option<usize> {
    let words = words.split(|word| shell_words::is_operator(word)).next()?;
    let mut at = words
        .iter()
        .position(|word| *word != "env" && !shell_words::is_assignment(word))?;
    if words[at].rsplit('/').next() == Some("uv") && words.get(at + 1) == Some(&"run") {
        at += 2;
        while let Some(option) = words
            .get(at)
            .filter(|word| word.starts_with('-') && !matches!(**word, "-m" | "--module"))
        {
            at += 1 + usize::from(UV_VALUES.split(' ').any(|known| known == *option));
            if *option == "--" {
                break;
            }
        }
    }
    (1..words.len()).contains(&at).then_some(at)
}
