//! The `[health]` section: the operator's test that a GPU or node must pass before it returns to service.

use std::time::Duration;

use berth_config::ConfigSection;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthTestConfig {
    /// Program and arguments; empty if there is no test.
    pub test: Vec<String>,
    /// A test that takes longer has failed.
    pub test_timeout: Duration,
}

pub(super) fn read(root: &mut ConfigSection<'_>) -> HealthTestConfig {
    let mut table = root.table("health");
    let test = table.texts("test").unwrap_or_default();
    let test_timeout = table.duration("test_timeout").unwrap_or(DEFAULT_TIMEOUT);
    if let Some(program) = test.first()
        && !program.starts_with('/')
    {
        let hint = "start with `/`, such as [\"/usr/bin/dcgmi\", \"diag\", \"-r\", \"1\"]";
        table.add_error("test", "the program's path is not absolute", hint);
    }
    if test_timeout.is_zero() {
        table.add_error("test_timeout", "is zero", "60s is usual");
    }
    HealthTestConfig { test, test_timeout }
}
