//! Tests that validation of job and node specs reports the right fields.

use berth_types::job::{
    MAX_GRACE_MS, MAX_GROUPS, MAX_ITEMS, MAX_NAME_LEN, MAX_TEXT_BYTES, MAX_WORKERS,
};
use berth_types::node::{MAX_GPUS, MAX_MILLICPU};
use berth_types::{GpuInfo, GroupSpec, JobSpec, LostNodePolicy, NodeSpec, WorkerResources};
use proptest::prelude::*;

fn group(name: &str) -> GroupSpec {
    GroupSpec {
        name: name.into(),
        command: vec!["python3".into(), "train.py".into()],
        min_workers: 1,
        max_workers: 2,
        gang: true,
        resources: WorkerResources {
            milligpu: 1000,
            ..WorkerResources::default()
        },
        ..GroupSpec::default()
    }
}

fn job() -> JobSpec {
    JobSpec {
        name: "digits".into(),
        user: "ann".into(),
        groups: vec![group("worker")].into(),
        ..JobSpec::default()
    }
}

/// Applies `change` to a valid job, and returns the fields that fail validation.
fn invalid_fields(change: impl FnOnce(&mut JobSpec)) -> Vec<String> {
    let mut spec = job();
    change(&mut spec);
    let mut fields = Vec::from_iter(spec.validate().into_iter().map(|error| error.field));
    fields.dedup();
    fields
}

#[track_caller]
fn assert_valid(change: impl FnOnce(&mut JobSpec)) {
    assert_eq!(invalid_fields(change), Vec::<String>::new());
}

