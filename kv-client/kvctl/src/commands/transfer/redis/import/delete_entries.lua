-- XDELEX and XACKDEL of Redis 8.2, in commands of Redis 7.2.
-- KEYS[1] is the stream. ARGV: the policy, the command's name, the group of XACKDEL (else empty), then the entry ids.
local stream, policy, acknowledges, acknowledger = KEYS[1], ARGV[1], ARGV[2] == 'XACKDEL', ARGV[3]

local groups = {}
if policy ~= 'KEEPREF' then
    for _, fields in ipairs(redis.call('XINFO', 'GROUPS', stream)) do
        local group = {}
        for at = 1, #fields, 2 do
            group[fields[at]] = fields[at + 1]
        end
        groups[#groups + 1] = group
    end
end

-- Whether a group has not read the entry yet, or has not acknowledged it. XRANGE compares the ids, which exceed Lua's numbers.
local function is_referenced(id)
    for _, group in ipairs(groups) do
        if #redis.call('XRANGE', stream, id, group['last-delivered-id'], 'COUNT', 1) == 0
            or #redis.call('XPENDING', stream, group.name, id, id, 1) > 0 then
            return true
        end
    end
    return false
end

for at = 4, #ARGV do
    -- As the end of a range, an id without a sequence number would mean the last one of its millisecond.
    local id = string.find(ARGV[at], '-', 1, true) and ARGV[at] or ARGV[at] .. '-0'
    if not acknowledges or redis.call('XACK', stream, acknowledger, id) == 1 then
        if policy == 'DELREF' then
            for _, group in ipairs(groups) do
                redis.call('XACK', stream, group.name, id)
            end
        end
        if policy ~= 'ACKED' or not is_referenced(id) then
            redis.call('XDEL', stream, id)
        end
    end
end
