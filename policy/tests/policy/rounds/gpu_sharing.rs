//! Who shares GPUs under `learned`.

use berth_types::{Usage, UsageReport};

use super::order::{Site, of};
use super::*;

const READ_MS: u64 = 300_000;

fn open(name: &str) -> JobSpec {
    JobSpec {
        share_gpus: Some(true),
        ..of("ann", name)
    }
}

/// Five minutes of readings.
fn read(site: &mut Site, job: JobId, percent: u64, gib: u64) {
    let record = site.cluster.state.job(job).expect("it runs");
    let mut usage = Usage {
        gpu_mem_read_ms: READ_MS,
        gpu_mem_peak_bytes: gib << 30,
        ..Usage::default()
    };
    match site.cluster.state.neighbour(record) {
        None => (usage.read_ms, usage.busy_ms) = (READ_MS, READ_MS * percent / 100),
        Some(_) => {
            (usage.shared_read_ms, usage.shared_busy_ms) = (READ_MS, READ_MS * percent / 100)
        }
    }
    let report = (job, record.epoch, UsageReport { usage, idle_ms: 0 });
    site.cluster.commit(Command::RecordUsage(vec![report]));
}

/// One GPU, on which a job of each family has run.
fn knowing(families: &[(&str, u64, u64)]) -> Site {
    let mut site = Site::new(&[1]);
    for (name, percent, gib) in families {
        let job = site.submit(open(name));
        site.after(0);
        read(&mut site, job, *percent, *gib);
        site.after(5);
        site.cluster.end(job);
    }
    site
}

#[test]
fn jobs_share_if_both_may_and_were_seen_to_leave_room() {
    for (host, guest, shares) in [
        ("light", open("light"), true),
        ("light", open("large"), true),
        ("large", open("large"), false),
        ("busy", open("busy"), false),
        ("light", open("unknown"), false),
        ("unknown", open("light"), false),
        ("light", of("ann", "light"), false),
    ] {
        let mut site = knowing(&[("light", 30, 5), ("large", 30, 25), ("busy", 95, 5)]);
        site.submit(open(host));
        site.after(0);
        let name = guest.name.clone();
        site.submit(guest);
        assert_eq!(site.after(1).len() == 2, shares, "{name} beside {host}");
    }
}

#[test]
fn a_pair_that_slows_down_is_parted_and_the_next_leader_remembers() {
    let mut site = knowing(&[("first", 40, 5), ("second", 40, 5)]);
    let host = site.submit(open("first"));
    site.after(0);
    let guest = site.submit(open("second"));
    assert_eq!(site.after(1), [host.0, guest.0]);
    site.cluster.save(guest);
    // Together they get no more done than one alone. The first readings only mark the beginning.
    for stay in [&[host.0, guest.0][..], &[host.0]] {
        site.after(0);
        for job in [host, guest] {
            read(&mut site, job, 40, 5);
        }
        assert_eq!(site.after(4), stay);
    }
    site.change_leader();
    assert_eq!(site.after(5), [host.0]);
    let other = site.submit(open("first"));
    assert_eq!(site.after(1), [host.0, other.0]);
}
