//! What goes onto the wire, and what comes off it.

mod launches;
mod malformed;
mod roundtrip;
mod script_payloads;
