//! The image of a step, which its task does not have. It is fetched while the caller is told that the node is busy, and kept as long as
//! the task. What is known of it lies in files, since agents may end meanwhile.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use berth_agent_core::{PrepareFault, Prepared};
use berth_proto::v1::StepImage;
use berth_types::{Image, TaskKey};
use sha2::{Digest, Sha256};

use super::container::{Container, IMAGE_PATH, TOLD};
use super::plan::Env;
use super::prepare::{Preparer, of_directory};
use super::setup::BERTH_INSIDE;
use super::slurm;
use crate::impersonate::acting;
use crate::task::manifest::TaskManifest;
use crate::task::{directories, mounts};

const GPUS: [&str; 2] = ["CUDA_VISIBLE_DEVICES", "BERTH_GPUS"];
/// Beginnings of the task's variables that such a step has. The image's come before the caller's, as under pyxis.
const KEPT: [&str; 5] = ["BERTH_", "CUDA_", "SLURM_", "HOME", "USER"];

/// The directories of images that are being fetched.
pub(crate) type Fetching = Mutex<BTreeSet<PathBuf>>;

fn file_name(text: &str) -> String {
    Sha256::digest(text)
        .iter()
        .take(12)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

impl Preparer {
    /// `None` while it is being fetched.
    pub(crate) fn step_container(
        self: &Arc<Self>,
        key: TaskKey,
        wanted: &StepImage,
        manifest: &TaskManifest,
    ) -> Result<Option<Container>, String> {
        let dir = self.step_images.of(key);
        let of_node = |error: std::io::Error| format!("{}: {error}", dir.display());
        if !dir.is_dir() {
            self.step_images
                .begin(key)
                .and_then(|dir| directories::set_mode(&dir, directories::PASSABLE))
                .map_err(of_node)?;
        }
        let named = dir.join(file_name(&wanted.name)).with_extension("name");
        let source = match (&*wanted.source, &*wanted.name) {
            ("", name) => fs::read_to_string(named).map_err(|_| {
                format!("no step here had a container called {name}: give its --container-image")
            })?,
            (source, "") => source.to_owned(),
            (source, _) => fs::write(named, source)
                .map(|()| source.to_owned())
                .map_err(of_node)?,
        };
        let own = dir.join(file_name(&source));
        let mut fetching = self.fetching.lock().unwrap_or_else(PoisonError::into_inner);
        if fetching.contains(&own) {
            return Ok(None);
        }
        let Ok(told) = fs::read(own.with_extension("json")) else {
            fetching.insert(own.clone());
            let (preparer, manifest) = (Arc::clone(self), manifest.clone());
            std::thread::spawn(move || preparer.fetch_for_step(&source, &own, &manifest));
            return Ok(None);
        };
        drop(fetching);
        let found = serde_json::from_slice::<Result<Container, String>>(&told)
            .unwrap_or_else(|error| Err(error.to_string()));
        // The next step tries again.
        let container = found.inspect_err(|_| _ = fs::remove_file(own.with_extension("json")))?;
        let image = Image {
            source,
            pinned: String::new(),
            mounts: wanted.mounts.iter().cloned().map(Into::into).collect(),
        };
        let mounts = acting(manifest.account(), || {
            self.mounts(&image, &Prepared::default(), manifest)
        })
        .map_err(of_node)?;
        let mut mounts = mounts.map_err(|fault| fault.to_string())?;
        let berth = self.berth.as_deref().filter(|_| !wanted.loads_libraries);
        mounts.extend(berth.into_iter().flat_map(super::host_libc::mounts));
        Ok(Some(Container {
            mounts,
            ..container
        }))
    }

    fn fetch_for_step(&self, source: &str, dir: &Path, manifest: &TaskManifest) {
        let fetch = || -> Result<Container, PrepareFault> {
            let pinned = self
                .cache
                .import(source, manifest.account())
                .map_err(|fault| fault.about(source))?;
            directories::remove(dir)
                .and_then(|()| fs::create_dir(dir))
                .map_err(of_directory(dir))?;
            let image = Image {
                source: source.to_owned(),
                pinned,
                mounts: Vec::new(),
            };
            let container =
                self.container(!manifest.gpus.is_empty(), &image, Vec::new(), dir, manifest)?;
            mounts::hand_over(dir, manifest.account()).map_err(of_directory(dir))?;
            Ok(Container {
                gpus: manifest.gpus.clone(),
                ..container
            })
        };
        let told =
            serde_json::to_vec(&fetch().map_err(|fault| fault.to_string())).unwrap_or_default();
        // The task may be over.
        let _ = fs::write(dir.with_extension("json"), told);
        self.fetching
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(dir);
    }

    /// The environment of a step in `container`, from the one that it would have beside its task. `visible` are the task's GPUs.
    pub(crate) fn step_environment(
        &self,
        container: &Container,
        env: Vec<(String, String)>,
        visible: &str,
    ) -> Vec<(String, String)> {
        let mut env = Env::from_iter(
            env.into_iter()
                .filter(|(name, _)| KEPT.iter().any(|start| name.starts_with(start))),
        );
        // Inside, GPUs have other numbers.
        let uuid = |name: &str| {
            container
                .gpus
                .get(visible.split(',').position(|own| own == name)?)
                .cloned()
        };
        for (_, names) in env
            .iter_mut()
            .filter(|(name, _)| container.has_gpus && GPUS.contains(&name.as_str()))
        {
            *names = Vec::from_iter(names.split(',').filter_map(uuid)).join(",");
        }
        env.insert("PATH".to_owned(), format!("{IMAGE_PATH}:{BERTH_INSIDE}"));
        slurm::put_commands_first(&self.layout.slurm_commands(true), &mut env);
        env.insert(
            TOLD.to_owned(),
            serde_json::to_string(container).unwrap_or_default(),
        );
        env.into_iter().collect()
    }
}
