//! Reads the keys for a job's runtime environment: output files, uploads, datasets, secrets and the container image.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use berth_template::reject_url;
use berth_types::{BindMount, ContainerImage, DirectoryUpload, JobEnvironment, ValidationError};

use super::SubmitterContext;
use super::paths::{ExpansionScope, PathExpander};
use super::reader::KeyReader;

/// Returns `None` if the job sets none of these keys, so that masters of every version accept it.
pub(super) fn read(
    table: &KeyReader<'_>,
    (submitter, paths): (&SubmitterContext<'_>, &PathExpander<'_>),
    errors: &mut Vec<ValidationError>,
) -> Option<Arc<JobEnvironment>> {
    let mut read_expanded = |key: &str, scope| {
        let text = table.string(key, errors)?;
        if text.trim().is_empty() {
            errors.push(ValidationError::new(
                key,
                "empty",
                "give a value, or drop the key",
            ));
            return None;
        }
        Some(paths.expand((key, scope), &text, errors))
    };
    let [output, error] = ["output", "error"].map(|key| read_expanded(key, ExpansionScope::Job));
    let [upload, image] =
        ["upload", "image"].map(|key| read_expanded(key, ExpansionScope::Submission));
    errors.extend(output.iter().filter_map(|path| reject_url("output", path)));
    errors.extend(error.iter().filter_map(|path| reject_url("error", path)));
    let [download, secrets, secret_files, mounts] =
        ["download", "secrets", "secret_files", "mounts"]
            .map(|key| table.strings(key, errors).unwrap_or_default());
    if !mounts.is_empty() && !table.has("image") {
        errors.push(ValidationError::new(
            "mounts",
            "there is no image",
            "add `image`; without one, tasks see all files of the node",
        ));
    }
    let mounts = mounts
        .iter()
        .map(|mount| read_mount(mount, paths, errors))
        .collect();
    let datasets = read_datasets(table, paths, errors);
    let download = expand_download_patterns(&download, paths, errors);
    let environment = JobEnvironment {
        output: output.unwrap_or_default(),
        error: error.unwrap_or_default(),
        append: table.boolean("append", errors).unwrap_or(false),
        upload: upload.map(|directory| DirectoryUpload {
            directory: paths.make_absolute(&directory),
            ..DirectoryUpload::default()
        }),
        download,
        datasets,
        secrets,
        secret_files,
        image: image.map(|source| ContainerImage {
            source: image_source(source, submitter, paths),
            pinned: String::new(),
            mounts,
        }),
        account: None,
    };
    (environment != JobEnvironment::default()).then(|| Arc::new(environment))
}

fn expand_download_patterns(
    download: &[String],
    paths: &PathExpander<'_>,
    errors: &mut Vec<ValidationError>,
) -> Vec<String> {
    let download = download.iter().map(|pattern| {
        let pattern = pattern.trim_start_matches("./");
        paths.expand(("download", ExpansionScope::Job), pattern, errors)
    });
    let download: Vec<String> = download.collect();
    let mut patterns = ignore::gitignore::GitignoreBuilder::new("/");
    for pattern in &download {
        if let Err(error) = patterns.add_line(None, pattern) {
            errors.push(ValidationError::new(
                "download",
                error.to_string(),
                "a pattern as in .gitignore, such as \"out/**\"",
            ));
        }
    }
    download
}

fn read_datasets(
    table: &KeyReader<'_>,
    paths: &PathExpander<'_>,
    errors: &mut Vec<ValidationError>,
) -> BTreeMap<String, String> {
    let mut datasets = table.map("datasets", errors).unwrap_or_default();
    for (name, source) in datasets.iter_mut().filter(|(_, source)| !source.is_empty()) {
        // A URL's query string is passed to its server unexpanded.
        let query = source.find('?').filter(|_| source.contains("://"));
        let (location, query) = source.split_at(query.unwrap_or(source.len()));
        let location = paths.expand(
            (&format!("datasets.{name}"), ExpansionScope::Job),
            location,
            errors,
        );
        *source = if location.contains("://") || paths.starts_with_absolute_parameter(&location) {
            location + query
        } else {
            paths.make_absolute(&location)
        };
    }
    let mut variables = BTreeSet::new();
    for name in datasets
        .keys()
        .filter(|name| !variables.insert(name.to_uppercase()))
    {
        let message = format!("two of them would be BERTH_DATASET_{}", name.to_uppercase());
        errors.push(ValidationError::new(
            "datasets",
            message,
            "names must differ in more than case",
        ));
    }
    datasets
}

/// Resolves `image` to a URL, a digest or a local path. A name such as `python:3.12` is a Docker reference, unless it
/// exists locally.
fn image_source(
    text: String,
    submitter: &SubmitterContext<'_>,
    paths: &PathExpander<'_>,
) -> String {
    let path = paths.make_absolute(&text);
    let is_file = [".sif", ".simg", ".sqsh", ".tar", "/"]
        .iter()
        .any(|suffix| text.ends_with(suffix));
    if text.contains("://") || text.starts_with("sha256:") {
        text
    } else if is_file
        || text.starts_with(['/', '.'])
        || submitter.files.exists(&Path::new(&path).join("bin"))
    {
        path
    } else {
        format!("docker://{text}")
    }
}

fn read_mount(
    text: &str,
    paths: &PathExpander<'_>,
    errors: &mut Vec<ValidationError>,
) -> BindMount {
    let key = ("mounts", ExpansionScope::Submission);
    let mapping = text
        .strip_suffix(":ro")
        .or(text.strip_suffix(":rw"))
        .unwrap_or(text);
    let (source, target) = mapping
        .split_once(':')
        .map_or((mapping, None), |(source, target)| (source, Some(target)));
    let source = paths.expand_absolute(key, source, errors);
    BindMount {
        target: target.map_or_else(
            || source.clone(),
            |target| paths.expand(key, target, errors),
        ),
        source,
        read_only: text.ends_with(":ro"),
    }
}
