use std::sync::Arc;

use berth_types::{Account, Epoch, GpuShare, JobId, MILLI, Watch};

use super::*;
use crate::exec_setup::Entry;
use crate::launch::container::{Container, Kind, Runtime};

const SUPERVISOR: &str = "python3 -I -S /d/python/watch/berth_supervisor.py";
const NO_PYTHON: &str = "checkpoint.watch needs python3 on n1, or in the image if there is one";

/// All that a plan is made of.
struct Case {
    launch: LaunchTask,
    node: NodeFacts,
    found: Found,
}

type Change = fn(&mut Case);

fn case(changes: &[Change]) -> Case {
    let mut case = Case {
        launch: LaunchTask {
            key: TaskKey {
                job: JobId(7),
                epoch: Epoch(1),
                rank: Rank(0),
            },
            command: ["train".into(), "it's $HOME".into()].into(),
            node_names: ["n1".into()].into(),
            ..LaunchTask::default()
        },
        node: NodeFacts {
            layout: Layout::new("/d"),
            program: "/opt/berth-agent".into(),
            base_env: [("PATH", "/bin"), ("LANG", "C"), ("HOME", "/root")]
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
            masters: vec!["m1:7600".into()],
            gpu_uuids: vec!["GPU-a".into(), "GPU-b".into()],
            cuda_numbers: vec!["1".into(), "0".into()],
            gpu_files: None,
            render_nodes: None,
            gpu_numa: Vec::new(),
            cores: Arc::default(),
            gives_own_dev: false,
            terminal_idle: Duration::from_secs(60),
            standby: None,
        },
        found: Found::default(),
    };
    case.found.manifest.entry.work_dir = "/work".into();
    changes.iter().for_each(|change| change(&mut case));
    case
}

fn plan(changes: &[Change]) -> Result<Plan, PrepareFault> {
    let case = case(changes);
    Plan::new(&case.launch, &case.node, case.found)
}

fn request(changes: &[Change]) -> SpawnRequest {
    let plan = plan(changes).unwrap();
    plan.request(&case(changes).node, "/bin/found".as_ref())
}

fn origin(case: &mut Case) -> &mut Origin {
    Arc::make_mut(case.launch.origin.get_or_insert_default())
}

fn account(case: &mut Case) {
    case.found.manifest.entry = Entry::of(Some(&Account {
        name: "ada".into(),
        uid: 1000,
        home: "/home/ada".into(),
        ..Account::default()
    }));
}

fn image(case: &mut Case) {
    case.found.manifest.container = Some(Container {
        runtime: Runtime {
            kind: Kind::Podman,
            program: "/bin/podman".into(),
        },
        image: "/store/image".into(),
        is_directory: false,
        mounts: Vec::new(),
        scratch: "/scratch".into(),
        ids: (1000, 1000),
        has_fuse: false,
        has_gpus: true,
        has_infiniband: false,
        gpus: Vec::new(),
        umask: None,
    });
}

fn second_gpu(case: &mut Case) {
    let (gpu, milligpu) = (1, MILLI);
    case.launch.gpus = vec![GpuShare { gpu, milligpu }];
}

fn hiding(case: &mut Case) {
    case.node.gpu_files = Some(vec![Some(files(&[4])), Some(files(&[5]))]);
    case.found.device_files = files(&[4, 5, 6]);
}

fn submitted(case: &mut Case) {
    origin(case).directory = "/home/ada/run".into();
    origin(case).umask = Some(0o077);
}

fn input(case: &mut Case) {
    origin(case).input = Some("input0000".into());
}

fn old_input(case: &mut Case) {
    Arc::make_mut(&mut case.launch.env).insert("BERTH_INPUT".into(), "1".into());
}

fn terminal(case: &mut Case) {
    origin(case).terminal = Some(Terminal {
        step: "terminal0".into(),
        rows: 33,
        columns: 99,
    });
}

fn watch(case: &mut Case) {
    case.launch.watch = Some(Arc::new(Watch {
        pattern: "-out/it's-*".into(),
        complete: String::new(),
    }));
}

fn marker(case: &mut Case) {
    Arc::make_mut(case.launch.watch.as_mut().unwrap()).complete = "done".into();
}

fn rank_1(case: &mut Case) {
    case.launch.key.rank = Rank(1);
}

fn allocation(case: &mut Case) {
    case.launch.rules.allocation = true;
}

fn serving(case: &mut Case) {
    (case.launch.group.independent, case.launch.group.serves) = (true, true);
}

