//! Turns a leader's launch order into a spawn request for the keeper.
//!
//! ```text
//! event loop  LaunchContext --.                                           .--> Spawn: the request goes to the keeper
//! blocking pool               `--> prepare, setup --> plan --> program --'
//!                                  (account, files)   (pure)   (found in PATH)
//! ```
//! Start reading at [`plan`], then [`prepare`].

pub(crate) mod accounts;
mod bash;
pub(crate) mod build_settings;
pub(crate) mod built_environment;
pub(crate) mod container;
pub(crate) mod cpu_affinity;
pub(crate) mod devices;
pub(crate) mod host_libc;
pub(crate) mod job_certificate;
pub(crate) mod legacy;
pub(crate) mod plan;
pub(crate) mod prepare;
pub(crate) mod program;
pub(crate) mod python;
pub(crate) mod python_files;
mod results_origin;
mod setup;
pub(crate) mod shebang;
pub(crate) mod slurm;
pub(crate) mod step_image;
