//! An inference server with continuous batching and a prefix cache, after vLLM.
//!
//! A request waits for a slot, has the uncached part of its prompt computed, and then generates a token in each step of
//! the batch. Prompts are computed one after the other, in chunks between the steps.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use berth_routing::{Micros, RequestTicket, SECOND};

use crate::LlmRequest;

/// The unit of the prefix cache.
pub const BLOCK_TOKENS: u32 = 512;
/// The slowdown of a decode step that `decode_rate` approaches as the batch fills.
const FULL_BATCH_SLOWDOWN: f64 = 2.0;
/// Factor by which a concurrent prefill slows a decode step.
const PREFILL_SLOWDOWN: f64 = 2.0;
/// Resolution of the batch's progress counter.
const UNITS_PER_TOKEN: f64 = 1_024.0;

/// The performance parameters of a replica.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ServerModel {
    /// Maximum batch size.
    pub slots: u32,
    /// Prompt tokens computed per second.
    pub prefill_rate: f64,
    /// Duration of a decode step for one request. A full batch takes twice as long.
    pub token_s: f64,
    /// Size of the prefix cache.
    pub cache_tokens: u64,
}

impl ServerModel {
    /// Returns the requests per second at saturation and the seconds that a lone request takes, for these mean lengths
    /// and no shared prefix.
    pub fn throughput(&self, input_tokens: f64, output_tokens: f64) -> (f64, f64) {
        let prefill_s = input_tokens / self.prefill_rate;
        let decode_s = output_tokens * self.token_s;
        let batch_s = FULL_BATCH_SLOWDOWN * decode_s / f64::from(self.slots);
        // Either prefill alone is the bottleneck, or decoding plus the time that it loses to prefill.
        let interval_s = prefill_s.max(batch_s + prefill_s * (1.0 - 1.0 / PREFILL_SLOWDOWN));
        (1.0 / interval_s, prefill_s + decode_s)
    }
}

/// An LRU cache of prompt blocks.
#[derive(Debug, Default)]
struct PrefixCache {
    /// For each block, the value of `clock` at its last use.
    last_used: BTreeMap<u64, u64>,
    /// The inverse of `last_used`.
    by_use: BTreeMap<u64, u64>,
    clock: u64,
}

impl PrefixCache {
    /// Inserts `blocks`, and returns how many leading blocks were already cached.
    fn admit(&mut self, blocks: &[u64], capacity: usize) -> usize {
        let hits = blocks
            .iter()
            .take_while(|block| self.last_used.contains_key(block))
            .count();
        // A block is useless without those before it, so it is evicted before them.
        for block in blocks.iter().rev() {
            self.clock += 1;
            if let Some(before) = self.last_used.insert(*block, self.clock) {
                self.by_use.remove(&before);
            }
            self.by_use.insert(self.clock, *block);
        }
        while self.last_used.len() > capacity
            && let Some((_, block)) = self.by_use.pop_first()
        {
            self.last_used.remove(&block);
        }
        hits
    }
}

pub(crate) enum EngineEvent {
    /// Carries the request's arrival time.
    FirstToken(RequestTicket, Micros),
    End(RequestTicket),
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PromptTokens {
    pub(crate) requested: u64,
    /// Tokens that did not come from the cache.
    pub(crate) computed: u64,
}

impl PromptTokens {
    pub(crate) fn merge(&mut self, other: Self) {
        self.requested += other.requested;
        self.computed += other.computed;
    }
}

/// The request whose prompt is being computed.
#[derive(Debug)]
struct RunningPrefill {
    ends_at: Micros,
    ticket: RequestTicket,
    request: LlmRequest,
}

/// One running server.
#[derive(Debug, Default)]
pub(crate) struct InferenceEngine {
    waiting: VecDeque<(RequestTicket, LlmRequest)>,
    prefill: Option<RunningPrefill>,
    /// Decoding requests, ordered by the value of `progress` at which they end.
    batch: BinaryHeap<Reverse<(u64, RequestTicket)>>,
    /// Decode steps so far, times [`UNITS_PER_TOKEN`]. The whole batch advances together, so one counter is enough.
    progress: f64,
    updated_at: Micros,
    cache: PrefixCache,
    pub(crate) tokens: PromptTokens,
}

impl InferenceEngine {
    /// Number of requests that are waiting, in prefill or decoding.
    pub(crate) fn requests(&self) -> usize {
        let prefilling = if self.prefill.is_some() { 1 } else { 0 };
        self.waiting.len() + prefilling + self.batch.len()
    }

