use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use berth_types::{JobId, JobSpec};
use serde_json::{Value, json};

use super::*;
use crate::jobfile::{self, Document, Submitter};

struct Disk;

impl Files for Disk {
    fn read(&self, path: &Path) -> std::io::Result<String> {
        std::fs::read_to_string(path)
    }

    fn list(&self, directory: &Path) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(directory).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }
}

fn read(launchers: Launchers, job: Value) -> Result<JobSpec, Vec<Fault>> {
    let submitter = Submitter {
        user: "ada".into(),
        job_name: "job".into(),
        directory: "/".into(),
        now: Duration::ZERO,
        variable: &|_| None,
        secret: "a secret".into(),
        launchers,
        files: &Disk,
        from_shell: false,
    };
    jobfile::read(&Document::from(job), &submitter)
}

fn shipped(job: Value) -> JobSpec {
    read(Launchers::default(), job).unwrap()
}

/// What a worker's script does, with programs that print how they were called.
fn run(spec: &JobSpec, env: &[(&str, &str)]) -> String {
    let instance = berth_template::Instance {
        id: JobId(1),
        element: None,
        parameters: &spec.array.as_ref().map(|a| a.values(0)).unwrap_or_default(),
    };
    let filled = berth_template::fill(spec, instance);
    let command = &filled.commands[0];
    let dir = tempfile::tempdir().unwrap();
    let mut all: BTreeMap<&str, &str> = env.iter().copied().collect();
    let path = format!("{}:/usr/bin:/bin", dir.path().display());
    all.insert("PATH", &path);
    let task_dir = dir.path().display().to_string();
    all.insert("BERTH_TASK_DIR", &task_dir);
    for program in ["torchrun", "deepspeed", "mpirun", "python3"] {
        let file = dir.path().join(program);
        let text = "#!/bin/sh\necho \"$(basename $0)\" \"$@\"\n";
        std::fs::write(&file, text).unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(&file, mode).unwrap();
    }
    let done = Command::new(&command[0])
        .args(&command[1..])
        .env_clear()
        .envs(&filled.env)
        .envs(all)
        .output()
        .unwrap();
    let told = String::from_utf8_lossy(&done.stderr);
    assert_eq!(told, "", "{command:?}");
    String::from_utf8(done.stdout)
        .unwrap()
        .replace(&task_dir, "DIR")
}

#[test]
fn those_that_come_with_berth_can_be_read() {
    for found in Launchers::default().all(&Disk) {
        let launcher = LauncherFile::read(&found.name, &found.text);
        assert!(launcher.is_ok(), "{}: {launcher:?}", found.name);
        shipped(json!({ "launcher": found.name, "command": "train.py", "workers": 2, "gpus": 1 }));
    }
    assert_eq!(Launchers::default().all(&Disk).len(), SHIPPED.len());
}

#[test]
fn a_command_is_what_follows_the_program() {
    let place = [
        ("WORLD_SIZE", "2"),
        ("RANK", "1"),
        ("MASTER_ADDR", "h"),
        ("MASTER_PORT", "9"),
        ("BERTH_ADDRESS", "i"),
    ];
    for command in [
        json!("train.py --name 'a b'"),
        json!("python train.py --name 'a b'"),
        json!("torchrun train.py --name 'a b'"),
        json!(["python3", "train.py", "--name", "a b"]),
    ] {
        let job = json!({ "launcher": "torchrun", "command": command, "workers": 2, "gpus": 4 });
        let told = run(&shipped(job), &place);
        assert!(
            told.starts_with("torchrun --nnodes=2 --node-rank=1 --master-addr=h --master-port=9 "),
            "{told}"
        );
        assert!(
            told.ends_with("--nproc-per-node=4 train.py --name a b\n"),
            "{told}"
        );
    }
}

#[test]
fn deepspeed_is_told_the_gpus_of_its_worker() {
    let job = json!({ "launcher": "deepspeed", "command": "train.py", "workers": 2, "gpus": 2 });
    let spec = shipped(job);
    let mut place = [("WORLD_SIZE", "2"), ("RANK", "1"), ("BERTH_GPUS", "4,5")];
    let told = run(&spec, &place);
    assert!(
        told.contains("--include worker-0:0,1@worker-1:4,5 --no_ssh"),
        "{told}"
    );
    place[2].1 = "MIG-a,MIG-b";
    let told = run(&spec, &place);
    // {"worker-0":["0","1"],"worker-1":["MIG-a","MIG-b"]}
    let world = "eyJ3b3JrZXItMCI6WyIwIiwiMSJdLCJ3b3JrZXItMSI6WyJNSUctYSIsIk1JRy1iIl19";
    assert!(told.contains(&format!("--world_info {world} ")), "{told}");
}

#[test]
fn a_first_worker_is_a_group_of_its_own() {
    let spec =
        shipped(json!({ "launcher": "ray", "command": "python tune.py", "workers": 3, "gpus": 2 }));
    let sizes: Vec<(&str, u32, u32)> = (spec.groups.iter())
        .map(|group| (group.name.as_str(), group.min_workers, group.max_workers))
        .collect();
    assert_eq!(sizes, [("head", 1, 1), ("worker", 2, 2)]);
    assert!(spec.groups[0].gang && !spec.groups[1].gang);
    assert_eq!(spec.ends_with.as_deref(), Some("head"));
    assert_eq!(spec.groups[1].resources.ports, 3);
    assert_eq!(spec.dashboard, Some(1));
    assert_eq!(spec.env["RAY_AUTH_TOKEN"], secret("a secret", ""));
    let alone = shipped(json!({ "launcher": "ray" }));
    assert_eq!(alone.groups.len(), 1);
    assert!(alone.groups[0].command.is_empty(), "it only serves");
}

