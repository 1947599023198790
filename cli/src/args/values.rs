//! Values that flags of several commands take.

use berth_job::jobfile::{duration_ms, is_minutes_or_months};

pub(super) fn duration(text: &str) -> Result<std::time::Duration, String> {
    refuse_months(text)?;
    humantime::parse_duration(text).map_err(|e| format!("{e}; give a unit, such as 2s"))
}

/// The parser of durations takes `5M` for five months.
pub(super) fn refuse_months(text: &str) -> Result<(), String> {
    match is_minutes_or_months(text.trim()) {
        true => Err("`M` may mean minutes or months: write `m`, or give days".to_owned()),
        false => Ok(()),
    }
}

/// True for the words that stand for no time limit, here or in Slurm.
pub(crate) fn is_unlimited(text: &str) -> bool {
    ["none", "unlimited", "infinite"].contains(&text.to_lowercase().as_str())
}

/// Milliseconds of a time limit as job files have it; 0 for `none`.
pub(crate) fn time_limit(text: &str) -> Result<u64, String> {
    match is_unlimited(text) {
        true => Ok(0),
        false => duration_ms(text).map_err(|(what, hint)| format!("{what}; {hint}, or `none`")),
    }
}

/// A job's next time limit, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NewLimit {
    Whole(u64),
    More(u64),
}

pub(super) fn new_limit(text: &str) -> Result<NewLimit, String> {
    match text.strip_prefix('+') {
        Some(more) => time_limit(more).map(NewLimit::More),
        None => time_limit(text).map(NewLimit::Whole),
    }
}
