//! What holds of recorded workloads and of results that were published with them. They are not part of Berth: `BERTH_TRACES` names
//! their folder, and docs/reference/workloads.md says where each is published. The whole tables are `berth-sim reproduce`.

mod clusters;
mod loaders;
mod openb;
mod queues;
mod sia;

use std::path::PathBuf;

fn traces() -> PathBuf {
    let folder = berth_sim::input::traces_dir().filter(|folder| folder.is_dir());
    folder.expect("BERTH_TRACES names the folder of recorded traces")
}
