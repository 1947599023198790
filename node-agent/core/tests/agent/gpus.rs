//! Tests of GPU availability and of killing leftover processes.

use crate::harness::{TestAgent, events, exit, key, launch};
use berth_agent_core::gpus::{
    FREE_TOLERANCE_BYTES, GPU_WAIT_TIMEOUT_MS, GpuAvailability, GpuTenants, gpu_availability,
};
use berth_agent_core::{AgentEffect, AgentInput, GpuObservation, ObservedProcess};
use berth_agent_protocol::{LaunchTask, TaskEvent};
use berth_types::{GpuCondition, GpuDigest, GpuEvent, GpuShare, HealthCheck, TaskKey};

const GIB: u64 = 1 << 30;

pub(crate) fn process(
    pid: u32,
    mem_bytes: Option<u64>,
    claimed_task: Option<TaskKey>,
) -> ObservedProcess {
    ObservedProcess {
        pid,
        start_ticks: Some(7),
        name: None,
        mem_bytes,
        graphics_only: false,
        claimed_task,
        ancestors: Vec::new(),
    }
}

pub(crate) fn observed(
    poll: u64,
    used_bytes: Option<u64>,
    processes: &[ObservedProcess],
) -> GpuObservation {
    GpuObservation {
        poll,
        condition: GpuCondition::Answering,
        unusable_reason: None,
        used_bytes,
        processes: Some(processes.to_vec()),
        digest: None,
        energy_mj: None,
        is_coding_video: false,
    }
}

fn in_state(condition: GpuCondition) -> GpuObservation {
    GpuObservation {
        condition,
        ..observed(9, Some(0), &[])
    }
}

fn describe(observation: &GpuObservation, tenants: &GpuTenants) -> String {
    match gpu_availability(observation, 3, tenants) {
        GpuAvailability::Free => "free".into(),
        GpuAvailability::NotYet(reason) => format!("not yet: {reason}"),
        GpuAvailability::Broken(reason) => format!("broken: {reason}"),
    }
}

#[test]
fn gpu_is_free_only_when_its_memory_is() {
    let ended_task = key(2, 1, 0);
    let small = FREE_TOLERANCE_BYTES;
    let graphics = |bytes| ObservedProcess {
        graphics_only: true,
        ..process(5, Some(bytes), None)
    };
    for (observation, verdict) in [
        (observed(3, Some(2 * GIB), &[graphics(2 * GIB)]), "free"),
        (
            observed(3, Some(9 * GIB), &[graphics(9 * GIB)]),
            "not yet: has its memory held by process 5",
        ),
        (observed(3, Some(0), &[]), "free"),
        (observed(3, None, &[]), "free"),
        (observed(3, Some(small), &[]), "free"),
        (
            observed(2, Some(0), &[]),
            "not yet: was not looked at since its last task ended",
        ),
        (
            observed(3, Some(2 * GIB), &[]),
            "not yet: has 2048 MiB of its memory in use by an unknown process",
        ),
        // A foreign process is tolerated only if it is as small as a monitoring daemon.
        (
            observed(3, Some(small), &[process(5, Some(small), None)]),
            "free",
        ),
        (
            observed(3, Some(GIB), &[process(5, Some(GIB), None)]),
            "not yet: has its memory held by process 5",
        ),
        (
            observed(3, Some(GIB), &[process(5, None, None)]),
            "not yet: has its memory held by process 5",
        ),
        // If total use is unknown, the GPU is free only if every listed process is known to be small.
        (observed(3, None, &[process(5, Some(small), None)]), "free"),
        (
            observed(3, None, &[process(5, None, None)]),
            "not yet: has its memory held by process 5",
        ),
        (
            GpuObservation {
                processes: None,
                ..observed(3, None, &[])
            },
            "not yet: does not say whether its memory is free",
        ),
        // A leftover process of a task blocks the GPU, however small it is.
        (
            observed(3, Some(0), &[process(5, Some(0), Some(ended_task))]),
            "not yet: has its memory held by process 5 of task 2.1.0",
        ),
        (
            observed(3, Some(0), &[process(5, None, Some(ended_task))]),
            "not yet: has its memory held by process 5 of task 2.1.0",
        ),
    ] {
        assert_eq!(
            describe(&observation, &GpuTenants::default()),
            verdict,
            "{observation:?}"
        );
    }
}

