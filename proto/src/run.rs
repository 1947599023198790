//! What `berth run` tells a node of where it was called: variables of the job's environment. An agent that does not know them
//! gives them to the task, where they change nothing.

/// Directory that the command was called in. Tasks start there if the node has it and they may write there.
pub const DIRECTORY: &str = "BERTH_SUBMIT_DIR";
/// Set if standard input is passed on to rank 0.
pub const INPUT: &str = "BERTH_INPUT";
/// Id of the step that rank 0 is, with a terminal of so many rows and columns: `ID ROWS COLUMNS`.
pub const TERMINAL: &str = "BERTH_TERMINAL";
/// The submitter's umask in octal, if it is not [`USUAL_UMASK`].
pub const UMASK: &str = "BERTH_UMASK";
/// Of a task under an account whose job does not tell one.
pub const USUAL_UMASK: u32 = 0o022;
/// In the directory of an allocation's task: a `tls_dir` with the job's own certificate.
pub const JOB_TLS: &str = "job-tls";
