//! The libraries cjson, cmsgpack and struct of Lua scripts.

use crate::database::Database;
use crate::support::{Seeds, fields, texts};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "lua",
    parsers: &[
        Parser { check: json, seeds: || texts(&[DOCUMENT, "[[],{}]", "0.000012345"]) },
        Parser { check: message_pack, seeds: message_pack_seeds },
        Parser {
            check: structs,
            seeds: || {
                texts(&[">bBhH<i3I2¦abcdefghijk¦1", "!4 xfdl¦0123456789abcdef01234567¦1", "Bc0sc2¦-\x02abc\0de¦2"])
            },
        },
    ],
    words: r"\u0000 \ud800 [[[[[[[[ ]]]]]]]] i32 i0 c0 !16",
};

const DOCUMENT: &str = r#"{"a":[1,-200,70000,5e9,1.5,0.1,true,false,null],"b":{"c":"\n\u00e9\ud83d\ude00"}}"#;

/// Compares values, down to the depth at which cmsgpack truncates them. Tables as keys have no equal.
const SAME: &str = "
    local function same(a, b, tolerance, depth)
        if depth >= 15 or a == b or a ~= a then return true end
        if type(a) ~= type(b) then return false end
        if type(a) == 'number' then return math.abs(a - b) <= math.abs(a) * tolerance end
        if type(a) ~= 'table' then return false end
        for key, value in pairs(a) do
            if type(key) ~= 'table' and not same(value, b[key], tolerance, depth + 1) then return false end
        end
        for key in pairs(b) do
            if type(key) ~= 'table' and a[key] == nil then return false end
        end
        return true
    end";

/// cjson accepts every input that serde_json accepts, and a value survives a round trip with the 14 digits that cjson
/// writes.
fn json(input: &[u8]) -> Option<()> {
    let script = "
        local ok, value = pcall(cjson.decode, ARGV[1])
        if not ok then return 'refused' end
        local is_finite, text = pcall(cjson.encode, value)
        if is_finite then
            assert(same(value, cjson.decode(text), 1e-13, 0), text)
            cjson.encode_number_precision(1 + #text % 14)
            cjson.decode(cjson.encode(value))
        end
        return 'accepted'";
    let is_accepted = Database::eval(&[SAME, script].concat(), &[input])? == "accepted";
    assert!(is_accepted || serde_json::from_slice::<serde_json::Value>(input).is_err());
    is_accepted.then_some(())
}

/// A value survives a round trip.
fn message_pack(input: &[u8]) -> Option<()> {
    let script = "
        pcall(cmsgpack.unpack_limit, ARGV[1], 2, 1)
        local ok, value = pcall(cmsgpack.unpack, ARGV[1])
        if not ok then return end
        local is_read, again = pcall(cmsgpack.unpack, cmsgpack.pack(value))
        -- A table that is a key below the depth limit is packed as nil.
        assert(is_read and same(value, again, 0, 0) or not is_read and string.find(again, 'index is nil'))
        return 'accepted'";
    Database::eval(&[SAME, script].concat(), &[input]).map(drop)
}

fn message_pack_seeds() -> Seeds {
    vec![Database::eval("return cmsgpack.pack(cjson.decode(ARGV[1]), 1)", &[DOCUMENT.as_bytes()]).unwrap().into()]
}

/// The fields are a format, data and an offset. `size`, `pack` and `unpack` agree on the length of a fixed format.
fn structs(input: &[u8]) -> Option<()> {
    let script = "
        local format, data, offset = unpack(ARGV)
        local is_fixed, size = pcall(struct.size, format)
        local values = {pcall(struct.unpack, format, data, offset)}
        if not values[1] then return end
        local position = table.remove(values)
        local is_packed, packed = pcall(struct.pack, format, unpack(values, 2))
        if is_fixed and offset == '1' then assert(is_packed and #packed == size and position == size + 1) end
        return 'accepted'";
    Database::eval(script, &fields::<3>(input)?).map(drop)
}