#[test]
fn tenant_memory_does_not_block_shared_gpu() {
    let tenant = key(1, 1, 0);
    let mut tenants = GpuTenants::default();
    tenants.holders.insert(tenant);
    tenants.pids.insert(500, tenant);
    let child = ObservedProcess {
        ancestors: vec![501, 500],
        ..process(9, Some(20 * GIB), None)
    };
    for (observation, verdict) in [
        (
            observed(
                3,
                Some(20 * GIB),
                &[process(5, Some(20 * GIB), Some(tenant))],
            ),
            "free",
        ),
        (
            observed(3, Some(20 * GIB), std::slice::from_ref(&child)),
            "free",
        ),
        (
            observed(3, Some(20 * GIB), &[process(500, Some(20 * GIB), None)]),
            "free",
        ),
        (
            observed(
                3,
                Some(23 * GIB),
                &[process(5, Some(20 * GIB), Some(tenant))],
            ),
            "not yet: has 3072 MiB of its memory in use by an unknown process",
        ),
        (
            observed(3, Some(23 * GIB), &[process(5, None, Some(tenant))]),
            "free",
        ),
    ] {
        assert_eq!(describe(&observation, &tenants), verdict, "{observation:?}");
    }
    // The child counts as foreign if its parent is not a tenant.
    let foreign = observed(3, Some(20 * GIB), &[child]);
    assert!(describe(&foreign, &GpuTenants::default()).ends_with("held by process 9"));
}

#[test]
fn unresponsive_gpu_is_not_free() {
    for (observation, verdict) in [
        (
            in_state(GpuCondition::Unknown),
            "not yet: was not heard of yet",
        ),
        (
            in_state(GpuCondition::Unresponsive),
            "not yet: does not answer: its driver hangs or is not loaded",
        ),
        (
            in_state(GpuCondition::Lost),
            "broken: fell off the bus or is not listed by the driver",
        ),
        (
            in_state(GpuCondition::ResetRequired),
            "broken: needs a reset",
        ),
    ] {
        assert_eq!(describe(&observation, &GpuTenants::default()), verdict);
    }
}

pub(crate) fn on_gpu(key: TaskKey, gpu: u16) -> LaunchTask {
    LaunchTask {
        gpus: vec![GpuShare {
            gpu,
            milligpu: 1_000,
        }],
        ..launch(key)
    }
}

pub(crate) fn gpu(number: u16, observation: GpuObservation) -> AgentInput {
    AgentInput::GpuObserved {
        gpu: number,
        observation,
    }
}

fn requested_poll(effects: &[AgentEffect]) -> Option<u64> {
    effects.iter().find_map(|effect| match effect {
        AgentEffect::PollGpus { poll } => Some(*poll),
        _ => None,
    })
}

fn prepares(effects: &[AgentEffect]) -> bool {
    effects
        .iter()
        .any(|e| matches!(e, AgentEffect::Prepare { .. }))
}

fn recorded_exit(effects: &[AgentEffect]) -> Option<(String, bool)> {
    effects.iter().find_map(|effect| match effect {
        AgentEffect::PersistExit { exit, .. } => Some((exit.reason.clone(), exit.node_fault)),
        _ => None,
    })
}

/// Two GPUs from a driver, both free.
pub(crate) fn agent_with_two_gpus() -> TestAgent {
    let mut agent = TestAgent::connected();
    agent.step(AgentInput::GpuCount { count: 2 });
    for number in 0..2 {
        agent.step(gpu(number, observed(0, Some(0), &[])));
    }
    agent
}

#[test]
fn declared_gpus_never_delay_a_task() {
    let mut agent = TestAgent::connected();
    let effects = agent.send(|d| d.launch.push(on_gpu(key(1, 1, 0), 5)));
    assert!(prepares(&effects));
}

#[test]
fn task_waits_for_poll_begun_after_previous_exit() {
    let mut agent = agent_with_two_gpus();
    agent.run_task(on_gpu(key(1, 1, 0), 0));
    let effects = agent.step(exit(key(1, 1, 0), 0));
    let min_poll = requested_poll(&effects).unwrap();
    let effects = agent.send(|d| {
        d.launch.push(on_gpu(key(2, 1, 0), 0));
        d.launch.push(on_gpu(key(3, 1, 0), 1));
    });
    // The other GPU is unaffected.
    let prepared: Vec<TaskKey> = effects
        .iter()
        .filter_map(|e| match e {
            AgentEffect::Prepare { launch } => Some(launch.key),
            _ => None,
        })
        .collect();
    assert_eq!(prepared, [key(3, 1, 0)]);
    // A poll that began before the exit is stale, whatever it found.
    assert!(!prepares(
        &agent.step(gpu(0, observed(min_poll - 1, Some(0), &[])))
    ));
    let full = observed(min_poll, Some(40 * GIB), &[]);
    assert!(!prepares(&agent.step(gpu(0, full))));
    assert!(prepares(
        &agent.step(gpu(0, observed(min_poll, Some(0), &[])))
    ));
}

