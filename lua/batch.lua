-- Runs a batch of operations on one node in a single call.
--
-- The batch script joins portability.lua, listeners.lua, this file, two fast paths and
-- batch_frame.lua, which encloses the operation files. It handles everything that neither
-- fast_release.lua nor a plain SET does. Each operation file registers its functions in the tables
-- of dispatch.lua.
--
-- KEYS   the membership record key, the token block ceiling key, then one key per operation
-- ARGV   the run_id from the connection's probe
--        1 on a lock node, or 2 if that node is opaque (see `node/pipeline/mod.rs`); on the designated
--        counter's server the connection's replication ID, or 0 if it is unknown
--        for each run of operations of one type: the name, the count, and each one's arguments.
--        A named call has the number of its arguments, those, the length of its list, and the
--        list's items. Its function receives the list as a table, after the arguments.
-- Reply  the node's TIME (seconds, microseconds)
--        the record and the ceiling from before the operations (empty if missing, and on the
--        counter's server)
--        one entry per operation, usually one of:
--          1            the operation succeeded
--          0            the key does not hold the caller's value
--          {ms}         the key holds the caller's value, and had this TTL (-1: no expiry)
--          {value, ms}  the key holds another value (nil: another type) with this TTL
--          a string     the operation failed with this error; the others are unaffected
--        The header of each operation file lists its exact replies.
--
-- This is a script because each operation must read and write atomically, and because batching
-- makes operations cheap. A batch is safe to repeat if all of its operations are.

-- The run_id of this server process. A connection never outlives the process that it probed.
local run_id = args[1]
local is_opaque = args[2] == '2'
local is_lock_node = is_opaque or args[2] == '1'
-- `key` is the index of the last key whose operation has an entry in `reply`.
local reply, key = try('TIME'), 2
if reply.err then return {err = reply.err .. ' (TIME in a script)'} end
-- The node's membership record. Resync operations check their recovery ID against it.
local record = ''
-- Whether the server has ever been able to evict keys, in which case eviction.lua has run on it.
local can_evict

