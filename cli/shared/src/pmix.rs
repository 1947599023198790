//! The PMIx server of `berth pmix` and `srun --mpi=pmix`, and the attributes that describe a job to it.

pub mod library;

use library::PmixValue;

/// MPI sees each worker as a separate host, even if several share a node: ranks share memory only if they use the same
/// server.
fn host_name(worker: usize) -> String {
    format!("worker{worker}")
}

pub fn server_attributes(worker: usize, dir: &str) -> [(&'static str, PmixValue); 3] {
    [
        ("pmix.hname", PmixValue::text(host_name(worker))),
        ("pmix.srvr.tmpdir", PmixValue::text(dir)),
        ("pmix.sys.tmpdir", PmixValue::text(dir)),
    ]
}

/// Returns the attributes from which the library derives all others. `ranks` is indexed by host.
pub fn job_attributes(job: &str, dir: &str, ranks: &[Vec<u32>]) -> Vec<(&'static str, PmixValue)> {
    let to_strings = |ranks: &Vec<u32>| ranks.iter().map(u32::to_string).collect::<Vec<_>>();
    let size = ranks.iter().flatten().max().map_or(0, |last| last + 1);
    let hosts = (0..ranks.len())
        .map(host_name)
        .collect::<Vec<_>>()
        .join(",");
    let process_map = ranks
        .iter()
        .map(|ranks| to_strings(ranks).join(","))
        .collect::<Vec<_>>()
        .join(";");
    let size_keys = ["pmix.univ.size", "pmix.job.size", "pmix.max.size"];
    let mut attributes = Vec::from(size_keys.map(|key| (key, PmixValue::Number(size))));
    attributes.extend([
        ("pmix.jobid", PmixValue::text(job)),
        ("pmix.appnum", PmixValue::Number(0)),
        ("pmix.tmpdir", PmixValue::text(dir)),
        ("pmix.nsdir", PmixValue::text(dir)),
        ("pmix.nmap", PmixValue::text(format!("raw:{hosts}"))),
        ("pmix.pmap", PmixValue::text(format!("raw:{process_map}"))),
    ]);
    attributes
}
