//! Compiles `berth/v1/*.proto` without protoc, into reflection data, the method constants of `rpc` and tonic's stubs.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

use prost::Message;

const SERVED_FILES: [&str; 23] = [
    "job", "attempt", "ledger", "jobs", "event", "nodes", "cluster", "agents", "peers", "error",
    "security", "queues", "copies", "policies", "planning", "step", "secrets", "supplies",
    "service", "services", "views", "messages", "pods",
];

/// Protocols that masters do not serve, and that are therefore left out of their reflection data.
const UNSERVED_FILES: [&str; 2] = ["berth/v1/input.proto", "berth/v1/tasks.proto"];

/// Responses that grow with the cluster. Server stubs take them as `rpc::Encoded`.
const LARGE_RESPONSES: [&str; 3] = ["ListJobsResponse", "ListNodesResponse", "Overview"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=berth");
    let files = SERVED_FILES.map(|name| format!("berth/v1/{name}.proto"));
    let descriptors = protox::compile(&files, ["."])?;
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out_dir.join("descriptor.bin"), descriptors.encode_to_vec())?;

    // `rpc.rs` gets a constant for each unary method, and a `Wire` implementation for each request and response.
    let all_files = files.iter().map(String::as_str).chain(UNSERVED_FILES);
    let all_descriptors = protox::compile(all_files, ["."])?;
    let mut code = String::new();
    let mut messages = BTreeSet::new();
    for service in all_descriptors.file.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            let request = method.input_type().replace(".berth.v1.", "v1::");
            let response = method.output_type().replace(".berth.v1.", "v1::");
            if !method.client_streaming() && !method.server_streaming() {
                code += &unary_constant(service.name(), method.name(), &request, &response);
            }
            messages.extend([request, response]);
        }
    }
    code.extend(messages.iter().map(|name| format!("wire!({name});\n")));
    fs::write(out_dir.join("rpc.rs"), code)?;

    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        // A request is moved from future to future a dozen times, and a spec takes kilobytes.
        .boxed(".berth.v1.SubmitRequest.spec")
        .boxed(".berth.v1.SubmitRequest.versioned")
        .codec_path("crate::rpc::Codec")
        .compile_fds(all_descriptors)?;
    let file = out_dir.join("berth.v1.rs");
    // Deprecation is advice to other clients. Berth serves these fields, and sends them to older masters.
    let stubs = fs::read_to_string(&file)?.replace("#[deprecated]", "");
    fs::write(
        &file,
        with_native_async_traits(&with_encoded_responses(&stubs)),
    )?;
    Ok(())
}

/// Replaces `LARGE_RESPONSES` in the server modules, because tonic's generator has no option for a type that differs
/// between client and server.
fn with_encoded_responses(stubs: &str) -> String {
    let mut output = String::new();
    for module in stubs.split_inclusive("\npub mod ") {
        let mut code = module.to_owned();
        let first_line = module.lines().next().unwrap_or_default();
        if first_line.ends_with("_server {") {
            for name in LARGE_RESPONSES {
                code = code.replace(&format!("super::{name}"), "crate::rpc::Encoded");
            }
        }
        output += &code;
    }
    output
}

/// Rewrites the server traits without `async_trait`. That macro gives each method its own lifetime bounds, under which
/// rustc proves anew that a master's whole state is `Send`. It also boxes every call's future a second time.
fn with_native_async_traits(stubs: &str) -> String {
    let mut output = String::new();
    let mut is_in_signature = false;
    for line in stubs.lines().filter(|line| line.trim() != "#[async_trait]") {
        // The clients' methods begin with `pub`.
        is_in_signature |= line.trim_start().starts_with("async fn ");
        if is_in_signature {
            is_in_signature = !line.ends_with(';');
            output += &line
                .replace("async fn ", "fn ")
                .replace(") -> ", ") -> impl Future<Output = ")
                .replace(';', "> + Send;");
        } else {
            output += line;
        }
        output.push('\n');
    }
    output
}

/// Generates the constant of a unary method in `rpc`, such as `JOBS_GET_LEDGER`.
fn unary_constant(service: &str, method: &str, request: &str, response: &str) -> String {
    let mut name = service.to_uppercase();
    for letter in method.chars() {
        if letter.is_uppercase() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    format!(
        "/// `{service}.{method}`.\npub const {name}: UnaryMethod<{request}, {response}> = UnaryMethod::at(\"/berth.v1.{service}/{method}\");\n"
    )
}
