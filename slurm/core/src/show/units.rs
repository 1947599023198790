//! Formats durations and sizes as Slurm does.

/// Formats like `1-02:03:04`, `2:03:04` or `3:04`.
pub(super) fn short_duration(seconds: u64) -> String {
    let hours = seconds / 3_600;
    let minutes = seconds / 60 % 60;
    match hours {
        0 => format!("{minutes}:{:02}", seconds % 60),
        1..24 => format!("{hours}:{minutes:02}:{:02}", seconds % 60),
        _ => long_duration(seconds),
    }
}

/// Formats like `1-02:03:04` or `00:03:04`.
pub(crate) fn long_duration(seconds: u64) -> String {
    let clock = format!(
        "{:02}:{:02}:{:02}",
        seconds / 3_600 % 24,
        seconds / 60 % 60,
        seconds % 60
    );
    match seconds / 86_400 {
        0 => clock,
        days => format!("{days}-{clock}"),
    }
}

/// Formats like `03:04.567` below an hour, and otherwise like `long_duration`.
pub(super) fn cpu_time(ms: u64) -> String {
    match ms {
        1..3_600_000 => format!(
            "{:02}:{:02}.{:03}",
            ms / 60_000,
            ms / 1_000 % 60,
            ms % 1_000
        ),
        _ => long_duration(ms / 1_000),
    }
}

/// Formats a size in the largest unit that gives a whole or half number, or in MiB if `keeps_mib` is set.
pub(crate) fn format_size(bytes: u64, keeps_mib: bool) -> String {
    let mut mib = bytes >> 20;
    let mut units = "MGTP";
    while !keeps_mib && mib >= 1_024 && mib % 512 == 0 && units.len() > 1 {
        units = &units[1..];
        if mib % 1_024 != 0 {
            return format!("{}.50{}", mib / 1_024, &units[..1]);
        }
        mib /= 1_024;
    }
    match mib {
        0 => "0".to_owned(),
        _ => format!("{mib}{}", &units[..1]),
    }
}

/// Formats a size in the unit that `--units` names.
pub(super) fn format_size_in(bytes: u64, unit: char) -> String {
    let shift = "KMGTP"
        .find(unit.to_ascii_uppercase())
        .map_or(10, |index| 10 * (index + 1));
    let unit = unit.to_ascii_uppercase();
    match bytes % (1 << shift) {
        0 => format!("{}{unit}", bytes >> shift),
        _ => format!("{:.2}{unit}", bytes as f64 / (1u64 << shift) as f64),
    }
}

pub(super) fn non_empty_or(text: impl Into<String>, placeholder: &str) -> String {
    Some(text.into())
        .filter(|text| !text.is_empty())
        .unwrap_or_else(|| placeholder.to_owned())
}