#[test]
fn polling_repeats_until_gpu_is_free() {
    let mut agent = agent_with_two_gpus();
    agent.run_task(on_gpu(key(1, 1, 0), 0));
    let first = requested_poll(&agent.step(exit(key(1, 1, 0), 0))).unwrap();
    agent.send(|d| d.launch.push(on_gpu(key(2, 1, 0), 0)));
    let mut polls = Vec::new();
    for _ in 0..20 {
        polls.extend(requested_poll(&agent.tick(100)));
    }
    assert!((3..=5).contains(&polls.len()), "{polls:?}");
    assert!(polls.iter().all(|number| *number > first));
    assert!(prepares(&agent.step(gpu(0, observed(first, Some(0), &[])))));
    assert_eq!(requested_poll(&agent.tick(1_000)), None);
}

#[test]
fn gpu_wait_timeout_is_node_fault() {
    let mut agent = agent_with_two_gpus();
    agent.run_task(on_gpu(key(1, 1, 0), 0));
    agent.step(exit(key(1, 1, 0), 0));
    agent.send(|d| d.launch.push(on_gpu(key(2, 1, 0), 0)));
    let stuck = observed(99, Some(40 * GIB), &[process(5, Some(40 * GIB), None)]);
    agent.step(gpu(0, stuck));
    assert_eq!(recorded_exit(&agent.tick(GPU_WAIT_TIMEOUT_MS - 100)), None);
    let (reason, node_fault) = recorded_exit(&agent.tick(100)).unwrap();
    assert!(node_fault);
    assert_eq!(
        reason,
        "never started: waited 30 s: GPU 0 has its memory held by process 5"
    );
}

/// Repeats an observation of GPU 0 once per second. Returns the last reported `occupied` reason, and the reason why a
/// task gave up.
fn observe_for(
    agent: &mut TestAgent,
    seconds: u64,
    observation: &GpuObservation,
) -> (Option<String>, Option<String>) {
    let digest = GpuDigest {
        condition: observation.condition,
        ..GpuDigest::default()
    };
    let observation = GpuObservation {
        digest: Some(Box::new(digest)),
        ..observation.clone()
    };
    let mut occupied = None;
    let mut gave_up = None;
    for _ in 0..seconds {
        let mut effects = agent.step(gpu(0, observation.clone()));
        effects.extend(agent.tick(1_000));
        for event in events(&effects) {
            if let TaskEvent::Gpu(GpuEvent::Digests(digests)) = event {
                occupied.clone_from(&digests[0].occupied);
            }
        }
        gave_up = gave_up.or(recorded_exit(&effects).map(|(reason, _)| reason));
    }
    (occupied, gave_up)
}

#[test]
fn occupied_gpu_is_reported_before_task_times_out() {
    let mut agent = agent_with_two_gpus();
    agent.send(|_| ());
    let python = ObservedProcess {
        name: Some("python".into()),
        ..process(5, Some(40 * GIB), None)
    };
    let occupied = observed(99, Some(40 * GIB), &[python]);
    agent.step(gpu(0, occupied.clone()));
    agent.send(|d| d.launch.push(on_gpu(key(2, 1, 0), 0)));
    assert_eq!(
        observe_for(&mut agent, 9, &occupied),
        (None, None),
        "it may pass"
    );
    let reason = Some("has its memory held by process 5, python".to_owned());
    assert_eq!(observe_for(&mut agent, 15, &occupied), (reason, None));
    assert_eq!(
        observe_for(&mut agent, 6, &observed(99, Some(0), &[])).0,
        None
    );
}

#[test]
fn partitioned_gpu_rejects_tasks_and_is_reported_at_once() {
    let mut agent = agent_with_two_gpus();
    let partitioned = GpuObservation {
        unusable_reason: Some("is partitioned by MIG".into()),
        ..observed(99, Some(0), &[])
    };
    agent.send(|_| ());
    let reported = observe_for(&mut agent, 1, &partitioned).0;
    assert_eq!(reported.as_deref(), Some("is partitioned by MIG"));
    let (reason, _) =
        recorded_exit(&agent.send(|d| d.launch.push(on_gpu(key(2, 1, 0), 0)))).unwrap();
    assert_eq!(reason, "never started: GPU 0 is partitioned by MIG");
    assert_eq!(
        observe_for(&mut agent, 1, &observed(99, Some(0), &[])).0,
        None
    );
}

