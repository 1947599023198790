//! Slurm's words for what masters refuse. Its clients look for them.

use berth_types::{ApiError, ErrorKind};

/// No master answers.
pub const UNREACHABLE: &str = "Unable to contact slurm controller (connect failure)";
/// A job has ended.
pub const OVER: &str = "Job has already finished";
/// There is no such job.
pub const UNKNOWN: &str = "Invalid job id specified";

const OVER_LIMIT: &str =
    "Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)";
const NOT_AVAILABLE: &str = "Required partition not available (inactive or drain)";

/// Where Slurm has several messages for one field: the field, words of the error, and the message.
const BY_WORDS: [(&str, &str, &str); 9] = [
    (
        "queue",
        "no default queue",
        "No partition specified or system default partition",
    ),
    ("queue", "is closed", NOT_AVAILABLE),
    ("queue", "is draining", NOT_AVAILABLE),
    (
        "queue",
        "is not open to",
        "User's group not permitted to use this partition",
    ),
    ("time_limit", "than QOS", OVER_LIMIT),
    ("time_limit", "than team", OVER_LIMIT),
    (
        "limit",
        "PartitionNodeLimit",
        "Node count specification invalid",
    ),
    ("limit", "", OVER_LIMIT),
    ("priority", "only admins", "Invalid --nice value"),
];

/// The first of these that a field at fault contains decides.
const BY_FIELD: [(&str, &str); 12] = [
    ("reservation", "Requested reservation is invalid"),
    (
        "account",
        "Invalid account or account/partition combination specified",
    ),
    ("qos", "Invalid qos specification"),
    (
        "time_limit",
        "Requested time limit is invalid (missing or exceeds some limit)",
    ),
    ("after", "Job dependency problem"),
    ("array", "Invalid job array specification"),
    ("queue", "Invalid partition name specified"),
    ("user", "Access/permission denied"),
    ("priority", "Access/permission denied"),
    ("features", "Invalid feature specification"),
    ("groups", "Requested node configuration is not available"),
    ("nodes", "Requested node configuration is not available"),
];

fn by_words(error: &ApiError) -> Option<&'static str> {
    let (field, what, _) = error.fields.first()?;
    let is_it = |(name, words, _): &(&str, &str, &str)| {
        field.rsplit('.').next() == Some(name) && what.contains(words)
    };
    BY_WORDS
        .into_iter()
        .find(is_it)
        .map(|(.., message)| message)
}

/// For a job that was not taken.
pub fn of_submission(error: &ApiError) -> &'static str {
    if let Some(message) = by_words(error) {
        return message;
    }
    let is_at_fault =
        |(part, _): &(&str, &str)| error.fields.iter().any(|(field, ..)| field.contains(part));
    match (BY_FIELD.into_iter().find(is_at_fault), error.kind) {
        _ if error.reason == "DEPENDENCY_NOT_FOUND" => "Job dependency problem",
        _ if error.message.contains("no node is called") => "Invalid node name specified",
        (Some((_, words)), _) => words,
        (None, ErrorKind::PermissionDenied | ErrorKind::Unauthenticated) => {
            "Access/permission denied"
        }
        (None, ErrorKind::Unavailable) => UNREACHABLE,
        (None, ErrorKind::ResourceExhausted) => "Resource temporarily unavailable",
        (None, _) => "Requested operation is presently disabled",
    }
}

/// Slurm's line about a partition that does not exist.
pub fn of_partition(error: &ApiError) -> Option<String> {
    let mut faults = error
        .fields
        .iter()
        .filter_map(|(_, what, _)| what.strip_prefix("there is no queue `"));
    Some(format!(
        "invalid partition specified: {}\n",
        faults.next()?.split('`').next()?
    ))
}

/// For a change of a job; Berth's own words where Slurm has none.
pub fn of_change(error: &ApiError) -> &str {
    match (error.kind, error.reason.as_str()) {
        (_, "DEPENDENCY_NOT_FOUND") => "Job dependency problem",
        (ErrorKind::NotFound, _) => UNKNOWN,
        (ErrorKind::PermissionDenied, _) => "Access/permission denied",
        (_, "HELD_BY_ADMIN") => "Access/permission denied",
        _ if ["only admins", "admin for more time"]
            .iter()
            .any(|words| error.message.contains(words)) =>
        {
            "Access/permission denied"
        }
        (_, "QUEUE_REFUSES") => of_submission(error),
        (_, "JOB_FINISHED") => OVER,
        (_, "JOB_RUNS") => "Job is no longer pending execution",
        (_, "JOB_NOT_RUNNING") => "Job is pending execution",
        (_, "JOB_RUNS_ONCE") => "Requested operation is presently disabled",
        _ => &error.message,
    }
}
