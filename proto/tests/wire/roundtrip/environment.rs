//! Setups with every field set.

use std::sync::Arc;

use berth_types::{
    Abilities, Account, Admission, Image, Mount, SecretValue, Setup, TaskSecret, Upload,
};

pub(super) fn whole() -> Arc<Setup> {
    Arc::new(Setup {
        output: "%j.out".into(),
        error: "%j.err".into(),
        append: true,
        upload: Some(Upload {
            directory: "/src".into(),
            index: "1".repeat(64),
            sha256: "2".repeat(64),
            bytes: 3,
        }),
        download: vec!["out/**".into()],
        datasets: [("train".into(), "/data".into())].into(),
        secrets: vec!["KEY".into()],
        secret_files: vec!["FILE".into()],
        image: Some(Image {
            source: "docker://python".into(),
            pinned: "/image".into(),
            mounts: vec![Mount {
                source: "/a".into(),
                target: "/b".into(),
                read_only: true,
            }],
        }),
        account: Some(Account {
            name: "ada".into(),
            uid: 1_000,
            gid: 100,
            groups: vec![100, 7],
            home: "/home/ada".into(),
            shell: "/bin/sh".into(),
        }),
    })
}

pub(super) fn secrets() -> Arc<[TaskSecret]> {
    [Ok(SecretValue(vec![0, 255])), Err("gone".into())]
        .map(|value| TaskSecret {
            name: "KEY".into(),
            value,
        })
        .into()
}

pub(super) fn admission() -> Admission {
    Admission {
        users: vec!["ada".into()],
        abilities: Abilities {
            files: true,
            images: false,
            datasets: true,
            services: true,
            scripts: true,
        },
        only_pods: true,
        pod_selectors: Vec::new(),
    }
}
