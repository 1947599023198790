//! Datasets that agents read from a user's store.

use crate::StoreUrl;

/// No valid source contains it.
pub const USER_SEPARATOR: char = '\n';

pub fn is_s3(source: &str) -> bool {
    source.starts_with("s3://")
}

/// The name under which a node reports a copy that only `user` may read.
pub fn private_source(user: &str, source: &str) -> String {
    format!("{user}{USER_SEPARATOR}{source}")
}

/// The segments of an S3 URL before the first with a placeholder, which all elements of an array share.
pub fn fixed_prefix(template: &str) -> Option<StoreUrl> {
    if !is_s3(template) {
        return None;
    }
    let fixed = match template.split_once(['{', '$']) {
        Some((before, _)) => before.rsplit_once('/')?.0,
        None => template,
    };
    StoreUrl::parse(fixed).ok()
}
