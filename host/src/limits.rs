//! Propagates soft resource limits to a node through environment variables, as Slurm's `--propagate` does.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub const VARIABLE_PREFIX: &str = "SLURM_RLIMIT_";

const RESOURCES: [(&str, Resource); 10] = [
    ("AS", Resource::As),
    ("CORE", Resource::Core),
    ("CPU", Resource::Cpu),
    ("DATA", Resource::Data),
    ("FSIZE", Resource::Fsize),
    ("MEMLOCK", Resource::Memlock),
    ("NOFILE", Resource::Nofile),
    ("NPROC", Resource::Nproc),
    ("RSS", Resource::Rss),
    ("STACK", Resource::Stack),
];

/// Returns this process's limits as variables. `selector` is a name such as `STACK`, or `ALL`. An unknown name selects
/// nothing.
pub fn variables(selector: &str) -> Vec<(String, String)> {
    let selected = RESOURCES
        .into_iter()
        .filter(|(name, _)| ["ALL", name].contains(&selector));
    selected
        .map(|(name, resource)| {
            (
                format!("{VARIABLE_PREFIX}{name}"),
                getrlimit(resource).current.unwrap_or(u64::MAX).to_string(),
            )
        })
        .collect()
}

/// Makes `command` start with the limits that `take_variable` returns. A limit above the hard limit is capped, and
/// yields a warning.
#[allow(unsafe_code)]
pub fn apply(
    command: &mut std::process::Command,
    mut take_variable: impl FnMut(&str) -> Option<String>,
) -> Vec<String> {
    let mut limits = Vec::new();
    let mut warnings = Vec::new();
    for (name, resource) in RESOURCES {
        let Some(requested) = take_variable(&format!("{VARIABLE_PREFIX}{name}"))
            .and_then(|text| text.parse::<u64>().ok())
        else {
            continue;
        };
        let maximum = getrlimit(resource).maximum;
        let soft = requested.min(maximum.unwrap_or(u64::MAX));
        if soft < requested {
            warnings.push(format!(
                "cannot propagate RLIMIT_{name}: the node allows {soft}"
            ));
        }
        let current = (soft < u64::MAX).then_some(soft);
        limits.push((resource, Rlimit { current, maximum }));
    }
    let set_limits = move || {
        Ok(limits
            .iter()
            .try_for_each(|(resource, limit)| setrlimit(*resource, *limit))?)
    };
    // SAFETY: the closure runs between fork and exec, and only makes system calls.
    unsafe { std::os::unix::process::CommandExt::pre_exec(command, set_limits) };
    warnings
}
