//! Sizing and packing episodes, built from the traces in `BERTH_TRACES`.

use berth_baselines::Fgd;
use berth_policy::FamilyPriors;
use berth_policy::flow::{Flow, FlowConfig};
use berth_policy::packing::PackingWeights;
use berth_sim::reproduce::openb::PackingExperiment;
use berth_train::packing::episode::PackingEpisode;
use berth_train::rollout::{RunTimes, rollout};
use berth_train::sizing::episodes::{EpisodeGenerator, SizingEpisode};
use berth_train::workloads::require_traces_dir;
use berth_train::workloads::sia::SiaDataset;
use berth_world::workload_sim::FaultConfig;

const EPISODES: u64 = 12;

fn run_flow(episode: &SizingEpisode) -> RunTimes {
    let mut flow = Flow::new(FlowConfig::default(), episode.priors.clone());
    rollout(&episode.settings, &mut flow).expect("every job ends")
}

#[test]
fn packing_episode_matches_the_simulator() {
    let traces = require_traces_dir().expect("BERTH_TRACES has openb-2023");
    let experiment = PackingExperiment::read(&traces, "gpuspec10", 44).expect("it is recorded");
    let episode = PackingEpisode::new(&experiment);
    let fgd = Fgd::with_workload(experiment.workload.clone());
    let unallocated = episode.unallocated(fgd, 0.995..1.005);
    let simulated = experiment.run("fgd", 0).expect("it runs");
    let difference = 100.0 * (1.0 - unallocated) - simulated[&100];
    assert!(difference.abs() < 1e-9, "{unallocated} {}", simulated[&100]);
    let weights = PackingWeights::shipped();
    assert!(episode.cost(&weights) < 0.95, "less is left than by fgd");
}

#[test]
fn sizing_episodes_are_deterministic_and_faults_raise_their_cost() {
    let dataset = SiaDataset::open().expect("BERTH_TRACES has sia-2023");
    let generator =
        EpisodeGenerator::new(dataset, FamilyPriors::default()).expect("there are jobs");
    let mut faulty_cost = 0.0;
    let mut fault_free_cost = 0.0;
    for number in 0..EPISODES {
        let mut episode = generator.episode(number).expect("the jobs are valid");
        let times = run_flow(&episode);
        assert_eq!(times, run_flow(&generator.episode(number).unwrap()));
        faulty_cost += times.cost();
        episode.settings.faults = FaultConfig::default();
        fault_free_cost += run_flow(&episode).cost();
    }
    assert!(
        faulty_cost > fault_free_cost,
        "{faulty_cost} s with faults, {fault_free_cost} s without"
    );
}
