//! Tests of launch planning. Each case lists its changes to the inputs of a minimal task, and checks the plan.

use std::sync::Arc;

use berth_types::{CheckpointWatch, GpuShare, MILLI, UnixAccount};

use super::*;
use crate::exec_setup::ExecSetup;
use crate::launch::container::{ContainerRuntime, ContainerSpec, RuntimeKind};
use crate::task::test_key;

const SUPERVISOR: &str = "python3 -I -S /d/python/HASH/hooks/berth_supervisor.py";
const NO_PYTHON: &str = "checkpoint.watch needs python3 on n1, or in the image if there is one";

fn with_hash(path: &str) -> String {
    path.replace("HASH", &crate::launch::python_files::CONTENT_NAME)
}

struct PlanInputs {
    launch: LaunchTask,
    node: LaunchContext,
    resources: PreparedResources,
}

type InputChange = fn(&mut PlanInputs);

fn case(changes: &[InputChange]) -> PlanInputs {
    let mut case = PlanInputs {
        launch: LaunchTask {
            key: test_key(7),
            command: ["train".into(), "it's $HOME".into()].into(),
            node_names: ["n1".into()].into(),
            ..LaunchTask::default()
        },
        node: LaunchContext {
            layout: DataLayout::new("/d"),
            program: "/opt/berth-agent".into(),
            base_env: [("PATH", "/bin"), ("LANG", "C"), ("HOME", "/root")]
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
            masters: vec!["m1:7600".into()],
            gpu_uuids: vec!["GPU-a".into(), "GPU-b".into()],
            cuda_ordinals: vec!["1".into(), "0".into()],
            driver_indices: Vec::new(),
            gpu_order: vec![Some(1), Some(0)],
            gpu_files: None,
            render_nodes: None,
            gpu_numa: Vec::new(),
            cores: Arc::default(),
            uses_private_dev: false,
            terminal_idle: Duration::from_secs(60),
            standby: None,
        },
        resources: PreparedResources::default(),
    };
    case.resources.manifest.exec_setup.work_dir = "/work".into();
    for change in changes {
        change(&mut case);
    }
    case
}

fn plan(changes: &[InputChange]) -> Result<LaunchPlan, PrepareError> {
    let case = case(changes);
    LaunchPlan::new(&case.launch, &case.node, case.resources)
}

fn request(changes: &[InputChange]) -> SpawnRequest {
    let plan = plan(changes).unwrap();
    plan.into_request(&case(changes).node, "/bin/found".as_ref())
}

fn origin(case: &mut PlanInputs) -> &mut SubmitContext {
    Arc::make_mut(case.launch.origin.get_or_insert_default())
}

fn account(case: &mut PlanInputs) {
    case.resources.manifest.exec_setup = ExecSetup::for_account(Some(&UnixAccount {
        name: "ada".into(),
        uid: 1000,
        home: "/home/ada".into(),
        ..UnixAccount::default()
    }));
}

fn image(case: &mut PlanInputs) {
    case.resources.manifest.container = Some(ContainerSpec {
        runtime: ContainerRuntime {
            kind: RuntimeKind::Podman,
            program: "/bin/podman".into(),
        },
        image: "/store/image".into(),
        is_directory: false,
        mounts: Vec::new(),
        scratch: "/scratch".into(),
        ids: (1000, 1000),
        has_fuse: false,
        has_gpus: true,
        fabric_devices: Vec::new(),
        has_exposed_gpus: false,
        gpus: Vec::new(),
        umask: None,
    });
}

fn whole_gpu(gpu: u16) -> GpuShare {
    GpuShare {
        gpu,
        milligpu: MILLI,
    }
}

fn second_gpu(case: &mut PlanInputs) {
    case.launch.gpus = vec![whole_gpu(1)];
}

/// The node's two GPUs are `/dev/nvidia4` and 5. It does not offer `/dev/nvidia6`, which is therefore always hidden.
fn hide_gpus(case: &mut PlanInputs) {
    case.node.gpu_files = Some(vec![Some(device_files(&[4])), Some(device_files(&[5]))]);
    case.resources.device_files = device_files(&[4, 5, 6]);
}

fn submitted(case: &mut PlanInputs) {
    origin(case).directory = "/home/ada/run".into();
    origin(case).umask = Some(0o077);
}

fn default_hooks(case: &mut PlanInputs) {
    case.launch.has_default_hooks = true;
}

fn input(case: &mut PlanInputs) {
    origin(case).input = Some("input0000".into());
}

fn legacy_input(case: &mut PlanInputs) {
    Arc::make_mut(&mut case.launch.env).insert("BERTH_INPUT".into(), "1".into());
}

fn terminal(case: &mut PlanInputs) {
    origin(case).terminal = Some(TerminalSpec {
        step: "terminal0".into(),
        rows: 33,
        columns: 99,
    });
}

