//! Buffers the gateways' request and token counts per API key, and writes them to the log.

use std::collections::BTreeMap;

use berth_state::command::{Command, REQUESTS_SINCE, ServiceCommand};
use berth_types::ServiceName;
use berth_types::gateway::{KeyUsage, TokenCounts};

use crate::leader::Leader;

/// Bounds how much usage is lost when the leader dies.
const RECORD_EVERY_MS: u64 = 5_000;
const MAX_ROWS_PER_COMMAND: usize = 1_000;

#[derive(Default)]
pub(super) struct KeyUsageBuffer {
    /// Totals by service and API key.
    rows: BTreeMap<(ServiceName, String), TokenCounts>,
    recorded_ms: u64,
}

impl KeyUsageBuffer {
    pub(super) fn add(&mut self, usage: &[KeyUsage]) {
        for row in usage {
            let sum = self.rows.entry((row.service.clone(), row.key.clone()));
            sum.or_default().add(&row.tokens);
        }
    }
}

impl Leader<'_> {
    /// During an upgrade, usage is kept until all masters can record it.
    pub(super) fn record_key_usage(&mut self) {
        let usage = &mut self.services.usage;
        let now_ms = self.clock.steady_ms;
        let is_due = now_ms.abs_diff(usage.recorded_ms) >= RECORD_EVERY_MS;
        if usage.rows.is_empty() || !is_due || self.state.cluster_version < REQUESTS_SINCE {
            return;
        }
        usage.recorded_ms = now_ms;
        let totals = std::mem::take(&mut usage.rows).into_iter();
        let rows = Vec::from_iter(totals.map(|((service, key), tokens)| KeyUsage {
            service,
            key,
            tokens,
        }));
        for chunk in rows.chunks(MAX_ROWS_PER_COMMAND) {
            let command = ServiceCommand::RecordKeyUsage(chunk.to_vec());
            self.proposals.push(Command::Serve(command), None);
        }
    }
}
