//! Tests of encoding and decoding `berth.v1` messages.

mod launches;
mod malformed;
mod roundtrip;
mod samples;
mod script_payloads;
