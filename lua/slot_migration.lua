-- Invalidates a slot node's record after a proxy has seen its slot migrate, so that every proxy
-- treats the node as one that has lost data. An abandoned migration leaves some keys on its target.
--
-- KEYS   the node's record, with the slot's prefix. Redis runs a script in a migrating slot only if
--        all its keys are still there, so this script has no other key and no prelude.
-- ARGV   the run_id of the server on which the slot was migrating
-- Reply  1 if this call invalidated the record, else 0
--
-- This is a script because another proxy could change the record in between. Safe to repeat.

local stored = redis.call('GET', KEYS[1]) or ''
local first, last = string.find(stored, ' run_id=' .. ARGV[1], 1, true)
if not first then return 0 end
redis.call('SET', KEYS[1], string.sub(stored, 1, first - 1) .. ' run_id=evicted' .. string.sub(stored, last + 1))
return 1
