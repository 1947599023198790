//! Splits shell text into words, without expanding or unquoting anything.

const OPERATORS: &str = ";&|()\n";

/// Returns each word verbatim with its byte offset. Operators count as words, and comments are skipped. Splitting stops
/// at a here-document, whose lines are not commands.
pub fn split(text: &str) -> Vec<(usize, &str)> {
    let mut words = Vec::new();
    let mut offset = 0;
    while let Some(first) = text[offset..].chars().next() {
        let rest = &text[offset..];
        offset += match first {
            ' ' | '\t' => 1,
            // A line continuation.
            '\\' if rest.starts_with("\\\n") => 2,
            '#' => rest.find('\n').unwrap_or(rest.len()),
            _ => {
                // An operator is a word of one byte.
                let word = &rest[..word_len(rest).max(1)];
                if word.contains("<<") {
                    break;
                }
                words.push((offset, word));
                word.len()
            }
        };
    }
    words
}

/// The length of the word at the start of `text`; 0 if an operator comes first.
fn word_len(text: &str) -> usize {
    // The characters that close the open quotes and substitutions, innermost last.
    let mut closers = Vec::new();
    let mut chars = text.char_indices();
    while let Some((offset, c)) = chars.next() {
        match (closers.last().copied(), c) {
            (Some(closer), _) if c == closer => _ = closers.pop(),
            // Nothing is special within single quotes.
            (Some('\''), _) => {}
            (_, '\\') => _ = chars.next(),
            // `$(…)`, `$((…))` and `${…}`.
            (_, '(') if text[..offset].ends_with(['$', '(']) => closers.push(')'),
            (_, '{') if text[..offset].ends_with('$') => closers.push('}'),
            // A single quote is literal within double quotes.
            (Some('"'), '\'') => {}
            (_, '\'' | '"' | '`') => closers.push(c),
            (None, _) if c == ' ' || c == '\t' || OPERATORS.contains(c) => return offset,
            _ => {}
        }
    }
    text.len()
}

/// True for a word of [`split`] that ends a command.
pub fn is_operator(word: &str) -> bool {
    word.len() == 1 && OPERATORS.contains(word)
}

/// True for `NAME=VALUE`.
pub fn is_assignment(word: &str) -> bool {
    word.split_once('=').is_some_and(|(name, _)| {
        name.starts_with(|c: char| !c.is_ascii_digit())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    })
}
