//! What `apply` refuses at each cluster version. Masters of different releases apply one log, so a row of this table never changes:
//! a new rule or limit comes with a new version.

use std::sync::Arc;

use berth_state::apply::{CommandResult, apply};
use berth_state::command::CLUSTER_VERSION;
use berth_state::{Command, State};
use berth_types::{ArraySpec, Dependency, Indices, JobId, JobSpec, Launcher, Origin, Setup, When};

use crate::make;

/// A setting by its size, and the largest size that is accepted.
type Limit = (fn(&mut JobSpec, usize), usize);

const LIMITS: [Limit; 10] = [
    (|s, n| s.name = "n".repeat(n), 128),
    (|s, n| s.groups[0].max_workers = n as u32, 16_384),
    (
        |s, n| s.groups = (0..n).map(|g| make::group(&g.to_string(), 1)).collect(),
        32,
    ),
    (|s, n| s.groups[0].command = vec!["x".repeat(n)], 24 * 1024),
    (|s, n| s.groups[0].command = vec!["x".into(); n], 1_024),
    (|s, n| s.grace_ms = n as u64, 3_600_000),
    (|s, n| s.checkpoint.copies = Some(n as u32), 3),
    (
        |s, n| {
            s.starts.after = vec![
                Dependency {
                    job: JobId(1),
                    when: When::Any
                };
                n
            ]
        },
        1_024,
    ),
    (
        |s, n| {
            s.array = Some(Box::new(ArraySpec {
                indices: Indices::below(n as u32),
                limit: 1,
                axes: Vec::new(),
                max_failures: 0,
                part_of: None,
            }))
        },
        1_000_000,
    ),
    (
        |s, n| {
            s.setup = Some(Arc::new(Setup {
                download: vec!["x".into(); n],
                ..Setup::default()
            }))
        },
        64,
    ),
];

fn accepts(version: u32, change: impl Fn(&mut JobSpec)) -> bool {
    let mut spec = make::job("j", 1);
    change(&mut spec);
    let commands = vec![
        Command::SetClusterVersion { version },
        make::submit(make::key(1_000, 1), make::job("first", 1)),
        make::submit(make::key(1_000, 2), spec),
    ];
    let applied = apply(&mut State::new(), 1, &make::entry(1_000, commands));
    matches!(applied.results[2], CommandResult::Submitted { .. })
}

#[test]
fn limits_are_those_of_the_releases() {
    for version in 7..=CLUSTER_VERSION {
        for (row, (set, most)) in LIMITS.into_iter().enumerate() {
            assert!(accepts(version, |spec| set(spec, most)), "row {row}");
            assert!(!accepts(version, |spec| set(spec, most + 1)), "row {row}");
        }
    }
}

#[test]
fn rules_of_version_8_begin_with_it() {
    let placeholder: fn(&mut JobSpec) = |spec| spec.work_dir = "{DIR}/run".into();
    let serving: fn(&mut JobSpec) = |spec| {
        spec.groups[0].command.clear();
        spec.launcher = Some(Arc::new(Launcher {
            name: "l".into(),
            first: "serve".into(),
            ..Launcher::default()
        }));
    };
    for change in [placeholder, serving] {
        assert!(!accepts(7, change) && accepts(8, change));
        let mut spec = make::job("j", 1);
        change(&mut spec);
        assert_eq!(spec.since(), 15, "no older master gets it");
    }
    let umask = |umask| {
        let origin = Origin {
            umask: Some(umask),
            ..Origin::default()
        };
        accepts(8, |spec| spec.origin = Some(Arc::new(origin.clone())))
    };
    assert!(umask(0o777) && !umask(0o1000));
}

macro_rules! released {
    ($($limit:path = $value:expr,)*) => {
        [$((stringify!($limit), $limit as u64, $value),)*]
    };
}

#[test]
fn other_limits_are_those_of_the_releases() {
    use berth_state::apply::*;
    use berth_state::{KEY_WINDOW_MS, MAX_KEYS};
    use berth_types::{admission, identity, job_inputs, node, queue, rollout};

    let limits: &[(&str, u64, u64)] = &released![
        MAX_ARTIFACTS = 8,
        MAX_CERTIFICATES = 200_000,
        MAX_HOLDERS = 16,
        MAX_LIFETIME_MS = 30 * 24 * 3_600_000,
        MAX_NODES = 100_000,
        MAX_NODE_FAULTS = 100,
        MAX_QUEUES = 1_000,
        MAX_REQUEUES = 1_000,
        MAX_RESERVATIONS = 1_024,
        MAX_REVOCATIONS = 100_000,
        MAX_SECRETS = 20_000,
        MAX_STAGES = 8,
        MAX_START_FAULTS = 20,
        MAX_TOKENS = 10_000,
        MAX_UNFINISHED = 1_000_000,
        EARLIEST_MS = 315_532_800_000,
        REVOKED_FOR_MS = 31 * 24 * 3_600_000,
        KEY_WINDOW_MS = 600_000,
        MAX_KEYS = 1_000_000,
        admission::MAX_NODE_USERS = 16,
        identity::MAX_IDENTITY_NAME = 64,
        node::MAX_GPUS = 256,
        node::MAX_MEM_BYTES = 1 << 60,
        node::MAX_MILLICPU = 1_000_000_000,
        node::MAX_NODE_TEXT_BYTES = 32 * 1024,
        queue::MAX_WEIGHT = 1_000_000,
        rollout::MAX_ARTIFACT_BYTES = 256 << 10,
        job_inputs::MAX_SOURCE_BYTES = 400,
        job_inputs::MAX_STORED_DATASETS = 64,
    ];
    for (name, now, released) in limits {
        assert_eq!(
            now, released,
            "{name}: keep this value for the cluster versions that there are, and open another with a new version"
        );
    }
}
