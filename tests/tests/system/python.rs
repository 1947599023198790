//! The Python package on a live cluster. The tests themselves are in `sdk/python/tests/live`.

use std::path::Path;
use std::process::Command;

use berth_tests::{TestCluster, examples};

use crate::harness::single_master;

async fn run_suite(module: &str) {
    let python = examples::install_environment("notebook")
        .unwrap()
        .join("bin/python");
    let cluster = TestCluster::start(single_master(1)).await.unwrap();
    let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("../sdk/python");
    let package = package.canonicalize().unwrap();
    let output = Command::new(python)
        .args(["-B", "-m", "unittest", "discover"])
        .args(["--pattern", module, "-s"])
        .arg(package.join("tests/live"))
        .current_dir(cluster.dir())
        .env_remove("BERTH_DIR")
        .env("BERTH_ADDR", cluster.addresses().join(","))
        .env("BERTH_CLI", &cluster.binaries().berth)
        .env("XDG_CONFIG_HOME", cluster.dir())
        .env("PYTHONPATH", package)
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    // A pattern that matches no test must not count as a pass.
    assert!(
        output.status.success() && !stderr.contains("Ran 0"),
        "{stderr}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn functions_run_on_the_cluster() {
    run_suite("test_executor.py").await;
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn job_objects_work_on_the_cluster() {
        run_suite("test_objects.py").await;
    }
}

mod long {
    use super::*;

    #[test]
    fn no_resume_is_from_a_mixed_or_partial_save_in_10000_runs() {
        let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("../sdk/python");
        let output = Command::new("python3")
            .args(["-B", "tests/test_whole_saves.py", "10000"])
            .current_dir(&package)
            .env("PYTHONPATH", &package)
            .output()
            .unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("10000 runs, 0 wrong"), "{report}");
    }
}
