-- Reads the server's identity and in-use entries, after an optional update (j).
--
-- KEYS   the identity key
-- ARGV   these words, each preceded by its length and a colon: the expected identity (empty: none),
--        the new identity (empty: keep it), the Sentinel service's config-epoch (empty: none), the mode
--        (1: the new identity needs a membership record, `rename`: it invalidates the record), and
--        the text and TTL in ms of each in-use entry to refresh
-- Reply  {identity, 0, entry, ms, entry, ms, ..}
--
-- The in-use entries are the lines of one string, each behind its expiry in ms on this node's clock.
-- An entry's text starts with a node name and a tab, and replaces the entry with that name.
--
-- A changed epoch invalidates the membership record, because Sentinel can fail back to a primary
-- that it never demoted.
--
-- This is a script because nothing may be written if the identity has changed. Safe to repeat.

arity.j = 1
operations.j = function(key, packed)
  local in_use_key, epoch_key = 'redlockd:in-use:servers', 'redlockd:epoch'
  local words, stored = unpack_keys(packed), call('MGET', key, in_use_key, epoch_key)
  local identity = stored[1] or ''
  if identity ~= words[1] then words = {identity, '', '', ''} end
  if words[4] == '1' and record == '' then words[2] = '' end

  local has_new_epoch = words[3] ~= '' and words[3] ~= stored[3]
  if record ~= '' and (words[4] == 'rename' or (has_new_epoch and stored[3])) then
    record = string.gsub(record, ' run_id=%S+', ' run_id=evicted', 1)
    even_if_full(call, 'SET', keys[1], record)
  end
  if has_new_epoch then even_if_full(call, 'SET', epoch_key, words[3]) end
  -- A server that refuses writes must still return its identity.
  if words[2] ~= '' and not try('SET', key, words[2]).err then identity = words[2] end

  local result, lines, names, longest = {identity, 0}, {}, {}, 0
  local function keep(text, ms)
    local name = string.match(text, '^[^\t]*')
    if ms <= 0 or names[name] then return end
    names[name], longest = true, math.max(longest, ms)
    lines[#lines + 1] = string.format('%.0f ', now + ms) .. text
    result[#result + 1], result[#result + 2] = text, ms
  end
  for at = 5, #words, 2 do keep(words[at], tonumber(words[at + 1])) end
  for expiry, text in string.gmatch(stored[2] or '', '(%d+) ([^\n]*)') do keep(text, expiry - now) end
  if words[5] then try('SET', in_use_key, table.concat(lines, '\n'), 'PX', longest) end
  return result
end

