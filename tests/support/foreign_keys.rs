//! Stores another program's keys under and beside the key prefix, and detects any change to them.

use super::Redis;

/// The text that the name of every such key contains.
pub const MARK: &str = "application/";

/// Writes keys of every type, with and without an expiry. `ARGV[1]` makes the values unique.
const WRITE: &str = "
    local hex = string.sub(redis.sha1hex(ARGV[1]), 1, 32)
    local ends = string.format('%.0f', (redis.call('TIME')[1] + 14 * 86400) * 1000)
    local commands = {
        text = {'SET', 'page ' .. ARGV[1]},
        hex = {'SET', hex},
        binary = {'SET', string.char(255, 0) .. hex},
        long = {'SET', string.rep(hex, 20)},
        blocked = {'SET', 'blocked:' .. ARGV[1]},
        hash = {'HSET', hex, 1},
        list = {'RPUSH', hex},
        set = {'SADD', hex},
        sessions = {'ZADD', ends, hex},
        stream = {'XADD', '1-1', hex, 1},
    }
    for name, command in pairs(commands) do
        for _, prefix in ipairs({'', 'lock:'}) do
            local key = prefix .. 'application/' .. name
            redis.call(command[1], key, unpack(command, 2))
            redis.call('PEXPIREAT', key, ends)
            redis.call(command[1], key .. '/permanent', unpack(command, 2))
        end
    end
    return 'OK'";

const READ: &str = "
    local keys = redis.call('KEYS', '*application/*')
    table.sort(keys)
    for at, key in ipairs(keys) do
        local content = redis.sha1hex(redis.call('DUMP', key))
        keys[at] = key .. ' ' .. content .. ' ' .. redis.call('PEXPIRETIME', key)
    end
    return table.concat(keys, ', ')";

/// The names, contents and expiry times of the foreign keys on one server. The default is none.
#[derive(Default)]
pub struct ForeignKeys(String);

impl ForeignKeys {
    pub fn write(server: &Redis) -> Self {
        assert_eq!(server.cli(&["EVAL", WRITE, "0", &server.address()]), "OK");

        let written = server.cli(&["EVAL", READ, "0"]);
        assert!(written.contains(MARK), "{written}");
        Self(written)
    }

    #[track_caller]
    pub fn assert_unchanged(&self, server: &Redis) {
        let found = server.cli(&["EVAL", READ, "0"]);
        assert_eq!(found, self.0, "the keys of another program changed on {}", server.address());
    }
}
