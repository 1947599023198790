//! A program inside an image, as a command line of the runtime that the node has. All three run without a daemon, as whoever starts
//! them, with the host's network and process ids.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use berth_types::Mount;
use serde::{Deserialize, Serialize};

use crate::keeper::orphans::MARK;

/// Stands for the image's own `PATH` in that of a task.
pub(crate) const IMAGE_PATH: &str = "{image}";
/// Tells a step host the task's [`Container`].
pub(crate) const TOLD: &str = "BERTH_CONTAINER";
/// Runs first in the image, since only there it is known what the image has set.
const START: &str = r#"cd "$1" || exit 126; export HOME="$2" PATH="$3${4:+$PATH}$5"; [ -z "$6" ] || export PYTHONPATH="$6${PYTHONPATH:+:$PYTHONPATH}"; [ -z "$7" ] || command -v "$8" > /dev/null || { echo "berth: $7" >&2; exit 127; }; shift 7; exec "$@""#;
/// The best shell that an image has.
pub(crate) const SHELL: [&str; 3] = [
    "/bin/sh",
    "-c",
    "command -v bash > /dev/null && exec bash; exec sh",
];
/// What enroot brings of the driver. It replaces the image's own list, so it has what NVIDIA's images name.
const CAPABILITIES: &str = "compute,utility,video";
const INFINIBAND: &str = "/dev/infiniband";

type Env = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Apptainer,
    Podman,
    Enroot,
}

/// A program that starts containers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Runtime {
    pub(crate) kind: Kind,
    pub(crate) program: PathBuf,
}

impl Runtime {
    const KINDS: [(&str, Kind); 3] = [
        ("apptainer", Kind::Apptainer),
        ("podman", Kind::Podman),
        ("enroot", Kind::Enroot),
    ];

    /// The best one in `PATH`.
    pub(crate) fn detect() -> Option<Self> {
        Self::KINDS.iter().find_map(|(name, _)| Self::named(name))
    }

    /// By its name or path.
    pub(crate) fn named(name: &str) -> Option<Self> {
        let program = crate::launch::program::find(
            name,
            &std::env::var("PATH").unwrap_or_default(),
            Path::new("/"),
        )
        .ok()?;
        let (_, kind) = Self::KINDS
            .into_iter()
            .find(|(name, _)| program.ends_with(name))?;
        Some(Self { kind, program })
    }

    /// `PATH` for it: its helpers may lie beside it.
    pub(crate) fn path(&self) -> String {
        let beside = self.program.parent().unwrap_or(Path::new("/bin")).display();
        format!("{beside}:{}", crate::launch::program::DEFAULT_PATH)
    }
}

/// All that is needed to start a program in a task's image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Container {
    pub(crate) runtime: Runtime,
    /// A file, or a directory.
    pub(crate) image: String,
    pub(crate) is_directory: bool,
    pub(crate) mounts: Vec<Mount>,
    /// For the runtime's own files; goes with the task.
    pub(crate) scratch: String,
    /// The account's uid and gid.
    pub(crate) ids: (u32, u32),
    /// The account may mount the image. Otherwise it is unpacked.
    pub(crate) has_fuse: bool,
    /// The task has GPUs of a driver.
    pub(crate) has_gpus: bool,
    /// The node has such devices. Manifests of older agents do not say.
    #[serde(default = "has_infiniband")]
    pub(crate) has_infiniband: bool,
    /// The job's GPUs on the node: UUIDs, or AMD's render nodes. Where manifests of older agents do not say, the task's variable has its own.
    #[serde(default)]
    pub(crate) gpus: Vec<String>,
    /// The job's, if it is not the usual one.
    #[serde(default)]
    pub(crate) umask: Option<u32>,
}

pub(super) fn has_infiniband() -> bool {
    Path::new(INFINIBAND).exists()
}

impl Container {
    /// Command and environment that run `command` inside with `env`. No value of a variable becomes an argument but paths.
    /// `if_missing` is said if the image lacks the program.
    pub(crate) fn wrap(
        &self,
        command: &[String],
        mut env: Env,
        work_dir: &str,
        at_terminal: bool,
        if_missing: Option<&str>,
    ) -> (Vec<String>, Env) {
        let [home, path, python] =
            ["HOME", "PATH", "PYTHONPATH"].map(|name| env.remove(name).unwrap_or_default());
        let (before, own, after) = path
            .split_once(IMAGE_PATH)
            .map_or((&*path, "", ""), |(before, after)| (before, "1", after));
        // A program that is in a container already may have passed these on.
        env.retain(|name, _| {
            name != TOLD && !name.starts_with("APPTAINER") && !name.starts_with("SINGULARITY")
        });
        let mut args = vec![self.runtime.program.display().to_string()];
        let mut outer = match self.runtime.kind {
            Kind::Apptainer => self.apptainer(&mut args, env),
            Kind::Podman => self.podman(&mut args, env, at_terminal),
            Kind::Enroot => self.enroot(&mut args, env),
        };
        outer.extend([
            ("PATH".into(), self.runtime.path()),
            ("HOME".into(), self.scratch.clone()),
        ]);
        args.extend(
            [
                "/bin/sh", "-c", START, "berth", work_dir, &home, before, own, after, &python,
            ]
            .map(String::from),
        );
        args.push(if_missing.unwrap_or_default().to_owned());
        args.extend_from_slice(command);
        (args, outer)
    }

    /// True if the host's `/dev` is inside, and not only the job's GPUs.
    pub(crate) fn has_all_devices(&self) -> bool {
        self.runtime.kind == Kind::Apptainer || self.runtime.kind == Kind::Enroot && self.is_amd()
    }

