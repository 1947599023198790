//! Replays captures of real machines from `$BERTH_TRACES/hardware`.

use std::path::Path;
use std::process::Command;

use crate::hardware::{check_amd_sysfs, check_nvidia_capture};

#[tokio::test(flavor = "multi_thread")]
async fn nvidia_machines_offer_gpus_and_stay_healthy() {
    let traces = std::env::var("BERTH_TRACES").unwrap();
    for (file, count, model) in [
        ("nvidia-xml/t4.xml", 1, "t4"),
        ("nvidia-xml/l40s.xml", 1, "l40s"),
        ("nvidia-xml/a100.xml", 1, "a100"),
        ("nvidia-xml/h100.xml", 8, "h100"),
        ("nvidia-xml/b200.xml", 8, "b200"),
        ("nvidia-xml/gb200.xml", 4, "gb200"),
        ("nvidia-xml/gb300.xml", 4, "gb300"),
        ("nvidia-text/h200.txt", 1, "h200"),
        ("nvidia-text/h100-mig.txt", 4, "h100-mig-3g.40gb"),
        ("nvidia-text/geforce-rtx-4080-super.txt", 1, "rtx4080super"),
    ] {
        let archive = Path::new(&traces).join(format!("hardware/{file}.gz"));
        let unpacked = Command::new("zcat").arg(archive).output().unwrap();
        assert!(unpacked.status.success(), "{unpacked:?}");
        let node = check_nvidia_capture(&String::from_utf8_lossy(&unpacked.stdout)).await;
        let gpus = &node.spec.gpus;
        assert_eq!(gpus.len(), count, "{file}");
        assert_eq!(gpus[0].model, model, "{file}");
        assert!(gpus.iter().all(|gpu| gpu.mem_bytes > (1 << 30)), "{file}");
        // Only the Grace Blackwell machines belong to an NVLink domain that spans nodes.
        let domain = node.spec.labels.get("nvlink");
        let expects_domain = model.starts_with("gb");
        assert_eq!(domain.is_some(), expects_domain, "{file}: {domain:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn amd_machines_offer_gpus_and_stay_healthy() {
    let traces = std::env::var("BERTH_TRACES").unwrap();
    // `subdir` is where in sysfs the archive belongs.
    for (file, subdir, count, model) in [
        ("topo-mi210-xgmi-pcie", "class/kfd/kfd/topology", 8, "mi210"),
        // In CPX mode, each GPU appears as eight devices. This capture has 63 of them.
        ("topo-mi300-cpx", "class/kfd/kfd", 63, "mi300x-1of8"),
    ] {
        let sysfs = tempfile::tempdir().unwrap();
        let dir = sysfs.path().join(subdir);
        std::fs::create_dir_all(&dir).unwrap();
        let archive = Path::new(&traces).join(format!("hardware/amd/{file}.tar.gz"));
        let unpacked = Command::new("tar")
            .arg("xf")
            .arg(archive)
            .current_dir(dir)
            .status();
        assert!(unpacked.unwrap().success());
        let node = check_amd_sysfs(sysfs.path(), count).await;
        assert_eq!(node.spec.gpus[0].model, model);
    }
}
