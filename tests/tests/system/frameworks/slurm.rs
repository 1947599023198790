//! Slurm's real clients, and steps in images.

use berth_tests::examples::environment;

use crate::script::passes;
use crate::slurm::python;

fn client(name: &str, test: &str) {
    super::unittest("slurm", name, &format!("test_clients.{test}"));
}

#[test]
fn submitit() {
    client("slurm", "Clients.test_submitit");
}

#[test]
fn hydra() {
    client("slurm", "Clients.test_hydra");
}

#[test]
fn dask_jobqueue() {
    client("slurm", "Clients.test_dask");
}

#[test]
fn open_mpi() {
    client("mpi", "OpenMpi");
}

#[test]
fn mpich() {
    client("mpich", "Mpich");
}

mod long {
    use super::*;

    #[test]
    fn snakemake() {
        client("slurm", "Clients.test_snakemake");
    }

    #[test]
    fn lightning() {
        client("torch", "Lightning");
    }

    #[test]
    fn step_time_limit() {
        passes(&mut python(&["-m", "unittest", "test_product.TimeLimit"]));
    }
}

mod namespaces {
    use super::*;

    #[test]
    fn steps_have_images() {
        let apptainer = environment("apptainer").unwrap().join("bin/apptainer");
        passes(python(&["-m", "unittest", "test_product.Images"]).env("APPTAINER", apptainer));
    }
}
