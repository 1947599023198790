//! Services: sample commands for the golden encoding tests, their part of the [script](crate::script) language, and a
//! property test under random updates, failures and load changes. `services.txt` scripts their lifecycle.

mod updates;

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::command::ServiceCommand;
use berth_state::{Command, State, query};
use berth_types::gateway::{KeyUpdate, KeyUsage, TokenCounts};
use berth_types::{
    AccessKey, AttemptPhase, Epoch, JobId, JobSpec, ProbeStatus, Rank, ServiceName, ServiceSpec,
    TaskKey,
};
use proptest::prelude::*;

use crate::script::LifecycleScript;

/// Returns an unrestricted key, a restricted one, and a record of their usage.
fn sample_keys() -> (AccessKey, AccessKey, KeyUsage) {
    let key = AccessKey {
        user: "ann".into(),
        name: "laptop".into(),
        sha256: "ab".repeat(32),
        ..AccessKey::default()
    };
    let restricted = AccessKey {
        services: vec!["chat".into()],
        expires_ms: Some(9),
        ..key.clone()
    };
    let usage = KeyUsage {
        service: ServiceName {
            user: "ann".into(),
            name: "chat".into(),
        },
        key: "laptop".into(),
        tokens: TokenCounts {
            requests: 4,
            counted: 3,
            input: 2,
            output: 1,
        },
    };
    (key, restricted, usage)
}

