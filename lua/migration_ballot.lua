-- Reads and updates the ballot that decides whether a prefix migration commits or aborts.
--
-- KEYS   the ballot key
-- ARGV   the action, the migration's number, the commit and abort rounds, and the recovery ID (empty
--        outside a recovery)
-- Reply  {'number commit abort', ms} after the action, with the time for which this node has been
--        seen to store the migration's routing table. The number is 0 if there is no ballot.
--        0 if the node is not recovering under this ID
--
-- The actions are:
--   read     changes nothing
--   create   starts a ballot, unless the node has one for this or a later migration, or already
--            stores the migration's table
--   merge    raises the rounds of an existing ballot, and starts its clock
--   resync   replaces the ballot of a recovering node, and stops its clock
--   step     stops the clock of a node whose clock has stepped
--
-- This is a script because the write and the read must be atomic. Safe to repeat.

operations.update_ballot = function(key, action, number, commit, abort, recovery_id)
  local before = read(key) or '0 0 0 0'
  local own, own_commit, own_abort, since = string.match(before, '^(%d+) (%d+) (%d+) (%d+)$')
  if not own then own, own_commit, own_abort, since = '0', 0, 0, 0 end
  local has_table = tonumber(string.match(record, ' routes=(%d+)') or 0) >= tonumber(number)
  if action == 'resync' or action == 'step' then
    if not is_joining(recovery_id) then return 0 end
    since = 0
  end
  if (action == 'resync' and own ~= number) or (action == 'create' and own + 0 < number + 0 and not has_table) then
    own, own_commit, own_abort, since = number, 0, 0, 0
  end
  if own == number and (action == 'merge' or action == 'resync') then
    own_commit = math.max(tonumber(own_commit), tonumber(commit))
    own_abort = math.max(tonumber(own_abort), tonumber(abort))
    if action == 'merge' and has_table and since + 0 == 0 then since = now end
  end
  local ballot = own .. ' ' .. own_commit .. ' ' .. own_abort
  local after = ballot .. ' ' .. string.format('%.0f', since)
  if after ~= before and action == 'resync' then
    even_if_full(call, 'SET', key, after)
  elseif after ~= before and action ~= 'read' then
    call('SET', key, after)
  end
  return {ballot, since + 0 > 0 and math.max(now - since, 0) or 0}
end

