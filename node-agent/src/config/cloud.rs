//! The `[cloud]` section.

use berth_config::ConfigSection;
use berth_ec2::MetadataClient;

pub(super) fn read_metadata_endpoint(root: &mut ConfigSection<'_>) -> Option<String> {
    let mut table = root.table("cloud");
    let endpoint = table.text("metadata_endpoint")?;
    if MetadataClient::new(&endpoint).is_err() {
        table.add_error(
            "metadata_endpoint",
            "not a plain HTTP address",
            "write http://HOST or http://HOST:PORT",
        );
    }
    Some(endpoint)
}
