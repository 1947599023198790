//! Renders a job's environment (image, uploads, datasets, secrets), labelled with the job file's keys.

use berth_types::JobSpec;

use super::printer::field_list;
use super::time::bytes_text;

/// Renders the job's launcher and checkpoint watch pattern.
pub(super) fn launch_text(spec: &JobSpec) -> String {
    let launcher = spec.launcher.as_ref().map(|launcher| launcher.name.clone());
    let watch = spec
        .checkpoint
        .watch
        .as_ref()
        .map(|watch| watch.pattern.clone());
    field_list(&[
        ("launcher", launcher.unwrap_or_default()),
        ("watch", watch.unwrap_or_default()),
    ])
}

pub(super) fn text(spec: &JobSpec) -> String {
    let Some(environment) = &spec.setup else {
        return String::new();
    };
    let image = environment.image.clone().unwrap_or_default();
    let upload = environment
        .upload
        .as_ref()
        .map(|upload| format!("{} ({})", upload.directory, bytes_text(upload.bytes)));
    let datasets = environment
        .datasets
        .iter()
        .map(|(name, source)| format!("{name}={source}"));
    field_list(&[
        (
            "account",
            environment
                .account
                .as_ref()
                .map(|account| format!("{} (uid {})", account.name, account.uid))
                .unwrap_or_default(),
        ),
        ("image", image.source),
        ("pinned", image.pinned),
        (
            "mounts",
            image
                .mounts
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(" "),
        ),
        ("upload", upload.unwrap_or_default()),
        ("download", environment.download.join(" ")),
        ("output", environment.output.clone()),
        ("error", environment.error.clone()),
        ("datasets", Vec::from_iter(datasets).join(" ")),
        (
            "secrets",
            Vec::from_iter(environment.secret_names().cloned()).join(" "),
        ),
    ])
}
