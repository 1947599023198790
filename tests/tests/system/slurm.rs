//! Slurm's commands on real daemons. The cases, a real Slurm's answers to them, and the other tests are in `tests/slurm`.

use std::process::Command;

use crate::script::{command, passes};

pub(crate) fn python(words: &[&str]) -> Command {
    let mut python = command("python3", "slurm");
    python.args(words);
    python
}

macro_rules! answered_as_by_slurm {
    ($($case:ident),*) => {$(
        #[test]
        fn $case() {
            passes(&mut python(&["compare.py", stringify!($case)]));
        }
    )*};
}

answered_as_by_slurm!(changes, errors, layouts, options, signals, steps, views);

#[test]
fn an_imported_site_accepts_refuses_and_holds_as_slurm_did() {
    passes(&mut python(&["teams.py"]));
}

#[test]
fn admins_import_a_site_and_keep_their_privileges() {
    passes(&mut python(&["-m", "unittest", "test_admins"]));
}

#[test]
fn scripts_and_steps_have_what_berth_adds() {
    passes(&mut python(&["-m", "unittest", "test_product.Scripts"]));
}

#[test]
fn berth_run_and_srun_make_the_same_steps() {
    passes(&mut python(&["-m", "unittest", "test_product.Steps"]));
}

#[test]
fn hooks_profiles_and_scratch_space_of_a_site_count() {
    passes(&mut python(&["-m", "unittest", "test_site"]));
}

mod smoke {
    use super::*;

    answered_as_by_slurm!(variables);
}
