//! The kvctl program. Its code is a library, so that the fuzz targets can link its parsers.

fn main() -> std::process::ExitCode {
    kv_proto::program_version::set(kv_version::with_commit!());
    kvctl::main()
}
