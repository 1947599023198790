//! Tests of prologs, epilogs and node health reports.

use berth_agent_core::{
    AdoptedPhase, AdoptedTask, AgentConfig, AgentEffect, AgentInput, EnabledHooks, HookRun,
    TaskMetadata,
};
use berth_agent_protocol::{EpilogAck, TaskEvent};
use berth_types::host::MAX_HOST_TEXT_BYTES;
use berth_types::{
    Epoch, GpuShare, HostReport, IsolationKind, JobId, NodeHook, TaskInventory, TaskIsolation,
};

use crate::harness::{
    TestAgent, events, exit, exit_record, key, launch, persisted_exits, prepares, reported_exit,
    spawned, states, tombstone,
};

fn agent_with_hooks() -> TestAgent {
    let hooks = EnabledHooks {
        prolog: true,
        epilog: true,
    };
    TestAgent::with_config(AgentConfig {
        hooks,
        ..AgentConfig::default()
    })
}

fn started_hook(effects: &[AgentEffect]) -> Option<HookRun> {
    effects.iter().find_map(|effect| match effect {
        AgentEffect::RunHook(run) => Some(run.clone()),
        _ => None,
    })
}

fn finish_hook(agent: &mut TestAgent, run: HookRun, result: Result<(), &str>) -> Vec<AgentEffect> {
    let result = result.map_err(str::to_owned);
    agent.step(AgentInput::HookEnded { run, result })
}

fn failed_hook(event: &TaskEvent) -> Option<NodeHook> {
    match event {
        TaskEvent::HookFailed { hook, .. } => Some(*hook),
        _ => None,
    }
}

/// Launches two ranks of job 1, with their GPUs in descending order, and returns their prolog.
fn launch_two(agent: &mut TestAgent) -> HookRun {
    let effects = agent.send(|d| {
        for (rank, gpu) in [(0, 1), (1, 0)] {
            let mut task = launch(key(1, 1, rank));
            task.gpus = vec![GpuShare {
                gpu,
                milligpu: 1_000,
            }];
            d.launch.push(task);
        }
    });
    assert_eq!(prepares(&effects), [], "the prolog comes first");
    started_hook(&effects).unwrap()
}

#[test]
fn prolog_and_epilog_run_once_per_attempt() {
    let mut agent = agent_with_hooks();
    let prolog = launch_two(&mut agent);
    assert_eq!(prolog.hook, NodeHook::Prolog);
    assert_eq!((prolog.job, prolog.epoch), (JobId(1), Epoch(1)));
    assert_eq!(prolog.job_name, "job");
    assert_eq!(prolog.user, "u");
    assert_eq!(prolog.nodes.as_deref(), Some("n1"));
    let effects = finish_hook(&mut agent, prolog.clone(), Ok(()));
    assert_eq!(prepares(&effects).len(), 2);
    for rank in 0..2 {
        agent.prepared(key(1, 1, rank));
        agent.step(spawned(key(1, 1, rank)));
    }

    let effects = agent.step(exit(key(1, 1, 0), 3));
    assert!(started_hook(&effects).is_none(), "rank 1 still runs");
    assert_eq!(states(&effects).len(), 1, "the failure is reported at once");
    let effects = agent.step(exit(key(1, 1, 1), 137));
    let epilog = started_hook(&effects).unwrap();
    assert_eq!(epilog.hook, NodeHook::Epilog);
    assert_eq!(epilog.gpus, [0, 1]);
    assert_eq!(states(&effects), [], "the last exit waits for the epilog");

    // A newer attempt waits, too.
    let effects = agent.launch(key(1, 2, 0));
    assert_eq!(started_hook(&effects), None);
    assert_eq!(prepares(&effects), []);

    // A stale hook result is ignored.
    assert_eq!(finish_hook(&mut agent, prolog, Ok(())), []);
    let effects = finish_hook(&mut agent, epilog, Ok(()));
    let (task, exit) = reported_exit(&effects);
    assert_eq!((task, exit.code), (key(1, 1, 1), 137));
    assert_eq!(started_hook(&effects).unwrap().epoch, Epoch(2));
}

