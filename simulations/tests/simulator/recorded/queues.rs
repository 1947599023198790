//! Tests that queueing policies rank on Philly as published. `berth-sim reproduce queues` also measures Venus.
#![allow(clippy::print_stdout)]

use berth_sim::reproduce::queues::{self, POLICIES, QueueingResult};

use super::traces;

/// Mean completion times within this fraction of each other count as a tie.
const TIE_MARGIN: f64 = 0.01;

fn print_results(rows: &[QueueingResult]) {
    println!("cluster policy    jobs  jct_s  published  queue_s  published evictions");
    for row in rows {
        let cell = |value: Option<f64>| value.map_or("-".to_owned(), |s| format!("{s:.0}"));
        println!(
            "{:7} {:5} {:8} {:7.0} {:9} {:8.0} {:9} {:8}",
            row.cluster,
            row.policy,
            row.jobs,
            row.avg_jct_s,
            cell(row.published_jct_s),
            row.avg_queue_s,
            cell(row.published_queue_s),
            row.evictions,
        );
    }
}

/// `policy` is the name in the paper.
fn mean_jct_s(rows: &[QueueingResult], policy: &str) -> f64 {
    let row = rows.iter().find(|row| row.policy == policy);
    row.expect("each policy has a row").avg_jct_s
}

fn assert_published_order(rows: &[QueueingResult]) {
    for pair in queues::PUBLISHED_ORDER.windows(2) {
        let better = mean_jct_s(rows, pair[0]);
        let worse = mean_jct_s(rows, pair[1]);
        assert!(
            better <= worse,
            "{}: {pair:?} {better} {worse}",
            rows[0].cluster
        );
    }
}

/// Asserts that no policy loses to one that it clearly beat in the published results.
fn assert_no_ranking_is_reversed(rows: &[QueueingResult]) {
    let beats = |jct_s: f64, other_s: f64| jct_s * (1.0 + TIE_MARGIN) < other_s;
    for winner in rows {
        for loser in rows {
            if let Some(winner_s) = winner.published_jct_s
                && let Some(loser_s) = loser.published_jct_s
                && beats(winner_s, loser_s)
            {
                assert!(
                    winner.avg_jct_s <= loser.avg_jct_s * (1.0 + TIE_MARGIN),
                    "{winner:?} is worse than {loser:?}"
                );
            }
        }
    }
}

mod published {
    use super::*;

    #[test]
    fn philly_ranking_holds_in_each_virtual_cluster() {
        let seed = 1;
        let rows = queues::philly(&traces(), seed).unwrap();
        print_results(&rows);
        // Each virtual cluster has a row per policy, and the totals come last.
        let (per_cluster, overall) = rows.split_at(rows.len() - POLICIES.len());
        assert_published_order(overall);
        for cluster_rows in per_cluster.chunks(POLICIES.len()) {
            assert_no_ranking_is_reversed(cluster_rows);
        }
    }
}
