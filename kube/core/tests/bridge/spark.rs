//! A Spark driver starts together with the executors that its properties declare.

use berth_pods::{Outcome, Verb};
use berth_types::pods::PodStep;
use berth_types::{ApiError, Fault};
use serde_json::{Value, json};

use crate::fixture::{Lab, asks, verbs, with};

const GPUS: &str = "executor.resource.gpu.amount=2 executor.resource.gpu.vendor=nvidia.com";

fn driver(config_map: &str) -> Value {
    let volume = json!({ "name": "spark-conf-volume-driver", "configMap": { "name": config_map } });
    json!({ "metadata": { "labels": { "spark-role": "driver" } }, "spec": { "volumes": [volume] } })
}

fn executor() -> Value {
    let owner =
        json!({ "apiVersion": "v1", "kind": "Pod", "name": "d", "uid": "d", "controller": true });
    json!({ "metadata": { "labels": { "spark-role": "executor" }, "ownerReferences": [owner] } })
}

fn running(pod: Value) -> Value {
    with(
        pod,
        &json!({ "spec": { "nodeName": "n1" }, "status": { "phase": "Running" } }),
    )
}

/// A driver whose ConfigMap was asked for, with these outcomes.
fn answered(outcomes: Vec<Outcome>) -> Lab {
    let mut lab = Lab::new();
    lab.work.knows_workloads = true;
    lab.pod("d", driver("spark-drv-1-conf-map"));
    for outcome in outcomes {
        let mut decision = lab.decide();
        assert_eq!(verbs(&decision), [(Verb::Get, "spark-drv-1-conf-map")]);
        assert_eq!(decision.submissions, []);
        lab.bridge.on_outcome(decision.writes.remove(0), outcome);
    }
    lab
}

fn submitted(properties: &str) -> Lab {
    let text = Vec::from_iter(properties.split(' ').map(|line| format!("spark.{line}"))).join("\n");
    answered(vec![
        Outcome::Missing,
        Outcome::Found(json!({ "data": { "spark.properties": text } })),
    ])
}

#[test]
#[rustfmt::skip]
fn executors_are_counted_and_sized_as_spark_does() {
    for (properties, expected) in [
        (GPUS, Some((2, 2_000, 1_000, 1_408))),
        ("executor.instances=5 executor.cores=4 executor.memory=10G", Some((5, 0, 4_000, 11_264))),
        ("kubernetes.executor.request.cores=500m executor.cores=4 executor.memoryOverhead=100", Some((2, 0, 500, 1_124))),
        ("kubernetes.memoryOverheadFactor=0.4 kubernetes.resource.type=python executor.pyspark.memory=1gb", Some((2, 0, 1_000, 2_457))),
        ("memory.offHeap.enabled=true memory.offHeap.size=2097152", Some((2, 0, 1_000, 1_410))),
        ("dynamicAllocation.enabled=true dynamicAllocation.minExecutors=3 executor.instances=9", Some((3, 0, 1_000, 1_408))),
        ("dynamicAllocation.enabled=true executor.instances=9", Some((1, 0, 1_000, 1_408))),
        ("dynamicAllocation.enabled=true", None),
        ("kubernetes.driver.scheduler.name=berth", None),
        ("kubernetes.driver.master=local[2]", None),
        ("kubernetes.executor.annotation.berth/gang=false", None),
        ("executor.instances=18446744073709551615", None),
    ] {
        let job = submitted(properties).decide().submissions.remove(0);
        let found = job.groups.get(1).map(|group| (group.min_workers, group.resources.milligpu, group.resources.millicpu, group.resources.mem_bytes >> 20));
        assert_eq!(found, expected, "{properties}");
    }
}

#[test]
fn a_driver_starts_alone_if_its_executors_are_unknown_or_too_many() {
    let mut too_many = submitted(GPUS);
    let job = too_many.decide().submissions.remove(0);
    too_many.bridge.on_refused(
        &job,
        &ApiError::faults(
            "JOB_NEVER_FITS",
            vec![Fault::new("gpus", "too many", "fewer")],
        ),
    );
    too_many.now_ms += 10_000;
    let mut elsewhere = Lab::new();
    elsewhere.pod("d", driver("spark-drv/../../secrets/key"));
    for mut lab in [
        too_many,
        elsewhere,
        answered(vec![Outcome::Failed("forbidden".into()); 3]),
    ] {
        let decision = lab.decide();
        assert_eq!(
            (decision.submissions[0].min_workers(), verbs(&decision)),
            (1, vec![])
        );
    }
}

#[test]
fn executors_take_over_and_the_driver_outlives_their_eviction() {
    for (is_evicted, deleted) in [(true, vec!["e"]), (false, vec!["d", "e"])] {
        let mut lab = submitted("executor.instances=1");
        let mut job = lab.accept(1, true);
        lab.pod("d", running(driver("spark-drv-1-conf-map")));
        lab.pod("e", executor());
        job.tasks[1].pod = lab.decide().reports.remove(0).takeovers.remove(0).pod;
        lab.pod("e", running(executor()));
        (job.stop, job.is_evicted) = (Some("why".into()), is_evicted);
        lab.work.jobs.push(job);
        let decision = lab.decide();
        assert_eq!(
            Vec::from_iter(verbs(&decision).into_iter().map(|(_, name)| name)),
            deleted
        );
        let mut news = decision.reports.iter().flat_map(|report| &report.tasks);
        assert_eq!(
            news.any(|news| news.uid == "d" && news.step == PodStep::Left),
            is_evicted
        );
    }
}

#[test]
fn a_driver_starts_alone_if_its_node_pool_is_too_small() {
    let mut lab = submitted(GPUS);
    let id = lab.accept(1, false).id;
    lab.work
        .reasons
        .push((id, "ReqNodeNotAvail".into(), String::new()));
    assert_eq!(lab.decide().reports[0].stops.len(), 1);
    lab.work.ended.push(id);
    assert_eq!(lab.decide().submissions[0].min_workers(), 1);
}

#[test]
fn further_executors_are_in_the_queue_of_their_driver() {
    let mut lab = submitted("dynamicAllocation.enabled=true");
    let labels = json!({ "metadata": { "labels": { "berth/queue": "etl" } } });
    lab.pod("d", running(with(driver("spark-drv-1-conf-map"), &labels)));
    lab.pod("e", executor());
    assert_eq!(lab.decide().submissions[0].queue, "etl");
}

#[test]
fn a_driver_is_evicted_only_if_a_higher_priority_needs_its_cpus() {
    for (cpus, deleted) in [("7", 0), ("8", 1)] {
        let mut lab = submitted(GPUS);
        let mut job = lab.accept(1, true);
        lab.pod("d", running(driver("spark-drv-1-conf-map")));
        lab.pod(
            "high",
            json!({ "spec": { "priority": 9, "containers": [asks(json!({ "cpu": cpus }))] } }),
        );
        lab.accept(2, false);
        (job.stop, job.is_evicted) = (Some("why".into()), true);
        lab.work.jobs.push(job);
        assert_eq!(verbs(&lab.decide()).len(), deleted);
    }
}
