//! What a job takes along from the place where it was submitted.

use serde::{Deserialize, Serialize};

use crate::Fault;

/// The umask of a task under an account whose job names none.
pub const USUAL_UMASK: u32 = 0o022;
/// Letters and digits of a step's id.
pub const STEP_ID_LENGTH: usize = 9;

/// The submitter's directory, umask, standard input and terminal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// Absolute, or empty. Tasks without a `work_dir` start there if their node has it and they may write there.
    pub directory: String,
    /// Permissions that the files of tasks do not get; [`USUAL_UMASK`] if `None`.
    pub umask: Option<u32>,
    /// Id of the step through which rank 0 reads standard input; it reads an empty one if `None`.
    pub input: Option<String>,
    /// The terminal that rank 0 runs at.
    pub terminal: Option<Terminal>,
}

/// A terminal that the submitter attaches to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terminal {
    /// Id of the step that rank 0 is.
    pub step: String,
    /// Its height at the start.
    pub rows: u16,
    /// Its width at the start.
    pub columns: u16,
}

/// True for what names a step: a file's name on its node.
pub fn is_step_id(id: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    id.len() == STEP_ID_LENGTH && id.chars().all(is_plain)
}

impl Origin {
    pub(crate) fn faults(&self, faults: &mut Vec<Fault>) {
        let directory = &self.directory;
        if !directory.is_empty() && (!directory.starts_with('/') || directory.contains('\0')) {
            let what = format!("`{}` is no absolute path", directory.escape_debug());
            faults.push(Fault::new("origin.directory", what, "start with `/`"));
        }
        if let Some(umask) = self.umask.filter(|umask| *umask > 0o777) {
            let what = format!("{umask} is {umask:o} in octal, which is no umask");
            faults.push(Fault::new("origin.umask", what, "at most 777 in octal"));
        }
        let terminal = self.terminal.as_ref().map(|terminal| &terminal.step);
        let steps = [
            ("origin.input", self.input.as_ref()),
            ("origin.terminal.step", terminal),
        ];
        for (field, id) in steps {
            if id.is_some_and(|id| !is_step_id(id)) {
                let hint = format!("{STEP_ID_LENGTH} random letters and digits, in lower case");
                faults.push(Fault::new(field, "is no id of a step", hint));
            }
        }
        if self.input.is_some() && self.terminal.is_some() {
            let what = "a task at a terminal reads its input from there";
            faults.push(Fault::new("origin.input", what, "drop one of them"));
        }
    }
}
