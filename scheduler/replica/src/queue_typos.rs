//! Queues whose name was probably misspelt.

use berth_state::State;
use berth_types::{DEFAULT_QUEUE, Fault, JobSpec};

/// Names shorter than this differ by design: `ml1` is no slip of `ml`.
const SHORT: usize = 4;
/// Names from this length on may have two slips of the pen.
const LONG: usize = 8;

/// A fault if a job names a queue that has no rules and nearly the name of one that has. Names that nobody could mean otherwise
/// stay what they are: names to list jobs by.
pub(super) fn queue(state: &State, spec: &JobSpec) -> Result<(), Fault> {
    let name = spec.queue.as_str();
    if name == DEFAULT_QUEUE || state.queues.contains_key(name) || spec.pods.is_some() {
        return Ok(());
    }
    let known = state.queues.keys().map(|known| &**known);
    let known = known.chain([DEFAULT_QUEUE]);
    let near = known.filter(|known| is_slip(name, known));
    let near = near.min_by_key(|known| strsim::damerau_levenshtein(name, known));
    let is_used = || state.index.queue_names.contains_key(name);
    match near {
        Some(near) if !state.queues.is_empty() && !is_used() => {
            let what = format!("there is no queue `{}`", name.escape_debug());
            let hint = format!(
                "did you mean `{near}`? If not, make it: berth queue set '{}' --weight 1",
                name.escape_debug()
            );
            Err(Fault::new("queue", what, hint))
        }
        _ => Ok(()),
    }
}

/// True if a slip of the pen makes one of the other. Siblings such as `team-a` and `team-b`, or `gpu1` and `gpu2`, are none.
fn is_slip(name: &str, known: &str) -> bool {
    if name.eq_ignore_ascii_case(known) {
        return true;
    }
    let length = known.chars().count();
    let most = match length {
        0..SHORT => 0,
        SHORT..LONG => 1,
        _ => 2,
    };
    strsim::damerau_levenshtein(name, known) <= most && marks(name) == marks(known)
}

/// What tells siblings apart: digits and single letters.
fn marks(name: &str) -> Vec<&str> {
    let words = name.split(|c: char| !c.is_alphanumeric());
    let singles = words.filter(|word| word.chars().count() == 1);
    let digits = name.split(|c: char| !c.is_ascii_digit());
    singles
        .chain(digits)
        .filter(|mark| !mark.is_empty())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::is_slip;

    #[test]
    fn slips_are_told_from_siblings() {
        for (name, known) in [
            ("vison", "vision"),
            ("Vision", "vision"),
            ("vsiion", "vision"),
            ("reserach", "research"),
            ("defualt", "default"),
            ("team_a", "team-a"),
        ] {
            assert!(is_slip(name, known), "{name}");
        }
        for (name, known) in [
            ("team-b", "team-a"),
            ("gpu2", "gpu1"),
            ("research2", "research"),
            ("nlq", "nlp"),
            ("speech", "vision"),
        ] {
            assert!(!is_slip(name, known), "{name}");
        }
    }
}