#[test]
fn variables_follow_from_job_account_and_node() {
    let named_directory: Change = |case| case.launch.work_dir = "/data".into();
    let single: Change = |case| case.launch.world_size = 1;
    let gang: Change = |case| case.launch.world_size = 2;
    let opted_out: Change =
        |case| case.launch.env = Arc::new([("BERTH_SINGLE_WORKER".into(), "0".into())].into());
    let env_file: Change = |case| case.launch.command = ["uv run --env-file .env a".into()].into();
    let rows: &[(&[Change], &str, Option<&str>)] = &[
        (&[], "PATH", Some("/d/slurm/bin:/bin:/opt")),
        (&[], "BERTH_ADDR", Some("m1:7600")),
        (&[], "HOME", Some("/root")),
        (&[account], "HOME", Some("/home/ada")),
        (&[], "BERTH_SUBMIT_DIR", None),
        (&[submitted], "BERTH_SUBMIT_DIR", Some("/home/ada/run")),
        (&[submitted, named_directory], "BERTH_SUBMIT_DIR", None),
        (&[submitted], "BERTH_UMASK", Some("077")),
        (&[old_input], "BERTH_INPUT", None),
        (&[second_gpu], "CUDA_VISIBLE_DEVICES", Some("0")),
        (&[second_gpu, hiding], "CUDA_VISIBLE_DEVICES", Some("0")),
        (&[second_gpu, image], "CUDA_VISIBLE_DEVICES", Some("0")),
        (&[image], "PATH", Some("/d/slurm/image:{image}:/.berth")),
        (&[image], "LANG", None),
        (&[], "PYTHONUNBUFFERED", Some("1")),
        (&[watch], "BERTH_PYTHON_HOOKS", Some("/d/python/watch")),
        (&[gang], "PYTHONPATH", None),
        (&[single], "PYTHONPATH", Some("/d/python/watch")),
        (&[single], "LOCAL_RANK", Some("0")),
        (&[single, image], "BERTH_SINGLE_WORKER", Some("1")),
        (&[gang, allocation], "BERTH_SINGLE_WORKER", Some("1")),
        (&[single, opted_out], "PYTHONPATH", None),
        (&[single, env_file], "PYTHONPATH", None),
        (&[watch], "PYTHONPATH", Some("/d/python/watch")),
        (&[watch], "BERTH_PROGRESS", Some("auto")),
        // Steps on the waiting workers of an allocation put checkpoints back, and save them.
        (
            &[watch, allocation, rank_1],
            "PYTHONPATH",
            Some("/d/python/watch"),
        ),
        (
            &[watch, allocation, rank_1],
            "BERTH_CHECKPOINT_WATCH",
            Some("-out/it's-*"),
        ),
    ];
    for (row, (changes, name, value)) in rows.iter().enumerate() {
        let plan = plan(changes).unwrap();
        let env = plan.image_env.unwrap_or(plan.env);
        assert_eq!(env.get(*name).map(String::as_str), *value, "{row}: {name}");
    }
}

#[test]
fn the_keeper_is_asked_for_the_program_or_for_what_goes_around_it() {
    let watched = format!("{SUPERVISOR} --watch=-out/it's-* --");
    let marked = format!("{SUPERVISOR} --watch=-out/it's-* --complete=done --");
    let host = |socket| {
        format!(
            "berth-agent step --socket {socket} --idle 60s --terminal 33 99 --program /bin/found --"
        )
    };
    let (found, agent) = ("/bin/found", "/opt/berth-agent");
    let rows: &[(&[Change], &str, &str, bool)] = &[
        (&[], found, "", false),
        (&[account], found, "", true),
        (&[watch], found, &watched, false),
        (&[watch, marker], found, &marked, false),
        (&[watch, rank_1, serving], found, &watched, false),
        (&[watch, allocation], found, &watched, false),
        (&[watch, allocation, rank_1], found, "", false),
        (&[input], agent, "berth-agent enter --", false),
        (&[old_input, account], agent, "berth-agent enter --", false),
        (&[input, terminal, rank_1], found, "", false),
        (&[input, terminal], agent, &host("/d/s/terminal0"), false),
        (
            &[terminal, account],
            agent,
            &host("/d/s/1000/terminal0"),
            true,
        ),
    ];
    for (row, (changes, program, before, has_entry)) in rows.iter().enumerate() {
        let request = request(changes);
        let (wrapper, command) = request.args.split_at(request.args.len() - 2);
        assert_eq!(command, ["train", "it's $HOME"], "{row}");
        assert_eq!(wrapper.join(" "), *before, "{row}");
        let told = (request.program.as_str(), request.entry.is_some());
        assert_eq!(told, (*program, *has_entry), "{row}");
    }
}

#[test]
fn the_manifest_names_the_step_of_input_and_the_devices_of_others() {
    let step = |changes| plan(changes).unwrap().manifest.input.map(|input| input.id);
    assert_eq!(step(&[input]).as_deref(), Some("input0000"));
    assert_eq!(step(&[old_input]).as_deref(), Some(step::INPUT_ID));
    assert_eq!(step(&[input, rank_1]), None);
    let hidden = |changes| request(changes).entry.unwrap().hidden;
    assert_eq!(
        hidden(&[hiding, second_gpu]),
        ["/dev/nvidia4", "/dev/nvidia6"]
    );
    assert_eq!(hidden(&[hiding]).len(), 3);
}

