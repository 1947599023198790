//! Fixtures and round trips for launchers, submission context and workflows.

use std::sync::Arc;

use berth_api::Request;
use berth_proto::v1;
use berth_types::inheritance::CheckpointInheritance;
use berth_types::{
    CheckpointWatch, DependencyKind, JobId, LauncherSpec, NamedDependency, SubmitContext,
    TerminalSpec, WorkflowJob, WorkflowSpec,
};

pub(super) fn launcher() -> Arc<LauncherSpec> {
    Arc::new(LauncherSpec {
        name: "ray".into(),
        drops: vec!["python".into()],
        prepare: "p".into(),
        first: "f".into(),
        each: "e".into(),
        ready: "r".into(),
        command: "{command}".into(),
        ssh: true,
    })
}

pub(super) fn origin() -> Arc<SubmitContext> {
    Arc::new(SubmitContext {
        directory: "/src".into(),
        umask: Some(0),
        input: Some("abcdefghi".into()),
        terminal: Some(TerminalSpec {
            step: "123456789".into(),
            rows: 24,
            columns: u16::MAX,
        }),
    })
}

pub(super) fn watch() -> Arc<CheckpointWatch> {
    Arc::new(CheckpointWatch {
        pattern: "out/*".into(),
        complete: "done".into(),
    })
}

pub(super) fn inheritance() -> Arc<CheckpointInheritance> {
    Arc::new(CheckpointInheritance {
        from_jobs: vec![JobId(3)],
        checkpoints: Vec::new(),
    })
}

#[test]
fn workflow_round_trips() {
    let after = DependencyKind::ALL.map(|(name, when)| NamedDependency {
        name: name.into(),
        when,
    });
    let workflow = WorkflowSpec {
        name: "night".into(),
        jobs: vec![WorkflowJob {
            key: "train".into(),
            spec: Arc::new(super::spec()),
            after: after.into(),
        }],
    };
    let key = 0x0190_0000_0000_7000_8000_0000_0000_0001; // a UUIDv7
    let decoded = Request::try_from(v1::SubmitWorkflowRequest::new(key, &workflow));
    let expected = Request::SubmitWorkflow {
        key,
        workflow: Arc::new(workflow),
        earlier: [].into(),
    };
    assert_eq!(decoded, Ok(expected));
}

#[test]
fn launcher_without_template_is_rejected_with_hint() {
    let launcher = v1::Launcher {
        name: "torchrun".into(),
        source: None,
    };
    let error = LauncherSpec::try_from(launcher).unwrap_err();
    assert!(error.hint.contains("berth launchers show"), "{error:?}");
}
