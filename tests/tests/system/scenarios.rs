//! Every named scenario as a test. Only `cargo xtask nemesis` checks the promised times.

use berth_tests::scenario::{self, Ground};

async fn holds(name: &str) {
    let ground = Ground::default();
    if let Err(error) = scenario::named(name).unwrap().run(&ground).await {
        panic!("{name}: {error:#}");
    }
}

macro_rules! scenarios {
    ($($test:ident: $name:literal),* $(,)?) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $test() {
                crate::scenarios::holds($name).await;
            }
        )*

        pub(crate) const NAMES: &[&str] = &[$($name),*];
    };
}

scenarios! {
    jobs_end_without_a_master: "job-ends-without-master",
    an_agent_is_killed_under_its_task: "agent-killed-under-task",
    a_node_is_away_and_back: "agent-away-and-back",
    a_node_is_away_for_seconds: "node-away-briefly",
    an_agent_is_upgraded: "agent-upgrade-restart",
    a_torn_master_is_replaced: "torn-master",
    rule_fence: "lost-node-fence",
    rule_fence_without_an_agent: "lost-node-fence-alone",
    rule_wait: "lost-node-wait",
    the_leader_is_cut_off: "leader-cut-off",
    the_leader_is_frozen: "leader-frozen",
    the_leaders_disk_hangs: "disk-hangs",
    the_leaders_disk_is_full: "disk-full",
    the_power_is_cut: "power-cut",
    a_cluster_is_restored_elsewhere: "restored-elsewhere",
    a_lost_quorum_is_repaired: "quorum-lost",
    a_training_saves_at_every_reboot: "reboots",
    a_driver_is_upgraded: "driver-upgraded",
    every_master_takes_every_call: "followers",
    all_masters_are_replaced: "all-masters-replaced",
    a_gpu_is_left_before_it_fails: "gpu-failing-soon",
    a_gpu_vanishes: "gpu-vanished",
    a_gang_hangs: "hang",
    a_node_breaks_every_task: "bad-node",
    a_queue_gets_its_quota_back: "quota",
    a_disk_dies_with_its_machine: "disk-lost",
    a_late_task_has_a_copy: "late-task",
    programs_started_in_a_job: "steps",
    running_work_outlives_the_masters: "outage",
    a_workflow_is_whole_whoever_is_killed: "workflow-killed",
    masters_learn: "learning",
    a_throttled_gpu_is_avoided: "throttled-gpu",
    a_replay_keeps_the_queues_limits: "replay",
    jobs_share_a_gpu_that_they_hardly_use: "sharing",
    a_failing_replica_is_ejected: "failing-replica",
    a_clock_is_wrong: "wrong-clock",
}

mod smoke {
    scenarios! {
        short_jobs_around_a_failover: "short-jobs-around-failover",
        a_backup_is_restored: "backup-and-restore",
        masters_come_and_go: "members",
        a_gpu_fails_under_a_gang: "fatal-xid",
        a_job_shrinks_and_grows: "elastic",
        a_pool_grows_and_shrinks: "pool",
        a_service_cuts_no_stream: "service",
    }
}

mod long {
    scenarios! {
        slow_ranks_are_cured: "slow-rank-cured",
        outage_of_the_masters: "long-outage",
        a_shared_day_is_replayed: "shared-day",
    }

    pub(super) mod cpu_quotas {
        scenarios! {
            slow_ranks_are_named: "slow-rank",
        }
    }
}

#[test]
fn none_is_left_out() {
    let tested = [NAMES, smoke::NAMES, long::NAMES, long::cpu_quotas::NAMES].concat();
    for scenario in scenario::ALL {
        assert!(tested.contains(&scenario.name), "{}", scenario.name);
    }
}

#[test]
fn a_wrong_name_is_answered_with_the_right_ones() {
    let error = scenario::named("torn").map(|s| s.name).unwrap_err();
    assert!(error.to_string().contains("torn-master"), "{error}");
}
