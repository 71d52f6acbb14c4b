-- Reads the server's identity and in-use entries, after an optional update.
--
-- KEYS   the identity key
-- ARGV   the expected identity (empty: none), the new identity (empty: keep it), the Sentinel
--        service's config-epoch (empty: none), the mode (`needs_record`: the new identity needs a
--        membership record, `rename`: it invalidates the record), and a list with the text and TTL
--        in ms of each in-use entry to refresh
-- Reply  {identity, 0, entry, ms, entry, ms, ..}
--
-- The in-use entries are the lines of one string, each behind its expiry in ms on this node's clock.
-- An entry's text starts with a node name and a tab, and replaces the entry with that name.
--
-- A changed epoch invalidates the membership record, because Sentinel can fail back to a primary
-- that it never demoted.
--
-- This is a script because nothing may be written if the identity has changed. Safe to repeat.

operations.update_identity = function(key, expected, new, epoch, mode, in_use)
  local in_use_key, epoch_key = 'redlockd:in-use:servers', 'redlockd:epoch'
  local stored = call('MGET', key, in_use_key, epoch_key)
  local identity = stored[1] or ''
  if identity ~= expected then new, epoch, mode, in_use = '', '', '', {} end
  if mode == 'needs_record' and record == '' then new = '' end

  local has_new_epoch = epoch ~= '' and epoch ~= stored[3]
  if record ~= '' and (mode == 'rename' or (has_new_epoch and stored[3])) then
    record = string.gsub(record, ' run_id=%S+', ' run_id=evicted', 1)
    even_if_full(call, 'SET', keys[1], record)
  end
  if has_new_epoch then even_if_full(call, 'SET', epoch_key, epoch) end
  -- A server that refuses writes must still return its identity.
  if new ~= '' and not try('SET', key, new).err then identity = new end

  local result, lines, names, longest = {identity, 0}, {}, {}, 0
  local function keep(text, ms)
    local name = string.match(text, '^[^\t]*')
    if ms <= 0 or names[name] then return end
    names[name], longest = true, math.max(longest, ms)
    lines[#lines + 1] = string.format('%.0f ', now + ms) .. text
    result[#result + 1], result[#result + 2] = text, ms
  end
  for at = 1, #in_use, 2 do keep(in_use[at], tonumber(in_use[at + 1])) end
  for expiry, text in string.gmatch(stored[2] or '', '(%d+) ([^\n]*)') do keep(text, expiry - now) end
  if in_use[1] then try('SET', in_use_key, table.concat(lines, '\n'), 'PX', longest) end
  return result
end

