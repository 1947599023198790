use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use super::*;

const KEY: TaskKey = TaskKey {
    job: JobId(7),
    epoch: Epoch(2),
    rank: Rank(0),
};

/// Creates a plain directory that looks like a cgroup with these controllers.
fn fake_cgroup(controllers: &str) -> (tempfile::TempDir, CgroupPath) {
    let dir = tempfile::tempdir().unwrap();
    let root = CgroupPath {
        dir: dir.path().join("berth"),
        name: "/berth".into(),
    };
    std::fs::create_dir(&root.dir).unwrap();
    std::fs::write(root.dir.join("cgroup.controllers"), controllers).unwrap();
    std::fs::write(root.dir.join("cgroup.procs"), "").unwrap();
    (dir, root)
}

fn fake_tree(controllers: &str) -> (tempfile::TempDir, CgroupTree) {
    let (dir, root) = fake_cgroup(controllers);
    (dir, CgroupTree::open(root).unwrap())
}

fn read(tree: &CgroupTree, file: &str) -> Option<String> {
    std::fs::read_to_string(tree.task_dir(KEY).join(file)).ok()
}

#[test]
fn limits_are_written_to_controller_files() {
    let (_dir, tree) = fake_tree("cpuset cpu io memory pids\n");
    assert_eq!(tree.isolation().enforced, ["cpu", "memory", "pids"]);
    assert_eq!(tree.isolation().note, "devices not enforced");
    let limits = CgroupLimits {
        millicpu: 2_500,
        mem_bytes: 3 << 30,
        pids: 512,
        reserved_millicpu: 0,
    };
    tree.create(KEY, &limits).unwrap();
    for (file, value) in [
        // 2.5 CPUs are 250 ms in every 100 ms period.
        ("cpu.max", "250000 100000"),
        ("memory.max", "3221225472"),
        ("memory.oom.group", "1"),
        ("pids.max", "512"),
    ] {
        assert_eq!(read(&tree, file).as_deref(), Some(value), "{file}");
    }
}

#[test]
fn tiny_cpu_quota_is_raised_and_zero_means_unlimited() {
    let (_dir, tree) = fake_tree("cpu memory pids");
    let limits = CgroupLimits {
        millicpu: 1,
        ..CgroupLimits::default()
    };
    tree.create(KEY, &limits).unwrap();
    // The quota of 100 µs is raised to `MIN_QUOTA_US`.
    assert_eq!(read(&tree, "cpu.max").as_deref(), Some("1000 100000"));
    assert_eq!(read(&tree, "memory.max"), None);
    assert_eq!(read(&tree, "pids.max"), None);
}

#[test]
fn unavailable_controllers_are_skipped_and_reported() {
    let (_dir, tree) = fake_tree("memory hugetlb");
    let isolation = tree.isolation();
    assert_eq!(isolation.enforced, ["memory"]);
    assert!(
        isolation.note.starts_with("cpu, pids not limited"),
        "{isolation}"
    );
    let limits = CgroupLimits {
        millicpu: 1_000,
        mem_bytes: 1 << 20,
        pids: 5,
        reserved_millicpu: 0,
    };
    tree.create(KEY, &limits).unwrap();
    assert_eq!(read(&tree, "cpu.max"), None);
    assert_eq!(read(&tree, "memory.max").as_deref(), Some("1048576"));
}

#[test]
fn processes_are_moved_out_before_children_are_limited() {
    let (_dir, root) = fake_cgroup("memory");
    std::fs::write(root.dir.join("cgroup.procs"), "17\n").unwrap();
    let tree = CgroupTree::open(root).unwrap();
    let procs = tree.root().dir.join(SUPERVISOR).join("cgroup.procs");
    assert_eq!(std::fs::read_to_string(procs).unwrap(), "17");
}

#[test]
fn open_rejects_second_keeper_and_non_cgroup_directory() {
    let (_dir, root) = fake_cgroup("memory");
    let first = CgroupTree::open(root.clone()).unwrap();
    let second = CgroupTree::open(root.clone()).unwrap_err();
    assert!(second.contains("another keeper"), "{second}");
    drop(first);
    std::fs::remove_file(root.dir.join("cgroup.controllers")).unwrap();
    let error = CgroupTree::open(root).unwrap_err();
    assert!(error.contains("cgroup.controllers"), "{error}");
}

