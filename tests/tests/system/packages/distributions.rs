//! The output of `make packages` works on the oldest supported C library, and as RPMs.

mod namespaces {
    use std::path::PathBuf;
    use std::process::Command;

    use crate::packages::pack::{build_dir, repo_root, run_ok};

    /// The directory above `debian`, `rpm` and `wheels`.
    fn packages_dir() -> PathBuf {
        let named = std::env::var_os("BERTH_PACKAGES").map(|dir| repo_root().join(dir));
        let dir = named.unwrap_or_else(|| build_dir().with_file_name("quick-packages"));
        assert!(
            dir.join("rpm").is_dir(),
            "{dir:?} has no packages. hint: make test-distributions"
        );
        dir
    }

    fn script(name: &str) -> Command {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "--pid", "--kill-child"]);
        command.arg(repo_root().join("tests/distributions").join(name));
        command
    }

    fn assert_runs_jobs_on_old_glibc(format: &str) {
        let root = tempfile::tempdir().unwrap();
        let environment = repo_root().join(".deps/frameworks/old-glibc");
        let paths = [&packages_dir(), &environment, root.path()];
        run_ok(script("old-glibc").arg(format).args(paths));
    }

    #[test]
    fn debs_run_jobs_on_old_glibc() {
        assert_runs_jobs_on_old_glibc("deb");
    }

    #[test]
    fn rpms_run_jobs_on_old_glibc() {
        assert_runs_jobs_on_old_glibc("rpm");
    }

    #[test]
    fn the_wheel_runs_jobs_on_old_glibc() {
        assert_runs_jobs_on_old_glibc("wheel");
    }

    #[test]
    fn hooks_break_no_job_on_old_python() {
        for name in ["python36", "python38"] {
            let scratch = tempfile::tempdir().unwrap();
            let python = repo_root().join(format!(".deps/frameworks/{name}/bin/python3"));
            let mut command = Command::new(repo_root().join("tests/distributions/old-python"));
            run_ok(command.arg(python).arg(scratch.path()));
        }
    }

    #[test]
    fn rpms_keep_services_configuration_and_data() {
        let scratch = tempfile::tempdir().unwrap();
        run_ok(
            script("rpm-lifecycle")
                .arg(packages_dir())
                .arg(scratch.path()),
        );
    }
}
