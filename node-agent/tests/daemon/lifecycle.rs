//! Tests of a task's lifecycle, from its launch until its record is forgotten.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use berth_agent_protocol::{LaunchTask, TaskEvent};
use berth_types::{GpuShare, TaskInventory, TaskKey};

use crate::harness::{
    EXIT_SIGKILL, EXIT_SIGTERM, FakeMaster, TestNode, is_alive, key, shell, start_cluster, until,
};

#[tokio::test(flavor = "multi_thread")]
async fn tasks_end_with_their_codes_and_signals() {
    let (master, node) = start_cluster().await;
    // Columns: job, script, exit code (128 + n for signal n), start of the reason.
    let cases = [
        (1, "exit 0", 0, ""),
        (2, "exit 3", 3, ""),
        (3, "kill -9 $$", 137, "killed by signal 9 (KILL)"),
        (4, "kill -SEGV $$", 139, "killed by signal 11 (SEGV)"),
        (5, "echo out; echo err >&2; exit 75", 75, ""),
    ];
    let launches = cases.map(|(job, script, ..)| shell(key(job, 1, 0), script));
    master.launch(launches).await;
    for (job, _, code, reason) in cases {
        let exit = master.wait_ended(key(job, 1, 0)).await;
        assert_eq!(exit.code, code);
        assert!(exit.reason.starts_with(reason), "{exit:?}");
        assert!(!exit.node_fault);
    }
    assert_eq!(node.stdout(key(5, 1, 0)), "out\n");
    let stderr = std::fs::read_to_string(node.task_file(key(5, 1, 0), "stderr.log"));
    assert_eq!(stderr.unwrap(), "err\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn grace_period_covers_every_process() {
    let (master, node) = start_cluster().await;
    // The shell dies of SIGTERM at once, and the program that it waits for does not.
    let saves = "(trap 'sleep 0.5; echo saved; exit 0' TERM; echo ready; while :; do sleep 0.05; done); true";
    let never_ends = "(trap '' TERM; echo ready; while :; do sleep 0.05; done); true";
    let tasks = [(key(1, 1, 0), saves), (key(2, 1, 0), never_ends)];
    let launches = tasks.map(|(task, script)| LaunchTask {
        grace_ms: 1_500,
        ..shell(task, script)
    });
    master.launch(launches).await;
    for (task, _) in tasks {
        master.wait_running(task).await;
        until("it is ready", || node.stdout(task) == "ready\n").await;
        master.tombstone(task).await;
    }
    // The exit code is the shell's, even if its child had to be killed.
    for (task, _) in tasks {
        assert_eq!(master.wait_ended(task).await.code, EXIT_SIGTERM);
    }
    assert_eq!(node.stdout(key(1, 1, 0)), "ready\nsaved\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn launch_failures_are_explained() {
    let (master, node) = start_cluster().await;
    let work = node.dir.path().join("work");
    std::fs::create_dir(&work).unwrap();
    std::fs::write(work.join("noexec"), "echo hi").unwrap();
    std::fs::write(work.join("noshebang"), "\u{7f}garbage").unwrap();
    std::fs::write(work.join("badshebang"), "#!/does/not/exist\n").unwrap();
    for name in ["noshebang", "badshebang"] {
        let mode = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(work.join(name), mode).unwrap();
    }

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let commands = ["trian.py", "./noexec", "./noshebang", "./badshebang"];
    let mut launches: Vec<_> = (1..)
        .zip(commands)
        .map(|(job, command)| {
            let mut launch = shell(key(job, 1, 0), "");
            launch.command = [command.into()].into();
            launch.work_dir = work.display().to_string();
            launch
        })
        .collect();
    let mut port_in_use = shell(key(5, 1, 0), "true");
    port_in_use.master_port = listener.local_addr().unwrap().port();
    let mut missing_dir = shell(key(6, 1, 0), "true");
    missing_dir.work_dir = "/does/not/exist".into();
    launches.extend([port_in_use, missing_dir]);
    master.launch(launches).await;

    let not_found = "command not found: `trian.py` (looked in PATH ";
    let bad_format = "neither a program for this machine nor a script";
    let no_interpreter = "the interpreter named in its first line does not exist";
    // 127 and 126 are the shell's codes; -1 means that the task failed before its program was tried.
    for (job, code, node_fault, reason) in [
        (1, 127, false, not_found),
        (2, 126, false, "it is not executable"),
        (3, 126, false, bad_format),
        (4, 126, false, no_interpreter),
        (5, -1, true, "is in use on this node"),
        (6, -1, false, "working directory /does/not/exist"),
    ] {
        let exit = master.wait_ended(key(job, 1, 0)).await;
        assert_eq!((exit.code, exit.node_fault), (code, node_fault), "{exit:?}");
        assert!(exit.reason.contains(reason), "job {job}: {exit:?}");
    }
}

/// A task on the second node of a gang that prints its environment, its directory and its open files.
fn second_worker_of_two_nodes(task: TaskKey) -> LaunchTask {
    let mut launch = shell(task, "env; pwd; exec ls /proc/self/fd");
    // A job can add variables, but cannot override Berth's.
    let env = BTreeMap::from([("MINE".into(), "1".into()), ("RANK".into(), "lie".into())]);
    launch.env = env.into();
    launch.gpus = [1, 3]
        .map(|gpu| GpuShare {
            gpu,
            milligpu: 1_000,
        })
        .into();
    launch.world_size = 8;
    launch.local_rank = 1;
    launch.local_world_size = 4;
    launch.node_rank = 1;
    launch.node_names = ["gpu01".into(), "gpu02".into()].into();
    launch.millicpu = 2_500;
    launch.master_port = 20_017;
    launch.restart_count = 2;
    launch
}

#[tokio::test(flavor = "multi_thread")]
async fn task_environment_is_as_documented() {
    let (master, node) = start_cluster().await;
    let task = key(42, 3, 5);
    master.launch([second_worker_of_two_nodes(task)]).await;
    assert_eq!(master.wait_ended(task).await.code, 0);
    let text = node.stdout(task);
    let env: BTreeMap<&str, &str> = text
        .lines()
        .filter_map(|line| line.split_once('='))
        .collect();
    let root = node.layout().root().display().to_string();
    let checkpoints = format!("{root}/checkpoints/42/epoch-3");
    let task_dir = format!("{root}/tasks/42/3/5");
    let socket = format!("{root}/task.sock");
    for (name, value) in [
        ("MASTER_ADDR", "127.0.0.1"),
        ("MASTER_PORT", "20017"),
        ("RANK", "5"),
        ("WORLD_SIZE", "8"),
        ("LOCAL_RANK", "1"),
        ("LOCAL_WORLD_SIZE", "4"),
        ("NODE_RANK", "1"),
        ("CUDA_VISIBLE_DEVICES", "1,3"),
        ("SLURM_JOB_ID", "42"),
        ("SLURM_JOB_NAME", "test"),
        ("SLURM_JOB_NODELIST", "gpu[01-02]"),
        ("SLURM_NNODES", "2"),
        ("SLURM_NTASKS", "8"),
        ("SLURM_PROCID", "5"),
        ("SLURM_LOCALID", "1"),
        ("SLURM_NODEID", "1"),
        ("SLURM_NTASKS_PER_NODE", "4"),
        ("SLURM_RESTART_COUNT", "2"),
        ("SLURM_GPUS_ON_NODE", "2"),
        // 2.5 CPUs, rounded up.
        ("SLURM_CPUS_PER_TASK", "3"),
        ("BERTH_JOB_ID", "42"),
        ("BERTH_ATTEMPT", "3"),
        ("BERTH_NODE_NAME", "gpu02"),
        ("BERTH_CHECKPOINT_DIR", &checkpoints),
        ("BERTH_RESUME_FROM", ""),
        ("BERTH_SOCKET", &socket),
        ("MINE", "1"),
    ] {
        assert_eq!(env.get(name), Some(&value), "{name}");
    }
    for absent in ["SECRET_OF_THE_AGENT", "BERTH_LOG", "CARGO_MANIFEST_DIR"] {
        assert_eq!(env.get(absent), None, "{absent}");
    }
    assert!(env.contains_key("PATH"));
    let rest: Vec<&str> = text.lines().filter(|line| !line.contains('=')).collect();
    // No descriptor leaks from the keeper, the agent or their parent. 3 is the directory that `ls` is listing.
    assert_eq!(rest, [task_dir.as_str(), "0", "1", "2", "3"]);
    assert!(std::path::Path::new(&checkpoints).is_dir());
}

#[tokio::test(flavor = "multi_thread")]
async fn tombstone_terminates_then_kills_process_group() {
    let (master, node) = start_cluster().await;
    let polite = key(1, 1, 0);
    let stubborn = key(2, 1, 0);
    let script = "sleep 1000 & echo $! $$; exec 1>&-; wait";
    let mut ignoring = shell(stubborn, &format!("trap '' TERM; {script}; sleep 1000"));
    ignoring.grace_ms = 300;
    master.launch([shell(polite, script), ignoring]).await;
    for task in [polite, stubborn] {
        master.wait_running(task).await;
        until("the PIDs", || node.stdout(task).ends_with('\n')).await;
        master.tombstone(task).await;
    }
    for (task, code, signal) in [
        (polite, EXIT_SIGTERM, "TERM"),
        (stubborn, EXIT_SIGKILL, "KILL"),
    ] {
        let exit = master.wait_ended(task).await;
        assert_eq!(exit.code, code);
        assert!(exit.reason.contains("scheduler"), "{exit:?}");
        assert!(exit.reason.contains(signal), "{exit:?}");
        let pids = node.pids_in_stdout(task);
        assert_eq!(pids.len(), 2);
        until("its children end", || !pids.iter().copied().any(is_alive)).await;
    }
    // A tombstoned epoch never starts, but a newer one does.
    master
        .launch([shell(key(1, 1, 1), "exit 9"), shell(key(1, 2, 0), "exit 4")])
        .await;
    assert_eq!(master.wait_ended(key(1, 2, 0)).await.code, 4);
    assert!(!node.layout().task_dir(key(1, 1, 1)).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn children_left_behind_end_with_their_task() {
    let (master, node) = start_cluster().await;
    let task = key(1, 1, 0);
    master
        .launch_script(task, "sleep 1000 & echo $!; exit 6")
        .await;
    assert_eq!(master.wait_ended(task).await.code, 6);
    let pid = node.printed_pid(task).await;
    until("the child ends", || !is_alive(pid)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_dump_reaches_process_behind_shell() {
    let master = FakeMaster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let py_spy = dir.path().join("py-spy");
    // A fake `py-spy dump --pid PID`, which succeeds only for the `sleep` process.
    let script =
        "#!/bin/sh\nread name < /proc/$3/comm\n[ $name = sleep ] && echo it hangs in $name\n";
    std::fs::write(&py_spy, script).unwrap();
    std::fs::set_permissions(&py_spy, std::fs::Permissions::from_mode(0o755)).unwrap();
    let inherited_path = std::env::var("PATH").unwrap();
    let path = format!("{}:{inherited_path}", dir.path().display());
    let node = TestNode::start_in(dir, &[&master.address], "", &[("PATH", path.as_ref())]);
    let task = key(1, 1, 0);
    master
        .launch_script(task, "sleep 1000 & echo up; wait")
        .await;
    master.wait_running(task).await;
    until("it is up", || node.stdout(task) == "up\n").await;
    master.send_directive(|d| d.show_stacks.push(task)).await;
    let log = node.task_file(task, "stderr.log");
    until("the log says where it hangs", || {
        std::fs::read_to_string(&log).is_ok_and(|text| text == "it hangs in sleep\n")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_epoch_waits_for_older_one() {
    let (master, node) = start_cluster().await;
    // `mkdir` acts as a lock, which the first attempt releases only 0.2 s after SIGTERM.
    let lock_dir = node.dir.path().join("alone");
    let script = format!(
        "mkdir {0} || exit 9; trap 'sleep 0.2; rmdir {0}; exit 0' TERM; echo up; while :; do sleep 0.05; done",
        lock_dir.display()
    );
    master.launch_script(key(1, 1, 0), &script).await;
    until("the first is up", || node.stdout(key(1, 1, 0)) == "up\n").await;
    let script = format!("mkdir {} && exit 5", lock_dir.display());
    master.launch_script(key(1, 2, 0), &script).await;
    let second = master.wait_ended(key(1, 2, 0)).await;
    assert_eq!(second.code, 5, "the attempts overlapped");
    let first = master.wait_ended(key(1, 1, 0)).await;
    assert!(
        first.reason.contains("superseded by attempt 2"),
        "{first:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn records_stay_until_they_are_forgotten() {
    let (master, mut node) = start_cluster().await;
    let tasks = [key(1, 1, 0), key(2, 1, 0)];
    master.launch(tasks.map(|task| shell(task, "exit 7"))).await;
    for task in tasks {
        master.wait_ended(task).await;
    }
    // A repeated launch of an ended task starts nothing.
    master.launch([shell(tasks[0], "exit 8")]).await;
    node.kill_agent();
    node.start_agent();
    let inventory = BTreeMap::from_iter(master.inventory(1).await);
    for task in tasks {
        assert!(
            matches!(&inventory[&task], TaskInventory::Ended(exit) if exit.code == 7),
            "{inventory:?}"
        );
    }

    master.forget(tasks[0]).await;
    // Once this task has ended, the agent must have handled the directive above.
    master.launch_script(key(3, 1, 0), "exit 0").await;
    master.wait_ended(key(3, 1, 0)).await;
    node.stop_agent();
    node.start_agent();
    let remaining = master.inventory(2).await;
    let keys: Vec<_> = remaining.into_iter().map(|(task, _)| task).collect();
    assert_eq!(keys, [tasks[1], key(3, 1, 0)]);
    let starts = master.events().into_iter().filter(|event| match event {
        TaskEvent::State(task, TaskInventory::Running { .. }) => *task == tasks[0],
        _ => false,
    });
    assert_eq!(starts.count(), 1, "the repeated launch started a process");
}
