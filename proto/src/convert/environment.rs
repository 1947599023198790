//! Conversions for a job's environment: output files, uploads, datasets, secrets, image and Unix account.

use berth_types::{
    BindMount, ContainerImage, DirectoryUpload, JobEnvironment, SecretValue, TaskSecret,
    UnixAccount,
};

use crate::v1;

convert_same_fields!(UnixAccount as Account {
    name,
    uid,
    gid,
    groups,
    home,
    shell
});
convert_same_fields!(DirectoryUpload as Upload {
    directory,
    index,
    sha256,
    bytes
});
convert_same_fields!(BindMount as Mount {
    source,
    target,
    read_only
});

impl From<&JobEnvironment> for v1::Setup {
    fn from(s: &JobEnvironment) -> Self {
        Self {
            output: s.output.clone(),
            error: s.error.clone(),
            append: s.append,
            upload: s.upload.clone().map(Into::into),
            download: s.download.clone(),
            datasets: s.datasets.clone(),
            secrets: s.secrets.clone(),
            secret_files: s.secret_files.clone(),
            image: s.image.clone().map(|image| v1::Image {
                source: image.source,
                pinned: image.pinned,
                mounts: image.mounts.into_iter().map(Into::into).collect(),
            }),
            account: s.account.clone().map(Into::into),
        }
    }
}

impl From<v1::Setup> for JobEnvironment {
    fn from(s: v1::Setup) -> Self {
        Self {
            output: s.output,
            error: s.error,
            append: s.append,
            upload: s.upload.map(Into::into),
            download: s.download,
            datasets: s.datasets,
            secrets: s.secrets,
            secret_files: s.secret_files,
            image: s.image.map(|image| ContainerImage {
                source: image.source,
                pinned: image.pinned,
                mounts: image.mounts.into_iter().map(Into::into).collect(),
            }),
            account: s.account.map(Into::into),
        }
    }
}

impl From<&TaskSecret> for v1::TaskSecret {
    fn from(s: &TaskSecret) -> Self {
        Self {
            name: s.name.clone(),
            value: s.value.clone().unwrap_or_default().0.into(),
            error: s.value.as_ref().err().cloned().unwrap_or_default(),
        }
    }
}

impl From<v1::TaskSecret> for TaskSecret {
    fn from(s: v1::TaskSecret) -> Self {
        Self {
            name: s.name,
            value: match s.error.is_empty() {
                true => Ok(SecretValue(s.value.into())),
                false => Err(s.error),
            },
        }
    }
}