pub(crate) fn commands() -> [(&'static str, Command); 12] {
    use ServiceCommand::{
        ChangeKey, Expire, RecordKeyUsage, RecordRoleReadiness, Release, Replace, RollBack,
        SetCanary,
    };

    let (job, epoch) = (JobId(300), Epoch(2));
    let (key, restricted, usage) = sample_keys();
    let service = JobSpec {
        service: Some(service_spec("0-8", true)),
        ..crate::make::job("chat", 1)
    };
    let release = Release {
        replica: job,
        reason: "idle".into(),
    };
    let task = TaskKey {
        job,
        epoch,
        rank: Rank(2),
    };
    let role_readiness = RecordRoleReadiness(task, ProbeStatus::NotReady("503".into()));
    let serve = Command::Serve;
    [
        (
            "Serve replicas",
            service_command((job, epoch), &["want", "300", "7"]),
        ),
        ("Serve readiness", service_command((job, epoch), &["ready"])),
        ("Serve expire", serve(Expire(job))),
        ("Serve key", serve(ChangeKey(key))),
        ("Serve restricted key", serve(ChangeKey(restricted))),
        ("Serve key usage", serve(RecordKeyUsage(vec![usage]))),
        ("Serve release", serve(release)),
        ("Serve canary", serve(SetCanary(job, true))),
        ("Serve roll back", serve(RollBack(job, "500".into()))),
        ("Serve replace", serve(Replace(job))),
        ("Serve role readiness", serve(role_readiness)),
        (
            "SubmitJob service",
            Command::SubmitJob {
                key: 1,
                hash: 2,
                spec: service.into(),
            },
        ),
    ]
}

pub(crate) fn version_18_commands() -> [(&'static str, Command); 2] {
    let update = KeyUpdate {
        user: "ann".into(),
        name: "laptop".into(),
        services: Some(vec!["chat".into()]),
        expires_ms: Some(None),
    };
    [
        (
            "Serve key update",
            Command::Serve(ServiceCommand::UpdateKey(update)),
        ),
        (
            "Serve unresponsive",
            Command::Serve(ServiceCommand::RecordUnresponsive(JobId(300), Epoch(2))),
        ),
    ]
}

/// `range` is a replica count, or `MIN-MAX`.
pub(crate) fn service_spec(range: &str, in_place: bool) -> Arc<ServiceSpec> {
    let (min, max) = range.split_once('-').unwrap_or((range, range));
    Arc::new(ServiceSpec {
        min_replicas: min.parse().expect("a replica count"),
        max_replicas: max.parse().expect("a replica count"),
        in_place,
        ..ServiceSpec::default()
    })
}

/// Builds the command for the script line `ready JOB`, `unready JOB`, `dead JOB` or `want JOB N`.
pub(crate) fn service_command((job, epoch): (JobId, Epoch), words: &[&str]) -> Command {
    let readiness = match words[0] {
        "ready" => ProbeStatus::Ready(vec!["org/model".into()]),
        "unready" => ProbeStatus::NotReady("GET /health: 503".into()),
        "dead" => ProbeStatus::Dead("GET /health: no answer".into()),
        _ => {
            return Command::Serve(ServiceCommand::SetReplicas {
                job,
                desired: words[2].parse().expect("a replica count"),
                reason: "its load".into(),
            });
        }
    };
    Command::Serve(ServiceCommand::RecordReadiness {
        job,
        epoch,
        readiness,
    })
}

/// Returns the job ids of the replicas that receive requests.
fn routed_replicas(state: &State) -> BTreeSet<u64> {
    let routes = query::routes(state).routes.into_iter();
    routes
        .flat_map(|route| route.endpoints)
        .map(|endpoint| endpoint.job.0)
        .collect()
}

pub(crate) fn show_routes(state: &State) -> String {
    format!("requests go to {:?}\n", routed_replicas(state))
}

/// What happens to a replica once it runs.
#[derive(Clone, Copy)]
enum ReplicaOutcome {
    Ready,
    Fails,
}

/// Returns the script line that advances one replica that is not serving, if there is one. `pick` selects the replica
/// and its node.
fn next_replica_step(state: &State, pick: usize, outcome: ReplicaOutcome) -> Option<String> {
    let replicas: Vec<_> = state
        .jobs
        .values()
        .filter(|job| job.replica.is_some() && !job.is_serving())
        .collect();
    let job = replicas.get(pick % replicas.len().max(1))?;
    Some(match job.attempt.as_ref().map(|attempt| &attempt.phase) {
        None => format!("start {} n{}:", job.id, pick % 2),
        // 143 is the exit code after SIGTERM.
        Some(AttemptPhase::Stopping(_)) => format!("exit {} 143", job.id),
        Some(AttemptPhase::Running) => match outcome {
            ReplicaOutcome::Ready => format!("ready {}", job.id),
            ReplicaOutcome::Fails => format!("exit {} 1", job.id),
        },
        Some(_) => format!("running {}", job.id),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn ready_replicas_are_kept_while_load_needs_them(
        steps in prop::collection::vec((0..40usize, 0..60usize), 1..150),
    ) {
        let mut script = LifecycleScript::new();
        let submit = "submit chat gpus=0 cpu=0.1 backoff=0 restarts=1 replicas=0-6";
        for line in ["node n0 services=yes", "node n1 services=yes", submit] {
            script.run_line(line);
        }
        let scaling_target = |state: &State| {
            let (job, service) = state.scaled_version(state.services.keys().next()?)?;
            Some((job.id, service.desired as usize))
        };
        // `kind` selects the action, weighted by the width of its range. `pick` selects the action's argument.
        for (kind, pick) in steps {
            let line = match (kind, scaling_target(&script.state)) {
                (0 | 1, _) | (_, None) => Some(submit.to_owned()),
                (2..=4, Some((job, _))) => Some(format!("want {job} {}", pick % 7)),
                (5, Some((job, _))) => Some(format!("order {job} requeue")),
                (6, _) => Some(["drain n0", "undrain n0"][pick % 2].to_owned()),
                (7..=10, _) => next_replica_step(&script.state, pick, ReplicaOutcome::Fails),
                _ => next_replica_step(&script.state, pick, ReplicaOutcome::Ready),
            };
            let Some(line) = line else { continue };
            let before = routed_replicas(&script.state).len();
            script.run_line(&line);
            let desired = scaling_target(&script.state).map_or(0, |(_, desired)| desired);
            let after = routed_replicas(&script.state).len();
            prop_assert!(after >= before.min(desired), "`{line}` left {after} of {before}, with {desired} desired");
        }
    }
}
