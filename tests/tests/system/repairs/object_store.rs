//! Restores a cluster from its scheduled backups in SeaweedFS.

use std::process::Command;

use berth_testkit::seaweed::{ACCESS_KEY_ID, BUCKET, SECRET_ACCESS_KEY};
use berth_tests::binaries::TestBinaries;
use berth_tests::ports::PortAllocator;

use crate::bucket::TestBucket;

#[tokio::test]
async fn runbook_restores_cluster_from_bucket_after_all_masters_disks_are_lost() {
    let bucket = TestBucket::start();
    let dir = tempfile::tempdir().unwrap();
    let mut ports = PortAllocator::new();
    let bin_dir = TestBinaries::find().unwrap().berth.with_file_name("");
    let path = format!("{}:{}", bin_dir.display(), std::env::var("PATH").unwrap());

    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/restore-runbook"));
    for _ in 0..3 {
        command.arg(ports.allocate().unwrap().to_string());
    }
    // The developer's own AWS_* variables must not reach `berth restore` or rclone.
    command
        .current_dir(dir.path())
        .env_clear()
        .env("PATH", path);
    command.env("S3_ENDPOINT", bucket.server.endpoint());
    command.env("S3_BUCKET", BUCKET);
    command.env("S3_KEY_ID", ACCESS_KEY_ID);
    command.env("S3_SECRET", SECRET_ACCESS_KEY);
    super::assert_script_prints(&mut command, dir.path(), "all restored").await;
}