#[test]
fn groups_keep_what_they_need() {
    let job = json!({
        "launcher": "flower",
        "groups": [
            { "name": "server", "command": "app", "node_labels": { "zone": "core" } },
            { "name": "client", "workers": 2, "node_labels": { "zone": "edge" } },
        ],
    });
    let spec = shipped(job.clone());
    assert_eq!(spec.ends_with.as_deref(), Some("server"));
    assert_eq!(spec.groups[1].node_labels["zone"], "edge");
    let mut wrong = job;
    wrong["groups"][1]["command"] = "true".into();
    let faults = read(Launchers::default(), wrong).unwrap_err();
    assert_eq!(faults[0].field, "groups[1].command");
}

#[test]
fn what_a_job_file_says_counts_more() {
    let job = json!({ "launcher": "lightning", "command": "true", "slurm_env": true });
    assert!(!shipped(job).tasks.without_slurm);
    let job = json!({ "launcher": "lightning", "command": "true" });
    assert!(shipped(job).tasks.without_slurm);
}

#[test]
fn a_directory_has_more_launchers_and_errors_name_them() {
    let dir = tempfile::tempdir().unwrap();
    let launchers = || Launchers {
        directories: vec![dir.path().to_owned()],
    };
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    write(
        "greet.toml",
        "about = \"a\"\ncommand = \"echo ${cpus:-3} {cpus} {x} && {command}\"\n[job]\ncpus = 2",
    );
    write("odd.toml", "about = \"a\"\nservice = \"x\"");
    write("key.toml", "about = \"a\"\n[job]\ngpu = 1");
    let job = |name: &str| json!({ "launcher": name, "command": ["echo", "a b", "$HOME"] });
    let spec = read(launchers(), job("greet")).unwrap();
    assert_eq!(run(&spec, &[]), "3 2 {x}\na b $HOME\n");
    let by_path = dir.path().join("greet.toml").display().to_string();
    assert_eq!(read(launchers(), job(&by_path)).unwrap(), spec);
    for (name, says) in [
        ("odd", "service"),
        ("key", "gpu"),
        ("gret", "did you mean `greet`?"),
        ("./none.toml", "none.toml"),
    ] {
        let fault = read(launchers(), job(name)).unwrap_err().remove(0);
        let told = fault.to_string();
        assert!(fault.field == "launcher" && told.contains(says), "{told}");
    }
}

#[test]
fn torchrun_is_told_the_size_of_each_attempt() {
    let mut spec = shipped(json!({ "launcher": "torchrun", "command": "train.py", "workers": 4 }));
    assert_eq!(spec.groups[0].command, ["/bin/sh", "-c", "train.py"]);
    (spec.groups[0].min_workers, spec.groups[0].max_workers) = (2, 2);
    let told = run(&spec, &[("WORLD_SIZE", "2"), ("RANK", "0")]);
    assert!(told.starts_with("torchrun --nnodes=2 "), "{told}");
}

#[test]
fn parameters_with_everyday_names_pass_a_launcher() {
    let job = json!({
        "launcher": "deepspeed",
        "command": "train.py $hosts {worker} $use",
        "parameters": { "hosts": ["it's"], "worker": ["$(id)"], "use": ["x"] },
    });
    let told = run(&shipped(job), &[("WORLD_SIZE", "1"), ("RANK", "0")]);
    assert!(told.ends_with(" train.py it's $(id) x\n"), "{told}");
}

#[test]
fn a_launchers_file_gives_the_same_job_without_a_job_file() {
    for found in Launchers::default().all(&Disk) {
        let job = json!({ "command": "train.py", "workers": 3, "gpus": 1, "env": { "A": "1" } });
        let mut adopted = shipped(job.clone());
        adopt(&mut adopted, None, &found.name, &found.text, 7, "").unwrap();
        adopted.arrange_head();
        let mut job = job;
        job["launcher"] = found.name.clone().into();
        let mut read = shipped(job);
        for value in read
            .env
            .values_mut()
            .filter(|v| **v == secret("a secret", ""))
        {
            *value = secret(&format!("{:032x}", 7), "");
        }
        assert_eq!(adopted, read, "{}", found.name);
    }
    let faults = adopt(&mut JobSpec::default(), None, "x", "about = 1", 7, "").unwrap_err();
    assert_eq!(faults[0].field, "launcher");
}

#[test]
fn a_file_from_windows_is_the_same_launcher() {
    let text = "about = 'x'\nprepare = '''\nexport A=1\nexport B=2\n'''\n";
    for saved in [
        format!("\u{feff}{}", text.replace('\n', "\r\n")),
        text.replace('\n', "\r"),
    ] {
        let mut spec = JobSpec::default();
        LauncherFile::read("site", &saved)
            .unwrap()
            .attach(&mut spec, "");
        assert_eq!(spec.launcher.unwrap().prepare, "export A=1\nexport B=2\n");
    }
}
