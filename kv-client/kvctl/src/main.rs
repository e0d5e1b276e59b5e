//! The kvctl program. Its code is a library, so that the fuzz targets can link its parsers.

fn main() -> std::process::ExitCode {
    kvctl::main()
}
