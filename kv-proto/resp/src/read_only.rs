//! Tells clients which Redis commands change nothing, so that a failed read is not reported as a possible write.
//!
//! Not here: the command table (kv-values), which clients do not link because it embeds Lua. A test there checks this
//! list against the table.

/// The read-only commands. A subcommand follows its command after `|`.
const READ_ONLY: &str = "
    bitcount bitfield_ro bitpos dbsize digest dump echo eval_ro evalsha_ro exists expiretime fcall_ro function|dump
    function|help function|list function|stats geodist geohash geopos georadius_ro georadiusbymember_ro geosearch
    get getbit getrange hexists hexpiretime hget hgetall hkeys hlen hmget hpexpiretime hpttl hrandfield hscan
    hstrlen httl hvals keys lcs lindex llen lpos lrange memory|usage mget object|encoding object|fieldttl
    object|freq object|help object|idletime object|refcount pexpiretime pfcount ping pttl randomkey scan scard
    script|exists script|help sdiff sinter sintercard sismember smembers smismember sort_ro srandmember sscan strlen
    substr sunion time touch ttl type watch xgroup|help xinfo|consumers xinfo|groups xinfo|help xinfo|stream xlen
    xpending xrange xread xrevrange zcard zcount zdiff zinter zintercard zlexcount zmscore zrandmember zrange
    zrangebylex zrangebyscore zrank zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion";

/// Returns whether a command, given as its name and arguments, has no effect. False for an unknown command.
#[must_use]
pub fn is_read_only(words: &[impl AsRef<[u8]>]) -> bool {
    READ_ONLY.split_ascii_whitespace().any(|name| {
        let mut words = words.iter();
        name.split('|').all(|part| words.next().is_some_and(|word| word.as_ref().eq_ignore_ascii_case(part.as_bytes())))
    })
}
