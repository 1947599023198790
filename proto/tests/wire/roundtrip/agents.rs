//! Round trips of directives, and of agents' reports about resizing.

use std::sync::Arc;

use berth_agent_protocol::{EpilogAck, PythonImports, StandbyOrder};
use berth_types::orphan::TaskDescription;
use berth_types::{Generation, GenerationOrder, MembershipReport, StepExit};

use super::*;

fn imports() -> Arc<PythonImports> {
    Arc::new(PythonImports {
        python: "/usr/bin/python3".into(),
        recipe: "{}".into(),
    })
}

pub(super) fn generation() -> Box<Generation> {
    Box::new(Generation {
        number: 2,
        members: vec![Rank(0), Rank(3)],
        newcomers: 1,
        joining: vec![Rank(4)],
        leaving: vec![Rank(1)],
        is_forming: true,
        loss: Some(AttemptEnd::NodeLost { node: NodeId(1) }),
        survives: true,
        is_full: false,
        is_final: true,
        since_ms: 5,
        joining_ms: 6,
        pause_ms: Some(7),
    })
}

#[test]
fn resize_report_round_trips() {
    let key = TaskKey::default();
    let membership = MembershipReport {
        generation: 1,
        port: 2,
        survives: true,
        pause_ms: 3,
    };
    let events = vec![
        TaskEvent::Membership(key, membership),
        TaskEvent::Imports(key, imports()),
        TaskEvent::Standbys(vec![JobId(4)]),
        TaskEvent::Described(Box::new(description())),
        TaskEvent::Completing(description().key),
    ];
    assert_round_trip::<v1::AgentReport, _>(&AgentReport {
        full_inventory: false,
        events,
    });
}

fn completion() -> EpilogAck {
    let TaskKey { job, epoch, .. } = description().key;
    EpilogAck {
        job,
        epoch,
        exit: Some(StepExit::from_code(3)),
        worst_step: Some(StepExit::from_signal(9)),
    }
}

#[test]
fn directive_round_trips() {
    let key = TASK_KEY;
    assert_round_trip::<v1::Directive, _>(&Directive {
        cluster_id: 1,
        term: 2,
        applied: 3,
        launch: vec![launch(key)],
        stop: vec![Tombstone {
            job: JobId(4),
            through: Epoch(5),
        }],
        forget: vec![key],
        checkpoints_recorded: vec![(JobId(6), Epoch(7), 8)],
        lease_ms: 9,
        masters: vec!["127.0.0.1:1".into(), "127.0.0.1:2".into()],
        checks: [(Some(7), 2), (None, 1)]
            .map(|(gpu, number)| HealthCheck { gpu, number })
            .into(),
        show_stacks: vec![key],
        shares: vec![BatchShares {
            job: JobId(1),
            epoch: Epoch(2),
            from_step: 3,
            parts: vec![1_250, 750],
        }],
        notices: vec![PreemptionNotice {
            job: JobId(7),
            epoch: Epoch(2),
            save_ms: 30_000,
        }],
        intervals: vec![CheckpointInterval {
            job: JobId(7),
            epoch: Epoch(2),
            interval_ms: 754_000,
        }],
        copy: vec![CheckpointCopyOrder {
            job: JobId(7),
            record: checkpoint(),
            holders: vec![holder()],
        }],
        drop_copies: vec![checkpoint().key(JobId(8))],
        stop_tasks: vec![key],
        revoked: [("gpu-07".to_owned(), 12)].into(),
        revoked_people: [(CertIdentity::new(AccessRole::Viewer, "ada").unwrap(), 13)].into(),
        signals: Vec::new(),
        wants_usage: true,
        knows_resizing: true,
        knows_epilogs: true,
        completions: vec![completion()],
        generations: vec![generation_order()],
        standbys: vec![StandbyOrder {
            launch: launch(key),
            imports: Some(imports()),
            is_planned: true,
        }],
        drop_standbys: vec![JobId(9)],
        check_orders: service::check_orders(key),
        describe: vec![key],
        deliveries: batch::deliveries(),
        stop_notes: batch::stop_notes(),
        reboot: 9,
    });
}

#[test]
fn empty_directive_round_trips() {
    assert_round_trip::<v1::Directive, _>(&Directive::default());
}

fn generation_order() -> GenerationOrder {
    GenerationOrder {
        job: JobId(1),
        epoch: Epoch(2),
        number: 3,
        members: vec![Rank(4), Rank(5)],
        address: "n1".into(),
        port: 6,
        has_loss: true,
        is_broken: false,
    }
}

fn description() -> TaskDescription {
    TaskDescription {
        key: Default::default(),
        job_name: "train".into(),
        user: "ada".into(),
        gpus: vec![1, 3],
        millicpu: 4,
        mem_bytes: 5,
        since_ms: 6,
        independent: true,
        allocation: false,
        ports: vec![20_007],
    }
}
