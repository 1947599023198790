//! The context that a job inherits from the process that submitted it.

use serde::{Deserialize, Serialize};

use crate::ValidationError;

/// The umask of tasks that run under a user's account, if the job specifies none.
pub const DEFAULT_UMASK: u32 = 0o022;
pub const STEP_ID_LENGTH: usize = 9;

/// The submitter's directory, umask, standard input and terminal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubmitContext {
    /// Absolute, or empty. Tasks without a `work_dir` start there if their node has it and they may write there.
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

impl SubmitContext {
    pub(crate) fn errors(&self, errors: &mut Vec<ValidationError>) {
        let directory = &self.directory;
        if !directory.is_empty() && (!directory.starts_with('/') || directory.contains('\0')) {
            let problem = format!("`{}` is no absolute path", directory.escape_debug());
            errors.push(ValidationError::new(
                "origin.directory",
                problem,
                "start with `/`",
            ));
        }
        if let Some(umask) = self.umask.filter(|umask| *umask > 0o777) {
            let problem = format!("{umask} is {umask:o} in octal, which is no umask");
            errors.push(ValidationError::new(
                "origin.umask",
                problem,
                "at most 777 in octal",
            ));
        }
        let terminal = self.terminal.as_ref().map(|terminal| &terminal.step);
        let steps = [
            ("origin.input", self.input.as_ref()),
            ("origin.terminal.step", terminal),
        ];
        for (field, id) in steps {
            if id.is_some_and(|id| !is_step_id(id)) {
                let hint = format!("{STEP_ID_LENGTH} random letters and digits, in lower case");
                errors.push(ValidationError::new(field, "is no id of a step", hint));
            }
        }
        if self.input.is_some() && self.terminal.is_some() {
            let problem = "a task at a terminal reads its input from there";
            errors.push(ValidationError::new(
                "origin.input",
                problem,
                "drop one of them",
            ));
        }
    }
}
