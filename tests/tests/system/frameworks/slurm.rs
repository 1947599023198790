//! Third-party Slurm clients, and steps with time limits or in container images. The tests are in `tests/slurm`.

use berth_tests::examples::install_environment;

use crate::script::assert_passes;
use crate::slurm::python;

fn test_client(environment_name: &str, test: &str) {
    super::run_unittest("slurm", environment_name, &format!("test_clients.{test}"));
}

#[test]
fn submitit() {
    test_client("slurm", "Clients.test_submitit");
}

#[test]
fn hydra() {
    test_client("slurm", "Clients.test_hydra");
}

#[test]
fn dask_jobqueue() {
    test_client("slurm", "Clients.test_dask");
}

#[test]
fn open_mpi() {
    test_client("mpi", "OpenMpi");
}

#[test]
fn mpich() {
    test_client("mpich", "Mpich");
}

mod long {
    use super::*;

    #[test]
    fn snakemake() {
        test_client("slurm", "Clients.test_snakemake");
    }

    #[test]
    fn lightning() {
        test_client("torch", "Lightning");
    }

    #[test]
    fn step_time_limit() {
        assert_passes(&mut python(&["-m", "unittest", "test_product.TimeLimit"]));
    }
}

mod namespaces {
    use super::*;

    #[test]
    fn steps_run_in_images() {
        let apptainer = install_environment("apptainer")
            .unwrap()
            .join("bin/apptainer");
        assert_passes(
            python(&["-m", "unittest", "test_product.Images"]).env("APPTAINER", apptainer),
        );
    }
}
