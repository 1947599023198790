//! The PMIx server of `berth pmix` and `srun --mpi=pmix`, and what it is told about a job.

pub mod library;

use library::Value;

/// Each worker is a host to MPI, also where several share a node: ranks share memory only if they have one server.
fn host(worker: usize) -> String {
    format!("worker{worker}")
}

/// Of the server on one host.
pub fn settings(worker: usize, dir: &str) -> [(&'static str, Value); 3] {
    [
        ("pmix.hname", Value::text(host(worker))),
        ("pmix.srvr.tmpdir", Value::text(dir)),
        ("pmix.sys.tmpdir", Value::text(dir)),
    ]
}

/// The library derives all else from these. `ranks` are by host.
pub fn description(job: &str, dir: &str, ranks: &[Vec<u32>]) -> Vec<(&'static str, Value)> {
    let listed = |ranks: &Vec<u32>| Vec::from_iter(ranks.iter().map(u32::to_string));
    let size = ranks.iter().flatten().max().map_or(0, |last| last + 1);
    let hosts = Vec::from_iter((0..ranks.len()).map(host)).join(",");
    let places = Vec::from_iter(ranks.iter().map(|ranks| listed(ranks).join(","))).join(";");
    let sizes = ["pmix.univ.size", "pmix.job.size", "pmix.max.size"];
    let mut all = Vec::from(sizes.map(|key| (key, Value::Number(size))));
    all.extend([
        ("pmix.jobid", Value::text(job)),
        ("pmix.appnum", Value::Number(0)),
        ("pmix.tmpdir", Value::text(dir)),
        ("pmix.nsdir", Value::text(dir)),
        ("pmix.nmap", Value::text(format!("raw:{hosts}"))),
        ("pmix.pmap", Value::text(format!("raw:{places}"))),
    ]);
    all
}
