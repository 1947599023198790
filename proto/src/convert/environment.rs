//! Conversions for a job's environment: output files, uploads, datasets, secrets, image and Unix account.

use berth_types::{
    BindMount, ContainerImage, DirectoryUpload, JobEnvironment, SecretValue, TaskSecret,
    UnixAccount,
};

use crate::v1;

convert! { UnixAccount: From<v1::Account> { name, uid, gid, groups, home, shell } }

convert! { DirectoryUpload: From<v1::Upload> { directory, index, sha256, bytes } }

convert! { BindMount: From<v1::Mount> { source, target, read_only } }

convert! { ContainerImage: From<v1::Image> { source, pinned, mounts } }

convert! {
    JobEnvironment: From<v1::Setup> {
        output, error, append, upload, download, datasets, secrets, secret_files, image, account,
    }
}

convert! { field TaskSecret as v1::TaskSecret }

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
            value: if s.error.is_empty() {
                Ok(SecretValue(s.value.into()))
            } else {
                Err(s.error)
            },
        }
    }
}
