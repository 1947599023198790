//! Tests fair share, limits and budgets in a tree of teams, over a month of overload.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_world::workload_sim::GuaranteeMode;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use crate::support::{CSV_HEADER, open_workload, simulate, write};

const CLUSTER_GPUS: f64 = 128.0;
const MONTH_S: u64 = 30 * 86_400;
const CLUSTER: &str = r#"
site = "site.toml"
gpu_models = { a100 = {}, h100 = {} }
pools = [
    { name = "old", gpu = "a100", nodes = 8, gpus_per_node = 8 },
    { name = "new", gpu = "h100", nodes = 8, gpus_per_node = 8 },
]
"#;
const TREE: &str = r#"
[teams]
research = { weight = 3 }
vision = { parent = "research", weight = 2, members = ["vision0", "vision1", "vision2"] }
speech = { parent = "research", members = ["speech0"] }
product = { weight = 2 }
search = { parent = "product", members = ["search0", "search1"] }
ads = { parent = "product", members = ["ads0"] }
"#;

struct TeamDemand {
    team: &'static str,
    users: u64,
    mean_gpus: u64,
    /// The GPU counts that jobs are drawn from under [`JobMix::MixedSizes`].
    job_sizes: [u64; 4],
}

const DEMAND: [TeamDemand; 4] = [
    TeamDemand {
        team: "vision",
        users: 3,
        mean_gpus: 90,
        job_sizes: [1, 4, 8, 16],
    },
    TeamDemand {
        team: "speech",
        users: 1,
        mean_gpus: 90,
        job_sizes: [2, 2, 4, 4],
    },
    TeamDemand {
        team: "search",
        users: 2,
        mean_gpus: 70,
        job_sizes: [8, 8, 8, 16],
    },
    TeamDemand {
        team: "ads",
        users: 1,
        mean_gpus: 60,
        job_sizes: [1, 1, 2, 4],
    },
];

#[derive(Clone, Copy, PartialEq)]
enum JobMix {
    WholeNodes,
    /// Jobs alternate between the two GPU models, and usage is counted by team and model.
    WholeNodesByModel,
    MixedSizes,
}

/// Each job is named after its team.
fn trace(mix: JobMix) -> String {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut rows = Vec::new();
    for demand in DEMAND {
        let team = demand.team;
        let sizes = if mix == JobMix::MixedSizes {
            demand.job_sizes
        } else {
            [8; 4]
        };
        let mut at_s = 0;
        while at_s < MONTH_S {
            let mut draw = |below: u64| rng.next_u64() % below;
            let gpus = sizes[draw(4) as usize];
            let run_s = 1_800 + draw(80_000);
            let user = draw(demand.users);
            rows.push((at_s, format!("{team}{user},{team},{gpus},{run_s}")));
            at_s += gpus * run_s / demand.mean_gpus;
        }
    }
    rows.sort();
    let mut text = CSV_HEADER.to_owned();
    for (id, (at_s, row)) in rows.iter().enumerate() {
        text += &format!("{id},{at_s},{row},completed,0\n");
    }
    text
}

/// Returns the mean number of GPUs allocated to each team. If jobs ask for a model, keys look like `visiona100`.
fn mean_gpus(site: &str, policy: &str, mix: JobMix) -> BTreeMap<String, f64> {
    let folder = tempfile::tempdir().expect("a temporary folder");
    write(folder.path(), "c.toml", CLUSTER);
    write(folder.path(), "jobs.csv", &trace(mix));
    write(folder.path(), "site.toml", site);
    let mut setting = open_workload(folder.path(), policy).config;
    setting.guarantees = GuaranteeMode::Checked;
    setting.until_ms = Some(1_000 * MONTH_S);
    if mix == JobMix::WholeNodesByModel {
        let jobs = &mut Arc::make_mut(&mut setting.trace).jobs;
        for (job, model) in jobs.iter_mut().zip(["a100", "h100"].into_iter().cycle()) {
            let group = &mut Arc::make_mut(&mut job.spec).groups[0];
            group.resources.gpu_types.push(model.to_owned());
        }
    }

    let outcome = simulate(&setting, policy);
    let mut means = BTreeMap::new();
    for (job, result) in setting.trace.jobs.iter().zip(&outcome.jobs) {
        let name = job.spec.name.clone() + &job.spec.groups[0].resources.gpu_types.concat();
        // The ledger counts milli-GPUs times milliseconds.
        *means.entry(name).or_default() += result.ledger.total() as f64 / (1e6 * MONTH_S as f64);
    }
    means
}

