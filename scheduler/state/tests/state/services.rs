//! Services under any order of updates, faults and loads. `services.txt` tells their life step by step.

mod updates;

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::command::ServiceOrder;
use berth_state::{Command, State, query};
use berth_types::gateway::{KeyUpdate, KeyUsage, TokenCounts};
use berth_types::{AccessKey, AttemptPhase, Epoch, JobId, Readiness, ServiceName, ServiceSpec};
use proptest::prelude::*;

use crate::script::Script;

fn keys() -> (AccessKey, AccessKey, KeyUsage) {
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
    let (key, restricted, usage) = keys();
    let service = berth_types::JobSpec {
        service: Some(spec("0-8", true)),
        ..crate::make::job("chat", 1)
    };
    [
        ("Serve replicas", order(attempt, &["want", "", "7"])),
        ("Serve readiness", order(attempt, &["ready"])),
        (
            "Serve expire",
            Command::Serve(ServiceOrder::Expire(attempt.0)),
        ),
        ("Serve key", Command::Serve(ServiceOrder::ChangeKey(key))),
        (
            "Serve restricted key",
            Command::Serve(ServiceOrder::ChangeKey(restricted)),
        ),
        (
            "Serve key usage",
            Command::Serve(ServiceOrder::RecordKeyUsage(vec![usage])),
        ),
        (
            "Serve release",
            Command::Serve(ServiceOrder::Release {
                replica: attempt.0,
                because: "idle".into(),
            }),
        ),
        (
            "Serve canary",
            Command::Serve(ServiceOrder::SetCanary(attempt.0, true)),
        ),
        (
            "Serve roll back",
            Command::Serve(ServiceOrder::RollBack(attempt.0, "500".into())),
        ),
        (
            "Serve replace",
            Command::Serve(ServiceOrder::Replace(attempt.0)),
        ),
        (
            "Serve role readiness",
            Command::Serve(ServiceOrder::RecordRoleReadiness(
                berth_types::TaskKey {
                    job: attempt.0,
                    epoch: attempt.1,
                    rank: berth_types::Rank(2),
                },
                Readiness::NotReady("503".into()),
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

/// The commands that need cluster version 18.
pub(crate) fn commands_of_version_18() -> [(&'static str, Command); 2] {
    let update = KeyUpdate {
        user: "ann".into(),
        name: "laptop".into(),
        services: Some(vec!["chat".into()]),
        expires_ms: Some(None),
    };
    [
        (
            "Serve key update",
            Command::Serve(ServiceOrder::UpdateKey(update)),
        ),
        (
            "Serve unresponsive",
            Command::Serve(ServiceOrder::RecordUnresponsive(JobId(300), Epoch(2))),
        ),
    ]
}

pub(crate) fn spec(range: &str, in_place: bool) -> Arc<ServiceSpec> {
    let (min, max) = range.split_once('-').unwrap_or((range, range));
    let [min_replicas, max_replicas] = [min, max].map(|count| count.parse().expect("a number"));
    Arc::new(ServiceSpec {
        min_replicas,
        max_replicas,
        in_place,
        ..ServiceSpec::default()
    })
}

pub(crate) fn order((job, epoch): (JobId, Epoch), words: &[&str]) -> Command {
    let readiness = match words[0] {
        "ready" => Readiness::Ready(vec!["org/model".into()]),
        "unready" => Readiness::NotReady("GET /health: 503".into()),
        "dead" => Readiness::Dead("GET /health: no answer".into()),
        _ => {
            let (wanted, because) = (words[2].parse().expect("a number"), "its load".into());
            return Command::Serve(ServiceOrder::SetReplicas {
                job,
                wanted,
                because,
            });
        }
    };
    Command::Serve(ServiceOrder::RecordReadiness {
        job,
        epoch,
        readiness,
    })
}

fn routed(state: &State) -> BTreeSet<u64> {
    let routes = query::routes(state).routes.into_iter();
    routes
        .flat_map(|route| route.endpoints)
        .map(|endpoint| endpoint.job.0)
        .collect()
}

pub(crate) fn routes(state: &State) -> String {
    format!("requests go to {:?}\n", routed(state))
}

/// The next step in the life of some replica.
fn step(state: &State, pick: usize, fails: bool) -> Option<String> {
    let replicas = Vec::from_iter(
        state
            .jobs
            .values()
            .filter(|job| job.replica.is_some() && !job.serves()),
    );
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
    fn no_ready_replica_goes_that_the_load_needs(steps in prop::collection::vec((0..40usize, 0..60usize), 1..150)) {
        let mut script = Script::new();
        let submit = "submit chat gpus=0 cpu=0.1 backoff=0 restarts=1 replicas=0-6";
        for line in ["node n0 services=yes", "node n1 services=yes", submit] {
            script.line(line);
        }
        let scaled = |state: &State| {
            let (job, own) = state.scaled_version(state.served.keys().next()?)?;
            Some((job.id, own.wanted as usize))
        };
        for (kind, pick) in steps {
            let line = match (kind, scaled(&script.state)) {
                (0 | 1, _) | (_, None) => Some(submit.to_owned()),
                (2..=4, Some((job, _))) => Some(format!("want {job} {}", pick % 7)),
                (5, Some((job, _))) => Some(format!("order {job} requeue")),
                (6, _) => Some(["drain n0", "undrain n0"][pick % 2].to_owned()),
                _ => step(&script.state, pick, kind < 11),
            };
            let Some(line) = line else { continue };
            let before = routed(&script.state).len();
            script.line(&line);
            let wanted = scaled(&script.state).map_or(0, |(_, wanted)| wanted);
            prop_assert!(routed(&script.state).len() >= before.min(wanted), "`{line}` with {before} of {wanted}");
        }
    }
}