    fn is_amd(&self) -> bool {
        self.gpus.iter().any(|gpu| gpu.starts_with("/dev/dri/"))
    }

    /// The host's `/dev` is inside, with InfiniBand.
    fn apptainer(&self, args: &mut Vec<String>, env: Env) -> Env {
        // It finds its files by the path of its program, which is lost when it is the last to leave the task's mount namespace.
        args.splice(
            ..0,
            ["/bin/sh", "-c", r#"exec "$0" "$@" 9< /proc/self/ns/mnt"#].map(String::from),
        );
        args.extend(
            [
                "--quiet",
                "exec",
                "--no-eval",
                "--no-mount=home,cwd",
                "--pwd=/",
            ]
            .map(String::from),
        );
        let vendor = if self.is_amd() { "--rocm" } else { "--nv" };
        args.extend(self.has_gpus.then(|| vendor.into()));
        args.extend((!self.has_fuse && !self.is_directory).then(|| "--unsquash".into()));
        // As root it would ask for all capabilities, of which the agent's unit takes some away.
        args.extend((self.ids.0 == 0).then(|| "--userns".into()));
        args.extend(self.mounts.iter().map(|mount| format!("--bind={mount}")));
        args.push(self.image.clone());
        let mut outer: Env = env
            .iter()
            .map(|(name, value)| (format!("APPTAINERENV_{name}"), value.clone()))
            .collect();
        outer.extend(env.into_iter().filter(|(name, _)| name == MARK));
        outer.extend(
            ["APPTAINER_TMPDIR", "APPTAINER_CONFIGDIR"]
                .map(|name| (name.into(), self.scratch.clone())),
        );
        outer
    }

    fn podman(&self, args: &mut Vec<String>, mut env: Env, at_terminal: bool) -> Env {
        let always = "--log-level=error --cgroup-manager=cgroupfs --events-backend=none run --rm --quiet --interactive --log-driver=none --entrypoint= \
            --network=host --ipc=host --uts=host --security-opt=label=disable --group-add=keep-groups";
        args.extend(always.split_whitespace().map(String::from));
        args.push(format!("--user={}:{}", self.ids.0, self.ids.1));
        // It must stay in the task's control group. A user cannot leave that; for root podman then insists on own process ids.
        match self.ids.0 {
            0 => args.push("--cgroups=disabled".into()),
            _ => args.extend(
                ["--userns=keep-id", "--cgroups=no-conmon", "--pid=host"].map(String::from),
            ),
        }
        args.extend(at_terminal.then(|| "--tty".into()));
        args.extend(self.umask.map(|umask| format!("--umask={umask:04o}")));
        args.extend(
            self.gpus(&env)
                .iter()
                .flat_map(|gpus| gpus.split(','))
                .map(|gpu| match self.is_amd() {
                    true => format!("--device={gpu}"),
                    false => format!("--device=nvidia.com/gpu={gpu}"),
                }),
        );
        args.extend(self.is_amd().then(|| "--device=/dev/kfd".into()));
        args.extend(
            self.has_infiniband
                .then(|| format!("--volume={INFINIBAND}:{INFINIBAND}:dev")),
        );
        args.extend(self.mounts.iter().map(|mount| format!("--volume={mount}")));
        args.extend(env.keys().map(|name| format!("--env={name}")));
        match self.is_directory {
            true => args.extend(["--rootfs".into(), format!("{}:O", self.image)]),
            false => args.push(format!("oci-archive:{}", self.image)),
        }
        // Its own, or it would join the mount namespace of the account's first task.
        env.insert("XDG_RUNTIME_DIR".into(), self.scratch.clone());
        env
    }

    fn enroot(&self, args: &mut Vec<String>, mut env: Env) -> Env {
        let gpus = self.gpus(&env).filter(|_| !self.is_amd());
        let gpus = gpus.unwrap_or_else(|| "void".to_owned());
        env.insert("NVIDIA_VISIBLE_DEVICES".into(), gpus);
        // Without it, an image that is not NVIDIA's gets `nvidia-smi` and no CUDA.
        if self.has_gpus {
            env.entry("NVIDIA_DRIVER_CAPABILITIES".into())
                .or_insert_with(|| CAPABILITIES.into());
        }
        args.extend(["start".into(), format!("--rc={}/rc", self.scratch)]);
        for Mount {
            source,
            target,
            read_only,
        } in &self.mounts
        {
            let mode = if *read_only { "ro" } else { "rw" };
            args.push(
                format!("--mount={source}:{target}:none:x-create=auto,rbind,{mode}")
                    .replace(' ', "\\040"),
            );
        }
        args.extend(env.keys().map(|name| format!("--env={name}")));
        let image = Path::new(&self.image);
        let (data, name) = match (image.parent(), image.file_name()) {
            (Some(dir), Some(name)) if self.is_directory => {
                (dir.display().to_string(), name.display().to_string())
            }
            _ => (self.scratch.clone(), self.image.clone()),
        };
        args.extend(["--".into(), name]);
        env.extend([
            ("ENROOT_DATA_PATH".into(), data),
            ("ENROOT_LOGIN_SHELL".into(), "no".into()),
        ]);
        env.extend(
            ["ENROOT_RUNTIME_PATH", "ENROOT_CACHE_PATH"]
                .map(|name| (name.into(), format!("{}/enroot", self.scratch))),
        );
        env
    }

    fn gpus(&self, env: &Env) -> Option<String> {
        let gpus = match self.gpus.is_empty() {
            true => env.get("CUDA_VISIBLE_DEVICES")?.clone(),
            false => self.gpus.join(","),
        };
        Some(gpus).filter(|gpus| self.has_gpus && !gpus.is_empty())
    }
}
