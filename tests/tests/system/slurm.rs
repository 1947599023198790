//! Slurm's commands on real daemons. `tests/slurm` holds the cases, the output recorded from a real Slurm, and the
//! other tests.

use std::process::Command;

use crate::script::{assert_passes, command};

pub(crate) fn python(args: &[&str]) -> Command {
    let mut python = command("python3", "slurm");
    python.args(args);
    python
}

macro_rules! compare_with_slurm {
    ($($case:ident),*) => {$(
        #[test]
        fn $case() {
            assert_passes(&mut python(&["compare.py", stringify!($case)]));
        }
    )*};
}

compare_with_slurm!(changes, errors, layouts, options, signals, steps, views);

#[test]
fn imported_site_accepts_rejects_and_holds_like_slurm() {
    assert_passes(&mut python(&["teams.py"]));
}

#[test]
fn admins_import_a_site_and_keep_their_privileges() {
    assert_passes(&mut python(&["-m", "unittest", "test_admins"]));
}

#[test]
fn scripts_and_steps_support_berth_extensions() {
    assert_passes(&mut python(&["-m", "unittest", "test_product.Scripts"]));
}

#[test]
fn berth_run_and_srun_make_the_same_steps() {
    assert_passes(&mut python(&["-m", "unittest", "test_product.Steps"]));
}

#[test]
fn site_hooks_profiles_and_scratch_space_apply() {
    assert_passes(&mut python(&["-m", "unittest", "test_site"]));
}

mod smoke {
    use super::*;

    compare_with_slurm!(variables);
}