#[test]
fn health_check_of_occupied_gpu_reports_no_result() {
    let mut agent = agent_with_two_gpus();
    let check = HealthCheck {
        gpu: Some(0),
        number: 1,
    };
    let mut effects = agent.send(|d| d.checks.push(check));
    let occupied = observed(99, Some(40 * GIB), &[process(5, Some(40 * GIB), None)]);
    for _ in 0..60 {
        effects.extend(agent.step(gpu(0, occupied.clone())));
        effects.extend(agent.tick(1_000));
    }
    let reported: Vec<&TaskEvent> = events(&effects).collect();
    let is_result = |event: &&TaskEvent| matches!(event, TaskEvent::Gpu(GpuEvent::Checked { .. }));
    assert!(!reported.iter().any(is_result), "{reported:?}");
    agent.step(gpu(0, observed(100, Some(0), &[])));
    let again = HealthCheck { number: 2, ..check };
    let mut effects = agent.send(|d| d.checks.push(again));
    effects.extend(agent.step(gpu(0, observed(101, Some(0), &[]))));
    let run_check = AgentEffect::RunCheck { check: again };
    assert!(effects.contains(&run_check), "it is free now: {effects:?}");
}

#[test]
fn gpu_with_live_task_is_not_reported_occupied() {
    let mut agent = agent_with_two_gpus();
    agent.run_task(on_gpu(key(1, 1, 0), 0));
    // The process cannot be attributed to the task, as in a separate container.
    let full = observed(99, Some(40 * GIB), &[process(5, Some(40 * GIB), None)]);
    assert_eq!(observe_for(&mut agent, 60, &full), (None, None));
}

#[test]
fn task_on_lost_gpu_fails_at_once() {
    let mut agent = agent_with_two_gpus();
    agent.step(gpu(1, in_state(GpuCondition::Lost)));
    let effects = agent.send(|d| d.launch.push(on_gpu(key(2, 1, 0), 1)));
    let (reason, node_fault) = recorded_exit(&effects).unwrap();
    assert!(
        node_fault && reason.contains("GPU 1 fell off the bus"),
        "{reason}"
    );
}

#[test]
fn task_waiting_for_gpu_can_be_stopped() {
    let mut agent = agent_with_two_gpus();
    agent.step(gpu(0, in_state(GpuCondition::Unresponsive)));
    assert!(!prepares(
        &agent.send(|d| d.launch.push(on_gpu(key(2, 1, 0), 0)))
    ));
    let effects = agent.send(|d| {
        d.stop.push(berth_agent_protocol::Tombstone {
            job: key(2, 1, 0).job,
            through: key(2, 1, 0).epoch,
        });
    });
    assert!(
        recorded_exit(&effects)
            .unwrap()
            .0
            .starts_with("never started: stopped")
    );
    assert!(!prepares(&agent.step(gpu(0, observed(9, Some(0), &[])))));
}

#[test]
fn leftover_processes_of_ended_tasks_are_killed() {
    let mut agent = agent_with_two_gpus();
    agent.run_task(on_gpu(key(1, 1, 0), 0));
    let busy = observed(1, Some(GIB), &[process(5, Some(GIB), Some(key(1, 1, 0)))]);
    let kills = |effects: &[AgentEffect]| {
        effects
            .iter()
            .any(|e| matches!(e, AgentEffect::KillProcess { .. }))
    };
    assert!(!kills(&agent.step(gpu(0, busy.clone()))));
    agent.step(exit(key(1, 1, 0), 0));
    let effects = agent.step(gpu(0, busy.clone()));
    let kill = AgentEffect::KillProcess {
        key: key(1, 1, 0),
        pid: 5,
        start_ticks: 7,
        gpu: 0,
    };
    assert!(effects.contains(&kill), "{effects:?}");
    // Processes of forgotten tasks are killed too, but never foreign or unidentifiable ones.
    let forgotten = process(6, Some(GIB), Some(key(77, 1, 0)));
    let unidentified = ObservedProcess {
        start_ticks: None,
        ..forgotten.clone()
    };
    assert!(kills(
        &agent.step(gpu(1, observed(2, Some(GIB), &[forgotten])))
    ));
    assert!(!kills(
        &agent.step(gpu(1, observed(2, Some(GIB), &[unidentified])))
    ));
    assert!(!kills(&agent.step(gpu(
        1,
        observed(2, Some(GIB), &[process(8, Some(GIB), None)])
    ))));
}

#[test]
fn no_process_is_killed_before_keeper_state_arrives() {
    use berth_agent_core::{AgentConfig, AgentCore, Fence};
    let mut core = AgentCore::new(AgentConfig::default(), Fence::default(), 0);
    let mut effects = Vec::new();
    core.step(0, AgentInput::GpuCount { count: 1 }, &mut effects);
    let observation = observed(0, Some(GIB), &[process(5, Some(GIB), Some(key(1, 1, 0)))]);
    core.step(0, gpu(0, observation), &mut effects);
    assert_eq!(effects, []);
}
