//! Reads the dumps of real servers in `tests/files`. The tests share one binary, because each binary takes time to
//! compile and link.

mod damage;
mod etcd;
mod etcd_versions;
mod redis;
mod redis_versions;
