//! The published order of queueing policies holds on Philly; `berth-sim reproduce queues` measures Venus, too.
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

mod published {
    use super::*;

    #[test]
    fn philly_ranking_holds_in_each_virtual_cluster() {
        let traces = traces();
        let rows = queues::philly(&traces, 1).expect("the lists are sound");
        print_results(&rows);
        let (overall, per_cluster) = rows
            .split_last_chunk::<4>()
            .map(|(rest, overall)| (overall, rest))
            .expect("rows");
        assert_published_order(overall);
        for rows in per_cluster.chunks(POLICIES.len()) {
            for better in rows {
                for worse in rows {
                    let a = better.published_jct_s;
                    let b = worse.published_jct_s;
                    let is_published_better =
                        a.zip(b).is_some_and(|(a, b)| a * (1.0 + TIE_MARGIN) < b);
                    let holds = better.avg_jct_s <= worse.avg_jct_s * (1.0 + TIE_MARGIN);
                    let cluster = &better.cluster;
                    let better = better.policy;
                    let worse = worse.policy;
                    assert!(
                        !is_published_better || holds,
                        "{cluster}: {better} is worse than {worse}"
                    );
                }
            }
        }
    }
}