    /// Progress units per microsecond.
    fn decode_rate(&self, server: &ServerModel) -> f64 {
        let batch_slowdown =
            1.0 + self.batch.len().saturating_sub(1) as f64 / f64::from(server.slots);
        let interference = if self.prefill.is_some() {
            PREFILL_SLOWDOWN
        } else {
            1.0
        };
        UNITS_PER_TOKEN / (server.token_s * batch_slowdown * interference * SECOND as f64)
    }

    fn advance(&mut self, now: Micros, server: &ServerModel) {
        self.progress += (now - self.updated_at) as f64 * self.decode_rate(server);
        self.updated_at = now;
    }

    fn start_next_prefill(&mut self, server: &ServerModel) {
        if self.prefill.is_some() || self.batch.len() >= server.slots as usize {
            return;
        }
        let Some((ticket, request)) = self.waiting.pop_front() else {
            return;
        };
        let capacity = (server.cache_tokens / u64::from(BLOCK_TOKENS)) as usize;
        let cached = self.cache.admit(&request.blocks, capacity) as u64 * u64::from(BLOCK_TOKENS);
        let requested = u64::from(request.input_tokens);
        // Even a fully cached prompt needs one forward pass to produce its first token.
        let computed = requested.saturating_sub(cached).max(1);
        self.tokens.requested += requested;
        self.tokens.computed += computed;
        let duration = (computed as f64 / server.prefill_rate * SECOND as f64) as Micros;
        self.prefill = Some(RunningPrefill {
            ends_at: self.updated_at + duration,
            ticket,
            request,
        });
    }

    pub(crate) fn enqueue(
        &mut self,
        now: Micros,
        ticket: RequestTicket,
        request: LlmRequest,
        server: &ServerModel,
    ) {
        self.advance(now, server);
        self.waiting.push_back((ticket, request));
        self.start_next_prefill(server);
    }

    /// Drops the waiting requests that arrived earlier than `before`.
    pub(crate) fn expire(&mut self, before: Micros) -> impl Iterator<Item = RequestTicket> {
        std::iter::from_fn(move || {
            let (ticket, _) = self
                .waiting
                .pop_front_if(|(_, first)| first.arrival < before)?;
            Some(ticket)
        })
    }

    /// `Micros::MAX` if the engine is idle.
    pub(crate) fn next_event_at(&self, server: &ServerModel) -> Micros {
        let mut next = Micros::MAX;
        if let Some(Reverse((end, _))) = self.batch.peek() {
            let remaining = (*end as f64 - self.progress) / self.decode_rate(server);
            next = self.updated_at + remaining.ceil() as Micros;
        }
        if let Some(prefill) = &self.prefill {
            next = next.min(prefill.ends_at);
        }
        next
    }

    /// Processes the next event. Call this at the time given by `next_event_at`.
    pub(crate) fn step(&mut self, now: Micros, server: &ServerModel) -> Option<EngineEvent> {
        self.advance(now, server);
        let event = if let Some(prefill) = self.prefill.take_if(|prefill| prefill.ends_at <= now) {
            // The prefill has produced the first token.
            let remaining_tokens = prefill.request.output_tokens.saturating_sub(1);
            let end = self.progress + f64::from(remaining_tokens) * UNITS_PER_TOKEN;
            self.batch.push(Reverse((end as u64, prefill.ticket)));
            EngineEvent::FirstToken(prefill.ticket, prefill.request.arrival)
        } else {
            let Reverse((_, ticket)) = self.batch.pop()?;
            EngineEvent::End(ticket)
        };
        self.start_next_prefill(server);
        Some(event)
    }
}
