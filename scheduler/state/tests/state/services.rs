//! Property test of services under random updates, failures and load changes. `services.txt` scripts their lifecycle.

mod updates;

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::command::ServiceCommand;
use berth_state::{Command, State, query};
use berth_types::gateway::{KeyUpdate, KeyUsage, TokenCounts};
use berth_types::{AccessKey, AttemptPhase, Epoch, JobId, ProbeStatus, ServiceName, ServiceSpec};
use proptest::prelude::*;

use crate::script::LifecycleScript;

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
    let attempt = (JobId(300), Epoch(2));
    let (key, restricted, usage) = sample_keys();
    let service = berth_types::JobSpec {
        service: Some(service_spec("0-8", true)),
        ..crate::make::job("chat", 1)
    };
    [
        (
            "Serve replicas",
            service_command(attempt, &["want", "", "7"]),
        ),
        ("Serve readiness", service_command(attempt, &["ready"])),
        (
            "Serve expire",
            Command::Serve(ServiceCommand::Expire(attempt.0)),
        ),
        ("Serve key", Command::Serve(ServiceCommand::ChangeKey(key))),
        (
            "Serve restricted key",
            Command::Serve(ServiceCommand::ChangeKey(restricted)),
        ),
        (
            "Serve key usage",
            Command::Serve(ServiceCommand::RecordKeyUsage(vec![usage])),
        ),
        (
            "Serve release",
            Command::Serve(ServiceCommand::Release {
                replica: attempt.0,
                reason: "idle".into(),
            }),
        ),
        (
            "Serve canary",
            Command::Serve(ServiceCommand::SetCanary(attempt.0, true)),
        ),
        (
            "Serve roll back",
            Command::Serve(ServiceCommand::RollBack(attempt.0, "500".into())),
        ),
        (
            "Serve replace",
            Command::Serve(ServiceCommand::Replace(attempt.0)),
        ),
        (
            "Serve role readiness",
            Command::Serve(ServiceCommand::RecordRoleReadiness(
                berth_types::TaskKey {
                    job: attempt.0,
                    epoch: attempt.1,
                    rank: berth_types::Rank(2),
                },
                ProbeStatus::NotReady("503".into()),
            )),
        ),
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

pub(crate) fn service_spec(range: &str, in_place: bool) -> Arc<ServiceSpec> {
    let (min, max) = range.split_once('-').unwrap_or((range, range));
    let [min_replicas, max_replicas] = [min, max].map(|count| count.parse().expect("a number"));
    Arc::new(ServiceSpec {
        min_replicas,
        max_replicas,
        in_place,
        ..ServiceSpec::default()
    })
}

pub(crate) fn service_command((job, epoch): (JobId, Epoch), words: &[&str]) -> Command {
    let readiness = match words[0] {
        "ready" => ProbeStatus::Ready(vec!["org/model".into()]),
        "unready" => ProbeStatus::NotReady("GET /health: 503".into()),
        "dead" => ProbeStatus::Dead("GET /health: no answer".into()),
        _ => {
            let desired = words[2].parse().expect("a number");
            let reason = "its load".into();
            return Command::Serve(ServiceCommand::SetReplicas {
                job,
                desired,
                reason,
            });
        }
    };
    Command::Serve(ServiceCommand::RecordReadiness {
        job,
        epoch,
        readiness,
    })
}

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

/// Returns the script line that advances one replica that is not serving, if there is one.
fn next_replica_step(state: &State, pick: usize, fails: bool) -> Option<String> {
    let replicas: Vec<_> = state
        .jobs
        .values()
        .filter(|job| job.replica.is_some() && !job.is_serving())
        .collect();
    let job = replicas.get(pick % replicas.len().max(1))?;
    Some(match job.attempt.as_ref().map(|attempt| &attempt.phase) {
        None => format!("start {} n{}:", job.id, pick % 2),
        Some(AttemptPhase::Stopping(_)) => format!("exit {} 143", job.id),
        Some(AttemptPhase::Running) if fails => format!("exit {} 1", job.id),
        Some(AttemptPhase::Running) => format!("ready {}", job.id),
        Some(_) => format!("running {}", job.id),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn ready_replicas_are_kept_while_load_needs_them(steps in prop::collection::vec((0..40usize, 0..60usize), 1..150)) {
        let mut script = LifecycleScript::new();
        let submit = "submit chat gpus=0 cpu=0.1 backoff=0 restarts=1 replicas=0-6";
        for line in ["node n0 services=yes", "node n1 services=yes", submit] {
            script.run_line(line);
        }
        let scaling_target = |state: &State| {
            let (job, service) = state.scaled_version(state.services.keys().next()?)?;
            Some((job.id, service.desired as usize))
        };
        for (kind, pick) in steps {
            let line = match (kind, scaling_target(&script.state)) {
                (0 | 1, _) | (_, None) => Some(submit.to_owned()),
                (2..=4, Some((job, _))) => Some(format!("want {job} {}", pick % 7)),
                (5, Some((job, _))) => Some(format!("order {job} requeue")),
                (6, _) => Some(["drain n0", "undrain n0"][pick % 2].to_owned()),
                _ => next_replica_step(&script.state, pick, kind < 11),
            };
            let Some(line) = line else { continue };
            let before = routed_replicas(&script.state).len();
            script.run_line(&line);
            let desired = scaling_target(&script.state).map_or(0, |(_, desired)| desired);
            prop_assert!(routed_replicas(&script.state).len() >= before.min(desired), "`{line}` with {before} of {desired}");
        }
    }
}
