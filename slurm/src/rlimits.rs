//! What `ulimit` has set for `srun` holds for its tasks. Only `--propagate` lowers a limit: a login node's locked memory would break
//! InfiniBand.

use berth_slurm::Refusal;
use berth_slurm::environment::Env;
use berth_slurm::options::Options;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const RESOURCES: [(&str, Resource); 5] = [
    ("core", Resource::Core),
    ("memlock", Resource::Memlock),
    ("nofile", Resource::Nofile),
    ("nproc", Resource::Nproc),
    ("stack", Resource::Stack),
];

/// This process's soft limits.
pub(super) fn own() -> impl Iterator<Item = (String, u64)> {
    let soft = |resource| getrlimit(resource).current.unwrap_or(u64::MAX);
    let all = RESOURCES.into_iter();
    all.map(move |(name, resource)| (name.to_owned(), soft(resource)))
}

/// As far as the hard limits allow.
pub(super) fn raise(wanted: impl Fn(&str) -> Option<u64>) {
    for (name, resource) in RESOURCES {
        let Rlimit { current, maximum } = getrlimit(resource);
        let soft = wanted(name).unwrap_or(0).min(maximum.unwrap_or(u64::MAX));
        if current.is_some_and(|current| current < soft) {
            let current = (soft < u64::MAX).then_some(soft);
            // The kernel has a bound of its own for open files.
            let _ = setrlimit(resource, Rlimit { current, maximum });
        }
    }
}

/// Sets the variables for the limits that `--propagate` names, and no others.
pub(super) fn propagate(options: &Options, env: &mut Env) -> Result<(), Refusal> {
    env.retain(|name, _| !name.starts_with(berth_host::limits::PREFIX));
    let list = options.get("propagate").unwrap_or("NONE").to_uppercase();
    for name in list.split(',').filter(|name| *name != "NONE") {
        let name = if list.is_empty() {
            "ALL"
        } else {
            name.trim_start_matches("RLIMIT_")
        };
        let variables = berth_host::limits::variables(name);
        if variables.is_empty() {
            return Err(Refusal::invalid("propagate"));
        }
        env.extend(variables);
    }
    Ok(())
}
