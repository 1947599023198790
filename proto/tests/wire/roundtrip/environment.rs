//! Fixtures for job environments, secrets and node admission.

use std::sync::Arc;

use berth_types::{
    AgentCapabilities, BindMount, ContainerImage, DirectoryUpload, JobEnvironment, NodeAdmission,
    SecretValue, TaskSecret, UnixAccount,
};

pub(super) fn with_all_fields() -> Arc<JobEnvironment> {
    Arc::new(JobEnvironment {
        output: "%j.out".into(),
        error: "%j.err".into(),
        append: true,
        upload: Some(DirectoryUpload {
            directory: "/src".into(),
            index: "1".repeat(64),
            sha256: "2".repeat(64),
            bytes: 3,
        }),
        download: vec!["out/**".into()],
        datasets: [("train".into(), "/data".into())].into(),
        secrets: vec!["KEY".into()],
        secret_files: vec!["FILE".into()],
        image: Some(ContainerImage {
            source: "docker://python".into(),
            pinned: "/image".into(),
            mounts: vec![BindMount {
                source: "/a".into(),
                target: "/b".into(),
                read_only: true,
            }],
        }),
        account: Some(UnixAccount {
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

pub(super) fn admission() -> NodeAdmission {
    NodeAdmission {
        users: vec!["ada".into()],
        abilities: AgentCapabilities {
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
