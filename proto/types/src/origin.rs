//! The context that a job inherits from the process that submitted it.

use serde::{Deserialize, Serialize};

use crate::ValidationError;
use crate::validation::ErrorList;

/// The umask of tasks that run under a user's account, if the job specifies none.
pub const DEFAULT_UMASK: u32 = 0o022;
const MAX_UMASK: u32 = 0o777;
pub const STEP_ID_LENGTH: usize = 9;

/// The submitter's directory, umask, standard input and terminal. A "step" here is the handle by which the submitter
/// attaches to a process on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubmitContext {
    /// Absolute, or empty. Tasks without a `work_dir` start in it, if it exists on their node and is writable.
    pub directory: String,
    /// The tasks' umask; [`DEFAULT_UMASK`] if `None`.
    pub umask: Option<u32>,
    /// Id of the step through which rank 0 reads standard input. If `None`, the input is empty.
    pub input: Option<String>,
    /// The terminal that rank 0 runs in.
    pub terminal: Option<TerminalSpec>,
}

/// A terminal that the submitter attaches to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSpec {
    /// The step id under which rank 0 runs.
    pub step: String,
    /// Initial height.
    pub rows: u16,
    /// Initial width.
    pub columns: u16,
}

/// True for a valid step id. Nodes use these ids as file names.
pub fn is_step_id(id: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    id.len() == STEP_ID_LENGTH && id.chars().all(is_allowed)
}

fn validate_step_id(field: &str, id: &str, errors: &mut Vec<ValidationError>) {
    if !is_step_id(id) {
        let hint = format!("{STEP_ID_LENGTH} random letters and digits, in lower case");
        errors.reject(field, "is no id of a step", hint);
    }
}

impl SubmitContext {
    pub(crate) fn collect_errors(&self, errors: &mut Vec<ValidationError>) {
        let directory = &self.directory;
        if !directory.is_empty() && (!directory.starts_with('/') || directory.contains('\0')) {
            let problem = format!("`{}` is no absolute path", directory.escape_debug());
            errors.reject("origin.directory", problem, "start with `/`");
        }
        if let Some(umask) = self.umask
            && umask > MAX_UMASK
        {
            let problem = format!("{umask} is {umask:o} in octal, which is no umask");
            errors.reject("origin.umask", problem, "at most 777 in octal");
        }
        if let Some(step) = &self.input {
            validate_step_id("origin.input", step, errors);
        }
        if let Some(terminal) = &self.terminal {
            validate_step_id("origin.terminal.step", &terminal.step, errors);
        }
        if self.input.is_some() && self.terminal.is_some() {
            let problem = "a task at a terminal reads its input from there";
            errors.reject("origin.input", problem, "drop one of them");
        }
    }
}
