//! Standard error and the person at the terminal: remarks, questions, and text that is safe to show.

use std::io::{IsTerminal, Write};

/// A remark on standard error, so that the answer itself stays clean.
pub fn note(text: &str) {
    // Nothing is left to do if standard error is closed.
    let _ = writeln!(std::io::stderr().lock(), "{}", printable_lines(text));
}

/// The same on a line of its own, while a program has the terminal.
pub fn note_in_raw_mode(text: &str) {
    let _ = write!(
        std::io::stderr().lock(),
        "\r\n{}\r\n",
        printable_lines(text)
    );
}

/// Asks at the terminal. False if there is none.
pub fn agrees(question: &str) -> std::io::Result<bool> {
    let (stdin, mut answer) = (std::io::stdin(), String::new());
    if stdin.is_terminal() {
        write!(std::io::stderr(), "{question} [y/N] ")?;
        stdin.read_line(&mut answer)?;
    }
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Text from others must not move the cursor, change colours, break a line, or turn its direction.
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\u{61c}'
            | '\u{200b}'
            | '\u{200e}'
            | '\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}' => {
                shown.extend(c.escape_unicode());
            }
            c if c.is_control() => shown.push('\u{fffd}'),
            c => shown.push(c),
        }
    }
    shown
}

/// The same for text of several lines.
pub fn printable_lines(text: &str) -> String {
    let parts = text.split('\n').map(printable);
    parts.collect::<Vec<_>>().join("\n")
}

/// True if escape sequences for colours are welcome.
pub fn may_colour(terminal: bool) -> bool {
    terminal && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty())
}

/// Writes output of one program as it is.
pub fn write_output(data: &[u8], error: bool) {
    // Nobody is told if nobody reads.
    let _ = match error {
        true => std::io::stderr().write_all(data),
        false => {
            let mut out = std::io::stdout().lock();
            out.write_all(data).and_then(|()| out.flush())
        }
    };
}

#[cfg(test)]
mod tests {
    #[test]
    fn what_reorders_or_breaks_a_line_is_written_out() {
        let shown = super::printable("a\u{202e}b\u{2028}c\x1b[2J שלום");
        assert_eq!(shown, "a\\u{202e}b\\u{2028}c\u{fffd}[2J שלום");
    }
}
