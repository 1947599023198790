//! Workflows: all of their jobs, or none.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::apply::{CommandResult, Rejection, apply};
use berth_state::command::WorkflowOrder;
use berth_state::{Command, State, codec};
use berth_types::{After, ArraySpec, Axis, Indices, JobId, When, Workflow, WorkflowJob};

use crate::make;

fn job(key: &str, after: &[&str]) -> WorkflowJob {
    let after = after.iter().map(|name| After {
        name: (*name).to_owned(),
        when: When::Ok,
    });
    WorkflowJob {
        key: key.to_owned(),
        spec: Arc::new(make::job(&format!("the {key}"), 1)),
        after: after.collect(),
    }
}

fn order(key: u64, jobs: Vec<WorkflowJob>, earlier: &[(&str, u64)]) -> Command {
    let name = "night".to_owned();
    let workflow = Arc::new(Workflow { name, jobs });
    let earlier = earlier
        .iter()
        .map(|(name, id)| ((*name).to_owned(), JobId(*id)));
    Command::SubmitWorkflow(WorkflowOrder {
        key: make::key(1_000, key),
        hash: codec::workflow_hash(&workflow),
        workflow,
        earlier: earlier.collect(),
    })
}

/// For the golden bytes.
pub(crate) fn command() -> (&'static str, Command) {
    let mut last = job("b", &["a", "old"]);
    let spec = Arc::make_mut(&mut last.spec);
    spec.dashboard = Some(1);
    spec.launcher = Some(Arc::new(berth_types::Launcher {
        name: "l".into(),
        drops: vec!["d".into()],
        prepare: "p".into(),
        first: "f".into(),
        each: "e".into(),
        ready: "r".into(),
        command: "c".into(),
        ssh: true,
    }));
    spec.origin = Some(Arc::new(berth_types::Origin {
        directory: "/d".into(),
        umask: Some(0o77),
        input: Some("i".into()),
        terminal: Some(berth_types::Terminal {
            step: "s".into(),
            rows: 24,
            columns: 80,
        }),
    }));
    spec.checkpoint.watch = Some(Arc::new(berth_types::Watch {
        pattern: "*.pt".into(),
        complete: "done".into(),
    }));
    let Command::SubmitWorkflow(order) = order(1, vec![job("a", &[]), last], &[("old", 3)]) else {
        unreachable!("that is what it makes");
    };
    let order = WorkflowOrder { hash: 7, ..order };
    ("SubmitWorkflow", Command::SubmitWorkflow(order))
}

fn run(state: &mut State, command: Command) -> CommandResult {
    let result = apply(state, 1, &make::entry(1_000, vec![command]))
        .results
        .remove(0);
    assert_eq!(state.check(), Ok(()));
    result
}

/// A cluster with job 1.
fn cluster() -> State {
    let mut state = State::new();
    run(&mut state, Command::SetClusterVersion { version: 8 });
    run(
        &mut state,
        make::submit(make::key(1_000, 99), make::job("old", 1)),
    );
    state
}

fn submitted(job: u64, duplicate: bool) -> CommandResult {
    let job = JobId(job);
    CommandResult::Submitted { job, duplicate }
}

#[test]
fn jobs_get_their_ids_behind_those_that_they_wait_for() {
    let mut sweep = job("1", &["the prepare", "old"]);
    Arc::make_mut(&mut sweep.spec).array = Some(Box::new(ArraySpec {
        indices: Indices::below(2),
        ..ArraySpec::default()
    }));
    let jobs = vec![job("last", &["1"]), sweep, job("prepare", &[])];
    let mut state = cluster();
    assert_eq!(
        run(&mut state, order(1, jobs.clone(), &[("old", 1)])),
        submitted(2, false)
    );
    let waits = |job: &Arc<berth_state::Job>| {
        let ids: Vec<u64> = job.waits_for.iter().map(|d| d.job.0).collect();
        (job.id.0, ids)
    };
    let waits: Vec<_> = state.jobs.values().map(waits).collect();
    assert_eq!(
        waits,
        [(1, vec![]), (2, vec![]), (3, vec![2, 1]), (6, vec![3])]
    );
    assert!(
        state.jobs[&JobId(6)]
            .spec
            .starts
            .workflow
            .starts_with("night-")
    );
    // Whatever its names mean by now, the same call is the same submission.
    assert_eq!(
        run(&mut state, order(1, jobs.clone(), &[])),
        submitted(2, true)
    );
    let other = run(&mut state, order(1, jobs[1..].to_vec(), &[("old", 1)]));
    assert_eq!(
        other,
        CommandResult::Rejected(Rejection::KeyReused(JobId(2)))
    );
    assert_eq!(state.next_job, 7);
}

#[test]
fn a_refused_workflow_changes_nothing() {
    let mut unsound = job("b", &["a"]);
    Arc::make_mut(&mut unsound.spec).checkpoint.keep = 0;
    for (last, earlier, says) in [
        (unsound, &[][..], "jobs.b.checkpoint.keep"),
        (job("b", &["nobody"]), &[], "`nobody`"),
        (job("b", &["next"]), &[("next", 2)], "job 2"),
        (job("b", &["b"]), &[], "b waits for itself"),
        (job("a", &[]), &[], "the key `a`, too"),
    ] {
        let mut state = cluster();
        let before = state.clone();
        let result = run(&mut state, order(1, vec![job("a", &[]), last], earlier));
        let CommandResult::Rejected(why) = result else {
            panic!("{says}: {result:?}");
        };
        assert!(why.to_string().contains(says), "{why}");
        assert_eq!(state, before);
    }
}

#[test]
fn the_largest_workflow_is_one_entry() {
    let link = |n: usize| job(&n.to_string(), &[&(n + 1).to_string()]);
    let most = berth_types::workflow::MAX_WORKFLOW_JOBS;
    let mut jobs: Vec<_> = (0..most).map(link).collect();
    let command = order(1, jobs.clone(), &[(&most.to_string(), 1)]);
    let entry = make::entry(1_000, vec![command.clone()]);
    let bytes = codec::encode_entry(&entry, codec::Layout::Growing);
    assert_eq!(codec::decode_entry(&bytes).unwrap(), entry);
    let mut state = cluster();
    assert_eq!(run(&mut state, command), submitted(2, false));
    assert_eq!(state.jobs.len(), most + 1);
    jobs.push(job("more", &[]));
    let more = run(&mut state, order(2, jobs, &[]));
    assert!(matches!(
        more,
        CommandResult::Rejected(Rejection::BadSpec(_))
    ));
}

#[test]
fn elements_keep_their_values_from_version_8_on() {
    for (version, kept) in [(7, None), (8, Some("0.2"))] {
        let mut spec = make::job("sweep", 1);
        spec.array = Some(Box::new(ArraySpec {
            indices: Indices::below(2),
            limit: 0,
            axes: vec![Axis {
                names: vec!["LR".into()],
                rows: vec![vec!["0.1".into()], vec!["0.2".into()]],
            }],
            max_failures: 0,
            part_of: None,
        }));
        let mut state = State::new();
        run(&mut state, Command::SetClusterVersion { version });
        run(&mut state, make::submit(make::key(1_000, 1), spec));
        let element = &state.jobs[&JobId(3)];
        assert_eq!(element.parameters.as_ref().map(|p| p["LR"].as_str()), kept);
        let shown = berth_state::query::job_view(&state, element, None).parameters;
        assert_eq!(shown, BTreeMap::from([("LR".into(), "0.2".into())]));
    }
}
