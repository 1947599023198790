//! Compiles `berth/v1/*.proto` without protoc.

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

use prost::Message;

const FILES: [&str; 23] = [
    "job", "attempt", "ledger", "jobs", "event", "nodes", "cluster", "agents", "peers", "error",
    "security", "queues", "copies", "policies", "planning", "step", "secrets", "supplies",
    "service", "services", "views", "messages", "pods",
];

/// What no master serves, so that masters do not describe it either.
const APART: [&str; 2] = ["berth/v1/input.proto", "berth/v1/tasks.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=berth");
    let files = FILES.map(|name| format!("berth/v1/{name}.proto"));
    let descriptors = protox::compile(&files, ["."])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptor.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .boxed(".berth.v1.SubmitRequest.versioned")
        .compile_fds(protox::compile(
            files.iter().map(String::as_str).chain(APART),
            ["."],
        )?)?;
    Ok(())
}
