//! Formats the work and the faults of each shard of a Redis Cluster.

use crate::results::{ShardFault, ShardResult};

/// The headings for the cells of [`cells`].
pub const COLUMNS: [&str; 7] =
    ["shard", "primary", "lock slots", "commands", "CPU s", "replica CPU s", "faults"];

/// Returns the table cells of one shard.
pub fn cells(shard: &ShardResult) -> Vec<String> {
    let missing = || "-".to_owned();
    let seconds = |time: Option<f64>| time.map_or_else(missing, |time| format!("{time:.2}"));
    let slots: Vec<String> = shard.lock_slots.iter().map(ToString::to_string).collect();

    vec![
        shard.shard.to_string(),
        shard.primary.clone(),
        if slots.is_empty() { missing() } else { slots.join(", ") },
        shard.commands.map_or_else(missing, |commands| commands.to_string()),
        seconds(shard.cpu_s),
        seconds(shard.replica_cpu_s),
        shard.faults.len().to_string(),
    ]
}

/// Returns a description of each fault, in the order in which they happened.
pub fn fault_lines(shards: &[ShardResult]) -> Vec<String> {
    let mut faults: Vec<(u32, &ShardFault)> = shards
        .iter()
        .flat_map(|shard| shard.faults.iter().map(|fault| (shard.shard, fault)))
        .collect();
    faults.sort_by(|(_, one), (_, other)| one.began_s.total_cmp(&other.began_s));

    faults.into_iter().map(|(shard, fault)| fault_line(shard, fault)).collect()
}

fn fault_line(shard: u32, fault: &ShardFault) -> String {
    let ShardFault { what, target, began_s, .. } = fault;
    let recovery = fault.recovered_s.map_or("no recovery".to_owned(), |recovered_s| {
        format!("recovered after {:.1} s", recovered_s - began_s)
    });
    format!("{began_s:.1} s, shard {shard}, during {target}: {what}; {recovery}")
}
