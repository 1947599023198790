//! Detects misspelt queue names at submission.

use berth_state::{JobKind, State};
use berth_types::{DEFAULT_QUEUE, JobSpec, ValidationError};

/// Shorter names differ by design: `ml1` is not a typo for `ml`.
const MIN_LEN_ONE_TYPO: usize = 4;
const MIN_LEN_TWO_TYPOS: usize = 8;

/// Rejects an unconfigured queue whose name is close to a configured one. Other unconfigured names are allowed, as
/// labels to list jobs by.
pub(super) fn check_queue_name(state: &State, spec: &JobSpec) -> Result<(), ValidationError> {
    let name = spec.queue.as_str();
    // A name that unfinished jobs already use is an established label, not a typo.
    let is_known = name == DEFAULT_QUEUE
        || state.queues.contains_key(name)
        || state.index.queue_names.contains_key(name);
    if is_known || state.queues.is_empty() || JobKind::from_spec(spec) == JobKind::Pods {
        return Ok(());
    }
    let configured = state.queues.keys().map(|existing| &**existing);
    let closest = configured
        .chain([DEFAULT_QUEUE])
        .filter(|existing| is_typo(name, existing))
        .min_by_key(|existing| strsim::damerau_levenshtein(name, existing));
    let Some(closest) = closest else {
        return Ok(());
    };
    let escaped = name.escape_debug();
    let message = format!("there is no queue `{escaped}`");
    let hint = format!(
        "did you mean `{closest}`? If not, make it: berth queue set '{escaped}' --weight 1"
    );
    Err(ValidationError::new("queue", message, hint))
}

/// Whether `name` looks like a typo for `existing`. Siblings such as `team-a` and `team-b`, or `gpu1` and `gpu2`, do
/// not.
fn is_typo(name: &str, existing: &str) -> bool {
    if name.eq_ignore_ascii_case(existing) {
        return true;
    }
    let max_distance = match existing.chars().count() {
        0..MIN_LEN_ONE_TYPO => 0,
        MIN_LEN_ONE_TYPO..MIN_LEN_TWO_TYPOS => 1,
        _ => 2,
    };
    strsim::damerau_levenshtein(name, existing) <= max_distance
        && sibling_markers(name) == sibling_markers(existing)
}

/// The parts that distinguish sibling names: digits and single letters.
fn sibling_markers(name: &str) -> Vec<&str> {
    let words = name.split(|c: char| !c.is_alphanumeric());
    let singles = words.filter(|word| word.chars().count() == 1);
    let digits = name.split(|c: char| !c.is_ascii_digit());
    singles
        .chain(digits)
        .filter(|marker| !marker.is_empty())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::is_typo;

    #[test]
    fn typos_are_distinguished_from_sibling_names() {
        for (name, existing) in [
            ("vison", "vision"),
            ("Vision", "vision"),
            ("vsiion", "vision"),
            ("reserach", "research"),
            ("defualt", "default"),
            ("team_a", "team-a"),
        ] {
            assert!(is_typo(name, existing), "{name}");
        }
        for (name, existing) in [
            ("team-b", "team-a"),
            ("gpu2", "gpu1"),
            ("research2", "research"),
            ("nlq", "nlp"),
            ("speech", "vision"),
        ] {
            assert!(!is_typo(name, existing), "{name}");
        }
    }
}
