//! The three ways to name a value in a text: `{NAME}`, `$NAME` and `${NAME}`.

/// No name is longer, so that a text full of braces is still read in linear time.
const MAX_NAME_BYTES: usize = 256;

/// A name in a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placeholder<'a> {
    /// Without braces and dollar sign.
    pub name: &'a str,
    /// All of it, as it was written.
    pub written: &'a str,
}

impl<'a> Placeholder<'a> {
    /// The one with which a text begins.
    pub fn leading(text: &'a str) -> Option<Self> {
        let rest = text.strip_prefix('$');
        let (name, behind) = match rest.unwrap_or(text).strip_prefix('{') {
            Some(inside) => {
                let mut bytes = inside.bytes().take(MAX_NAME_BYTES + 1);
                let end = bytes.position(|byte| matches!(byte, b'{' | b'}'))?;
                (&inside[..end], inside[end..].strip_prefix('}')?)
            }
            None => {
                let rest = rest.filter(|rest| !rest.starts_with(|c: char| c.is_ascii_digit()))?;
                rest.split_at(rest.find(|c| !is_of_name(c)).unwrap_or(rest.len()))
            }
        };
        let written = &text[..text.len() - behind.len()];
        (!name.is_empty()).then_some(Self { name, written })
    }

    /// True for `$NAME` and `${NAME}`.
    pub fn has_dollar(&self) -> bool {
        self.written.starts_with('$')
    }
}

/// True for the characters of a variable's name.
pub fn is_of_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// True for what a shell takes as the name of a variable.
pub fn is_identifier(name: &str) -> bool {
    name.chars().all(is_of_name) && name.starts_with(|c: char| !c.is_ascii_digit())
}

/// A text that is no script, with a value for each placeholder that has one. Values are not looked at again, and `$$` stays.
pub fn replace<'a>(
    text: &'a str,
    mut value: impl FnMut(Placeholder<'a>) -> Option<String>,
) -> String {
    let (mut filled, mut rest) = (String::with_capacity(text.len()), text);
    while let Some(at) = rest.find(['{', '$']) {
        filled.push_str(&rest[..at]);
        rest = &rest[at..];
        let found = Placeholder::leading(rest);
        let length = match found.and_then(|found| Some((found, value(found)?))) {
            Some((found, value)) => {
                filled.push_str(&value);
                found.written.len()
            }
            None => {
                let is_pair = rest.starts_with("$$") || rest.starts_with("${");
                let length = 1 + usize::from(is_pair);
                filled.push_str(&rest[..length]);
                length
            }
        };
        rest = &rest[length..];
    }
    filled + rest
}

/// Every placeholder of a text, whether it names something or not.
pub fn all(text: &str) -> Vec<Placeholder<'_>> {
    let mut all = Vec::new();
    if text.contains(['{', '$']) {
        replace(text, |found| {
            all.push(found);
            None
        });
    }
    all
}

/// True for an argument or a value of `env` that is a path, or a list of paths: only there `~` and variables are expanded, since
/// any other text may be a password, a pattern or a script.
pub fn is_path(text: &str) -> bool {
    let begins_so = match Placeholder::leading(text) {
        Some(found) => text[found.written.len()..].starts_with(['/', ':']),
        None => {
            let first = text.split('/').next().unwrap_or_default();
            let is_plain = |c: char| is_of_name(c) || matches!(c, '.' | '-');
            // One letter before a slash is a command of sed.
            let is_sed = first.len() == 1 && first != ".";
            text.contains('/') && (first == "~" || (first.chars().all(is_plain) && !is_sed))
        }
    };
    begins_so && is_word(text)
}

/// True for a text that can be no sentence and no script.
pub fn is_word(text: &str) -> bool {
    !text.contains(|c: char| c.is_whitespace() || "'\"`;|&<>()\\".contains(c))
}
