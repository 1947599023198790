//! Soft resource limits as the variables in which Slurm's `--propagate` carries them to a node.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Begins the name of each variable.
pub const PREFIX: &str = "SLURM_RLIMIT_";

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

/// The variables for this process's limit of a name such as `STACK`, or for `ALL`; none for another name.
pub fn variables(wanted: &str) -> Vec<(String, String)> {
    let named = RESOURCES
        .into_iter()
        .filter(|(name, _)| ["ALL", name].contains(&wanted));
    named
        .map(|(name, resource)| {
            (
                format!("{PREFIX}{name}"),
                getrlimit(resource).current.unwrap_or(u64::MAX).to_string(),
            )
        })
        .collect()
}

/// Has a command start with the limits that `take` has variables for. Returns a warning for each that exceeds its hard limit.
#[allow(unsafe_code)]
pub fn apply(
    command: &mut std::process::Command,
    mut take: impl FnMut(&str) -> Option<String>,
) -> Vec<String> {
    let (mut limits, mut warnings) = (Vec::new(), Vec::new());
    for (name, resource) in RESOURCES {
        let Some(wanted) =
            take(&format!("{PREFIX}{name}")).and_then(|text| text.parse::<u64>().ok())
        else {
            continue;
        };
        let maximum = getrlimit(resource).maximum;
        let soft = wanted.min(maximum.unwrap_or(u64::MAX));
        if soft < wanted {
            warnings.push(format!(
                "cannot propagate RLIMIT_{name}: the node allows {soft}"
            ));
        }
        let current = (soft < u64::MAX).then_some(soft);
        limits.push((resource, Rlimit { current, maximum }));
    }
    let set = move || {
        Ok(limits
            .iter()
            .try_for_each(|(resource, limit)| setrlimit(*resource, *limit))?)
    };
    // SAFETY: the closure runs between fork and exec, and only makes system calls.
    unsafe { std::os::unix::process::CommandExt::pre_exec(command, set) };
    warnings
}