#[test]
fn the_supervisor_runs_inside_the_image() {
    let command = plan(&[watch, image, terminal]).unwrap().command;
    assert_eq!(command[0], "/bin/podman");
    assert!(command.contains(&"--tty".to_owned()));
    let inside = format!("/d/python/watch {NO_PYTHON} {SUPERVISOR} --watch=");
    assert!(command.join(" ").contains(&inside), "{command:?}");
}

#[test]
fn a_missing_python_is_named_only_where_it_is_looked_for() {
    let rows: &[(&[Change], &str)] = &[
        (&[watch], NO_PYTHON),
        (&[], "gone"),
        (&[watch, image], "gone"),
    ];
    for (changes, expected) in rows {
        let (code, reason) = (NOT_FOUND, "gone".into());
        let told = plan(changes).unwrap().explain(NotRunnable { code, reason });
        assert_eq!(told.reason, *expected);
    }
}

#[test]
fn what_cannot_be_planned_is_blamed_on_job_or_node() {
    let no_minor: Change = |case| case.node.gpu_files = Some(vec![Some(files(&[4])), None]);
    let a_path: Change = |case| origin(case).input = Some("../../etc".into());
    let rows: &[(&[Change], &str, bool)] = &[
        (&[second_gpu, no_minor], "device files of its GPUs", true),
        (&[a_path], "`../../etc` is no step's id", false),
    ];
    for (changes, words, node_fault) in rows {
        let fault = plan(changes).unwrap_err();
        assert!(fault.to_string().contains(words), "{fault}");
        assert_eq!(fault.node_fault(), *node_fault, "{fault}");
    }
}

/// Ranks 0 and 1 have the node's second and first GPU.
fn siblings(case: &mut Case) {
    second_gpu(case);
    case.launch.node_gpus = [1, 0].into();
}

#[test]
fn a_task_opens_the_gpus_of_its_job_and_numbers_its_own_among_them() {
    let first_gpu: Change = |case| {
        case.launch.gpus = vec![GpuShare {
            gpu: 0,
            milligpu: MILLI,
        }]
    };
    // The first GPU is the second on the bus.
    let rows: &[(&[Change], &[&str], &str)] = &[
        (&[first_gpu], &[], "1"),
        (&[hiding, first_gpu], &["/dev/nvidia5", "/dev/nvidia6"], "0"),
        (&[hiding, siblings], &["/dev/nvidia6"], "0"),
        (&[hiding, siblings, first_gpu], &["/dev/nvidia6"], "1"),
    ];
    for (changes, hidden, visible) in rows {
        let plan = plan(changes).unwrap();
        assert_eq!(plan.manifest.entry.hidden, *hidden);
        assert_eq!(plan.env["CUDA_VISIBLE_DEVICES"], *visible);
    }
}

#[test]
fn an_image_gets_the_gpus_of_the_whole_job() {
    let enroot: Change = |case| {
        let container = case.found.manifest.container.as_mut().unwrap();
        container.runtime.kind = Kind::Enroot;
    };
    let podman = plan(&[image, siblings, submitted])
        .unwrap()
        .command
        .join(" ");
    assert!(podman.contains("--umask=0077"), "{podman}");
    assert!(
        podman.contains("GPU-a") && podman.contains("GPU-b"),
        "{podman}"
    );
    let plan = plan(&[image, enroot, siblings]).unwrap();
    let all = format!("{:?} {:?}", plan.command, plan.env);
    assert!(
        all.contains("GPU-a,GPU-b") && all.contains("compute,utility"),
        "{all}"
    );
}

#[test]
fn scripts_for_slurm_find_their_directory_gpus_and_end() {
    let limited: Change = |case| (case.launch.time_limit_ms, case.found.now_s) = (60_000, 1_000);
    let env = plan(&[limited, siblings]).unwrap().env;
    let told = ["SLURM_SUBMIT_DIR", "SLURM_JOB_GPUS", "SLURM_JOB_END_TIME"].map(|name| &env[name]);
    assert_eq!(told, ["/work", "0,1", "1060"]);
}

#[test]
fn cpus_that_come_with_gpus_are_divided_among_them() {
    let whole: Change = |case| {
        case.launch.gpus = [0, 1]
            .map(|gpu| GpuShare {
                gpu,
                milligpu: MILLI,
            })
            .into();
        (case.launch.millicpu, case.launch.usable_millicpu) = (MILLI, 24 * MILLI);
    };
    let env = plan(&[whole]).unwrap().env;
    assert_eq!([&env["BERTH_CPUS"], &env["OMP_NUM_THREADS"]], ["24", "12"]);
}

fn files(minors: &[u32]) -> Vec<String> {
    Vec::from_iter(minors.iter().map(|minor| format!("/dev/nvidia{minor}")))
}
