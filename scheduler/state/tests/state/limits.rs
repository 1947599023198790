//! Pins the limits that `apply` enforces at each cluster version. Masters of different releases apply one log, so these
//! values never change: a new rule or limit needs a new version.

use std::sync::Arc;

use berth_state::apply::{CommandResult, apply};
use berth_state::command::CLUSTER_VERSION;
use berth_state::{Command, State};
use berth_types::cluster_version::{RELEASE_0_3, SETUP_SINCE};
use berth_types::{
    ArraySpec, DependencyKind, IndexRanges, JobDependency, JobEnvironment, JobId, JobSpec,
    LauncherSpec, SubmitContext,
};

use crate::make;

/// A function that gives a setting a size, and the largest accepted size.
type LimitCase = (fn(&mut JobSpec, usize), usize);

const LIMITS: [LimitCase; 10] = [
    (|s, n| s.name = "n".repeat(n), 128),
    (|s, n| s.groups[0].max_workers = n as u32, 16_384),
    (set_groups, 32),
    (|s, n| s.groups[0].command = vec!["x".repeat(n)], 24 * 1024),
    (|s, n| s.groups[0].command = vec!["x".into(); n], 1_024),
    (|s, n| s.grace_ms = n as u64, 3_600_000),
    (|s, n| s.checkpoint.copies = Some(n as u32), 3),
    (set_dependencies, 1_024),
    (set_elements, 1_000_000),
    (set_downloads, 64),
];

fn set_groups(spec: &mut JobSpec, count: usize) {
    spec.groups = (0..count).map(|n| make::group(&n.to_string(), 1)).collect();
}

fn set_dependencies(spec: &mut JobSpec, count: usize) {
    let dependency = JobDependency {
        job: JobId(1),
        when: DependencyKind::Any,
    };
    spec.starts.after = vec![dependency; count];
}

fn set_elements(spec: &mut JobSpec, count: usize) {
    spec.array = Some(Box::new(ArraySpec {
        indices: IndexRanges::below(count as u32),
        limit: 1,
        ..ArraySpec::default()
    }));
}

fn set_downloads(spec: &mut JobSpec, count: usize) {
    spec.setup = Some(Arc::new(JobEnvironment {
        download: vec!["x".into(); count],
        ..JobEnvironment::default()
    }));
}

/// True if a cluster of this version accepts the changed spec. Job 1 is submitted first, for dependencies to refer to.
fn accepts(version: u32, change: impl Fn(&mut JobSpec)) -> bool {
    let mut spec = make::job("j", 1);
    change(&mut spec);
    let commands = vec![
        Command::SetClusterVersion { version },
        make::submit(make::key(1_000, 1), make::job("first", 1)),
        make::submit(make::key(1_000, 2), spec),
    ];
    let applied = apply(&mut State::new(), 1, &make::entry(1_000, commands));
    matches!(
        applied.results.last(),
        Some(CommandResult::Submitted { .. })
    )
}

#[test]
fn spec_limits_match_released_values() {
    // Downloads, the newest of these settings, need this version.
    for version in SETUP_SINCE..=CLUSTER_VERSION {
        for (row, (set, max)) in LIMITS.into_iter().enumerate() {
            assert!(accepts(version, |spec| set(spec, max)), "row {row}");
            assert!(!accepts(version, |spec| set(spec, max + 1)), "row {row}");
        }
    }
}

#[test]
fn placeholders_and_launchers_without_a_command_require_version_8() {
    let placeholder: fn(&mut JobSpec) = |spec| spec.work_dir = "{DIR}/run".into();
    let serving: fn(&mut JobSpec) = |spec| {
        spec.groups[0].command.clear();
        spec.launcher = Some(Arc::new(LauncherSpec {
            name: "l".into(),
            head_script: "serve".into(),
            ..LauncherSpec::default()
        }));
    };
    for change in [placeholder, serving] {
        assert!(!accepts(7, change) && accepts(8, change));
        let mut spec = make::job("j", 1);
        change(&mut spec);
        // Version 8 was never released, so such a spec waits for the first release that includes it.
        assert_eq!(spec.min_cluster_version(), RELEASE_0_3);
    }
}

#[test]
fn umask_is_limited_to_permission_bits() {
    let accepts_umask = |umask| {
        let origin = SubmitContext {
            umask: Some(umask),
            ..SubmitContext::default()
        };
        accepts(8, |spec| spec.origin = Some(Arc::new(origin.clone())))
    };
    assert!(accepts_umask(0o777) && !accepts_umask(0o1000));
}

/// Lists each constant's name, its current value and its released value.
macro_rules! released {
    ($($limit:path = $value:expr,)*) => {
        [$((stringify!($limit), $limit as u64, $value),)*]
    };
}

#[test]
fn constants_match_released_values() {
    use berth_state::apply::*;
    use berth_state::{KEY_WINDOW_MS, MAX_KEYS};
    use berth_types::{admission, identity, job_inputs, node, queue, rollout};

    let limits: &[(&str, u64, u64)] = &released![
        MAX_ARTIFACTS = 8,
        MAX_CERTIFICATES = 200_000,
        MAX_CHECKPOINT_HOLDERS = 16,
        MAX_LIFETIME_MS = 30 * 24 * 3_600_000,
        MAX_NODES = 100_000,
        MAX_NODE_FAULTS = 100,
        MAX_QUEUES = 1_000,
        MAX_REQUEUES = 1_000,
        MAX_NOMINATIONS = 1_024,
        MAX_REVOCATIONS = 100_000,
        MAX_SECRETS = 20_000,
        MAX_STAGES = 8,
        MAX_START_FAULTS = 20,
        MAX_TOKENS = 10_000,
        MAX_UNFINISHED = 1_000_000,
        MIN_VALID_TIME_MS = 315_532_800_000,
        REVOCATION_TTL_MS = 31 * 24 * 3_600_000,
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
    for (name, current, released) in limits {
        assert_eq!(
            current, released,
            "{name} must not change for existing cluster versions; add a new limit with a new version"
        );
    }
}
