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
            s.array = Some(ArraySpec {
                indices: Indices::below(n as u32),
                limit: 1,
                axes: Vec::new(),
            })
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
        assert_eq!(spec.since(), 8, "no older master gets it");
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
