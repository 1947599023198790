//! A partition's keys as the settings of a queue, for `slurm.conf` and for `scontrol`.

use berth_types::{QueueChange, QueueState, QueueTerms};

use crate::values;

/// Slurm's names, in the order of [`QueueState::ALL`].
const STATES: [&str; 4] = ["UP", "DOWN", "DRAIN", "INACTIVE"];
const TIME: &str = "a time, such as 90 or 1-12:00:00";
const MEMORY: &str = "MiB, such as 4000";

/// A key, the least letters that `scontrol` takes for it, what its value must be, and how it is set.
pub(crate) type Key = (
    &'static str,
    usize,
    &'static str,
    fn(&mut QueueTerms, &str) -> Option<()>,
);

/// The keys that mean the same whatever else is set.
pub(crate) const KEYS: [Key; 10] = [
    ("MaxTime", 4, TIME, |terms, text| {
        time(text).map(|ms| terms.time_limit_ms = ms)
    }),
    ("DefaultTime", 8, TIME, |terms, text| {
        time(text).map(|ms| terms.default_time_ms = ms)
    }),
    ("Default", 7, "YES or NO", |terms, text| {
        let at = position(
            &["yes", "up", "true", "1", "no", "down", "false", "0"],
            text,
        );
        at.map(|at| terms.is_default = at < 4)
    }),
    ("DefMemPerCPU", 10, MEMORY, |terms, text| {
        memory(text).map(|bytes| terms.mem_per_cpu_bytes = bytes)
    }),
    ("DefMemPerGPU", 10, MEMORY, |terms, text| {
        memory(text).map(|bytes| terms.mem_per_gpu_bytes = bytes)
    }),
    ("DefCpuPerGPU", 6, "a number", |terms, text| {
        number(text).map(|cpus| terms.cpus_per_gpu = cpus)
    }),
    ("State", 2, "UP, DOWN, DRAIN or INACTIVE", |terms, text| {
        position(&STATES, text).map(|at| terms.state = QueueState::ALL[at].1)
    }),
    ("PriorityTier", 8, "a number up to 65535", |terms, text| {
        u16::try_from(number(text)?)
            .ok()
            .map(|tier| terms.tier = i32::from(tier) - 1)
    }),
    ("MaxNodes", 4, "a number or UNLIMITED", |terms, text| {
        match is_unlimited(text) {
            true => terms.job_limit.remove("nodes"),
            false => terms
                .job_limit
                .insert("nodes".to_owned(), number(text)?.into()),
        };
        Some(())
    }),
    ("AllowGroups", 6, "names", |terms, text| {
        terms.groups = names(text);
        Some(())
    }),
];

/// The settings of a partition that masters without teams know.
pub fn basic_change(terms: &QueueTerms) -> QueueChange {
    QueueChange {
        nodes: Some(terms.nodes.clone()),
        node_labels: Some(terms.node_labels.clone()),
        is_default: Some(terms.is_default),
        time_limit_ms: Some(terms.time_limit_ms),
        default_time_ms: Some(terms.default_time_ms),
        mem_per_cpu_bytes: Some(terms.mem_per_cpu_bytes),
        accounts: Some(terms.accounts.clone()),
        qos: Some(terms.qos.clone()),
        ..QueueChange::default()
    }
}

fn position(words: &[&str], text: &str) -> Option<usize> {
    words
        .iter()
        .position(|word| word.eq_ignore_ascii_case(text))
}

pub(crate) fn is_unlimited(text: &str) -> bool {
    position(&["unlimited", "infinite", "none", "-1"], text).is_some()
}

/// As in C, so `010` is 8. A `k` multiplies by 1024.
pub(crate) fn number(text: &str) -> Option<u32> {
    let (digits, factor) = text
        .strip_suffix(['k', 'K'])
        .map_or((text, 1), |digits| (digits, 1_024));
    let (digits, radix) = match digits.strip_prefix("0x") {
        Some(digits) => (digits, 16),
        None => (digits, if digits.starts_with('0') { 8 } else { 10 }),
    };
    u32::from_str_radix(digits, radix).ok()?.checked_mul(factor)
}

/// Milliseconds; 0 for none.
pub(crate) fn time(text: &str) -> Option<u64> {
    values::time_limit(text).or(is_unlimited(text).then_some(0))
}

/// Bytes; 0 for none.
pub(crate) fn memory(text: &str) -> Option<u64> {
    values::memory(text).or(is_unlimited(text).then_some(0))
}

/// The items of a list; none for `ALL`.
pub(crate) fn names(text: &str) -> Vec<String> {
    let all = text
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty() && !name.eq_ignore_ascii_case("all"));
    all.map(str::to_owned).collect()
}

pub(crate) fn state(terms: &QueueTerms) -> &'static str {
    STATES[terms.state as usize]
}

/// Slurm's default tier is 1, and Berth's 0.
pub(crate) fn tier(terms: &QueueTerms) -> i64 {
    i64::from(terms.tier) + 1
}

pub(crate) fn preempt_mode(terms: &QueueTerms) -> &'static str {
    if terms.preemptible == Some(true) {
        "REQUEUE"
    } else {
        "OFF"
    }
}

/// Such as `DefCpuPerGPU=4`.
pub(crate) fn job_defaults(terms: &QueueTerms) -> String {
    let all = [
        ("DefCpuPerGPU", terms.cpus_per_gpu.into()),
        ("DefMemPerGPU", terms.mem_per_gpu_bytes >> 20),
    ];
    let set = all.iter().filter(|(_, amount)| *amount > 0);
    Vec::from_iter(set.map(|(key, amount)| format!("{key}={amount}"))).join(",")
}
