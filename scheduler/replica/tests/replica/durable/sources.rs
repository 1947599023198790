//! Jobs whose `checkpoint.from` names another job.

use berth_api::Request;
use berth_types::workflow::{NamedDependency, WorkflowJob};
use berth_types::{DependencyKind, JobState, WorkflowSpec};

use super::*;
use crate::cluster::exit;

fn heir(from: &str) -> JobSpec {
    let mut spec = spec(1);
    spec.checkpoint.from = from.into();
    spec
}

#[test]
fn heir_waits_for_the_upload_that_outlives_its_source() {
    let mut fixture = StoreFixture::start(spec(1));
    let id = fixture.cluster.submit(heir("job:1"));
    fixture.write(10);
    fixture.make_durable(10);
    fixture.write(20);
    fixture.report_all(exit(0));
    fixture.end_upload(0, 20, upload_outage());
    fixture.advance(3);
    assert!(fixture.cluster.history.contains_key(&JOB));
    assert_eq!(fixture.cluster.job(id).state, JobState::Pending);

    let path = fixture.durable_record(1, 20).path;
    fixture.take_launches();
    fixture.make_durable(20);
    fixture.advance(2);
    assert_eq!(fixture.take_launches()[0].resume_from[0].path, path);
}

#[test]
fn heir_of_a_job_without_a_checkpoint_never_starts() {
    let mut fixture = StoreFixture::start(spec(1));
    let id = fixture.cluster.submit(heir("job:1"));
    fixture.report_all(exit(0));
    fixture.advance(2);
    assert!(
        fixture.cluster.history[&id]
            .reason
            .contains("no durable checkpoint")
    );
}

#[test]
fn key_of_a_workflows_job_becomes_its_id() {
    let mut fixture = StoreFixture::start(spec(1));
    let after = vec![NamedDependency {
        name: "train".into(),
        when: DependencyKind::Ok,
    }];
    let jobs = vec![
        WorkflowJob {
            key: "train".into(),
            spec: Arc::new(spec(1)),
            after: Vec::new(),
        },
        WorkflowJob {
            key: "tune".into(),
            spec: Arc::new(heir("job:train")),
            after,
        },
    ];
    let key = fixture.cluster.submission_key();
    fixture.cluster.call(Request::SubmitWorkflow {
        key,
        workflow: Arc::new(WorkflowSpec {
            name: "flow".into(),
            jobs,
        }),
        earlier: BTreeMap::new(),
    });
    fixture.advance(1);
    assert_eq!(fixture.cluster.job(JobId(3)).spec.checkpoint.from, "job:2");
}
