//! Values that flags of several commands take.

use berth_job::jobfile::{duration_ms, is_minutes_or_months};
use berth_types::NewTimeLimit;
use berth_types::hostlist;

use crate::failure::Failure;

/// Parses a duration with a unit.
pub fn duration(text: &str) -> Result<std::time::Duration, String> {
    refuse_months(text)?;
    humantime::parse_duration(text).map_err(|e| format!("{e}; give a unit, such as 2s"))
}

/// The parser of durations takes `5M` for five months.
pub fn refuse_months(text: &str) -> Result<(), String> {
    match is_minutes_or_months(text.trim()) {
        true => Err("`M` may mean minutes or months: write `m`, or give days".to_owned()),
        false => Ok(()),
    }
}

/// True for the words that stand for no time limit, here or in Slurm.
pub fn is_unlimited(text: &str) -> bool {
    ["none", "unlimited", "infinite"].contains(&text.to_lowercase().as_str())
}

/// Milliseconds of a time limit as job files have it; 0 for `none`.
pub fn time_limit(text: &str) -> Result<u64, String> {
    match is_unlimited(text) {
        true => Ok(0),
        false => duration_ms(text).map_err(|(what, hint)| format!("{what}; {hint}, or `none`")),
    }
}

/// Parses a time limit, or `+` and an extension.
pub fn new_limit(text: &str) -> Result<NewTimeLimit, String> {
    match text.strip_prefix('+') {
        Some(more) => time_limit(more).map(NewTimeLimit::More),
        None => time_limit(text).map(NewTimeLimit::Whole),
    }
}

/// Most names that one written list may stand for.
const MAX_NAMES: usize = 65_536;

/// The names that these lists stand for.
pub fn names_in(lists: &[String]) -> Result<Vec<String>, Failure> {
    let mut names = Vec::new();
    for list in lists {
        names.extend(hostlist::unfold(list, MAX_NAMES).map_err(|why| {
            Failure::usage(
                format!("`{list}` is not a valid node list: {why}"),
                "such as n1, n[1-3] or n[1-3,7],login",
            )
        })?);
    }
    Ok(names)
}

/// As [`names_in`], with node names for loopback addresses.
pub async fn nodes_in(
    client: &berth_client::Client,
    lists: &[String],
) -> Result<Vec<String>, Failure> {
    let mut names = names_in(lists)?;
    berth_client::node_names::resolve(client, &mut names).await?;
    Ok(names)
}
