//! Jobs from before [`Origin`] was a field, and orders of masters from that time: they say the same in variables.
//!
//! Their generated scripts need nothing here: they run as the commands that they are.

use berth_agent_protocol::LaunchTask;
use berth_proto::{env_vars, step};
use berth_types::{Origin, Terminal};

/// The task's origin, from its fields or else from its variables.
pub(crate) fn origin(launch: &LaunchTask) -> Origin {
    let mut origin = launch.origin.as_deref().cloned().unwrap_or_default();
    let variable = |name| launch.env.get(name);
    if origin.directory.is_empty() {
        origin.directory = variable(env_vars::DIRECTORY).cloned().unwrap_or_default();
    }
    // A job file that sets this variable has always won over the submitter's own umask.
    let umask = variable(env_vars::UMASK).and_then(|text| u32::from_str_radix(text, 8).ok());
    origin.umask = umask.or(origin.umask);
    if asks_for_input_port(launch) {
        origin.input.get_or_insert_with(|| step::INPUT_ID.into());
    }
    if origin.terminal.is_none() {
        origin.terminal = variable(env_vars::TERMINAL).map(|text| terminal(text));
    }
    origin
}

/// True if the task's caller may send input the old way: see [`crate::attach::legacy_input`].
pub(crate) fn asks_for_input_port(launch: &LaunchTask) -> bool {
    launch.env.contains_key(env_vars::INPUT)
}

/// From `ID ROWS COLUMNS`.
fn terminal(text: &str) -> Terminal {
    let mut words = text.split_whitespace();
    let step = words.next().unwrap_or_default().to_owned();
    let mut cells = |usual| {
        let cells = words.next().and_then(|cells| cells.parse().ok());
        cells.unwrap_or(usual)
    };
    Terminal {
        step,
        rows: cells(24),
        columns: cells(80),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn origin_of(fields: Option<Origin>, variables: &[(&str, &str)]) -> Origin {
        let env = variables.iter().map(|(k, v)| ((*k).into(), (*v).into()));
        origin(&LaunchTask {
            origin: fields.map(Arc::new),
            env: Arc::new(env.collect()),
            ..LaunchTask::default()
        })
    }

    #[test]
    fn variables_stand_for_fields() {
        assert_eq!(origin_of(None, &[]), Origin::default());
        let variables = [
            ("BERTH_SUBMIT_DIR", "/home/ada"),
            ("BERTH_UMASK", "077"),
            ("BERTH_INPUT", "1"),
            ("BERTH_TERMINAL", "abcdefghi 33 wide"),
        ];
        let expected = Origin {
            directory: "/home/ada".into(),
            umask: Some(0o077),
            input: Some(step::INPUT_ID.into()),
            terminal: Some(Terminal {
                step: "abcdefghi".into(),
                rows: 33,
                columns: 80,
            }),
        };
        assert_eq!(origin_of(None, &variables), expected);
    }

    #[test]
    fn fields_win_but_for_a_umask_that_the_job_sets() {
        let fields = Origin {
            directory: "/new".into(),
            umask: Some(0o002),
            ..Origin::default()
        };
        let variables = [("BERTH_SUBMIT_DIR", "/old"), ("BERTH_UMASK", "027")];
        let found = origin_of(Some(fields), &variables);
        assert_eq!((&*found.directory, found.umask), ("/new", Some(0o027)));
    }
}
