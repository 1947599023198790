//! Policies behind a whole replica: what they see in production, and what comes of it.

mod busy;
mod insights;
mod master;
mod rollout;
mod rules;
mod scale;
mod telemetry;
