//! Slurm's commands on real daemons. The cases, a real Slurm's answers to them, and the other tests are in `tests/slurm`.

use std::path::Path;
use std::process::Command;

use berth_tests::programs::Programs;

/// Runs Python there, with the programs first in `PATH`.
pub(crate) fn python(program: impl AsRef<Path>, words: &[&str]) -> Command {
    let programs = Programs::find().unwrap();
    let programs = programs.berth.parent().unwrap().display();
    let mut command = Command::new(program.as_ref());
    command
        .arg("-B")
        .args(words)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/slurm"));
    command.env(
        "PATH",
        format!("{programs}:{}", std::env::var("PATH").unwrap()),
    );
    command
}

pub(crate) fn passes(command: &mut Command) {
    let done = command.output().unwrap();
    let said = [done.stdout, done.stderr].concat();
    let said = String::from_utf8_lossy(&said);
    assert!(done.status.success() && !said.contains("Ran 0"), "{said}");
}

macro_rules! answered_as_by_slurm {
    ($($case:ident),*) => {$(
        #[test]
        fn $case() {
            passes(&mut python("python3", &["compare.py", stringify!($case)]));
        }
    )*};
}

answered_as_by_slurm!(
    changes, errors, layouts, options, signals, steps, variables, views
);

#[test]
fn an_imported_site_accepts_refuses_and_holds_as_slurm_did() {
    passes(&mut python("python3", &["teams.py"]));
}

#[test]
fn admins_import_a_site_and_keep_their_privileges() {
    passes(&mut python("python3", &["-m", "unittest", "test_admins"]));
}

#[test]
fn scripts_and_steps_have_what_berth_adds() {
    passes(&mut python(
        "python3",
        &["-m", "unittest", "test_product.Scripts"],
    ));
}

#[test]
fn berth_run_and_srun_make_the_same_steps() {
    passes(&mut python(
        "python3",
        &["-m", "unittest", "test_product.Steps"],
    ));
}

#[test]
fn hooks_profiles_and_scratch_space_of_a_site_count() {
    passes(&mut python("python3", &["-m", "unittest", "test_site"]));
}
