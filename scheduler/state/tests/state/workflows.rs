//! Tests of workflow submission, which accepts all jobs of a workflow or none, and of the parameters of array elements.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::apply::{CommandResult, Rejection, apply};
use berth_state::command::WorkflowSubmission;
use berth_state::{Command, Job, State, codec, query};
use berth_types::cluster_version::RELEASE_0_5;
use berth_types::unreleased::TEMPLATES_SINCE;
use berth_types::{
    ArraySpec, CheckpointWatch, DependencyKind, IndexRanges, JobId, LauncherSpec, NamedDependency,
    ParameterAxis, SubmitContext, TerminalSpec, WorkflowJob, WorkflowSpec,
};

use crate::make;

const NOW: u64 = 1_000;

/// Returns a job named `the KEY`. `after` may refer to other jobs by key or by name.
fn workflow_job(key: &str, after: &[&str]) -> WorkflowJob {
    let after = after.iter().map(|name| NamedDependency {
        name: (*name).to_owned(),
        when: DependencyKind::Ok,
    });
    WorkflowJob {
        key: key.to_owned(),
        spec: Arc::new(make::job(&format!("the {key}"), 1)),
        after: after.collect(),
    }
}

/// `existing` gives the ids of the names that refer to jobs outside the workflow.
fn submit_workflow(key: u64, jobs: Vec<WorkflowJob>, existing: &[(&str, u64)]) -> Command {
    let name = "night".to_owned();
    let workflow = Arc::new(WorkflowSpec { name, jobs });
    let existing = existing
        .iter()
        .map(|(name, id)| ((*name).to_owned(), JobId(*id)));
    Command::SubmitWorkflow(WorkflowSubmission {
        key: make::key(NOW, key),
        hash: codec::workflow_hash(&workflow),
        workflow,
        earlier: existing.collect(),
    })
}

/// Returns the sample for the golden encoding tests.
pub(crate) fn sample_command() -> (&'static str, Command) {
    let mut last = workflow_job("b", &["a", "old"]);
    let spec = Arc::make_mut(&mut last.spec);
    spec.dashboard = Some(1);
    spec.launcher = Some(Arc::new(LauncherSpec {
        name: "l".into(),
        stripped_words: vec!["d".into()],
        prepare: "p".into(),
        head_script: "f".into(),
        worker_script: "e".into(),
        ready: "r".into(),
        command: "c".into(),
        ssh: true,
    }));
    spec.origin = Some(Arc::new(SubmitContext {
        directory: "/d".into(),
        umask: Some(0o77),
        input: Some("i".into()),
        terminal: Some(TerminalSpec {
            step: "s".into(),
            rows: 24,
            columns: 80,
        }),
    }));
    spec.checkpoint.watch = Some(Arc::new(CheckpointWatch {
        pattern: "*.pt".into(),
        complete: "done".into(),
    }));
    let mut command = submit_workflow(1, vec![workflow_job("a", &[]), last], &[("old", 3)]);
    if let Command::SubmitWorkflow(submission) = &mut command {
        // A fixed value keeps the golden bytes independent of the hash function.
        submission.hash = 7;
    }
    ("SubmitWorkflow", command)
}

fn commit(state: &mut State, command: Command) -> CommandResult {
    let entry = make::entry(NOW, vec![command]);
    let result = apply(state, 1, &entry).results.remove(0);
    assert_eq!(state.check(), Ok(()));
    result
}

fn state_with_one_job() -> State {
    let mut state = State::new();
    commit(
        &mut state,
        Command::SetClusterVersion {
            version: TEMPLATES_SINCE,
        },
    );
    let submission = make::submit(make::key(NOW, 99), make::job("old", 1));
    commit(&mut state, submission);
    state
}

fn submitted_as(job: u64) -> CommandResult {
    CommandResult::Submitted {
        job: JobId(job),
        duplicate: false,
    }
}

#[test]
fn job_ids_are_assigned_in_dependency_order() {
    let mut sweep = workflow_job("1", &["the prepare", "old"]);
    Arc::make_mut(&mut sweep.spec).array = Some(Box::new(ArraySpec {
        indices: IndexRanges::below(2),
        ..ArraySpec::default()
    }));
    let jobs = vec![
        workflow_job("last", &["1"]),
        sweep,
        workflow_job("prepare", &[]),
    ];
    let mut state = state_with_one_job();
    let submission = submit_workflow(1, jobs.clone(), &[("old", 1)]);
    assert_eq!(commit(&mut state, submission), submitted_as(2));

    let dependencies_of = |job: &Arc<Job>| {
        let ids: Vec<u64> = job.waits_for.iter().map(|d| d.job.0).collect();
        (job.id.0, ids)
    };
    let dependencies: Vec<_> = state.jobs.values().map(dependencies_of).collect();
    // `old` is 1, `prepare` is 2, and the sweep is 3. Its elements take 4 and 5, so `last` is 6.
    assert_eq!(
        dependencies,
        [(1, vec![]), (2, vec![]), (3, vec![2, 1]), (6, vec![3])]
    );
    let last = &state.jobs[&JobId(6)];
    assert!(last.spec.starts.workflow.starts_with("night-"));

    // A retry is a duplicate even if its names now resolve to other jobs.
    let retry = submit_workflow(1, jobs.clone(), &[]);
    let duplicate = CommandResult::Submitted {
        job: JobId(2),
        duplicate: true,
    };
    assert_eq!(commit(&mut state, retry), duplicate);

    // The same key with different jobs is rejected, and uses up no ids.
    let different = submit_workflow(1, jobs[1..].to_vec(), &[("old", 1)]);
    assert_eq!(
        commit(&mut state, different),
        CommandResult::Rejected(Rejection::KeyReused(JobId(2)))
    );
    assert_eq!(state.next_job, 7);
}

