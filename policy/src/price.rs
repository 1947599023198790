//! The cost of an eviction, by which policies choose victims. The planner uses the same measure.

pub use berth_planner::lost_gpu_ms;
