//! The Redis version that `INFO` and scripts report. The type is in kv-resp, because a node's settings need it too.

pub use kv_resp::RedisVersion;

#[cfg(test)]
mod tests {
    use kv_resp::Reply;

    use crate::db::Context;
    use crate::memory::{Memory, job};

    #[test]
    fn scripts_on_one_thread_see_each_change_of_the_version() {
        let script = "EVAL return{redis.REDIS_VERSION,redis.REDIS_VERSION_NUM,redis.call('INFO'):match('n:(%S+)')} 0";
        let memory = Memory::default();
        for (text, number) in [("7.4.0", 0x07_04_00), ("8.2.1", 0x08_02_01)] {
            let context = Context { redis_version: text.parse().unwrap(), ..Context::default() };
            let expected = Reply::Array(vec![text.into(), Reply::Integer(number), text.into()]);
            assert_eq!(memory.execute(job(&[script]), &context).reply, expected);
        }
    }
}
