//! Compiles the .proto files with protox, so that no machine needs protoc.

use prost::Message as _;
use protox::prost_reflect::prost_types::ServiceDescriptorProto;

const FILES: [&str; 9] = [
    "kv/v1/kv.proto",
    "kv/access/v1/access.proto",
    "kv/admin/v1/admin.proto",
    "kv/admin/v1/activity.proto",
    "kv/admin/v1/alerts.proto",
    "kv/admin/v1/disk.proto",
    "kv/admin/v1/settings.proto",
    "kv/redis/v1/redis.proto",
    "kv/raft/v1/raft.proto",
];

/// The services that get a function in the module `encoded`. All their methods are unary.
const ENCODED_SERVICES: [&str; 7] = [
    "AccessService",
    "ActivityService",
    "AdminService",
    "AlertService",
    "DiskService",
    "PeerService",
    "SettingsService",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(FILES, ["proto"])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut calls = String::new();
    let mut services = String::new();
    for file in &descriptors.file {
        for service in &file.service {
            calls += &rpc_impls(file.package(), service);
            if ENCODED_SERVICES.contains(&service.name()) {
                services += &encoded_service(file.package(), service);
            }
        }
    }
    std::fs::write(out.join("rpc.rs"), calls)?;
    std::fs::write(out.join("encoded.rs"), services)?;
    // `bytes` fields are zero-copy slices of the received message. Rarely used fields are boxed to keep requests small.
    let build = tonic_prost_build::configure()
        .bytes(".")
        .extern_path(".kv.v1.EtcdCall", "crate::pb::etcd::shard::Call")
        .extern_path(".kv.v1.EtcdReply", "crate::pb::etcd::shard::Reply")
        .boxed(".kv.redis.v1.Job.audit")
        .boxed(".kv.v1.BatchWriteResponse.bound_violation")
        .boxed(".kv.v1.Condition.expected.no_other_heads")
        .boxed(".kv.v1.ParticipateResponse.refused_add")
        .boxed(".kv.v1.EtcdRequest.call")
        .boxed(".kv.v1.EtcdResponse.reply")
        .boxed(".kv.v1.ParticipateRequest.kept")
        .boxed(".kv.v1.ParticipateRequest.pin")
        .boxed(".kv.v1.ScanResponse.covered")
        .boxed(".kv.v1.TakeSnapshotRequest.pin")
        .boxed(".kv.v1.RequestHeader.lease_caller")
        .boxed(".kv.v1.RequestHeader.trace");
    build.compile_fds(descriptors)?;
    // The etcd API has its own port, so reflection omits it. kv-etcd dispatches its methods.
    let etcd = protox::compile(["etcd/shard.proto", "etcd/lock.proto", "etcd/election.proto"], ["proto"])?;
    std::fs::write(out.join("etcd_descriptors.bin"), etcd.encode_to_vec())?;
    tonic_prost_build::configure().bytes(".").build_client(false).build_server(false).compile_fds(etcd)?;
    Ok(())
}

/// Generates the implementations of `Rpc` for the requests of a service.
fn rpc_impls(package: &str, service: &ServiceDescriptorProto) -> String {
    let mut code = String::new();
    for method in &service.method {
        let request = rust_path(method.input_type());
        let response = rust_path(method.output_type());
        let path = format!("/{package}.{}/{}", service.name(), method.name());
        code += &format!("impl Rpc for {request} {{ const PATH: &str = {path:?}; type Response = {response}; }}\n");
    }
    code
}

/// Generates the function that turns an implementation of a service into an `encoded::Service`.
fn encoded_service(package: &str, service: &ServiceDescriptorProto) -> String {
    let name = service.name();
    let function = snake_case(name);
    let module = rust_path(&format!(".{package}"));
    let mut methods = String::new();
    for method in &service.method {
        let request = rust_path(method.input_type());
        let call = snake_case(method.name());
        methods += &format!("Method::new::<S, {request}>(&service, |service, request| service.{call}(request)),\n");
    }
    format!(
        "/// Wraps an implementation of `{package}.{name}`.
        pub fn {function}<S: {module}::{function}_server::{name}>(service: S) -> Service {{
            let service = Arc::new(service);
            Service {{ name: \"{package}.{name}\", methods: vec![{methods}] }}
        }}\n"
    )
}

/// Converts a qualified protobuf name, such as `.kv.v1.GetRequest`, to its path in this crate.
fn rust_path(name: &str) -> String {
    name.replacen(".kv", "crate.pb", 1).replace('.', "::")
}

fn snake_case(name: &str) -> String {
    let mut words = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !words.is_empty() {
            words.push('_');
        }
        words.push(letter.to_ascii_lowercase());
    }
    words
}
