//! `berth-agent doctor`: checks whether this machine can serve as a node. Changes nothing, and needs no privileges.

mod driver;
mod hardening;
mod host;

use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

use berth_api::diagnosis::{Diagnosis, DiagnosisStatus};
use berth_host::subprocess::Subprocess;

use crate::launch::container::{ContainerRuntime, RuntimeKind};
use crate::launch::program;

/// Prints one JSON line per check or, with `only_gpus`, one line about the GPUs visible to this process.
/// `offered` is the number of GPUs that the masters have on record for this node.
pub fn run(only_gpus: bool, offered: Option<usize>) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let root = host::HostRoot(Path::new("/"));
    if only_gpus {
        let counts =
            driver::survey(driver::SurveyScope::Readings)?.into_gpu_counts(root.gpus_on_bus());
        return writeln!(out, "{}", serde_json::to_string(&counts)?);
    }

    let mut diagnoses = Vec::new();
    // Skip the driver checks inside a task, which sees only its job's GPUs. The masters know the health of all of them.
    if std::env::var_os("BERTH_TASK_DIR").is_none() {
        let survey = driver::survey(driver::SurveyScope::ReadingsAndCuda)?;
        diagnoses.extend(survey.diagnose(root.gpus_on_bus()));
    }
    if let Some(offered) = offered
        && let Some(missing) = driver::diagnose_missing_gpus(offered, root.gpus_on_bus())
    {
        diagnoses.push(missing);
    }

    let runtime = ContainerRuntime::detect();
    let mut host_checks = root.diagnose(runtime.as_ref().map(|runtime| runtime.kind));
    if let Some(broken) = runtime.as_ref().and_then(diagnose_runtime) {
        // Replace the host's own verdict on containers, which assumes a working runtime.
        host_checks.retain(|diagnosis| diagnosis.check != broken.check);
        host_checks.push(broken);
    }
    diagnoses.extend(host_checks);
    diagnoses.push(host::check_clock(host::is_synchronised()));
    diagnoses.extend(diagnose_python(&std::env::var("PATH").unwrap_or_default()));

    for diagnosis in &diagnoses {
        writeln!(out, "{}", serde_json::to_string(diagnosis)?)?;
    }
    Ok(())
}

/// Prints the driver's data for this machine's GPUs as JSON, which the fake NVML can replay in tests.
pub fn print_hardware_report() -> io::Result<()> {
    let survey = driver::survey(driver::SurveyScope::Readings)?;
    writeln!(io::stdout().lock(), "{:#}", survey.into_report())
}

/// Reports a fault if the container runtime cannot even print its version.
fn diagnose_runtime(runtime: &ContainerRuntime) -> Option<Diagnosis> {
    let version_arg = if runtime.kind == RuntimeKind::Enroot {
        "version"
    } else {
        "--version"
    };
    let mut command = Command::new(&runtime.program);
    command.arg(version_arg).env("PATH", runtime.search_path());
    let output = Subprocess::CAPTURE.run_blocking(command);
    if output.is_ok_and(|output| output.status.success()) {
        return None;
    }
    let finding = format!("`{} {version_arg}` fails", runtime.program.display());
    Some(Diagnosis::new(
        "containers",
        DiagnosisStatus::Failed,
        finding,
        "install it again",
    ))
}

/// The checkpoint supervisor starts under `python3`, and looks for a newer version by these names.
fn diagnose_python(search_path: &str) -> Option<Diagnosis> {
    let has = |name: &str| program::find(name, search_path, Path::new("/")).is_ok();
    let missing = if !has("python3") {
        "python3"
    } else if (9..30).any(|minor| has(&format!("python3.{minor}"))) {
        return None;
    } else {
        "python3.9 or newer"
    };
    let finding =
        format!("PATH has no {missing}, so jobs with `checkpoint.watch` must bring their own");
    let fix = format!("install {missing}");
    Some(Diagnosis::new(
        "python",
        DiagnosisStatus::Warning,
        finding,
        fix,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_old_python_is_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let fix_after = |name: &str| {
            std::os::unix::fs::symlink("/bin/true", dir.path().join(name)).unwrap();
            diagnose_python(dir.path().to_str().unwrap()).map(|diagnosis| diagnosis.fix)
        };
        assert_eq!(fix_after("python3.6").unwrap(), "install python3");
        assert_eq!(fix_after("python3").unwrap(), "install python3.9 or newer");
        assert_eq!(fix_after("python3.11"), None);
    }

    #[test]
    fn broken_runtime_is_a_fault() {
        let runtime = |program: &str| ContainerRuntime {
            kind: RuntimeKind::Apptainer,
            program: program.into(),
        };
        assert_eq!(diagnose_runtime(&runtime("/bin/true")), None);
        let broken = diagnose_runtime(&runtime("/bin/false")).unwrap();
        assert_eq!(broken.verdict, DiagnosisStatus::Failed);
    }

    #[test]
    fn offering_fewer_gpus_than_bus_has_is_a_fault() {
        assert_eq!(driver::diagnose_missing_gpus(4, 4), None);
        let missing = driver::diagnose_missing_gpus(3, 4).unwrap();
        assert!(missing.finding.contains("3 of the 4"), "{missing:?}");
    }
}
