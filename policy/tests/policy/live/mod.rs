//! Tests of policies behind a full replica, with the inputs that they get in production.

mod busy;
mod job_estimates;
mod master;
mod queue_limits;
mod rollout;
mod scale;
mod telemetry;
