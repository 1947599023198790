//! Conversions for the configuration of pools, and for how a node is rented.

use berth_types::CalendarPeriod;
use berth_types::pool::{
    CapacityType, CloudFacts, CostReport, CostRow, InstancePrices, OfferingId, PoolSpec,
    ShapeOverrides, SpendingLimit,
};

use super::decode_enum;
use super::teams::convert_values;
use crate::v1;

convert! { enum CapacityType as v1::CapacityType { OnDemand, Spot } }

convert! { OfferingId: TryFrom<v1::OfferingId> { instance_type, zone, capacity_type } }

convert! { CloudFacts: TryFrom<v1::CloudFacts> { offering: or_default, price_micros } }

convert! { InstancePrices: From<v1::InstancePrices> { on_demand_micros, spot_micros } }

convert! {
    ShapeOverrides: From<v1::ShapeOverrides> { gpus, gpu_model, gpu_mem_bytes, millicpu, mem_bytes }
}

convert! {
    SpendingLimit: TryFrom<v1::SpendingLimit> |value, wire| { amount_micros }
    encode { period: value.period as i32 }
    decode { period: decode_enum(&CalendarPeriod::ALL, wire.period, "period")? }
}

convert! {
    PoolSpec: TryFrom<v1::PoolSpec> |value, wire| {
        provider, launch_template, instance_types, subnets, zones, capacity_types, price_micros,
        spending_limit, min_nodes, max_nodes, unsaved_results_budget_micros,
        boot_ms: or(Self::default().boot_ms),
        labels,
        shape: or_default,
    }
    encode { prices: convert_values(value.prices.clone()) }
    decode { prices: convert_values(wire.prices) }
}

convert! { CostRow: From<v1::CostRow> { team, gpu_model, cost_micros, is_complete } }

convert! { CostReport: From<v1::CostReport> { from_ms, to_ms, rows } }
