-- Marks the long holds whose keys a script has deleted or shortened, so that a recovery can tell them
-- from evicted ones (`docs/design/protocol/lock-types.md`, "Evicted holds"). Both scripts include
-- this file, and use it only on a server that has ever been able to evict.
--
-- KEYS   none of its own
-- ARGV   none of its own
-- Reply  none of its own
--
-- The mark `x` means that the key ends before its entry in the hold index, and expires with that
-- entry. The mark `y` expires with a shortened key. The entry itself must stay: it refuses late
-- copies, and gives a tombstone its time.
--
-- This is part of the script that changes the key, because an eviction or a restart could come
-- between two calls. Safe to repeat.

-- luacheck: globals write_hold_marks, read globals call hold_index_key lease_hash

-- Records that the lease `value` has its key until the Unix time `ends_at` in ms (nil: no longer).
-- Does nothing unless the lease is a listed hold.
function write_hold_marks(key, value, ends_at)
  local hash = lease_hash(key, value)
  local listed_until = call('ZSCORE', hold_index_key, 'h' .. hash .. key)
  if not listed_until then return end

  call('ZREM', hold_index_key, 'x' .. hash, 'y' .. hash)
  -- A release that keeps the rest of a hold differs from its entry by the network delay.
  local tolerance_ms = 1000
  if ends_at and ends_at + tolerance_ms >= tonumber(listed_until) then return end

  call('ZADD', hold_index_key, listed_until, 'x' .. hash)
  if ends_at then call('ZADD', hold_index_key, ends_at, 'y' .. hash) end
end

