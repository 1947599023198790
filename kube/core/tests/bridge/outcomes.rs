//! A job that has lost pods completes only if their owner says so, and a needless eviction is cancelled.

use berth_planner::policy::{Action, Proposal, ProposedBundle};
use berth_pods::Kind;
use berth_state::Command;
use berth_types::Outcome::{self, Cancelled, Completed, Failed};
use berth_types::{JobId, JobState};
use serde_json::{Value, json};

use crate::cluster::{Cluster, GPU, requesting};
use crate::fixture::with;

const FIRST: JobId = JobId(1);

fn owned(api: &str, kind: &str, labels: Value) -> Value {
    let owner =
        json!({ "apiVersion": api, "kind": kind, "name": "w", "uid": "w", "controller": true });
    json!({ "metadata": { "ownerReferences": [owner], "labels": labels }, "spec": { "subdomain": "w" } })
}

fn condition(name: &str) -> Value {
    json!({ "status": { "conditions": [{ "type": name, "status": "True" }] } })
}

fn outcome(cluster: &mut Cluster) -> Option<Outcome> {
    cluster.settle();
    cluster.outcomes.get(&FIRST).copied()
}

/// The Job `w` with the running pods `a` and `b`, which fill `n1`.
fn gang(labels: &Value) -> Cluster {
    let mut cluster = Cluster::new(2, json!({ GPU: "4" }));
    cluster.patch(Kind::Job, "w", json!({ "spec": { "parallelism": 2 } }));
    cluster.patch(
        Kind::Coscheduling,
        "g",
        json!({ "spec": { "minMember": 2 } }),
    );
    for name in ["a", "b"] {
        cluster.pod(
            name,
            with(
                owned("batch/v1", "Job", labels.clone()),
                &requesting(json!({ GPU: "2" })),
            ),
        );
    }
    assert_eq!(cluster.settle(), ["a", "b"]);
    cluster
}

/// `a` has exited 0, and `c` runs in another job as the replacement of `b`.
fn replaced(labels: &Value) -> Cluster {
    let mut cluster = gang(labels);
    cluster.patch(
        Kind::Node,
        "n1",
        json!({ "spec": { "unschedulable": true } }),
    );
    cluster.delete(Kind::Pod, "b");
    cluster.pod("c", owned("batch/v1", "Job", labels.clone()));
    assert_eq!(cluster.settle(), ["a", "c"]);
    cluster.exit("a", 0);
    cluster.settle();
    cluster.masters.now_ms += 3_600_000;
    assert_eq!(outcome(&mut cluster), None);
    assert_eq!(berth_state::held_milligpu(cluster.job_of("a")), 0);
    cluster
}

#[test]
fn survivors_wait_for_the_result_of_a_replacement_in_another_job() {
    for labels in [json!({}), json!({ "scheduling.x-k8s.io/pod-group": "g" })] {
        for (code, status, expected) in [
            (0, "Complete", Completed),
            (3, "Failed", Failed { code: 1 }),
        ] {
            let mut cluster = replaced(&labels);
            cluster.restart_bridge();
            cluster.exit("c", code);
            assert_eq!(outcome(&mut cluster), None);
            cluster.patch(Kind::Job, "w", condition(status));
            assert_eq!(outcome(&mut cluster), Some(expected), "{labels}");
        }
    }
}

#[test]
fn the_wait_for_an_owner_has_an_end() {
    let ends: [fn(&mut Cluster); 3] = [
        |cluster| cluster.masters.now_ms += 660_000,
        |cluster| cluster.delete(Kind::Job, "w"),
        |cluster| {
            _ = cluster.masters.commit(Command::CancelJob {
                job: FIRST,
                user: String::new(),
            })
        },
    ];
    for end in ends {
        let mut cluster = replaced(&json!({}));
        cluster.exit("c", 0);
        assert_eq!(outcome(&mut cluster), None);
        end(&mut cluster);
        cluster.settle();
        assert_eq!(
            cluster.masters.state.finished_by_class[berth_state::outcome_class(Cancelled)],
            1
        );
    }
}

#[test]
fn a_deleted_owners_result_survives_a_restart_of_the_bridge() {
    for (status, expected) in [
        ("SuccessCriteriaMet", Completed),
        ("FailureTarget", Failed { code: 1 }),
        ("Running", Cancelled),
    ] {
        let mut cluster = gang(&json!({}));
        cluster.exit("a", 0);
        cluster.patch(Kind::Job, "w", condition(status));
        assert_eq!(outcome(&mut cluster), None);
        cluster.objects.retain(|(kind, _), _| *kind == Kind::Node);
        cluster.restart_bridge();
        assert_eq!(outcome(&mut cluster), Some(expected));
    }
}

