//! Sets up a task's secrets, upload, output files, datasets and image, cheapest first. All I/O here is blocking.

use std::path::{Path, PathBuf};

use berth_agent_core::{PrepareError, PreparedTask};
use berth_agent_protocol::LaunchTask;
use berth_types::{BindMount, ContainerImage, JobEnvironment};
use rustix::fs::Access;
use rustix::process::{getegid, geteuid};

use crate::impersonate::as_account;
use crate::launch::container::{self, ContainerSpec};
use crate::launch::job_certificate;
use crate::launch::legacy;
use crate::launch::prepare::{TaskPreparer, check_access, directory_error};
use crate::task::directories;
use crate::task::manifest::TaskManifest;
use crate::task::mounts;
use crate::task::output;

/// The directory in which `berth` is mounted inside a container.
pub(crate) const CONTAINER_BIN_DIR: &str = "/.berth";

impl TaskPreparer {
    /// Sets up the job's environment for one task, and records the resulting paths in the manifest.
    pub(crate) fn set_up_environment(
        &self,
        launch: &LaunchTask,
        setup: &JobEnvironment,
        prepared: &PreparedTask,
        (manifest, warnings): (&mut TaskManifest, &mut Vec<String>),
    ) -> Result<(), PrepareError> {
        self.write_secrets(launch, setup, manifest)?;
        let mut base = Some(legacy::origin(launch).directory)
            .filter(|dir| !dir.is_empty() && launch.work_dir.is_empty());
        if let Some(upload) = &setup.upload {
            let dir = self.cache.unpack(
                &launch.user,
                upload,
                &self.layout.job_dir(launch.key.job),
                manifest.account(),
            );
            manifest.entry.work_dir = dir
                .map_err(|error| error.with_subject("the upload"))?
                .display()
                .to_string();
            base = None;
        }
        output::open(
            launch,
            setup,
            base.unwrap_or_else(|| manifest.entry.work_dir.clone())
                .as_ref(),
            manifest,
        )?;
        manifest.download.clone_from(&setup.download);
        if setup.datasets.is_empty() && setup.image.is_none() {
            return Ok(());
        }
        self.mount_inputs(launch, setup, prepared, (manifest, warnings))
            .map_err(|error| self.cache.store.attribute_error(launch.key.job, error))
    }

    fn mount_inputs(
        &self,
        launch: &LaunchTask,
        setup: &JobEnvironment,
        prepared: &PreparedTask,
        (manifest, warnings): (&mut TaskManifest, &mut Vec<String>),
    ) -> Result<(), PrepareError> {
        let task_mounts = &self.cache.store.task_mounts;
        let task_mount = task_mounts
            .create(launch.key)
            .map_err(directory_error(&task_mounts.path(launch.key)))?;
        for (name, source) in &setup.datasets {
            let (dir, warning) = self
                .cache
                .dataset(source, &task_mount)
                .map_err(|error| error.with_subject(&format!("dataset {name}")))?;
            warnings.extend(warning.map(|warning| format!("dataset {name} {warning}")));
            manifest.env.insert(
                format!("BERTH_DATASET_{}", name.to_uppercase()),
                dir.display().to_string(),
            );
        }
        if let Some(image) = &setup.image {
            let mounts = as_account(manifest.account(), || {
                self.container_mounts(image, prepared, manifest)
            })
            .map_err(PrepareError::node_error)??;
            manifest.container = Some(self.prepare_container(
                !launch.gpus.is_empty(),
                image,
                mounts,
                &task_mount,
                manifest,
            )?);
        }
        mounts::chown_to_account(&task_mount, manifest.account())
            .map_err(directory_error(&task_mount))
    }

    fn write_secrets(
        &self,
        launch: &LaunchTask,
        setup: &JobEnvironment,
        manifest: &mut TaskManifest,
    ) -> Result<(), PrepareError> {
        secret_variables(launch)?;
        if setup.secret_files.is_empty() && setup.image.is_none() {
            return Ok(());
        }
        let task_mount = self.secrets.path(launch.key);
        let mut write = || {
            // The agent keeps ownership of the task mount itself, where it stores a container's environment.
            directories::set_mode(
                &self.secrets.create(launch.key)?,
                directories::MODE_TRAVERSABLE,
            )?;
            let dir = task_mount.join("secrets");
            directories::ensure_dir(&dir, directories::MODE_PRIVATE)?;
            for secret in launch
                .secrets
                .iter()
                .filter(|secret| setup.secret_files.contains(&secret.name))
            {
                let file = dir.join(&secret.name);
                std::fs::write(&file, secret.value.clone().unwrap_or_default().0)?;
                directories::set_mode(&file, 0o400)?;
                manifest
                    .env
                    .insert(secret.name.clone(), file.display().to_string());
            }
            directories::create_owned(&dir, manifest.account())
        };
        write().map_err(directory_error(&task_mount))
    }

