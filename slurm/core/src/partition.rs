//! Maps partition keys to queue settings, for `slurm.conf` and `scontrol`.

use berth_types::{QueueChange, QueueLimits, QueueState};

use crate::values;

/// Slurm's names, in the order of [`QueueState::ALL`].
const STATES: [&str; 4] = ["UP", "DOWN", "DRAIN", "INACTIVE"];
const EXPECTED_TIME: &str = "a time, such as 90 or 1-12:00:00";
const EXPECTED_MEMORY: &str = "MiB, such as 4000";

/// A key's name, its shortest abbreviation in `scontrol`, a description of valid values, and its setter.
pub(crate) type PartitionKey = (
    &'static str,
    usize,
    &'static str,
    fn(&mut QueueLimits, &str) -> Option<()>,
);

/// The keys whose meaning does not depend on other settings.
pub(crate) const KEYS: [PartitionKey; 10] = [
    ("MaxTime", 4, EXPECTED_TIME, |limits, text| {
        parse_time_ms(text).map(|ms| limits.time_limit_ms = ms)
    }),
    ("DefaultTime", 8, EXPECTED_TIME, |limits, text| {
        parse_time_ms(text).map(|ms| limits.default_time_ms = ms)
    }),
    ("Default", 7, "YES or NO", |limits, text| {
        let index = position_ignoring_case(
            &["yes", "up", "true", "1", "no", "down", "false", "0"],
            text,
        );
        index.map(|index| limits.is_default = index < 4)
    }),
    ("DefMemPerCPU", 10, EXPECTED_MEMORY, |limits, text| {
        parse_memory_bytes(text).map(|bytes| limits.mem_per_cpu_bytes = bytes)
    }),
    ("DefMemPerGPU", 10, EXPECTED_MEMORY, |limits, text| {
        parse_memory_bytes(text).map(|bytes| limits.mem_per_gpu_bytes = bytes)
    }),
    ("DefCpuPerGPU", 6, "a number", |limits, text| {
        parse_number(text).map(|cpus| limits.cpus_per_gpu = cpus)
    }),
    ("State", 2, "UP, DOWN, DRAIN or INACTIVE", |limits, text| {
        position_ignoring_case(&STATES, text).map(|index| limits.state = QueueState::ALL[index].1)
    }),
    ("PriorityTier", 8, "a number up to 65535", |limits, text| {
        u16::try_from(parse_number(text)?)
            .ok()
            .map(|tier| limits.tier = i32::from(tier) - 1)
    }),
    ("MaxNodes", 4, "a number or UNLIMITED", |limits, text| {
        if is_unlimited(text) {
            limits.job_limit.remove("nodes")
        } else {
            limits
                .job_limit
                .insert("nodes".to_owned(), parse_number(text)?.into())
        };
        Some(())
    }),
    ("AllowGroups", 6, "names", |limits, text| {
        limits.groups = parse_names(text);
        Some(())
    }),
];

/// Returns the partition settings that masters without team support understand.
pub fn basic_change(limits: &QueueLimits) -> QueueChange {
    QueueChange {
        nodes: Some(limits.nodes.clone()),
        node_labels: Some(limits.node_labels.clone()),
        is_default: Some(limits.is_default),
        time_limit_ms: Some(limits.time_limit_ms),
        default_time_ms: Some(limits.default_time_ms),
        mem_per_cpu_bytes: Some(limits.mem_per_cpu_bytes),
        accounts: Some(limits.accounts.clone()),
        qos: Some(limits.qos.clone()),
        ..QueueChange::default()
    }
}

fn position_ignoring_case(words: &[&str], text: &str) -> Option<usize> {
    words
        .iter()
        .position(|word| word.eq_ignore_ascii_case(text))
}

pub(crate) fn is_unlimited(text: &str) -> bool {
    position_ignoring_case(&["unlimited", "infinite", "none", "-1"], text).is_some()
}

/// Parses an integer as C does, so `010` is 8. A `k` suffix multiplies by 1024.
pub(crate) fn parse_number(text: &str) -> Option<u32> {
    let (digits, factor) = text
        .strip_suffix(['k', 'K'])
        .map_or((text, 1), |digits| (digits, 1_024));
    let (digits, radix) = match digits.strip_prefix("0x") {
        Some(digits) => (digits, 16),
        None => (digits, if digits.starts_with('0') { 8 } else { 10 }),
    };
    u32::from_str_radix(digits, radix).ok()?.checked_mul(factor)
}

/// Parses a time limit; unlimited is 0.
pub(crate) fn parse_time_ms(text: &str) -> Option<u64> {
    values::time_limit(text).or(is_unlimited(text).then_some(0))
}

/// Parses a memory size; unlimited is 0.
pub(crate) fn parse_memory_bytes(text: &str) -> Option<u64> {
    values::memory(text).or(is_unlimited(text).then_some(0))
}

/// Splits a comma-separated list. `ALL` yields an empty list.
pub(crate) fn parse_names(text: &str) -> Vec<String> {
    let names = text
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty() && !name.eq_ignore_ascii_case("all"));
    names.map(str::to_owned).collect()
}

pub(crate) fn state_name(limits: &QueueLimits) -> &'static str {
    STATES[limits.state as usize]
}

/// Slurm's default tier is 1, and Berth's 0.
pub(crate) fn tier(limits: &QueueLimits) -> i64 {
    i64::from(limits.tier) + 1
}

pub(crate) fn preempt_mode(limits: &QueueLimits) -> &'static str {
    if limits.preemptible == Some(true) {
        "REQUEUE"
    } else {
        "OFF"
    }
}

/// Formats a partition's `JobDefaults`, such as `DefCpuPerGPU=4`.
pub(crate) fn job_defaults(limits: &QueueLimits) -> String {
    let defaults = [
        ("DefCpuPerGPU", limits.cpus_per_gpu.into()),
        ("DefMemPerGPU", limits.mem_per_gpu_bytes >> 20),
    ];
    let set = defaults.iter().filter(|(_, amount)| *amount > 0);
    Vec::from_iter(set.map(|(key, amount)| format!("{key}={amount}"))).join(",")
}
