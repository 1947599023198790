//! The first line of a script, which the kernel reads to find its interpreter.

use std::io::Read;
use std::path::Path;

/// Bytes of the first line that the kernel looks at.
const LOOKED_AT: u64 = 256;

/// Why the kernel would not find the interpreter of a script, if it has one and the editor is to blame.
pub(crate) fn fault(file: &Path) -> Option<&'static str> {
    let line = first_line(file)?;
    if line.starts_with(b"\xef\xbb\xbf#!") {
        return Some("a byte order mark hides its `#!` line; save it as UTF-8 without BOM");
    }
    let interpreter = line.strip_prefix(b"#!")?.trim_ascii_start();
    let bare = interpreter.strip_suffix(b"\r")?;
    // With other arguments the carriage return is in one of them, and some programs do not mind.
    let is_env = bare.starts_with(b"/usr/bin/env ") || bare.starts_with(b"/bin/env ");
    let fails = is_env || (!bare.contains(&b' ') && !exists(interpreter));
    fails.then_some("it has Windows line ends (CRLF); `dos2unix` fixes them")
}

/// The interpreter that a script names, if it is not there.
pub(crate) fn missing_interpreter(file: &Path) -> Option<String> {
    let line = first_line(file)?;
    let words = line.strip_prefix(b"#!")?.trim_ascii();
    let interpreter = words.split(u8::is_ascii_whitespace).next()?;
    let is_missing = !interpreter.is_empty() && !exists(interpreter);
    is_missing.then(|| String::from_utf8_lossy(interpreter).into_owned())
}

fn exists(path: &[u8]) -> bool {
    std::str::from_utf8(path).is_ok_and(|path| Path::new(path).exists())
}

/// Without its `\n`.
fn first_line(file: &Path) -> Option<Vec<u8>> {
    // Opening a pipe would wait for its other end.
    if !file.metadata().ok()?.is_file() {
        return None;
    }
    let mut start = Vec::new();
    let file = crate::impersonate::open_plain(file).ok()?;
    file.take(LOOKED_AT).read_to_end(&mut start).ok()?;
    let end = start.iter().position(|byte| *byte == b'\n');
    start.truncate(end.unwrap_or(start.len()));
    Some(start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_editors_do_to_scripts_is_told() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("train");
        let told = |text: &[u8]| {
            std::fs::write(&file, text).unwrap();
            fault(&file).unwrap_or_default()
        };
        for text in [
            "#!/bin/sh\r\necho\r\n",
            "#! /bin/sh\r\n",
            "#!/usr/bin/env python3\r\n",
        ] {
            assert!(
                told(text.as_bytes()).contains("Windows line ends"),
                "{text}"
            );
        }
        assert!(told(b"\xef\xbb\xbf#!/bin/sh\n").contains("byte order mark"));
        for text in [
            "#!/bin/sh\necho\r\n",
            "#!/usr/bin/perl -w\r\n",
            "\x7fELF\r\n",
            "",
        ] {
            assert_eq!(told(text.as_bytes()), "", "{text}");
        }
        assert_eq!(fault(&dir.path().join("absent")), None);
    }

    #[test]
    fn a_missing_interpreter_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("train");
        std::fs::write(&file, "#!/no/such/python -u\n").unwrap();
        assert_eq!(missing_interpreter(&file).unwrap(), "/no/such/python");
        std::fs::write(&file, "#!/bin/sh\n").unwrap();
        assert_eq!(missing_interpreter(&file), None);
    }
}
