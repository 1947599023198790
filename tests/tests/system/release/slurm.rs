//! Slurm's real clients, and steps in images.

use berth_tests::launched::environment;

use crate::slurm::{passes, python};

fn client(name: &str, test: &str) {
    let program = environment(name).unwrap().join("bin/python");
    passes(&mut python(
        program,
        &["-m", "unittest", &format!("test_clients.{test}")],
    ));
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
fn long_snakemake() {
    client("slurm", "Clients.test_snakemake");
}

#[test]
fn long_lightning() {
    client("torch", "Lightning");
}

#[test]
fn open_mpi() {
    client("mpi", "OpenMpi");
}

#[test]
fn mpich() {
    client("mpich", "Mpich");
}

#[test]
fn steps_have_images_in_namespaces() {
    let apptainer = environment("apptainer").unwrap().join("bin/apptainer");
    passes(
        python("python3", &["-m", "unittest", "test_product.Images"]).env("APPTAINER", apptainer),
    );
}

#[test]
fn long_step_time_limit() {
    passes(&mut python(
        "python3",
        &["-m", "unittest", "test_product.TimeLimit"],
    ));
}
