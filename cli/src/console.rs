//! Standard error and the person at the terminal: remarks, questions, and text that is safe to show.

use std::io::{IsTerminal, Write};

/// A remark on standard error, so that the answer itself stays clean.
pub(crate) fn note(text: &str) {
    // Nothing is left to do if standard error is closed.
    let _ = writeln!(std::io::stderr().lock(), "{}", printable_lines(text));
}

/// Asks at the terminal. False if there is none.
pub(crate) fn agrees(question: &str) -> std::io::Result<bool> {
    let (stdin, mut answer) = (std::io::stdin(), String::new());
    if stdin.is_terminal() {
        write!(std::io::stderr(), "{question} [y/N] ")?;
        stdin.read_line(&mut answer)?;
    }
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Text from others must not move the cursor or change colours.
pub(crate) fn printable(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { '\u{fffd}' } else { c })
        .collect()
}

/// The same for text of several lines.
pub(crate) fn printable_lines(text: &str) -> String {
    let parts = text.split('\n').map(printable);
    parts.collect::<Vec<_>>().join("\n")
}

/// True if escape sequences for colours are welcome.
pub(crate) fn may_colour(terminal: bool) -> bool {
    terminal && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty())
}

/// Writes output of one program as it is.
pub(crate) fn write_output(data: &[u8], error: bool) {
    // Nobody is told if nobody reads.
    let _ = match error {
        true => std::io::stderr().write_all(data),
        false => {
            let mut out = std::io::stdout().lock();
            out.write_all(data).and_then(|()| out.flush())
        }
    };
}
