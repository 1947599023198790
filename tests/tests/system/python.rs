//! The Python package on a live cluster. The tests themselves are in `sdk/python/tests/live`.

use std::path::Path;
use std::process::Command;

use berth_tests::{Cluster, Plan, examples};

async fn passes(module: &str) {
    let python = examples::environment("notebook")
        .unwrap()
        .join("bin/python");
    let plan = Plan {
        masters: 1,
        agents: 1,
        ..Plan::default()
    };
    let cluster = Cluster::start(plan).await.unwrap();
    let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("../sdk/python");
    let package = package.canonicalize().unwrap();
    let done = Command::new(python)
        .args([
            "-B",
            "-m",
            "unittest",
            "discover",
            "--pattern",
            module,
            "-s",
        ])
        .arg(package.join("tests/live"))
        .current_dir(cluster.dir())
        .env_remove("BERTH_DIR")
        .env("BERTH_ADDR", cluster.addresses().join(","))
        .env("BERTH_CLI", &cluster.programs().berth)
        .env("XDG_CONFIG_HOME", cluster.dir())
        .env("PYTHONPATH", package)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success() && !said.contains("Ran 0"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn functions_run_on_the_cluster() {
    passes("test_executor.py").await;
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn jobs_are_objects() {
        passes("test_objects.py").await;
    }
}
