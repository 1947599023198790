//! What is set up around a job's processes, under the keys of its job file.

use berth_types::JobSpec;

use super::printer::facts;
use super::time::bytes;

/// How its commands start.
pub(super) fn start_text(spec: &JobSpec) -> String {
    let launcher = spec.launcher.as_ref().map(|launcher| launcher.name.clone());
    let watch = spec
        .checkpoint
        .watch
        .as_ref()
        .map(|watch| watch.pattern.clone());
    facts(&[
        ("launcher", launcher.unwrap_or_default()),
        ("watch", watch.unwrap_or_default()),
    ])
}

pub(super) fn text(spec: &JobSpec) -> String {
    let Some(setup) = &spec.setup else {
        return String::new();
    };
    let image = setup.image.clone().unwrap_or_default();
    let upload = setup
        .upload
        .as_ref()
        .map(|upload| format!("{} ({})", upload.directory, bytes(upload.bytes)));
    let datasets = setup
        .datasets
        .iter()
        .map(|(name, source)| format!("{name}={source}"));
    facts(&[
        (
            "account",
            setup
                .account
                .as_ref()
                .map(|account| format!("{} (uid {})", account.name, account.uid))
                .unwrap_or_default(),
        ),
        ("image", image.source),
        ("pinned", image.pinned),
        (
            "mounts",
            Vec::from_iter(image.mounts.iter().map(ToString::to_string)).join(" "),
        ),
        ("upload", upload.unwrap_or_default()),
        ("download", setup.download.join(" ")),
        ("output", setup.output.clone()),
        ("error", setup.error.clone()),
        ("datasets", Vec::from_iter(datasets).join(" ")),
        (
            "secrets",
            Vec::from_iter(setup.secret_names().cloned()).join(" "),
        ),
    ])
}
