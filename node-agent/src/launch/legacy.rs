//! Compatibility with older jobs and masters, which pass the [`SubmitContext`] in environment variables rather than as
//! a field.
//!
//! Their generated scripts need no handling here, and run as ordinary commands.

use berth_agent_protocol::LaunchTask;
use berth_proto::{env_vars, step};
use berth_types::{SubmitContext, TerminalSpec};

const DEFAULT_ROWS: u16 = 24;
const DEFAULT_COLUMNS: u16 = 80;

/// Where and how the job was submitted, from the launch's fields or else from its variables.
pub(crate) fn origin(launch: &LaunchTask) -> SubmitContext {
    let mut origin = launch.origin.as_deref().cloned().unwrap_or_default();
    let variable = |name| launch.env.get(name);
    if origin.directory.is_empty() {
        origin.directory = variable(env_vars::SUBMIT_DIR).cloned().unwrap_or_default();
    }
    // A umask set through this variable in a job file overrides the submitter's.
    let umask = variable(env_vars::UMASK).and_then(|text| u32::from_str_radix(text, 8).ok());
    origin.umask = umask.or(origin.umask);
    if origin.input.is_none() && uses_input_port(launch) {
        origin.input = Some(step::STDIN_STEP_ID.into());
    }
    if origin.terminal.is_none() {
        origin.terminal = variable(env_vars::TERMINAL).map(|text| parse_terminal(text));
    }
    origin
}

/// True if the task's caller may send input the old way: see [`crate::attach::legacy_input`].
pub(crate) fn uses_input_port(launch: &LaunchTask) -> bool {
    launch.env.contains_key(env_vars::INPUT)
}

/// Parses `ID ROWS COLUMNS`.
fn parse_terminal(text: &str) -> TerminalSpec {
    let mut words = text.split_whitespace();
    let step = words.next().unwrap_or_default().to_owned();
    let mut next_number = || words.next()?.parse().ok();
    TerminalSpec {
        step,
        rows: next_number().unwrap_or(DEFAULT_ROWS),
        columns: next_number().unwrap_or(DEFAULT_COLUMNS),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn origin_of(fields: Option<SubmitContext>, variables: &[(&str, &str)]) -> SubmitContext {
        let env = variables.iter().map(|(k, v)| ((*k).into(), (*v).into()));
        origin(&LaunchTask {
            origin: fields.map(Arc::new),
            env: Arc::new(env.collect()),
            ..LaunchTask::default()
        })
    }

    #[test]
    fn variables_substitute_for_missing_fields() {
        assert_eq!(origin_of(None, &[]), SubmitContext::default());
        let variables = [
            ("BERTH_SUBMIT_DIR", "/home/ada"),
            ("BERTH_UMASK", "077"),
            ("BERTH_INPUT", "1"),
            ("BERTH_TERMINAL", "abcdefghi 33 wide"),
        ];
        let expected = SubmitContext {
            directory: "/home/ada".into(),
            umask: Some(0o077),
            input: Some(step::STDIN_STEP_ID.into()),
            terminal: Some(TerminalSpec {
                step: "abcdefghi".into(),
                rows: 33,
                columns: DEFAULT_COLUMNS,
            }),
        };
        assert_eq!(origin_of(None, &variables), expected);
    }

    #[test]
    fn fields_take_precedence_except_for_umask() {
        let fields = SubmitContext {
            directory: "/new".into(),
            umask: Some(0o002),
            ..SubmitContext::default()
        };
        let variables = [("BERTH_SUBMIT_DIR", "/old"), ("BERTH_UMASK", "027")];
        let resolved = origin_of(Some(fields), &variables);
        assert_eq!(resolved.directory, "/new");
        assert_eq!(resolved.umask, Some(0o027));
    }
}
