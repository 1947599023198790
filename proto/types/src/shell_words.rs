//! Where the words of a shell's text begin and end. Nothing is expanded or unquoted.

const OPERATORS: &str = ";&|()\n";

/// The words as written, each with its offset; a character that ends a command is a word too. Comments are left out. It stops at a
/// here-document, whose lines are no commands.
pub fn split(text: &str) -> Vec<(usize, &str)> {
    let (mut words, mut at) = (Vec::new(), 0);
    while let Some(first) = text[at..].chars().next() {
        let rest = &text[at..];
        at += match first {
            ' ' | '\t' => 1,
            '\\' if rest.starts_with("\\\n") => 2,
            '#' => rest.find('\n').unwrap_or(rest.len()),
            _ => {
                let word = &rest[..word_bytes(rest).max(1)];
                if word.contains("<<") {
                    break;
                }
                words.push((at, word));
                word.len()
            }
        };
    }
    words
}

fn word_bytes(text: &str) -> usize {
    let (mut closers, mut chars) = (Vec::new(), text.char_indices());
    while let Some((at, c)) = chars.next() {
        match (closers.last().copied(), c) {
            (Some(closer), _) if c == closer => _ = closers.pop(),
            (Some('\''), _) => {}
            (_, '\\') => _ = chars.next(),
            (_, '(') if text[..at].ends_with(['$', '(']) => closers.push(')'),
            (_, '{') if text[..at].ends_with('$') => closers.push('}'),
            (Some('"'), '\'') => {}
            (_, '\'' | '"' | '`') => closers.push(c),
            (None, _) if c == ' ' || c == '\t' || OPERATORS.contains(c) => return at,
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
