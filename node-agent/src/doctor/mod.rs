//! Whether this machine is fit to be a node: `berth-agent doctor`. It changes nothing, and needs no privileges.

mod driver;
mod host;

use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use berth_api::diagnosis::{Diagnosis, Verdict};

use crate::launch::container::{Kind, Runtime};

/// Prints a line of JSON for each check; with `only_gpus`, one for the GPUs that this process finds.
///
/// # Errors
/// If the probe cannot be started, or nobody reads.
pub fn run(only_gpus: bool, offered: Option<usize>) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let root = host::Host(Path::new("/"));
    if only_gpus {
        let seen = driver::survey()?.seen(root.gpus_on_bus());
        return writeln!(out, "{}", serde_json::to_string(&seen)?);
    }
    let mut all: Vec<Diagnosis> = Vec::new();
    // A task finds only its job's GPUs. Masters know how all of them are doing.
    if std::env::var_os("BERTH_TASK_DIR").is_none() {
        all.extend(driver::survey()?.diagnose(root.gpus_on_bus()));
    }
    all.extend(offered.and_then(|offered| driver::missing(offered, root.gpus_on_bus())));
    let runtime = Runtime::detect();
    let mut of_host = root.diagnose(runtime.as_ref().map(|runtime| runtime.kind));
    if let Some(broken) = runtime.as_ref().and_then(broken) {
        of_host.retain(|one| one.check != broken.check);
        of_host.push(broken);
    }
    all.extend(of_host);
    all.push(host::clock(host::is_synchronised()));
    all.iter()
        .try_for_each(|one| writeln!(out, "{}", serde_json::to_string(one)?))
}

/// Prints what the driver says of this machine's GPUs as JSON, which the tests' stand-in for NVML replays.
///
/// # Errors
/// As [`run`].
pub fn report() -> io::Result<()> {
    writeln!(io::stdout().lock(), "{:#}", driver::survey()?.report())
}

/// A finding if it cannot even tell its version.
fn broken(runtime: &Runtime) -> Option<Diagnosis> {
    let word = if runtime.kind == Kind::Enroot {
        "version"
    } else {
        "--version"
    };
    let mut asked = Command::new(&runtime.program);
    let answer = asked
        .arg(word)
        .env("PATH", runtime.path())
        .stdin(Stdio::null())
        .output();
    let finding = format!("`{} {word}` fails", runtime.program.display());
    (!answer.is_ok_and(|answer| answer.status.success()))
        .then(|| Diagnosis::new("containers", Verdict::Fault, finding, "install it again"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_that_only_fails_and_cards_that_are_not_offered_are_faults() {
        let runtime = |program: &str| Runtime {
            kind: Kind::Apptainer,
            program: program.into(),
        };
        assert_eq!(broken(&runtime("/bin/true")), None);
        assert_eq!(
            broken(&runtime("/bin/false")).unwrap().verdict,
            Verdict::Fault
        );
        assert_eq!(driver::missing(4, 4), None);
        assert!(
            driver::missing(3, 4)
                .unwrap()
                .finding
                .contains("3 of the 4")
        );
    }
}