/// A field's name, and a change that makes only this field invalid.
type Case<Spec> = (&'static str, fn(&mut Spec));

#[test]
fn valid_job_has_no_errors() {
    assert_eq!(job().validate(), []);
    assert_valid(|s| s.groups[0].resources.milligpu = 500);
    assert_valid(|s| s.groups[0].resources.milligpu = 3000);
    assert_valid(|s| s.groups[0].max_workers = MAX_WORKERS);
    assert_valid(|s| {
        s.groups[0].gang = false;
        s.speculation = Some(true);
    });
}

#[test]
fn each_error_names_its_field() {
    let cases: &[Case<JobSpec>] = &[
        ("name", |s| s.name.clear()),
        ("name", |s| s.name = "a/b".into()),
        ("name", |s| s.name = "..".into()),
        ("name", |s| s.name = "x".repeat(MAX_NAME_LEN + 1)),
        ("user", |s| s.user = "a\nb".into()),
        ("queue", |s| s.queue.clear()),
        ("groups", |s| s.groups.clear()),
        ("groups", |s| {
            s.groups = vec![group("g"); MAX_GROUPS + 1].into()
        }),
        ("groups", |s| s.groups[0].max_workers = MAX_WORKERS + 1),
        ("groups[1].name", |s| s.groups.push(group("worker"))),
        ("groups[0].command", |s| s.groups[0].command.clear()),
        ("groups[0].command", |s| s.groups[0].command[0].clear()),
        ("groups[0].command", |s| {
            s.groups[0].command[1] = "a\0".into()
        }),
        ("groups[0].command", |s| {
            s.groups[0].command = vec!["x".into(); MAX_ITEMS + 1];
        }),
        ("groups[0].min_workers", |s| s.groups[0].min_workers = 0),
        ("groups[0].max_workers", |s| s.groups[0].min_workers = 3),
        // More than one GPU must be a whole number.
        ("groups[0].resources.gpus", |s| {
            s.groups[0].resources.milligpu = 1500
        }),
        ("groups[0].resources.gpus", |s| {
            s.groups[0].resources.milligpu = 0;
            s.groups[0].resources.gpu_mem_bytes = 1;
        }),
        ("env", |s| {
            s.env.insert("A=B".into(), String::new());
        }),
        ("env", |s| {
            s.env.insert("A".into(), "\0".into());
        }),
        ("env", |s| {
            s.env.insert("A".into(), "x".repeat(MAX_TEXT_BYTES));
        }),
        ("checkpoint.keep", |s| s.checkpoint.keep = 0),
        ("checkpoint.dir", |s| s.checkpoint.dir = "here".into()),
        ("work_dir", |s| s.work_dir = "here".into()),
        ("work_dir", |s| s.work_dir = "/\0".into()),
        ("grace", |s| s.grace_ms = MAX_GRACE_MS + 1),
        // Speculation needs independent tasks, and permission to run a task twice.
        ("speculation", |s| s.speculation = Some(true)),
        ("speculation", |s| {
            s.groups[0].gang = false;
            s.restart.on_lost_node = LostNodePolicy::Wait;
            s.speculation = Some(true);
        }),
    ];
    for (field, change) in cases {
        assert_eq!(invalid_fields(change), [*field]);
    }
}

#[test]
fn all_errors_are_reported_at_once() {
    let fields = invalid_fields(|s| {
        s.name.clear();
        s.groups[0].min_workers = 0;
        s.checkpoint.keep = 0;
    });
    assert_eq!(fields, ["name", "groups[0].min_workers", "checkpoint.keep"]);
}

fn node() -> NodeSpec {
    let gpu = |i| GpuInfo {
        uuid: format!("GPU-{i}"),
        model: "a100".into(),
        mem_bytes: 1 << 35,
        nvlink_group: 0,
        numa: 0,
    };
    NodeSpec {
        name: "n1".into(),
        address: "10.0.0.1".into(),
        gpus: (0..4).map(gpu).collect(),
        port_first: 20_000,
        port_count: 100,
        ..NodeSpec::default()
    }
}

#[test]
fn invalid_node_spec_is_rejected() {
    let cases: &[Case<NodeSpec>] = &[
        ("name", |s| s.name.clear()),
        ("address", |s| s.address.clear()),
        ("gpus", |s| {
            let nameless = GpuInfo {
                uuid: String::new(),
                ..s.gpus[0].clone()
            };
            s.gpus = vec![nameless; MAX_GPUS + 1];
        }),
        ("gpus[1].uuid", |s| s.gpus[1].uuid = "GPU-0".into()),
        ("millicpu", |s| s.millicpu = MAX_MILLICPU + 1),
        ("mem_bytes", |s| s.mem_bytes = u64::MAX),
        // The limit on all of a node's text is reported under `labels`.
        ("labels", |s| s.rack = "x".repeat(1 << 20)),
        // The node's 100 ports would go beyond 65,535.
        ("port_first", |s| s.port_first = 65_500),
        ("port_first", |s| s.port_first = 0),
    ];
    assert_eq!(node().validate(), []);
    for (field, change) in cases {
        let mut spec = node();
        change(&mut spec);
        let fields = Vec::from_iter(spec.validate().into_iter().map(|error| error.field));
        assert_eq!(fields, [*field]);
    }
}

proptest! {
    /// Validation never panics on arbitrary numbers, and accepted values are bounded.
    #[test]
    fn valid_numbers_are_bounded(
        min in any::<u32>(),
        max in any::<u32>(),
        milligpu in any::<u32>(),
        group_count in 0u32..40,
    ) {
        let mut spec = job();
        spec.groups = (0..group_count).map(|i| group(&format!("g{i}"))).collect();
        for group in &mut spec.groups {
            group.min_workers = min;
            group.max_workers = max;
            group.resources.milligpu = milligpu;
        }
        // The sum over the groups saturates instead of wrapping.
        prop_assert!(spec.min_workers() >= min.min(group_count));
        if spec.validate().is_empty() {
            prop_assert!(group_count > 0 && min > 0 && min <= max);
            prop_assert!(u64::from(max) * u64::from(group_count) <= u64::from(MAX_WORKERS));
            prop_assert!(milligpu <= 1000 || milligpu % 1000 == 0);
        }
    }

    /// Names pass only if they can be shown on one line and used in a path.
    #[test]
    fn valid_names_are_safe_in_paths(name in ".{0,140}") {
        let mut spec = job();
        spec.name.clone_from(&name);
        if spec.validate().is_empty() {
            prop_assert!(!name.is_empty() && name.len() <= MAX_NAME_LEN);
            prop_assert!(!name.contains(|c: char| c.is_control() || c == '/'));
        }
    }
}
