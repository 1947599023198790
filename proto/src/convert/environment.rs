//! Conversions for a job's environment: output files, uploads, datasets, secrets, image and Unix account.

use berth_agent_protocol::{BuildOrder, BuildReport};
use berth_types::builds::{BuildFailure, BuildRecipe, BuildRequest, BuildResult, UvSync};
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
        build,
    }
}

convert! {
    BuildRecipe: From<v1::BuildRecipe> {
        directory, file, script, inputs, timeout_ms, source_dirs, env_names, allow_fallback,
        compiled_dirs, read_variables, uv_commands, build_request,
        archive: or_default,
    }
}

convert! { BuildRequest: From<v1::BuildRequest> { syncs, variables, for_gpus, is_required } }

convert! { UvSync: From<v1::UvSync> { directory, options } }

convert! { BuildOrder: TryFrom<v1::BuildOrder> { environment, launch: required, resolution } }

convert! { BuildReport: From<v1::BuildReport> { cached, running, ended } }

convert! { BuildResult: From<v1::BuildResult> { environment, resolution, failure } }

convert! { BuildFailure: From<v1::BuildFailure> { reason, node_fault } }

convert! { field TaskSecret as v1::TaskSecret }

impl From<&TaskSecret> for v1::TaskSecret {
    fn from(secret: &TaskSecret) -> Self {
        let (bytes, error) = match secret.value.clone() {
            Ok(SecretValue(bytes)) => (bytes, String::new()),
            Err(error) => (Vec::new(), error),
        };
        Self {
            name: secret.name.clone(),
            value: bytes.into(),
            error,
        }
    }
}

impl From<v1::TaskSecret> for TaskSecret {
    fn from(wire: v1::TaskSecret) -> Self {
        Self {
            name: wire.name,
            value: if wire.error.is_empty() {
                Ok(SecretValue(wire.value.into()))
            } else {
                Err(wire.error)
            },
        }
    }
}
