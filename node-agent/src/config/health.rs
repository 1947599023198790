//! The `[health]` section: the operator's test that a GPU or node must pass before it returns to service.

use std::time::Duration;

use berth_config::ConfigSection;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthTestConfig {
    /// Program and arguments; empty if there is no test.
    pub test: Vec<String>,
    /// A test that takes longer has failed.
    pub test_timeout: Duration,
}

pub(super) fn read(root: &mut ConfigSection<'_>) -> HealthTestConfig {
    let mut table = root.table("health");
    let health = HealthTestConfig {
        test: table.texts("test").unwrap_or_default(),
        test_timeout: table
            .duration("test_timeout")
            .unwrap_or(Duration::from_secs(60)),
    };
    if health
        .test
        .first()
        .is_some_and(|program| !program.starts_with('/'))
    {
        let hint = "start with `/`, such as [\"/usr/bin/dcgmi\", \"diag\", \"-r\", \"1\"]";
        table.add_error("test", "the program's path is not absolute", hint);
    }
    if health.test_timeout.is_zero() {
        table.add_error("test_timeout", "is zero", "60s is usual");
    }
    health
}
