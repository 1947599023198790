//! Locations in object stores, and the credentials with which daemons reach them.

mod access;
mod credentials_file;
pub mod dataset;
mod url;

pub use access::{
    StoreAccess, StoreCredentials, StoreLocation, StoreOwner, bucket_suffix, setting,
};
pub use url::{StoreUrl, StoreUrlError, checkpoint_url, job_dir_url};
