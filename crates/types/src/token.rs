//! The fencing token type.

use std::fmt;
use std::num::NonZeroU64;

/// A fencing token: a number that increases each time a lock is granted.
///
/// Send it to the protected resource with every read and write, and make the resource reject any
/// token lower than the highest it has seen. Tokens are at least 1 and below 2^53, so a
/// double-precision float represents them exactly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(NonZeroU64);

impl Token {
    /// Exclusive upper bound of fencing tokens: 2^53, so that a double-precision float represents
    /// every token exactly.
    pub const LIMIT: u64 = 1 << 53;

    /// Creates a token. Returns `None` if `number` is zero or not below [`Token::LIMIT`].
    pub fn new(number: u64) -> Option<Self> {
        if number >= Self::LIMIT {
            return None;
        }
        NonZeroU64::new(number).map(Self)
    }

    /// Returns the token as an integer.
    pub fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
