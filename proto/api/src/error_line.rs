//! Finds the error in the last lines of a task's output.

/// So much of the end of a log is read. The traces of a launcher follow those of its processes.
pub const TAIL_BYTES: u64 = 64 << 10;
/// Characters that are kept of a line.
const LINE_CHARS: usize = 400;
/// What follows from the failure of somebody else, in small letters.
const SYMPTOMS: [&str; 16] = [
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

/// Errors that are no exceptions.
const CRASHES: [&str; 6] = [
    "out of memory",
    "CUDA error",
    "what():",
    "Segmentation fault",
    "Bus error",
    "Floating point exception",
];

/// The lines that are not empty; of a progress bar, what was drawn last.
pub fn lines_of(bytes: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(bytes);
    let lines = text
        .lines()
        .filter_map(|line| line.rsplit('\r').find(|part| !part.trim().is_empty()));
    lines
        .map(|line| line.chars().take(LINE_CHARS).collect())
        .collect()
}

/// True if a line only tells that a peer has failed.
pub fn is_symptom(line: &str) -> bool {
    let line = line.to_lowercase();
    SYMPTOMS.iter().any(|symptom| line.contains(symptom))
}

/// The last line that names an error of the worker's own, such as `torch.OutOfMemoryError: CUDA out of memory`.
pub fn error_in(lines: &[String]) -> Option<usize> {
    let is_name = |word: &str| {
        let name = word.trim_end_matches(':');
        name.len() > "Error".len() && (name.ends_with("Error") || name.ends_with("Exception"))
    };
    // PyTorch puts `[rank3]:` before each line.
    let is_error = |line: &String| {
        let is_traced = line.contains("raise ") || line.contains("except ");
        !is_traced && line.split_whitespace().take(2).any(is_name)
            || CRASHES.iter().any(|words| line.contains(words))
    };
    lines
        .iter()
        .rposition(|line| is_error(line) && !is_symptom(line))
}
