//! Lessons of recorded jobs: they end, though nodes fail and ranks are slow; and clusters that fill up. `BERTH_TRACES` names the
//! folder.

use berth_baselines::Fgd;
use berth_policy::FamilyPriors;
use berth_policy::flow::{Flow, FlowConfig};
use berth_policy::packing::PackingWeights;
use berth_sim::reproduce::openb::PackingExperiment;
use berth_train::filling::Filling;
use berth_train::lessons::{Course, Lesson};
use berth_train::rollout::{Times, rollout};
use berth_train::workloads::{Library, traces};
use berth_world::workload_sim::FaultConfig;

/// Lessons that are looked at.
const LESSONS: u64 = 12;

fn under_flow(lesson: &Lesson) -> Times {
    let mut flow = Flow::new(FlowConfig::default(), lesson.priors.clone());
    rollout(&lesson.setting, &mut flow).expect("every job ends")
}

#[test]
fn a_cluster_fills_up_as_in_the_simulator() {
    let traces = traces().expect("BERTH_TRACES has openb-2023");
    let packing = PackingExperiment::read(&traces, "gpuspec10", 44).expect("it is recorded");
    let filling = Filling::new(&packing);
    let fgd = Fgd::with_workload(packing.workload.clone());
    let left = filling.unallocated(fgd, 0.995..1.005);
    let simulated = packing.run("fgd", 0).expect("it runs");
    let difference = 100.0 * (1.0 - left) - simulated[&100];
    assert!(difference.abs() < 1e-9, "{left} {}", simulated[&100]);
    let weights = PackingWeights::shipped();
    assert!(filling.cost(&weights) < 0.95, "less is left than by fgd");
}

#[test]
fn trouble_costs_time_and_is_the_same_each_time() {
    let library = Library::open().expect("BERTH_TRACES has sia-2023");
    let course = Course::new(library, FamilyPriors::default()).expect("there are jobs");
    let mut troubled = 0.0;
    let mut perfect = 0.0;
    for number in 0..LESSONS {
        let mut lesson = course.lesson(number).expect("its jobs hold together");
        let times = under_flow(&lesson);
        assert_eq!(times, under_flow(&course.lesson(number).unwrap()));
        troubled += times.cost();
        lesson.setting.faults = FaultConfig::default();
        perfect += under_flow(&lesson).cost();
    }
    assert!(
        troubled > perfect,
        "{troubled} s with trouble, {perfect} s without"
    );
}
