//! Parses Slurm's `--dependency` option.

use berth_types::DependencyKind;

use crate::SlurmError;
use crate::values::SlurmJobRef;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DependencySpec {
    /// The jobs to wait for, each with its condition.
    pub jobs: Vec<(SlurmJobRef, DependencyKind)>,
    /// Any one dependency suffices. Set if the list contains a `?`.
    pub one_of: bool,
    /// The delay from `after:ID+MINUTES`.
    pub delay_ms: u64,
    pub is_singleton: bool,
}

/// Slurm's dependency types, and the conditions that they map to.
const DEPENDENCY_TYPES: [(&str, DependencyKind); 6] = [
    ("after", DependencyKind::Started),
    ("afterany", DependencyKind::Any),
    ("afterok", DependencyKind::Ok),
    ("afternotok", DependencyKind::Failed),
    ("aftercorr", DependencyKind::Each),
    ("afterburstbuffer", DependencyKind::Any),
];

/// Slurm's name for a condition.
pub fn type_name(when: DependencyKind) -> &'static str {
    let found = DEPENDENCY_TYPES
        .into_iter()
        .find(|(_, condition)| *condition == when);
    found.map_or("", |(name, _)| name)
}

/// Parses the value of `--dependency`.
///
/// # Errors
/// Fails with `error_message` for input that Slurm would also reject, and with Berth's own message if the `after:`
/// delays differ.
pub fn parse(text: &str, error_message: &str) -> Result<DependencySpec, SlurmError> {
    let invalid = || SlurmError::new(error_message);
    let mut spec = DependencySpec::default();
    let mut delays = std::collections::BTreeSet::new();
    let items = text.split([',', '?']).map(str::trim);
    for item in items.filter(|item| !item.is_empty() && *item != "0") {
        if item.eq_ignore_ascii_case("singleton") {
            spec.is_singleton = true;
            continue;
        }
        let (name, jobs) = item.split_once(':').unwrap_or(("afterany", item));
        let entry = DEPENDENCY_TYPES
            .iter()
            .find(|(candidate, _)| candidate.eq_ignore_ascii_case(name));
        let when = entry.ok_or_else(invalid)?.1;
        for job in jobs.split(':') {
            // Accept the suffix that `squeue` prints.
            let job = job.trim_end_matches("(unfulfilled)");
            let (job, minutes) = job.split_once('+').unwrap_or((job, "0"));
            let minutes: u32 = minutes.parse().map_err(|_| invalid())?;
            delays.extend((when == DependencyKind::Started).then_some(minutes));
            spec.jobs
                .push((SlurmJobRef::parse(job).ok_or_else(invalid)?, when));
        }
    }
    if delays.len() > 1 {
        return Err(SlurmError::new(
            "Berth has one delay for a job: give each `after:` the same `+MINUTES`",
        ));
    }
    spec.delay_ms = delays
        .first()
        .map_or(0, |minutes| u64::from(*minutes) * 60_000);
    spec.one_of = text.contains('?');
    Ok(spec)
}
