//! Launchers, origins and workflows with every field set.

use std::sync::Arc;

use berth_api::Request;
use berth_proto::v1;
use berth_types::{After, Launcher, Origin, Terminal, Watch, When, Workflow, WorkflowJob};

pub(super) fn launcher() -> Arc<Launcher> {
    Arc::new(Launcher {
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

pub(super) fn origin() -> Arc<Origin> {
    Arc::new(Origin {
        directory: "/src".into(),
        umask: Some(0),
        input: Some("abcdefghi".into()),
        terminal: Some(Terminal {
            step: "123456789".into(),
            rows: 24,
            columns: u16::MAX,
        }),
    })
}

pub(super) fn watch() -> Arc<Watch> {
    Arc::new(Watch {
        pattern: "out/*".into(),
        complete: "done".into(),
    })
}

#[test]
fn workflows() {
    let after = When::ALL.map(|(name, when)| After {
        name: name.into(),
        when,
    });
    let workflow = Workflow {
        name: "night".into(),
        jobs: vec![WorkflowJob {
            key: "train".into(),
            spec: Arc::new(super::spec()),
            after: after.into(),
        }],
    };
    let key = 0x0190_0000_0000_7000_8000_0000_0000_0001;
    let read = Request::try_from(v1::SubmitWorkflowRequest::new(key, &workflow));
    let sent = Request::SubmitWorkflow {
        key,
        workflow: Arc::new(workflow),
        earlier: [].into(),
    };
    assert_eq!(read, Ok(sent));
}

#[test]
fn a_launcher_without_its_template_says_where_to_get_one() {
    let launcher = v1::Launcher {
        name: "torchrun".into(),
        source: None,
    };
    let error = Launcher::try_from(launcher).unwrap_err();
    assert!(error.hint.contains("berth launchers show"), "{error:?}");
}

pub(super) fn inheritance() -> Arc<berth_types::inheritance::Inheritance> {
    Arc::new(berth_types::inheritance::Inheritance {
        from_jobs: vec![berth_types::JobId(3)],
        checkpoints: Vec::new(),
    })
}
