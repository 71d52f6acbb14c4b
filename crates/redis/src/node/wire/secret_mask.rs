//! Removes secrets from a server's error text, which ends up in logs, API responses and terminals.
//!
//! A server may quote the arguments of a command that it refuses, such as a password or a lock's
//! value. It may also truncate or escape them, so searching for the whole password is not enough.

use std::sync::Arc;

/// The text with which Redis starts to quote the arguments of an unknown command.
const ARGUMENTS_MARKER: &str = ", with args";

const REPLACEMENT: &str = "***";

/// The length from which any part of the password is masked, wherever it appears.
const MIN_FRAGMENT_BYTES: usize = 12;

/// The length from which the start of a truncated password is masked.
const MIN_PREFIX_BYTES: usize = 4;

/// The length from which a password is unlikely to be a word of an ordinary error.
const MIN_DISTINCTIVE_BYTES: usize = 8;

/// A filter for the errors that one connection receives.
#[derive(Default)]
pub(in crate::node) struct SecretMask {
    password: Arc<str>,
}

impl SecretMask {
    /// Creates the mask for a connection that is about to log in with `password`.
    pub(in crate::node) fn new(password: Option<Arc<str>>) -> Self {
        Self { password: password.unwrap_or_default() }
    }

    /// Stops masking a short password, which no later command contains. Otherwise a password such
    /// as `cluster` would change errors that the proxy must recognize.
    pub(in crate::node) fn on_logged_in(&mut self) {
        if self.password.len() < MIN_DISTINCTIVE_BYTES {
            self.password = Arc::default();
        }
    }

    /// Returns `error` without quoted arguments and without the password.
    pub(in crate::node) fn apply(&self, error: &str) -> String {
        let mut rest = error.split(ARGUMENTS_MARKER).next().unwrap_or_default();
        if self.password.is_empty() {
            return rest.to_owned();
        }

        let mut masked = String::new();
        while let Some(next) = rest.chars().next() {
            let starts_word = !masked.ends_with(is_word_character);
            if starts_word
                && let Some(after) = rest.strip_prefix(&*self.password)
                && !after.starts_with(is_word_character)
            {
                masked.push_str(REPLACEMENT);
                rest = after;
            } else if self.starts_with_fragment(rest)
                || starts_word && self.starts_with_truncated_password(rest)
            {
                // The end of an altered password is unknown, so drop the remaining text.
                return masked + REPLACEMENT;
            } else {
                masked.push(next);
                rest = &rest[next.len_utf8()..];
            }
        }
        masked
    }

    fn starts_with_fragment(&self, text: &str) -> bool {
        let mut fragments = self.password.as_bytes().windows(MIN_FRAGMENT_BYTES);
        fragments.any(|fragment| text.as_bytes().starts_with(fragment))
    }

    /// Returns whether `text` matches the password up to a quote, an escape, an ellipsis, a split
    /// character or its own end.
    fn starts_with_truncated_password(&self, text: &str) -> bool {
        let common = text.chars().zip(self.password.chars()).take_while(|(a, b)| a == b);
        let length = common.map(|(character, _)| character.len_utf8()).sum();
        let after = &text[length..];

        length >= MIN_PREFIX_BYTES
            && (after.is_empty()
                || after.starts_with("...")
                || after.starts_with(['\'', '"', '`', '\\', char::REPLACEMENT_CHARACTER]))
    }
}

fn is_word_character(character: char) -> bool {
    character.is_alphanumeric() || matches!(character, '-' | '_')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn mask(password: &str) -> SecretMask {
        SecretMask::new(Some(password.into()))
    }

    #[test]
    fn whole_truncated_and_escaped_secrets_are_removed() {
        for (password, error, expected) in [
            ("", "ERR unknown 'SET', with args beginning with: 'k' 'v'", "ERR unknown 'SET'"),
            ("a b", "ERR a b is wrong: 'a b'", "ERR *** is wrong: '***'"),
            ("Tr0ub4dor", "ERR bad token Tr0ub... given", "ERR bad token ***"),
            ("Tr0ub\"4dor", r#"ERR "Tr0ub\"4dor""#, "ERR \"***"),
            ("correct horse battery", "ERR ...horse battery", "ERR ...***"),
        ] {
            assert_eq!(mask(password).apply(error), expected);
        }
    }

    #[test]
    fn ordinary_errors_are_unchanged() {
        for (password, error) in [
            ("password", "WRONGPASS invalid username-password pair or user is disabled."),
            ("cluster", "ERR This instance has cluster support disabled"),
        ] {
            let mut mask = mask(password);
            mask.on_logged_in();
            assert_eq!(mask.apply(error), error);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_quoted_password_is_removed_wherever_it_is_truncated(
            password in "[0-9]{4}\\PC{0,60}",
            limit in MIN_PREFIX_BYTES..128,
            quote in "['\"`]",
        ) {
            let quoted = String::from_utf8_lossy(&password.as_bytes()[..limit.min(password.len())]);
            let masked = mask(&password).apply(&format!("ERR bad {quote}{quoted}{quote}"));
            prop_assert_eq!(masked.replace(&quote, ""), "ERR bad ***");
        }

        #[test]
        fn text_without_the_password_is_unchanged(password in "[0-9]{0,20}", error in "[^0-9]{0,80}") {
            prop_assert_eq!(mask(&password).apply(&error), error);
        }
    }
}