#[test]
fn failed_prolog_is_reported_as_node_fault() {
    let mut agent = agent_with_hooks();
    let prolog = launch_two(&mut agent);
    let effects = finish_hook(&mut agent, prolog, Err("exit code 1: no scratch"));
    let recorded = persisted_exits(&effects);
    assert_eq!(recorded.len(), 2);
    for exit in recorded {
        assert!(exit.node_fault);
        assert!(exit.reason.contains("no scratch"), "{exit:?}");
    }
    let failures: Vec<_> = events(&effects).filter_map(failed_hook).collect();
    assert_eq!(failures, [NodeHook::Prolog]);
    for rank in 0..2 {
        let effects = agent.step(exit(key(1, 1, rank), -1));
        assert_eq!(started_hook(&effects), None, "no epilog should run");
        assert_eq!(states(&effects).len(), 1);
    }

    // Every inventory repeats the failure until the task is forgotten.
    let inventory = |agent: &mut TestAgent| -> Vec<TaskEvent> {
        // A tombstone for an unknown job triggers a full inventory.
        let unknown_job = tombstone(9, 1);
        events(&agent.stop(unknown_job)).cloned().collect()
    };
    let reported = inventory(&mut agent);
    // The hook's failure and the two exits.
    assert_eq!(reported.len(), 3, "{reported:?}");
    assert_eq!(failed_hook(&reported[0]), Some(NodeHook::Prolog));
    agent.send_same_index(|d| d.forget = vec![key(1, 1, 0), key(1, 1, 1)]);
    assert_eq!(inventory(&mut agent), []);
}

#[test]
fn attempt_stopped_during_prolog_gets_epilog() {
    let mut agent = agent_with_hooks();
    let prolog = launch_two(&mut agent);
    agent.stop(tombstone(1, 1));
    for rank in 0..2 {
        assert_eq!(states(&agent.step(exit(key(1, 1, rank), -1))).len(), 1);
    }
    let epilog = started_hook(&finish_hook(&mut agent, prolog, Ok(()))).unwrap();
    assert_eq!(epilog.hook, NodeHook::Epilog);
    let effects = finish_hook(&mut agent, epilog, Err("timed out"));
    assert!(events(&effects).any(|event| failed_hook(event) == Some(NodeHook::Epilog)));
}

#[test]
fn restarted_agent_runs_outstanding_epilog() {
    let mut agent = agent_with_hooks();
    let meta = TaskMetadata {
        user: "ada".into(),
        gpus: vec![3],
        ..TaskMetadata::default()
    };
    let ended = AdoptedPhase::Ended(exit_record(0, 5));
    let running = AdoptedPhase::Running {
        pid: 9,
        since_ms: 1,
    };
    let adopted = |rank, phase| AdoptedTask {
        key: key(4, 1, rank),
        meta: meta.clone(),
        phase,
    };
    let effects = agent.step(AgentInput::KeeperState {
        incarnation: 1,
        tasks: vec![adopted(0, ended.clone()), adopted(1, running)],
    });
    assert!(started_hook(&effects).is_none(), "rank 1 still runs");
    let epilog = started_hook(&agent.step(exit(key(4, 1, 1), 0))).unwrap();
    assert_eq!(epilog.user, "ada");
    assert_eq!(epilog.gpus, [3]);

    // If all tasks have ended, the epilog starts at once. The task is reported as running until the epilog ends.
    let mut agent = agent_with_hooks();
    let effects = agent.step(AgentInput::KeeperState {
        incarnation: 1,
        tasks: vec![adopted(0, ended)],
    });
    let epilog = started_hook(&effects).unwrap();
    for (_, state) in states(&effects) {
        assert!(matches!(state, TaskInventory::Running { .. }), "{state:?}");
    }
    let (task, _) = reported_exit(&finish_hook(&mut agent, epilog, Ok(())));
    assert_eq!(task, key(4, 1, 0));
}