#[test]
fn a_ray_cluster_ends_as_its_ray_job() {
    for (status, selector, expected) in [
        ("SUCCEEDED", json!({}), Completed),
        ("FAILED", json!({}), Failed { code: 1 }),
        ("STOPPED", json!({}), Cancelled),
        ("SUCCEEDED", json!({ "ray.io/cluster": "w" }), Cancelled),
    ] {
        let mut cluster = Cluster::new(1, json!({ GPU: "4" }));
        cluster.patch(
            Kind::RayCluster,
            "w",
            json!({ "spec": { "workerGroupSpecs": [{ "groupName": "g", "replicas": 1 }] } }),
        );
        for group in ["headgroup", "g"] {
            cluster.pod(
                group,
                owned("ray.io/v1", "RayCluster", json!({ "ray.io/group": group })),
            );
        }
        assert_eq!(cluster.settle().len(), 2);
        cluster.exit("g", 0);
        let status = json!({ "rayClusterName": "w", "jobStatus": status });
        cluster.patch(
            Kind::RayJob,
            "j",
            json!({ "spec": { "clusterSelector": selector }, "status": status }),
        );
        cluster.delete(Kind::RayCluster, "w");
        cluster.delete(Kind::Pod, "headgroup");
        assert_eq!(outcome(&mut cluster), Some(expected));
    }
}

#[test]
fn a_spark_application_ends_as_its_driver() {
    for (executor, driver, expected) in [
        (Some(0), None, Cancelled),
        (None, Some(0), Completed),
        (Some(137), Some(0), Completed),
        (None, Some(2), Failed { code: 2 }),
    ] {
        let mut cluster = Cluster::new(1, json!({ GPU: "4" }));
        let properties = json!({ "data": { "spark.properties": "spark.executor.instances=1" } });
        cluster
            .objects
            .insert((Kind::Spark, "spark-drv".into()), properties);
        let volume =
            json!({ "name": "spark-conf-volume-driver", "configMap": { "name": "spark-drv" } });
        cluster.pod("w", json!({ "metadata": { "labels": { "spark-role": "driver" } }, "spec": { "volumes": [volume] } }));
        cluster.settle();
        cluster.pod(
            "e",
            with(
                owned("v1", "Pod", json!({ "spark-role": "executor" })),
                &requesting(json!({ "cpu": "1" })),
            ),
        );
        assert_eq!(cluster.settle(), ["e", "w"]);
        for (name, code) in [("e", executor), ("w", driver)] {
            assert_eq!(outcome(&mut cluster), None);
            match code {
                Some(code) => cluster.exit(name, code),
                None => cluster.delete(Kind::Pod, name),
            }
        }
        assert_eq!(outcome(&mut cluster), Some(expected));
    }
}

#[test]
fn one_role_does_not_complete_a_group_of_bare_pods() {
    let mut cluster = Cluster::new(1, json!({ GPU: "4" }));
    cluster.patch(
        Kind::Coscheduling,
        "g",
        json!({ "spec": { "minMember": 2 } }),
    );
    let member = json!({ "metadata": { "labels": { "scheduling.x-k8s.io/pod-group": "g" } } });
    cluster.pod("loader", with(requesting(json!({})), &member));
    cluster.pod("trainer", member);
    assert_eq!(cluster.settle().len(), 2);
    cluster.exit("loader", 0);
    cluster.delete(Kind::Pod, "trainer");
    assert_eq!(outcome(&mut cluster), Some(Cancelled));
}

#[test]
fn an_eviction_is_cancelled_only_if_it_has_not_begun() {
    for has_begun in [false, true] {
        let mut cluster = gang(&json!({}));
        cluster.pod(
            "top",
            with(
                requesting(json!({ GPU: "4" })),
                &json!({ "spec": { "priority": 9 } }),
            ),
        );
        cluster.settle();
        cluster.pod("urgent", json!({ "spec": { "priority": 5 } }));
        cluster.settle();
        let job = cluster.job_of("urgent").id;
        let actions = vec![
            Action::Stop(FIRST),
            Action::Start {
                job,
                workers: None,
                slots: None,
            },
        ];
        let bundles = vec![ProposedBundle {
            actions,
            score: 0.0,
            reason: String::new(),
        }];
        let plan = cluster.masters.plan(&Proposal {
            bundles,
            ..Proposal::default()
        });
        cluster.masters.carry_out(&plan);
        assert_eq!(cluster.job_of("a").state(), JobState::Stopping);
        // The bridge is away while the other node becomes free.
        cluster.exit("top", 0);
        cluster.masters.end(JobId(2), 0);
        cluster.masters.now_ms += 60_000;
        cluster.plan();
        if has_begun {
            cluster.delete(Kind::Pod, "a");
        }
        let expected = if has_begun {
            vec!["urgent"]
        } else {
            vec!["a", "b", "urgent"]
        };
        assert_eq!(cluster.settle(), expected);
        assert_eq!(outcome(&mut cluster), has_begun.then_some(Cancelled));
    }
}
