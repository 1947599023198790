//! The `[[pools.zones]]` entries of a pool, which give it on-demand and spot offerings.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;
use berth_config::ConfigSection;
use berth_world::workload_sim::{AvailabilitySeries, SimOffering};

use crate::input::traces_dir;
use crate::spot::series::SpotSeries;

const SPOT_PRICE_KEY: &str = "spot_price_per_hour";
const SERIES_KEY: &str = "spot_availability";

/// Records errors in `pool`.
pub(super) fn read_offerings(
    pool: &mut ConfigSection<'_>,
    on_demand_price: f64,
    cluster_file: &Path,
) -> Vec<SimOffering> {
    let mut offerings = Vec::new();
    let mut names = BTreeSet::new();
    for mut zone in pool.tables("zones") {
        let name = zone.required(
            "name",
            "give the zone a name",
            ConfigSection::non_empty_text,
        );
        let spot_price = zone.number(SPOT_PRICE_KEY, 0.0..=1e9);
        let mut availability = None;
        if let Some(file) = zone.non_empty_text(SERIES_KEY) {
            if spot_price.is_none() {
                zone.report_missing(SPOT_PRICE_KEY, &format!("it belongs to {SERIES_KEY}"));
            }
            match read_series(&file, cluster_file) {
                Ok(series) => availability = Some(series),
                Err(error) => {
                    let hint = "name a series beside the cluster file, or in BERTH_TRACES";
                    zone.add_error(SERIES_KEY, format!("{error:#}"), hint);
                }
            }
        }
        let Some(name) = name else { continue };
        if !names.insert(name.clone()) {
            let message = format!("zone `{name}` is defined twice");
            zone.add_error("name", message, "a pool's zone names must be unique");
        }
        offerings.push(SimOffering::on_demand(&name, on_demand_price));
        if let Some(price) = spot_price {
            if price > on_demand_price {
                let hint = "lower it, or raise the pool's price_per_hour";
                zone.add_error(SPOT_PRICE_KEY, "is above the on-demand price", hint);
            }
            offerings.push(SimOffering::spot(&name, price, availability));
        }
    }
    offerings
}

fn read_series(file: &str, cluster_file: &Path) -> anyhow::Result<AvailabilitySeries> {
    let mut path = cluster_file.with_file_name(file);
    if !path.exists()
        && let Some(traces) = traces_dir()
    {
        path = traces.join(file);
    }
    let series = SpotSeries::read(&path)?;
    ensure!(
        !series.has_capacity.is_empty(),
        "{file}: `data` must span at least 10m"
    );
    Ok(series.availability())
}
