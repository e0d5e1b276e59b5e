//! Tests with other vendors' servers. The long tier installs those servers, and runs these tests in its part `servers`.

mod identity_providers;
mod imports;
mod mirror_connections;
mod mirror_poolers;
mod s3_servers;
