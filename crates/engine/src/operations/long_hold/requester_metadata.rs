//! Records in a lease's metadata that it has a [long hold](super), and who requested the hold.
//!
//! The text is appended to the client's address, because the reason must stay the last field.

use std::time::Duration;

const START: &str = " (hold of ";

/// The duration and requester of a [long hold](super), as of its creation or last change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldRequestMetadata {
    /// The time from the grant until the hold expires.
    pub length: Duration,
    /// The caller's authenticated identity. Empty without an access file.
    pub identity: String,
}

impl HoldRequestMetadata {
    /// Appends the hold's duration and requester to the client address `peer`.
    ///
    /// The result is stored in the lease's metadata.
    pub fn append_to(&self, peer: &str) -> String {
        let by = if self.identity.is_empty() { "" } else { " by " };
        format!(
            "{peer}{START}{} ms{by}{})",
            self.length.as_millis(),
            self.identity.replace(char::is_control, " ")
        )
    }

    /// Splits the output of [`Self::append_to`] into the client address and the hold's details. The
    /// details are `None` for a plain address.
    pub fn split(text: &str) -> (&str, Option<Self>) {
        match Self::parse_suffix(text) {
            Some((peer, hold)) => (peer, Some(hold)),
            None => (text, None),
        }
    }

    fn parse_suffix(text: &str) -> Option<(&str, Self)> {
        let (peer, rest) = text.strip_suffix(')')?.split_once(START)?;
        let (ms, by) = rest.split_once(" ms")?;
        let length = Duration::from_millis(ms.parse().ok()?);
        let identity = by.strip_prefix(" by ").unwrap_or(by).to_owned();
        Some((peer, Self { length, identity }))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_origin_is_read_back(peer in "[0-9a-f:.]{0,20}|uid [0-9]{1,5}", ms: u32, identity in "(\\PC| ms| by | \\(hold of |\\)){0,8}") {
            let origin = HoldRequestMetadata { length: Duration::from_millis(ms.into()), identity };
            let text = origin.append_to(&peer);
            prop_assert_eq!(HoldRequestMetadata::split(&text), (&*peer, Some(origin)));
            prop_assert_eq!(HoldRequestMetadata::split(&peer), (&*peer, None));
        }
    }
}