fn watch(case: &mut PlanInputs) {
    case.launch.watch = Some(Arc::new(CheckpointWatch {
        // A leading dash and a quote would break careless argument passing.
        pattern: "-out/it's-*".into(),
        complete: String::new(),
    }));
}

fn complete_marker(case: &mut PlanInputs) {
    Arc::make_mut(case.launch.watch.as_mut().unwrap()).complete = "done".into();
}

fn rank_1(case: &mut PlanInputs) {
    case.launch.key.rank = Rank(1);
}

fn allocation(case: &mut PlanInputs) {
    case.launch.rules.allocation = true;
}

fn serving(case: &mut PlanInputs) {
    case.launch.group.independent = true;
    case.launch.group.serves = true;
}

#[test]
fn variables_follow_from_job_account_and_node() {
    let named_directory: InputChange = |case| case.launch.work_dir = "/data".into();
    let single: InputChange = |case| case.launch.world_size = 1;
    let gang: InputChange = |case| case.launch.world_size = 2;
    let opted_out: InputChange =
        |case| case.launch.env = Arc::new([("BERTH_SINGLE_WORKER".into(), "0".into())].into());
    let env_file: InputChange =
        |case| case.launch.command = ["uv run --env-file .env a".into()].into();
    // Columns: changes, variable, expected value.
    let rows: &[(&[InputChange], &str, Option<&str>)] = &[
        (&[], "PATH", Some("/d/slurm/bin:/bin:/opt")),
        (&[], "BERTH_ADDR", Some("m1:7600")),
        (&[], "HOME", Some("/root")),
        (&[account], "HOME", Some("/home/ada")),
        (&[], "BERTH_SUBMIT_DIR", None),
        (&[submitted], "BERTH_SUBMIT_DIR", Some("/home/ada/run")),
        (&[submitted, named_directory], "BERTH_SUBMIT_DIR", None),
        (&[submitted], "BERTH_UMASK", Some("077")),
        (&[legacy_input], "BERTH_INPUT", None),
        // The second GPU is the first on the bus.
        (&[second_gpu], "CUDA_VISIBLE_DEVICES", Some("0")),
        (&[second_gpu, hide_gpus], "CUDA_VISIBLE_DEVICES", Some("0")),
        (&[second_gpu, image], "CUDA_VISIBLE_DEVICES", Some("0")),
        (&[image], "PATH", Some("/d/slurm/image:{image}:/.berth")),
        (&[image], "LANG", None),
        (&[], "PYTHONUNBUFFERED", Some("1")),
        (&[watch], "BERTH_PYTHON_HOOKS", Some("/d/python/HASH/hooks")),
        (&[gang], "PYTHONPATH", None),
        (
            &[gang, default_hooks],
            "PYTHONPATH",
            Some("/d/python/HASH/hooks"),
        ),
        (&[gang, default_hooks, env_file], "PYTHONPATH", None),
        (&[single], "PYTHONPATH", Some("/d/python/HASH/hooks")),
        (&[single], "LOCAL_RANK", Some("0")),
        (&[single, image], "BERTH_SINGLE_WORKER", Some("1")),
        (&[gang, allocation], "BERTH_SINGLE_WORKER", Some("1")),
        (&[single, opted_out], "PYTHONPATH", None),
        (&[single, env_file], "PYTHONPATH", None),
        (&[watch], "PYTHONPATH", Some("/d/python/HASH/hooks")),
        (&[watch], "BERTH_PROGRESS", Some("auto")),
        // Steps on an allocation's waiting workers restore and write checkpoints too.
        (
            &[watch, allocation, rank_1],
            "PYTHONPATH",
            Some("/d/python/HASH/hooks"),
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
        let expected = value.map(with_hash);
        assert_eq!(env.get(*name), expected.as_ref(), "{row}: {name}");
    }
}

#[test]
fn spawn_request_names_program_or_its_wrapper() {
    let supervisor = with_hash(SUPERVISOR);
    let watched = format!("{supervisor} --watch=-out/it's-* --");
    let marked = format!("{supervisor} --watch=-out/it's-* --complete=done --");
    let host = |socket| {
        format!(
            "berth-agent step --socket {socket} --idle 60s --terminal 33 99 --program /bin/found --"
        )
    };
    let resolved = "/bin/found";
    let agent = "/opt/berth-agent";
    // Columns: changes, program, arguments before the task's command, whether there is a pre-exec setup.
    let rows: &[(&[InputChange], &str, &str, bool)] = &[
        (&[], resolved, "", false),
        (&[account], resolved, "", true),
        (&[watch], resolved, &watched, false),
        (&[watch, complete_marker], resolved, &marked, false),
        (&[watch, rank_1, serving], resolved, &watched, false),
        (&[watch, allocation], resolved, &watched, false),
        (&[watch, allocation, rank_1], resolved, "", false),
        (&[input], agent, "berth-agent enter --", false),
        (
            &[legacy_input, account],
            agent,
            "berth-agent enter --",
            false,
        ),
        (&[input, terminal, rank_1], resolved, "", false),
        (&[input, terminal], agent, &host("/d/s/terminal0"), false),
        (
            &[terminal, account],
            agent,
            &host("/d/s/1000/terminal0"),
            true,
        ),
    ];
    for (row, (changes, program, prefix, has_entry)) in rows.iter().enumerate() {
        let request = request(changes);
        let (wrapper, command) = request.args.split_at(request.args.len() - 2);
        assert_eq!(command, ["train", "it's $HOME"], "{row}");
        assert_eq!(wrapper.join(" "), *prefix, "{row}");
        assert_eq!(request.program, *program, "{row}");
        assert_eq!(request.exec_setup.is_some(), *has_entry, "{row}");
    }
}

#[test]
fn manifest_records_input_step() {
    let step = |changes| plan(changes).unwrap().manifest.input.map(|input| input.id);
    assert_eq!(step(&[input]).as_deref(), Some("input0000"));
    assert_eq!(step(&[legacy_input]).as_deref(), Some(step::STDIN_STEP_ID));
    assert_eq!(step(&[input, rank_1]), None);
}

#[test]
fn gpus_outside_the_job_are_hidden() {
    let hidden = |changes| request(changes).exec_setup.unwrap().hidden;
    assert_eq!(
        hidden(&[hide_gpus, second_gpu]),
        ["/dev/nvidia4", "/dev/nvidia6"]
    );
    assert_eq!(hidden(&[hide_gpus]).len(), 3);
    assert_eq!(hidden(&[hide_gpus, input]).len(), 3);
}

#[test]
fn supervisor_runs_inside_image() {
    let command = plan(&[watch, image, terminal]).unwrap().command;
    assert_eq!(command[0], "/bin/podman");
    assert!(command.contains(&"--tty".to_owned()));
    let inside = format!("/d/python/HASH/hooks {NO_PYTHON} {SUPERVISOR} --watch=");
    assert!(
        command.join(" ").contains(&with_hash(&inside)),
        "{command:?}"
    );
}

#[test]
fn missing_python_is_reported_only_when_it_is_the_program() {
    let rows: &[(&[InputChange], &str)] = &[
        (&[watch], NO_PYTHON),
        (&[], "gone"),
        (&[watch, image], "gone"),
    ];
    for (changes, expected) in rows {
        let missing = NotRunnable {
            code: NOT_FOUND,
            reason: "gone".into(),
        };
        let error = plan(changes).unwrap().explain_error(missing);
        assert_eq!(error.reason, *expected);
    }
}

#[test]
fn planning_errors_are_blamed_on_job_or_node() {
    let no_minor: InputChange =
        |case| case.node.gpu_files = Some(vec![Some(device_files(&[4])), None]);
    let path_as_id: InputChange = |case| origin(case).input = Some("../../etc".into());
    // Columns: changes, part of the message, whether the node is to blame.
    let rows: &[(&[InputChange], &str, bool)] = &[
        (&[second_gpu, no_minor], "device files of its GPUs", true),
        (&[path_as_id], "`../../etc` is not a step id", false),
    ];
    for (changes, message, node_fault) in rows {
        let error = plan(changes).unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
        assert_eq!(error.is_node_fault(), *node_fault, "{error}");
    }
}

/// Ranks 0 and 1 have the node's second and first GPU.
fn two_ranks(case: &mut PlanInputs) {
    second_gpu(case);
    case.launch.node_gpus = [1, 0].into();
}

#[test]
fn cuda_ordinals_are_relative_to_visible_gpus() {
    let first_gpu: InputChange = |case| case.launch.gpus = vec![whole_gpu(0)];
    // Columns: changes, hidden device files, `CUDA_VISIBLE_DEVICES`. The first GPU is the second on the bus.
    let rows: &[(&[InputChange], &[&str], &str)] = &[
        (&[first_gpu], &[], "1"),
        (
            &[hide_gpus, first_gpu],
            &["/dev/nvidia5", "/dev/nvidia6"],
            "0",
        ),
        (&[hide_gpus, two_ranks], &["/dev/nvidia6"], "0"),
        (&[hide_gpus, two_ranks, first_gpu], &["/dev/nvidia6"], "1"),
    ];
    for (changes, hidden, visible) in rows {
        let plan = plan(changes).unwrap();
        assert_eq!(plan.manifest.exec_setup.hidden, *hidden);
        assert_eq!(plan.env["CUDA_VISIBLE_DEVICES"], *visible);
    }
}

#[test]
fn lost_or_partitioned_neighbour_does_not_give_isolated_job_uuids() {
    let neighbour: InputChange = |case| {
        case.node.cuda_ordinals.clear();
        case.node.gpu_order = vec![None, Some(1)];
    };
    let rows: &[(&[InputChange], &str)] = &[
        (&[neighbour, second_gpu], "GPU-b"),
        (&[neighbour, second_gpu, hide_gpus], "0"),
        (&[neighbour, second_gpu, image], "0"),
        (&[neighbour, two_ranks, hide_gpus], "GPU-b"),
    ];
    for (changes, visible) in rows {
        assert_eq!(plan(changes).unwrap().env["CUDA_VISIBLE_DEVICES"], *visible);
    }
}

#[test]
fn amd_task_gets_hip_variable_instead_of_rocr() {
    let amd: InputChange = |case| {
        case.node.render_nodes = Some(Vec::new());
        case.launch.gpus = vec![whole_gpu(0)];
        case.launch.prefers_hip = true;
        case.launch.env = Arc::new([("ROCR_VISIBLE_DEVICES".into(), "7".into())].into());
    };
    let rows: &[(&[InputChange], &str)] = &[(&[amd], "1"), (&[amd, hide_gpus], "0")];
    for (changes, visible) in rows {
        let env = plan(changes).unwrap().env;
        assert_eq!(env["HIP_VISIBLE_DEVICES"], *visible);
        assert_eq!(env["CUDA_VISIBLE_DEVICES"], *visible);
        assert!(!env.contains_key("ROCR_VISIBLE_DEVICES"));
    }
}

#[test]
fn amd_task_of_upgraded_cluster_keeps_rocr_variable() {
    let amd: InputChange = |case| {
        case.node.render_nodes = Some(Vec::new());
        case.launch.gpus = vec![whole_gpu(0)];
    };
    let env = plan(&[amd]).unwrap().env;
    assert_eq!(env["ROCR_VISIBLE_DEVICES"], "1");
    assert_eq!(env["CUDA_VISIBLE_DEVICES"], "0");
    assert!(!env.contains_key("HIP_VISIBLE_DEVICES"));

    let hip: InputChange =
        |case| case.launch.env = Arc::new([("BERTH_USE_HIP".into(), "1".into())].into());
    assert_eq!(plan(&[amd, hip]).unwrap().env["HIP_VISIBLE_DEVICES"], "1");
}

#[test]
fn container_gets_all_gpus_of_its_job() {
    let enroot: InputChange = |case| {
        let container = case.resources.manifest.container.as_mut().unwrap();
        container.runtime.kind = RuntimeKind::Enroot;
    };
    let podman = plan(&[image, two_ranks, submitted])
        .unwrap()
        .command
        .join(" ");
    assert!(podman.contains("--umask=0077"), "{podman}");
    assert!(podman.contains("GPU-a"), "{podman}");
    assert!(podman.contains("GPU-b"), "{podman}");
    let plan = plan(&[image, enroot, two_ranks]).unwrap();
    let rendered = format!("{:?} {:?}", plan.command, plan.env);
    assert!(rendered.contains("GPU-a,GPU-b"), "{rendered}");
    assert!(rendered.contains("compute,utility"), "{rendered}");
}

#[test]
fn slurm_variables_give_directory_gpus_and_end_time() {
    let limited: InputChange = |case| {
        case.launch.time_limit_ms = 60_000;
        case.resources.now_s = 1_000;
    };
    let env = plan(&[limited, two_ranks]).unwrap().env;
    assert_eq!(env["SLURM_SUBMIT_DIR"], "/work");
    assert_eq!(env["SLURM_JOB_GPUS"], "0,1");
    assert_eq!(env["SLURM_JOB_END_TIME"], "1060");
}

#[test]
fn slurm_gpus_are_the_drivers_cards() {
    let renumbered: InputChange = |case| case.node.driver_indices = vec![Some(5), Some(2)];
    let partitioned: InputChange = |case| case.node.driver_indices = vec![Some(3), Some(3)];
    for (change, cards) in [(renumbered, "2,5"), (partitioned, "3")] {
        let env = plan(&[change, two_ranks]).unwrap().env;
        assert_eq!(env["SLURM_JOB_GPUS"], cards);
    }
}

#[test]
fn cpus_that_come_with_gpus_are_divided_among_them() {
    let both_gpus: InputChange = |case| {
        case.launch.gpus = vec![whole_gpu(0), whole_gpu(1)];
        case.launch.millicpu = MILLI;
        case.launch.usable_millicpu = 24 * MILLI;
    };
    let env = plan(&[both_gpus]).unwrap().env;
    assert_eq!(env["BERTH_CPUS"], "24");
    assert_eq!(env["OMP_NUM_THREADS"], "12");
}

fn device_files(minors: &[u32]) -> Vec<String> {
    minors
        .iter()
        .map(|minor| format!("/dev/nvidia{minor}"))
        .collect()
}
