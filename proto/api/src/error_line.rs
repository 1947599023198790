//! Finds the error in the last lines of a task's output.

/// How much of a log's end to read. It must reach past a launcher's tracebacks, which follow those of its processes.
pub const TAIL_BYTES: u64 = 64 << 10;
const MAX_LINE_CHARS: usize = 400;
/// Lower-case fragments of errors that only result from another process's failure.
const PEER_FAILURE_PATTERNS: [&str; 16] = [
    "reset by peer",
    "closed by peer",
    "connection closed",
    "broken pipe",
    "remote process exited",
    "ncclremoteerror",
    "ncclinternalerror",
    "ncclsystemerror",
    "distbackenderror",
    "connection refused",
    "distnetworkerror",
    "collective operation timeout",
    "childfailederror",
    "calledprocesserror",
    "signalexception",
    "rendezvous",
];

/// Fragments of errors that are not reported as exceptions.
const CRASH_PATTERNS: [&str; 6] = [
    "out of memory",
    "CUDA error",
    "what():",
    "Segmentation fault",
    "Bus error",
    "Floating point exception",
];

/// Splits output into non-empty lines, keeping only the last redraw of a progress bar.
pub fn visible_lines(bytes: &[u8]) -> Vec<String> {
    String::from_utf8_lossy(bytes)
        .lines()
        .filter_map(|line| line.rsplit('\r').find(|part| !part.trim().is_empty()))
        .map(|line| line.chars().take(MAX_LINE_CHARS).collect())
        .collect()
}

/// Whether a line only reports that a peer has failed.
pub fn is_peer_failure(line: &str) -> bool {
    let line = line.to_lowercase();
    PEER_FAILURE_PATTERNS
        .iter()
        .any(|pattern| line.contains(pattern))
}

/// Finds the last line with the worker's own error, such as `torch.OutOfMemoryError: CUDA out of memory`.
pub fn find_error_line(lines: &[String]) -> Option<usize> {
    lines
        .iter()
        .rposition(|line| is_error(line) && !is_peer_failure(line))
}

fn is_error(line: &str) -> bool {
    // Tracebacks quote source code, which may name an exception that is not the one being reported.
    let is_source_line = line.contains("raise ") || line.contains("except ");
    // The name may be the second word, because PyTorch puts `[rank3]:` before each line.
    let is_exception = !is_source_line && line.split_whitespace().take(2).any(is_exception_name);
    is_exception || CRASH_PATTERNS.iter().any(|pattern| line.contains(pattern))
}

/// Whether `word` looks like a Python exception class. A bare `Error` is ordinary prose.
fn is_exception_name(word: &str) -> bool {
    let name = word.trim_end_matches(':');
    name != "Error" && (name.ends_with("Error") || name.ends_with("Exception"))
}
