//! Policies behind a whole replica: what they see in production, and what comes of it.

mod busy;
mod job_estimates;
mod master;
mod queue_limits;
mod rollout;
mod scale;
mod telemetry;