#[test]
fn host_report_is_sent_on_change_and_on_registration() {
    let mut agent = TestAgent::connected();
    let host = |effects: &[AgentEffect]| -> Vec<HostReport> {
        let host_report = |event: &TaskEvent| match event {
            TaskEvent::Host(host) => Some(host.clone()),
            _ => None,
        };
        events(effects).filter_map(host_report).collect()
    };
    let isolation = TaskIsolation {
        kind: IsolationKind::Cgroup,
        ..TaskIsolation::default()
    };
    let effects = agent.step(AgentInput::Isolation(isolation.clone()));
    assert_eq!(host(&effects).len(), 1);
    assert_eq!(agent.step(AgentInput::Isolation(isolation.clone())), []);
    assert_eq!(agent.step(AgentInput::NodeHealth(Ok(()))), []);

    let effects = agent.step(AgentInput::NodeHealth(Err("x".repeat(1_000))));
    let [reported] = &host(&effects)[..] else {
        panic!("{effects:?}");
    };
    assert_eq!(reported.isolation, isolation);
    assert_eq!(
        reported.unhealthy_reason.as_ref().map(String::len),
        Some(MAX_HOST_TEXT_BYTES)
    );

    let effects = agent.reconnect();
    let [AgentEffect::Register { inventory, .. }] = &effects[..] else {
        panic!("{effects:?}");
    };
    assert_eq!(inventory.events, [TaskEvent::Host(reported.clone())]);
    let effects = agent.step(AgentInput::NodeHealth(Ok(())));
    assert_eq!(host(&effects)[0].unhealthy_reason, None);
}

#[test]
fn node_is_healthy_only_when_all_sources_agree() {
    let mut agent = TestAgent::connected();
    // Returns the reason in the new host report, or `None` if no report was sent.
    let mut health_change = |input: AgentInput| -> Option<Option<String>> {
        let effects = agent.step(input);
        events(&effects).find_map(|event| match event {
            TaskEvent::Host(host) => Some(host.unhealthy_reason.clone()),
            _ => None,
        })
    };
    let unhealthy = |reason: &str| Some(Some(reason.to_owned()));
    assert_eq!(
        health_change(AgentInput::DiskSpace(Err("full".into()))),
        unhealthy("full")
    );
    assert_eq!(health_change(AgentInput::NodeHealth(Ok(()))), None);
    let both = health_change(AgentInput::NodeHealth(Err("no link".into())));
    assert_eq!(both, unhealthy("full; no link"));
    assert_eq!(
        health_change(AgentInput::DiskSpace(Ok(()))),
        unhealthy("no link")
    );
    assert_eq!(health_change(AgentInput::NodeHealth(Ok(()))), Some(None));
}

#[test]
fn epilog_waits_for_leader_until_timeout() {
    for is_answered in [true, false] {
        let mut agent = agent_with_hooks();
        let prolog = launch_two(&mut agent);
        agent.send(|d| d.knows_epilogs = true);
        finish_hook(&mut agent, prolog, Ok(()));
        for rank in 0..2 {
            agent.prepared(key(1, 1, rank));
            agent.step(spawned(key(1, 1, rank)));
        }
        agent.step(exit(key(1, 1, 0), 3));
        let effects = agent.step(exit(key(1, 1, 1), 0));
        assert!(events(&effects).any(|event| matches!(event, TaskEvent::Completing(_))));
        assert_eq!(started_hook(&effects), None);
        // This tick starts the timeout of two seconds.
        assert_eq!(started_hook(&agent.tick(1)), None);

        let completion = EpilogAck {
            job: JobId(1),
            epoch: Epoch(1),
            ..Default::default()
        };
        let effects = if is_answered {
            agent.send(|d| d.completions.push(completion))
        } else {
            agent.tick(2_000)
        };
        // Rank 0's exit code, and no signal.
        let code = ("SLURM_JOB_EXIT_CODE2".to_owned(), "3:0".to_owned());
        assert!(started_hook(&effects).unwrap().variables.contains(&code));
        // A late or repeated answer does not run the epilog again.
        assert_eq!(
            started_hook(&agent.send(|d| d.completions.push(completion))),
            None
        );
    }
}
