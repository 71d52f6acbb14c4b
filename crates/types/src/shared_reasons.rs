//! Groups the nodes that share a reason, so that a message states the reason once.

/// A reason, and the nodes that have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedReason {
    /// The positions of the nodes in the input of [`group`]. Never empty.
    pub positions: Vec<usize>,
    /// The nodes' addresses, separated by commas.
    pub nodes: String,
    /// The text that applies to all these nodes.
    pub reason: String,
}

/// Groups `(address, reason)` pairs by their reason, in the order of first appearance.
pub fn group<A: AsRef<str>, R: AsRef<str>>(
    reasons: impl IntoIterator<Item = (A, R)>,
) -> Vec<SharedReason> {
    let reasons = Vec::from_iter(reasons);
    let groups = positions_by_key(reasons.iter().map(|(_, reason)| reason.as_ref()));

    let describe = |positions: Vec<usize>| SharedReason {
        nodes: list_once(positions.iter().map(|position| reasons[*position].0.as_ref())),
        reason: reasons[positions[0]].1.as_ref().to_owned(),
        positions,
    };
    groups.into_iter().map(describe).collect()
}

/// Returns one line for each distinct reason, such as `a:6379, b:6379: connection refused`.
pub fn lines<A: AsRef<str>, R: AsRef<str>>(
    reasons: impl IntoIterator<Item = (A, R)>,
) -> Vec<String> {
    group(reasons).iter().map(|shared| format!("{}: {}", shared.nodes, shared.reason)).collect()
}

/// Returns the positions of each distinct key, in the order of first appearance.
#[doc(hidden)]
pub fn positions_by_key<K: PartialEq>(keys: impl IntoIterator<Item = K>) -> Vec<Vec<usize>> {
    let mut groups: Vec<(K, Vec<usize>)> = Vec::new();
    for (position, key) in keys.into_iter().enumerate() {
        match groups.iter_mut().find(|(known, _)| *known == key) {
            Some((_, positions)) => positions.push(position),
            None => groups.push((key, vec![position])),
        }
    }
    groups.into_iter().map(|(_, positions)| positions).collect()
}

/// Joins the distinct `names` with commas.
#[doc(hidden)]
pub fn list_once<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut distinct = Vec::new();
    for name in names {
        if !distinct.contains(&name) {
            distinct.push(name);
        }
    }
    distinct.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_appears_once_after_its_nodes() {
        let reasons = [("r1", "refused"), ("r2", "OOM"), ("r3", "refused"), ("r1", "refused")];
        assert_eq!(lines(reasons), ["r1, r3: refused", "r2: OOM"]);
        assert_eq!(group(reasons)[0].positions, [0, 2, 3]);
    }
}
