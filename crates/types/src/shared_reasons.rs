//! Groups the nodes that share a reason, so that a message states the reason once.

/// The word that stands for each node's own address in a shared reason.
const PLACEHOLDER: &str = "NODE";

/// The units of a formatted duration, with their lengths in milliseconds.
const UNITS: [(&str, f64); 5] = [("ms", 1.0), ("s", 1e3), ("m", 6e4), ("h", 3.6e6), ("d", 8.64e7)];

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
///
/// Reasons are shared if they differ only in these values:
///
/// - a remaining time or an age, which becomes a range: `for another 3m48s to 3m50s`;
/// - the name that a server stores, which becomes a list: `is the node a / b`;
/// - the node's own address, which becomes `NODE`.
pub fn group<A: AsRef<str>, R: AsRef<str>>(
    reasons: impl IntoIterator<Item = (A, R)>,
) -> Vec<SharedReason> {
    let mut groups: Vec<Vec<NodeReason>> = Vec::new();
    for (position, (address, text)) in reasons.into_iter().enumerate() {
        let reason = NodeReason::new(position, address.as_ref(), text.as_ref());
        match groups.iter_mut().find(|group| reason.fits(group)) {
            Some(group) => group.push(reason),
            None => groups.push(vec![reason]),
        }
    }
    groups.iter().map(|group| merge(group)).collect()
}

/// Returns one line for each distinct reason, such as `a:6379, b:6379: connection refused`.
pub fn lines<A: AsRef<str>, R: AsRef<str>>(
    reasons: impl IntoIterator<Item = (A, R)>,
) -> Vec<String> {
    group(reasons).iter().map(|shared| format!("{}: {}", shared.nodes, shared.reason)).collect()
}

/// One node's reason, split at the values that may differ within a group.
struct NodeReason {
    position: usize,
    address: String,
    /// The texts before, between and after the values.
    texts: Vec<String>,
    /// A copy of `texts` in which [`PLACEHOLDER`] replaces the address.
    anonymous_texts: Vec<String>,
    values: Vec<String>,
}

impl NodeReason {
    fn new(position: usize, address: &str, reason: &str) -> Self {
        let mut texts = Vec::new();
        let mut values = Vec::new();
        let mut text_start = 0;
        let mut word_start = 0;

        for word in reason.split(' ') {
            let value = word.trim_end_matches([',', ':', ';', '.', ')']);
            let value_end = word_start + value.len();
            if may_differ(&reason[..word_start], value, &reason[value_end..]) {
                texts.push(reason[text_start..word_start].to_owned());
                values.push(value.to_owned());
                text_start = value_end;
            }
            word_start += word.len() + 1;
        }
        texts.push(reason[text_start..].to_owned());

        let anonymous_texts = texts.iter().map(|it| it.replace(address, PLACEHOLDER)).collect();
        Self { position, address: address.to_owned(), texts, anonymous_texts, values }
    }

    fn fits(&self, group: &[Self]) -> bool {
        group.iter().all(|other| other.texts == self.texts)
            || group.iter().all(|other| other.anonymous_texts == self.anonymous_texts)
    }
}

fn may_differ(before: &str, value: &str, after: &str) -> bool {
    let is_time = before.ends_with("for another ") || after.starts_with(" ago");
    (is_time && milliseconds(value).is_some()) || before.ends_with("is the node ")
}

fn merge(group: &[NodeReason]) -> SharedReason {
    let first = &group[0];
    let is_identical = group.iter().all(|other| other.texts == first.texts);
    let texts = if is_identical { &first.texts } else { &first.anonymous_texts };

    let mut reason = texts[0].clone();
    for (index, text) in texts[1..].iter().enumerate() {
        reason += &merge_values(distinct(group.iter().map(|node| &*node.values[index])));
        reason += text;
    }

    SharedReason {
        positions: group.iter().map(|node| node.position).collect(),
        nodes: distinct(group.iter().map(|node| &*node.address)).join(", "),
        reason,
    }
}

/// Returns the range of several durations, or else a list of the values.
fn merge_values(values: Vec<&str>) -> String {
    let durations: Option<Vec<(f64, &str)>> =
        values.iter().map(|value| Some((milliseconds(value)?, *value))).collect();
    let mut durations = durations.unwrap_or_default();
    durations.sort_by(|one, other| one.0.total_cmp(&other.0));

    match durations[..] {
        [(_, shortest), .., (_, longest)] => format!("{shortest} to {longest}"),
        _ => values.join(" / "),
    }
}

fn distinct<'a>(texts: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut seen = Vec::new();
    for text in texts {
        if !seen.contains(&text) {
            seen.push(text);
        }
    }
    seen
}

/// Parses the output of [`format_duration`](crate::text::format_duration).
fn milliseconds(duration: &str) -> Option<f64> {
    let (count, rest) = duration.split_at(duration.find(char::is_alphabetic)?);
    let (unit, rest) = rest.split_at(rest.find(char::is_numeric).unwrap_or(rest.len()));
    let (_, length) = UNITS.iter().find(|(name, _)| *name == unit)?;
    let smaller_units = if rest.is_empty() { 0.0 } else { milliseconds(rest)? };
    Some(count.parse::<f64>().ok()? * length + smaller_units)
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

    #[test]
    fn remaining_times_and_ages_become_a_range() {
        let waits = [("r1", "1m2s"), ("r2", "950ms"), ("r3", "9.5s")];
        assert_eq!(
            lines(waits.map(|(node, left)| (node, format!("out for another {left}: restarted")))),
            ["r1, r2, r3: out for another 950ms to 1m2s: restarted"]
        );
        assert_eq!(
            lines([("r1", "evicted 5s ago"), ("r2", "evicted 3s ago")]),
            ["r1, r2: evicted 3s to 5s ago"]
        );
    }

    #[test]
    fn other_values_keep_reasons_apart() {
        for reasons in [
            ["max_ttl is 5m", "max_ttl is 4s"],
            ["waits for another node", "waits for another proxy"],
            ["for another 5s: restarted", "for another 5s: clock step"],
        ] {
            assert_eq!(lines([("r1", reasons[0]), ("r2", reasons[1])]).len(), 2, "{reasons:?}");
        }
    }

    #[test]
    fn only_addresses_that_differ_become_a_placeholder() {
        let own = |node| (node, format!("it is the node old-{node}, so reassign {node}"));
        assert_eq!(lines([own("r1")]), ["r1: it is the node old-r1, so reassign r1"]);
        assert_eq!(
            lines([own("r1"), own("r2")]),
            ["r1, r2: it is the node old-r1 / old-r2, so reassign NODE"]
        );
        assert_eq!(lines([("r1", "list r1,r2"), ("r2", "list r1,r2")]), ["r1, r2: list r1,r2"]);
    }
}
