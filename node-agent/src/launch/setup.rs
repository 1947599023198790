//! What a job wants around a task: secrets, upload, output files, datasets and image, the cheapest first. Everything here blocks.

use std::path::{Path, PathBuf};

use berth_agent_core::{PrepareFault, Prepared};
use berth_agent_protocol::LaunchTask;
use berth_types::{Image, Mount, Setup};
use rustix::fs::Access;
use rustix::process::{getegid, geteuid};

use crate::impersonate::acting;
use crate::launch::container::{self, Container};
use crate::launch::job_certificate;
use crate::launch::legacy;
use crate::launch::prepare::{Preparer, may, of_directory};
use crate::task::directories;
use crate::task::manifest::TaskManifest;
use crate::task::mounts;
use crate::task::output;

/// Where `berth` is inside a container.
pub(crate) const BERTH_INSIDE: &str = "/.berth";

impl Preparer {
    /// Sets it up, and writes into the manifest where everything is.
    pub(crate) fn set_up(
        &self,
        launch: &LaunchTask,
        setup: &Setup,
        prepared: &Prepared,
        (manifest, remarks): (&mut TaskManifest, &mut Vec<String>),
    ) -> Result<(), PrepareFault> {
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
                .map_err(|fault| fault.about("the upload"))?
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
        self.mount_inputs(launch, setup, prepared, (manifest, remarks))
            .map_err(|fault| self.cache.items.blame(launch.key.job, fault))
    }

    fn mount_inputs(
        &self,
        launch: &LaunchTask,
        setup: &Setup,
        prepared: &Prepared,
        (manifest, remarks): (&mut TaskManifest, &mut Vec<String>),
    ) -> Result<(), PrepareFault> {
        let task_mounts = &self.cache.items.task_mounts;
        let task_mount = task_mounts
            .begin(launch.key)
            .map_err(of_directory(&task_mounts.of(launch.key)))?;
        for (name, source) in &setup.datasets {
            let (dir, doubt) = self
                .cache
                .dataset(source, &task_mount)
                .map_err(|fault| fault.about(&format!("dataset {name}")))?;
            remarks.extend(doubt.map(|doubt| format!("dataset {name} {doubt}")));
            manifest.env.insert(
                format!("BERTH_DATASET_{}", name.to_uppercase()),
                dir.display().to_string(),
            );
        }
        if let Some(image) = &setup.image {
            let mounts = acting(manifest.account(), || {
                self.mounts(image, prepared, manifest)
            })
            .map_err(PrepareFault::of_node)??;
            manifest.container = Some(self.container(
                !launch.gpus.is_empty(),
                image,
                mounts,
                &task_mount,
                manifest,
            )?);
        }
        mounts::hand_over(&task_mount, manifest.account()).map_err(of_directory(&task_mount))
    }

    fn write_secrets(
        &self,
        launch: &LaunchTask,
        setup: &Setup,
        manifest: &mut TaskManifest,
    ) -> Result<(), PrepareFault> {
        secret_variables(launch)?;
        if setup.secret_files.is_empty() && setup.image.is_none() {
            return Ok(());
        }
        let task_mount = self.secrets.of(launch.key);
        let mut write = || {
            // The task mount itself stays the agent's, which keeps the environment of a container there.
            directories::set_mode(&self.secrets.begin(launch.key)?, directories::PASSABLE)?;
            let dir = task_mount.join("secrets");
            directories::make(&dir, directories::PRIVATE)?;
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
            directories::give(&dir, manifest.account())
        };
        write().map_err(of_directory(&task_mount))
    }

    pub(super) fn container(
        &self,
        has_gpus: bool,
        image: &Image,
        mounts: Vec<Mount>,
        task_mount: &Path,
        manifest: &TaskManifest,
    ) -> Result<Container, PrepareFault> {
        let account = manifest.account();
        let file = self
            .cache
            .image(&image.source, &image.pinned, account, task_mount)
            .map_err(|fault| fault.about(&image.source))?;
        let scratch = task_mount.join("tmp");
        // enroot runs this instead of the image's entry point.
        let made = std::fs::create_dir(&scratch)
            .and_then(|()| std::fs::write(scratch.join("rc"), "exec \"$@\"\n"));
        made.and_then(|()| directories::give(&scratch, account))
            .map_err(of_directory(&scratch))?;
        Ok(Container {
            runtime: self.cache.runtime()?.clone(),
            is_directory: file.is_none(),
            image: file.map_or_else(|| image.pinned.clone(), |file| file.display().to_string()),
            mounts,
            scratch: scratch.display().to_string(),
            ids: account.map_or((geteuid().as_raw(), getegid().as_raw()), |account| {
                (account.uid, account.gid)
            }),
            has_fuse: acting(account, || may("/dev/fuse", Access::WRITE_OK))
                .flatten()
                .is_ok(),
            has_gpus: self.has_driver && has_gpus,
            has_infiniband: container::has_infiniband(),
            gpus: Vec::new(),
            umask: None,
        })
    }

    /// What the job names, and all that its variables lead to, at the same paths as outside.
    pub(super) fn mounts(
        &self,
        image: &Image,
        prepared: &Prepared,
        manifest: &TaskManifest,
    ) -> Result<Vec<Mount>, PrepareFault> {
        // The whole data directory, because the socket in it is a new one after a restart of the agent.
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
        let mut mounts: Vec<Mount> = paths
            .map(|path| Mount {
                source: path.clone(),
                target: path,
                read_only: false,
            })
            .collect();
        let berth = self.berth.iter().filter(|berth| berth.exists());
        mounts.extend(berth.map(|berth| Mount {
            source: berth.display().to_string(),
            target: format!("{BERTH_INSIDE}/berth"),
            read_only: true,
        }));
        mounts.retain(|own| image.mounts.iter().all(|named| named.target != own.target));
        mounts.extend(image.mounts.iter().cloned());
        for Mount { source, .. } in &mounts {
            let fault = |why: &dyn std::fmt::Display| {
                PrepareFault::of_job(format!("cannot mount {source}: {why}"))
            };
            std::fs::metadata(source).map_err(|error| fault(&error))?;
            if source.contains([':', ',']) {
                return Err(fault(&"container runtimes take no path with `:` or `,`"));
            }
        }
        Ok(mounts)
    }
}

/// The secrets that become variables. An error if any secret of the task is missing.
pub(crate) fn secret_variables(launch: &LaunchTask) -> Result<Vec<(String, String)>, PrepareFault> {
    let mut variables = Vec::new();
    for secret in launch
        .secrets
        .iter()
        .filter(|secret| !job_certificate::is_file(secret))
    {
        let (name, value) = (
            &secret.name,
            secret.value.clone().map_err(PrepareFault::of_job)?,
        );
        if name == berth_types::slurm_job::PARCEL {
            continue;
        }
        if let Some(fault) = berth_types::secret::variable_fault("secrets", name) {
            return Err(PrepareFault::of_job(fault));
        }
        if launch
            .setup
            .as_ref()
            .is_some_and(|setup| setup.secrets.contains(name))
        {
            let text = String::from_utf8(value.0)
                .ok()
                .filter(|text| !text.contains('\0'));
            let no_text = || {
                PrepareFault::of_job(format!(
                    "the secret `{name}` is no text: name it in `secret_files`"
                ))
            };
            variables.push((name.clone(), text.ok_or_else(no_text)?));
        }
    }
    Ok(variables)
}