#[test]
fn oom_kills_are_read_from_memory_events() {
    let (_dir, tree) = fake_tree("memory");
    tree.create(KEY, &CgroupLimits::default()).unwrap();
    assert_eq!(tree.oom_kills(KEY), 0);
    let events = "low 0\nhigh 0\nmax 31\noom 2\noom_kill 3\noom_group_kill 1\n";
    std::fs::write(tree.task_dir(KEY).join("memory.events"), events).unwrap();
    assert_eq!(tree.oom_kills(KEY), 3);
}

#[test]
fn task_is_identified_by_cgroup_name() {
    let task = |cgroup| task_for_cgroup("/system.slice/berth.scope", cgroup);
    assert_eq!(task("/system.slice/berth.scope/task-7.2.0"), Some(KEY));
    assert_eq!(
        task("/system.slice/berth.scope/task-7.2.0/inner/x"),
        Some(KEY)
    );
    for other in [
        "/system.slice/berth.scope",
        "/system.slice/berth.scope/supervisor",
        "/system.slice/berth.scope/task-7.2",
        "/system.slice/berth.scope/task-7.2.0.1",
        "/system.slice/berth.scope/task-7.2.x",
        "/system.slice/berth.scopetask-7.2.0",
        "/other/task-7.2.0",
        "/",
    ] {
        assert_eq!(task(other), None, "{other}");
    }
}

/// A real kernel cgroup, removed when the test ends.
struct RealCgroup(CgroupTree);

impl RealCgroup {
    fn create(name: &str) -> Self {
        let mount = CgroupMount::detect().expect("this test needs cgroup v2");
        let name = format!("berth-test-{name}-{}", std::process::id());
        let tree = CgroupTree::open_at(&mount.point.join(name));
        Self(tree.expect("this test needs permission to create a cgroup"))
    }
}

impl Drop for RealCgroup {
    fn drop(&mut self) {
        let _ = self.0.sweep();
        let _ = std::fs::remove_dir(&self.0.root.dir);
    }
}

/// Spawns a shell in the cgroup. Its child starts a new session, out of reach of signals to the process group.
fn spawn_with_detached_child(tree: &CgroupTree) -> Child {
    let mut command = Command::new("sh");
    command
        .args(["-c", "setsid sleep 600 & sleep 600"])
        .process_group(0);
    let procs = tree.create(KEY, &CgroupLimits::default()).unwrap();
    crate::cgroup::enter::enter_before_exec(&mut command, procs);
    command.spawn().unwrap()
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out: {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

mod cgroup_v2 {
    use super::*;

    #[test]
    fn kill_ends_every_process_in_cgroup() {
        let RealCgroup(tree) = &RealCgroup::create("gang");
        let mut child = spawn_with_detached_child(tree);
        let procs = || read(tree, "cgroup.procs").unwrap_or_default();
        // The shell and its two `sleep`s.
        wait_until("three processes in the group", || {
            procs().lines().count() == 3
        });
        let cgroup = std::fs::read_to_string(format!("/proc/{}/cgroup", child.id())).unwrap();
        let name = crate::cgroup::hierarchy::parse_proc_cgroup(&cgroup).unwrap();
        assert_eq!(task_for_cgroup(&tree.root().name, name), Some(KEY));
        assert!(!tree.remove(KEY), "a cgroup with processes was removed");
        tree.kill(KEY);
        assert!(!child.wait().unwrap().success());
        wait_until("the cgroup is removed", || tree.remove(KEY));
    }

    #[test]
    fn sweep_kills_tasks_of_previous_keeper() {
        let RealCgroup(tree) = &RealCgroup::create("sweep");
        let mut child = spawn_with_detached_child(tree);
        let waiter = std::thread::spawn(move || child.wait().unwrap());
        assert_eq!(tree.sweep(), Ok(1));
        assert!(!waiter.join().unwrap().success());
        assert_eq!(tree.sweep(), Ok(0));
    }
}