/// Asserts that each team's part of their combined usage is within 5 % of its share.
#[expect(clippy::print_stdout, reason = "shows how close the shares come")]
fn assert_shares(policy: &str, means: &BTreeMap<String, f64>, shares: &[(&str, f64)]) {
    let total: f64 = shares.iter().map(|(team, _)| means[*team]).sum();
    let ratios: Vec<_> = shares
        .iter()
        .map(|(team, share)| (team, means[*team] / total / share))
        .collect();
    println!("{policy}: {total:.1} GPUs; usage over share: {ratios:.3?}");
    assert!(
        ratios.iter().all(|(_, ratio)| (0.95..1.05).contains(ratio)),
        "{means:?}"
    );
}

fn assert_tree_is_fair(policy: &str, mix: JobMix) {
    let means = mean_gpus(TREE, policy, mix);
    // Research gets 3/5 and splits it 2:1. Product gets 2/5 and splits it evenly.
    let shares = [
        ("vision", 0.4),
        ("speech", 0.2),
        ("search", 0.2),
        ("ads", 0.2),
    ];
    assert_shares(policy, &means, &shares);
    let allocated: f64 = means.values().sum();
    assert!(allocated > 0.95 * CLUSTER_GPUS, "{means:?}");
}

fn assert_limit_and_budget(policy: &str) {
    let site = TREE
        .replace(
            "weight = 3",
            "weight = 3, limit = { gpus = 60, 'gpus:h100' = 24 }",
        )
        .replace(
            "[\"ads0\"]",
            "[\"ads0\"], budget = { gpu_hours = 1000, period = 'week' }",
        );
    let means = mean_gpus(&site, policy, JobMix::WholeNodes);
    let shares = [("vision", 2.0 / 3.0), ("speech", 1.0 / 3.0)];
    assert_shares(policy, &means, &shares);
    // Five weekly budgets of 1,000 GPU-hours fall in the month, and jobs that have started may overrun them.
    let ads_gpu_hours = (MONTH_S / 3_600) as f64 * means["ads"];
    assert!((5_000.0..8_000.0).contains(&ads_gpu_hours), "{means:?}");
    // Research stays near its limit of 60 GPUs, and search takes what ads cannot pay for.
    assert!(means["vision"] + means["speech"] > 48.0, "{means:?}");
    assert!(means["search"] > 45.0, "{means:?}");
}

fn assert_models_are_fair(policy: &str) {
    let site = TREE.replace("weight = 3", "weight = { gpus = 3, 'gpus:h100' = 1 }");
    let means = mean_gpus(&site, policy, JobMix::WholeNodesByModel);
    // Against product's weight of 2, research gets 3/5 of the A100s and 1/3 of the H100s.
    for (model, share) in [("a100", 0.6), ("h100", 1.0 / 3.0)] {
        let gpus = |team: &str| means[&format!("{team}{model}")];
        let by_parent = BTreeMap::from([
            ("research".to_owned(), gpus("vision") + gpus("speech")),
            ("product".to_owned(), gpus("search") + gpus("ads")),
        ]);
        let shares = [("research", share), ("product", 1.0 - share)];
        assert_shares(policy, &by_parent, &shares);
    }
}

#[test]
fn limit_is_split_by_weight_and_exhausted_budget_yields_to_sibling() {
    assert_limit_and_budget("fifo");
}

#[test]
fn per_model_weights_apply_only_to_that_model() {
    assert_models_are_fair("fifo");
}

mod long {
    use super::*;

    #[test]
    fn learned_policy_respects_team_shares() {
        assert_tree_is_fair("learned", JobMix::WholeNodes);
        assert_tree_is_fair("learned", JobMix::MixedSizes);
        assert_limit_and_budget("learned");
        assert_models_are_fair("learned");
    }
}

mod full_size {
    use super::*;

    #[test]
    fn teams_get_their_shares_with_mixed_job_sizes() {
        assert_tree_is_fair("fifo", JobMix::MixedSizes);
    }
}
