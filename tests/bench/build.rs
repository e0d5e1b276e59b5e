//! Compiles the .proto files with protox, so that no machine needs protoc.

const SCHEMAS: &str = "../../kv-proto/proto";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    println!("cargo:rerun-if-changed={SCHEMAS}/etcd");
    // An unoptimised build refuses to publish.
    println!("cargo:rustc-env=OPT_LEVEL={}", std::env::var("OPT_LEVEL")?);
    let descriptors = protox::compile(["echo.proto"], ["proto"])?;
    tonic_prost_build::configure().bytes(".").compile_fds(descriptors)?;
    // Only etcd's clients are generated here. kv-proto has their messages.
    tonic_prost_build::configure()
        .build_server(false)
        .extern_path(".etcdserverpb", "::kv_proto::pb::etcd::etcdserverpb")
        .extern_path(".mvccpb", "::kv_proto::pb::etcd::mvccpb")
        .compile_fds(protox::compile(["etcd/rpc.proto"], [SCHEMAS])?)?;
    Ok(())
}
