//! Diagnoses problems with a script's shebang (`#!`) line.

use std::io::Read;
use std::path::Path;

/// The kernel reads no more than this.
const MAX_SHEBANG_BYTES: u64 = 256;

/// Detects a byte order mark or CRLF line end that would keep the kernel from finding the interpreter.
pub(crate) fn encoding_problem(file: &Path) -> Option<&'static str> {
    let line = first_line(file)?;
    if line.starts_with(b"\xef\xbb\xbf#!") {
        return Some("a byte order mark hides its `#!` line; save it as UTF-8 without BOM");
    }
    let interpreter = line.strip_prefix(b"#!")?.trim_ascii_start();
    let without_cr = interpreter.strip_suffix(b"\r")?;
    let is_env = without_cr.starts_with(b"/usr/bin/env ") || without_cr.starts_with(b"/bin/env ");
    // With arguments, the carriage return ends up in the last one, and some interpreters do not mind. For `env`, that
    // argument is the program's name.
    let has_arguments = without_cr.contains(&b' ');
    let fails = is_env || (!has_arguments && !exists(interpreter));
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

/// The file's first line, without the newline.
fn first_line(file: &Path) -> Option<Vec<u8>> {
    // Opening a pipe would wait for its other end.
    if !file.metadata().ok()?.is_file() {
        return None;
    }
    let mut start = Vec::new();
    let file = crate::impersonate::open_regular(file).ok()?;
    file.take(MAX_SHEBANG_BYTES).read_to_end(&mut start).ok()?;
    let end = start.iter().position(|byte| *byte == b'\n');
    start.truncate(end.unwrap_or(start.len()));
    Some(start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crlf_and_byte_order_mark_are_diagnosed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("train");
        let problem = |text: &[u8]| {
            std::fs::write(&file, text).unwrap();
            encoding_problem(&file).unwrap_or_default()
        };
        for text in [
            "#!/bin/sh\r\necho\r\n",
            "#! /bin/sh\r\n",
            "#!/usr/bin/env python3\r\n",
        ] {
            let diagnosis = problem(text.as_bytes());
            assert!(diagnosis.contains("Windows line ends"), "{text}");
        }
        assert!(problem(b"\xef\xbb\xbf#!/bin/sh\n").contains("byte order mark"));
        // Harmless cases.
        for text in [
            "#!/bin/sh\necho\r\n",
            "#!/usr/bin/perl -w\r\n",
            "\x7fELF\r\n",
            "",
        ] {
            assert_eq!(problem(text.as_bytes()), "", "{text}");
        }
        assert_eq!(encoding_problem(&dir.path().join("absent")), None);
    }

    #[test]
    fn missing_interpreter_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("train");
        std::fs::write(&file, "#!/no/such/python -u\n").unwrap();
        assert_eq!(missing_interpreter(&file).unwrap(), "/no/such/python");
        std::fs::write(&file, "#!/bin/sh\n").unwrap();
        assert_eq!(missing_interpreter(&file), None);
    }
}
