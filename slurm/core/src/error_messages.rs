//! Maps API errors to Slurm's error messages, which Slurm's clients match on.

use berth_types::{ApiError, ErrorKind};

pub const UNREACHABLE: &str = "Unable to contact slurm controller (connect failure)";
pub const JOB_FINISHED: &str = "Job has already finished";
pub const UNKNOWN_JOB: &str = "Invalid job id specified";

const OVER_LIMIT: &str =
    "Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)";
const NOT_AVAILABLE: &str = "Required partition not available (inactive or drain)";

/// Fields for which Slurm has several messages: the field, a substring of Berth's error, and Slurm's message.
const BY_FIELD_AND_TEXT: [(&str, &str, &str); 9] = [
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

/// Messages by a substring of the invalid field's path. The first match wins.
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

fn by_field_and_text(error: &ApiError) -> Option<&'static str> {
    let (field, problem, _) = error.fields.first()?;
    let is_match = |(name, needle, _): &(&str, &str, &str)| {
        field.rsplit('.').next() == Some(name) && problem.contains(needle)
    };
    BY_FIELD_AND_TEXT
        .into_iter()
        .find(is_match)
        .map(|(.., message)| message)
}

/// Returns the message for a rejected submission.
pub fn for_submission(error: &ApiError) -> &'static str {
    if let Some(message) = by_field_and_text(error) {
        return message;
    }
    let is_invalid =
        |(part, _): &(&str, &str)| error.fields.iter().any(|(field, ..)| field.contains(part));
    match (BY_FIELD.into_iter().find(is_invalid), error.kind) {
        _ if error.reason == "DEPENDENCY_NOT_FOUND" => "Job dependency problem",
        _ if error.message.contains("no node is called") => "Invalid node name specified",
        (Some((_, message)), _) => message,
        (None, ErrorKind::PermissionDenied | ErrorKind::Unauthenticated) => {
            "Access/permission denied"
        }
        (None, ErrorKind::Unavailable) => UNREACHABLE,
        (None, ErrorKind::ResourceExhausted) => "Resource temporarily unavailable",
        (None, _) => "Requested operation is presently disabled",
    }
}

/// Returns Slurm's line about a partition that does not exist, if that is the error.
pub fn for_unknown_partition(error: &ApiError) -> Option<String> {
    let mut queues = error
        .fields
        .iter()
        .filter_map(|(_, problem, _)| problem.strip_prefix("there is no queue `"));
    Some(format!(
        "invalid partition specified: {}\n",
        queues.next()?.split('`').next()?
    ))
}

/// Returns the message for a rejected job update, or Berth's own if Slurm has none.
pub fn for_job_update(error: &ApiError) -> &str {
    match (error.kind, error.reason.as_str()) {
        (_, "DEPENDENCY_NOT_FOUND") => "Job dependency problem",
        (ErrorKind::NotFound, _) => UNKNOWN_JOB,
        (ErrorKind::PermissionDenied, _) => "Access/permission denied",
        (_, "HELD_BY_ADMIN") => "Access/permission denied",
        _ if ["only admins", "admin for more time"]
            .iter()
            .any(|needle| error.message.contains(needle)) =>
        {
            "Access/permission denied"
        }
        (_, "QUEUE_REFUSES") => for_submission(error),
        (_, "JOB_FINISHED") => JOB_FINISHED,
        (_, "JOB_RUNS") => "Job is no longer pending execution",
        (_, "JOB_NOT_RUNNING") => "Job is pending execution",
        (_, "JOB_RUNS_ONCE") => "Requested operation is presently disabled",
        _ => &error.message,
    }
}
