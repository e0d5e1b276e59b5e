//! Compiles the .proto files with protox, so that no machine needs protoc.

use prost::Message as _;

const FILES: [&str; 7] = [
    "kv/v1/kv.proto",
    "kv/access/v1/access.proto",
    "kv/admin/v1/admin.proto",
    "kv/admin/v1/activity.proto",
    "kv/admin/v1/settings.proto",
    "kv/redis/v1/redis.proto",
    "kv/raft/v1/raft.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(FILES, ["proto"])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut calls = String::new();
    for file in &descriptors.file {
        for (service, call) in
            file.service.iter().flat_map(|service| service.method.iter().map(move |call| (service, call)))
        {
            let [request, response] = [call.input_type(), call.output_type()]
                .map(|name| name.replacen(".kv", "crate.pb", 1).replace('.', "::"));
            let path = format!("/{}.{}/{}", file.package(), service.name(), call.name());
            calls +=
                &format!("impl Rpc for {request} {{ const PATH: &str = {path:?}; type Response = {response}; }}\n");
        }
    }
    std::fs::write(out.join("rpc.rs"), calls)?;
    // `bytes` fields are zero-copy slices of the received message. Rarely used fields are boxed to keep requests small.
    let build = tonic_prost_build::configure()
        .bytes(".")
        .boxed(".kv.v1.ParticipateRequest.kept")
        .boxed(".kv.v1.RequestHeader.lease_caller")
        .boxed(".kv.v1.RequestHeader.trace");
    build.compile_fds(descriptors)?;
    Ok(())
}