#[test]
fn rejected_workflow_changes_nothing() {
    let mut invalid = workflow_job("b", &["a"]);
    Arc::make_mut(&mut invalid.spec).checkpoint.keep = 0;
    // An invalid spec, an unknown name, an id that does not exist yet, a cycle, and a duplicate key.
    for (last, existing, expected) in [
        (invalid, &[][..], "jobs.b.checkpoint.keep"),
        (workflow_job("b", &["nobody"]), &[], "`nobody`"),
        (workflow_job("b", &["next"]), &[("next", 2)], "job 2"),
        (workflow_job("b", &["b"]), &[], "b waits for itself"),
        (workflow_job("a", &[]), &[], "the key `a`, too"),
    ] {
        let mut state = state_with_one_job();
        let before = state.clone();
        let jobs = vec![workflow_job("a", &[]), last];
        let result = commit(&mut state, submit_workflow(1, jobs, existing));
        let CommandResult::Rejected(rejection) = result else {
            panic!("{expected}: {result:?}");
        };
        assert!(rejection.to_string().contains(expected), "{rejection}");
        assert_eq!(state, before);
    }
}

#[test]
fn largest_workflow_fits_in_one_log_entry() {
    // Each job waits for the next, and the last one for the existing job 1.
    let chained_job = |n: usize| workflow_job(&n.to_string(), &[&(n + 1).to_string()]);
    let max_jobs = berth_types::workflow::MAX_WORKFLOW_JOBS;
    let mut jobs: Vec<_> = (0..max_jobs).map(chained_job).collect();
    let command = submit_workflow(1, jobs.clone(), &[(&max_jobs.to_string(), 1)]);
    let entry = make::entry(NOW, vec![command.clone()]);
    let bytes = codec::encode_entry(&entry, codec::RecordLayout::Growing);
    assert_eq!(codec::decode_entry(&bytes).unwrap(), entry);

    let mut state = state_with_one_job();
    assert_eq!(commit(&mut state, command), submitted_as(2));
    assert_eq!(state.jobs.len(), max_jobs + 1);

    // One more job exceeds the limit.
    jobs.push(workflow_job("more", &[]));
    let result = commit(&mut state, submit_workflow(2, jobs, &[]));
    assert!(matches!(
        result,
        CommandResult::Rejected(Rejection::BadSpec(_))
    ));
}

#[test]
fn array_elements_store_parameters_from_version_8() {
    for (version, expected) in [(TEMPLATES_SINCE - 1, None), (TEMPLATES_SINCE, Some("0.2"))] {
        let mut spec = make::job("sweep", 1);
        spec.array = Some(Box::new(ArraySpec {
            indices: IndexRanges::below(2),
            limit: 0,
            axes: vec![ParameterAxis {
                names: vec!["LR".into()],
                rows: vec![vec!["0.1".into()], vec!["0.2".into()]],
            }],
            max_failures: 0,
            part_of: None,
        }));
        let mut state = State::new();
        commit(&mut state, Command::SetClusterVersion { version });
        commit(&mut state, make::submit(make::key(NOW, 1), spec));
        // The array is job 1, so this is its second element.
        let element = &state.jobs[&JobId(3)];
        assert_eq!(
            element.parameters.as_ref().map(|p| p["LR"].as_str()),
            expected
        );
        // Users see the parameters whether or not they are stored.
        let shown = query::job_view(&state, element, None).parameters;
        assert_eq!(shown, BTreeMap::from([("LR".into(), "0.2".into())]));
    }
}

#[test]
fn workflow_id_hides_the_key_once_all_masters_can() {
    let mut state = state_with_one_job();
    let submit = |state: &mut State, key: u64| {
        let id = JobId(state.next_job);
        commit(
            state,
            submit_workflow(key, vec![workflow_job("a", &[])], &[]),
        );
        state.jobs[&id].spec.starts.workflow.clone()
    };
    let released = submit(&mut state, 1);
    assert_eq!(released, format!("night-{:032x}", make::key(NOW, 1)));

    commit(
        &mut state,
        Command::SetClusterVersion {
            version: RELEASE_0_5,
        },
    );
    let id = submit(&mut state, 0x1234_5678);
    assert!(!id.contains("12345678"), "{id}");
    assert_eq!(id.len(), released.len());
    assert_ne!(id, submit(&mut state, 2));
}