    pub(super) fn prepare_container(
        &self,
        has_gpus: bool,
        image: &ContainerImage,
        mounts: Vec<BindMount>,
        task_mount: &Path,
        manifest: &TaskManifest,
    ) -> Result<ContainerSpec, PrepareError> {
        let account = manifest.account();
        let file = self
            .cache
            .image(&image.source, &image.pinned, account, task_mount)
            .map_err(|error| error.with_subject(&image.source))?;
        let scratch = task_mount.join("tmp");
        // enroot runs this instead of the image's entry point.
        let created = std::fs::create_dir(&scratch)
            .and_then(|()| std::fs::write(scratch.join("rc"), "exec \"$@\"\n"));
        created
            .and_then(|()| directories::create_owned(&scratch, account))
            .map_err(directory_error(&scratch))?;
        Ok(ContainerSpec {
            runtime: self.cache.runtime()?.clone(),
            is_directory: file.is_none(),
            image: file.map_or_else(|| image.pinned.clone(), |file| file.display().to_string()),
            mounts,
            scratch: scratch.display().to_string(),
            ids: account.map_or((geteuid().as_raw(), getegid().as_raw()), |account| {
                (account.uid, account.gid)
            }),
            has_fuse: as_account(account, || check_access("/dev/fuse", Access::WRITE_OK))
                .flatten()
                .is_ok(),
            has_gpus: self.has_driver && has_gpus,
            has_infiniband: container::has_infiniband(),
            gpus: Vec::new(),
            umask: None,
        })
    }

    /// The job's explicit mounts, plus every path that its variables refer to, mounted at the same path as on the host.
    pub(super) fn container_mounts(
        &self,
        image: &ContainerImage,
        prepared: &PreparedTask,
        manifest: &TaskManifest,
    ) -> Result<Vec<BindMount>, PrepareError> {
        // Mount the whole data directory, because the task socket in it is recreated when the agent restarts.
        let mut paths = vec![
            self.layout.root().to_owned(),
            (&manifest.entry.work_dir).into(),
            (&prepared.checkpoint_dir).into(),
        ];
        paths.extend(
            prepared
                .resume
                .iter()
                .map(|record| &record.path)
                .chain(manifest.env.values())
                .map(PathBuf::from),
        );
        paths.extend(
            manifest
                .account()
                .map(|account| PathBuf::from(&account.home))
                .or_else(std::env::home_dir),
        );
        paths.retain(|path| path.exists() && path.parent().is_some());
        paths.sort();
        paths.dedup_by(|inner, outer| inner.starts_with(outer));
        let paths = paths.iter().map(|path| path.display().to_string());
        let mut mounts: Vec<BindMount> = paths
            .map(|path| BindMount {
                source: path.clone(),
                target: path,
                read_only: false,
            })
            .collect();
        let berth = self.cli_path.iter().filter(|berth| berth.exists());
        mounts.extend(berth.map(|berth| BindMount {
            source: berth.display().to_string(),
            target: format!("{CONTAINER_BIN_DIR}/berth"),
            read_only: true,
        }));
        mounts.retain(|implicit| {
            image
                .mounts
                .iter()
                .all(|explicit| explicit.target != implicit.target)
        });
        mounts.extend(image.mounts.iter().cloned());
        for BindMount { source, .. } in &mounts {
            let mount_error = |reason: &dyn std::fmt::Display| {
                PrepareError::job_error(format!("cannot mount {source}: {reason}"))
            };
            std::fs::metadata(source).map_err(|error| mount_error(&error))?;
            if source.contains([':', ',']) {
                return Err(mount_error(
                    &"container runtimes take no path with `:` or `,`",
                ));
            }
        }
        Ok(mounts)
    }
}

/// The secrets that become variables. An error if any secret of the task is missing.
pub(crate) fn secret_variables(launch: &LaunchTask) -> Result<Vec<(String, String)>, PrepareError> {
    let mut variables = Vec::new();
    for secret in launch
        .secrets
        .iter()
        .filter(|secret| !job_certificate::is_certificate_file(secret))
    {
        let name = &secret.name;
        let value = secret.value.clone().map_err(PrepareError::job_error)?;
        if name == berth_types::slurm_job::PAYLOAD_SECRET {
            continue;
        }
        if let Some(error) = berth_types::secret::variable_name_error("secrets", name) {
            return Err(PrepareError::job_error(error));
        }
        if launch
            .setup
            .as_ref()
            .is_some_and(|setup| setup.secrets.contains(name))
        {
            let text = String::from_utf8(value.0)
                .ok()
                .filter(|text| !text.contains('\0'));
            let not_text = || {
                PrepareError::job_error(format!(
                    "the secret `{name}` is no text: name it in `secret_files`"
                ))
            };
            variables.push((name.clone(), text.ok_or_else(not_text)?));
        }
    }
    Ok(variables)
}
