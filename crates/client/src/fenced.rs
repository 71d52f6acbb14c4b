//! An in-memory resource that rejects stale fencing tokens.

use std::error::Error;
use std::fmt;
use std::mem;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::Token;

/// An in-memory value that rejects writes with a stale fencing token.
///
/// A token is stale if it is lower than the highest token that the register has seen.
///
/// Use one register per lock name, because the tokens of different locks are unrelated.
///
/// # Guarantees
///
/// These hold for any number of threads:
///
/// - The highest token seen never decreases. Both [`write`](Self::write) and [`read`](Self::read)
///   record their token.
/// - A write succeeds if and only if its token is at least the highest seen. An equal token is
///   accepted so that a holder can write repeatedly. The tokens of successful writes therefore
///   never decrease.
/// - A read succeeds if and only if its token is at least that of the last write, so the holders of
///   a shared lock can read in any order.
/// - A rejected write or read changes nothing, and its error contains both tokens.
/// - The value and the highest token are updated atomically.
///
/// # Limitations
///
/// The register does not track leases. It rejects an expired holder only after a later holder has
/// *accessed this register*. For a read-modify-write, start with [`FencedRegister::read`], which
/// blocks writes from all earlier holders before it returns. The state is not persistent: a new
/// register has seen no token.
///
/// # Examples
///
/// ```
/// use redlock_client::Token;
/// use redlock_client::FencedRegister;
///
/// # let (earlier, later) = (Token::new(33).unwrap(), Token::new(34).unwrap());
/// let balance = FencedRegister::new(100);
/// let seen = balance.read(later)?;
/// balance.write(later, seen - 30)?;
/// let error = balance.write(earlier, 0).unwrap_err();
/// assert_eq!((error.token, error.highest), (earlier, later));
/// assert_eq!(balance.peek(), 70);
/// # Ok::<(), redlock_client::StaleToken>(())
/// ```
#[derive(Debug)]
pub struct FencedRegister<T> {
    state: Mutex<FencedRegisterState<T>>,
}

#[derive(Debug)]
struct FencedRegisterState<T> {
    value: T,
    highest: Option<Token>,
    /// Fencing token of the last successful write to the register.
    written: Option<Token>,
}

impl<T> FencedRegisterState<T> {
    /// Records that `token` was seen, or rejects it as stale if it is below `minimum`.
    fn check_and_record(&mut self, token: Token, minimum: Option<Token>) -> Result<(), StaleToken> {
        if let Some(highest) = minimum
            && token < highest
        {
            return Err(StaleToken { token, highest });
        }

        self.highest = self.highest.max(Some(token));
        Ok(())
    }
}

impl<T> FencedRegister<T> {
    /// Creates a register that contains `value` and has seen no token.
    pub fn new(value: T) -> Self {
        Self { state: Mutex::new(FencedRegisterState { value, highest: None, written: None }) }
    }

    /// Replaces the value, unless `token` is stale.
    ///
    /// # Errors
    ///
    /// Returns [`StaleToken`] if a higher token has been seen. Nothing was written, and a retry
    /// will also fail.
    pub fn write(&self, token: Token, value: T) -> Result<(), StaleToken> {
        let mut state = self.lock();
        let highest = state.highest;
        state.check_and_record(token, highest)?;
        state.written = Some(token);
        let old = mem::replace(&mut state.value, value);

        // Dropping the old value runs the caller's code, so unlock the mutex first.
        drop(state);
        drop(old);
        Ok(())
    }

    /// Returns a clone of the value, and rejects later writes with a fencing token lower than
    /// `token`.
    ///
    /// Use it before a read-modify-write, or under a shared lock.
    ///
    /// # Errors
    ///
    /// Returns [`StaleToken`] if a later holder has already written with a higher token.
    pub fn read(&self, token: Token) -> Result<T, StaleToken>
    where
        T: Clone,
    {
        let mut state = self.lock();
        let written = state.written;
        state.check_and_record(token, written)?;
        Ok(state.value.clone())
    }

    /// Returns a clone of the value without checking or recording a token. Use it when not holding
    /// the lock.
    pub fn peek(&self) -> T
    where
        T: Clone,
    {
        self.lock().value.clone()
    }

    /// Returns the highest fencing token used to read or write this register, or `None` before the
    /// first use.
    pub fn highest(&self) -> Option<Token> {
        self.lock().highest
    }

    /// Locks the state, ignoring poisoning: a panic in `T::clone` cannot leave it inconsistent.
    fn lock(&self) -> MutexGuard<'_, FencedRegisterState<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Error indicating that a fencing token was rejected because the lock has had a later holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleToken {
    /// Token of the rejected write or read.
    pub token: Token,
    /// The newer fencing token that caused the rejection.
    ///
    /// For a rejected write, this is the highest token seen. For a rejected read, it is the token
    /// of the last write.
    pub highest: Token,
}

impl fmt::Display for StaleToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "stale fencing token {}: a later holder of the lock has already used token {}",
            self.token, self.highest
        )
    }
}

impl Error for StaleToken {}

#[cfg(test)]
mod tests {
    use std::thread;

    use proptest::prelude::*;

    use super::*;

    fn token(number: u64) -> Token {
        Token::new(number).unwrap()
    }

    #[test]
    fn accepts_equal_token_and_rejects_lower_token() {
        let register = FencedRegister::new("nothing");
        assert_eq!((register.peek(), register.highest()), ("nothing", None));
        assert_eq!(register.write(token(34), "second holder"), Ok(()));
        assert_eq!(register.write(token(34), "second holder again"), Ok(()));
        let refusal = register.write(token(33), "first holder").unwrap_err();
        assert_eq!(refusal, StaleToken { token: token(33), highest: token(34) });
        assert_eq!((register.peek(), register.highest()), ("second holder again", Some(token(34))));
        let text = refusal.to_string();
        assert!(text.contains("33") && text.contains("34"), "{text}");
    }

    #[test]
    fn read_fences_earlier_holders_but_peek_does_not() {
        let register = FencedRegister::new(1);
        assert_eq!(register.write(token(1), 2), Ok(()));
        assert_eq!(register.peek(), 2);
        assert_eq!(register.write(token(1), 3), Ok(()));
        assert_eq!(register.read(token(2)), Ok(3));
        let refusal = Err(StaleToken { token: token(1), highest: token(2) });
        assert_eq!(register.write(token(1), 4), refusal);
        assert_eq!(
            register.read(token(1)),
            Ok(3),
            "tokens 1 and 2 may belong to concurrent shared holders"
        );
        assert_eq!(
            (register.write(token(2), 5), register.read(token(1))),
            (Ok(()), refusal.map(|()| 0))
        );
        assert_eq!((register.peek(), register.highest()), (5, Some(token(2))));
    }

    /// Also checks that the register accepts values that are not `Clone`, such as files.
    #[test]
    fn compares_tokens_numerically_up_to_the_limit() {
        struct NotClone;
        let register = FencedRegister::new(NotClone);
        for number in [9, 10, Token::LIMIT - 2, Token::LIMIT - 1] {
            assert_eq!(register.write(token(number), NotClone), Ok(()));
        }
        assert!(register.write(token(Token::LIMIT - 2), NotClone).is_err());
    }

    #[derive(Clone, Copy, Debug)]
    enum RegisterOp {
        Write,
        Read,
    }

    fn calls() -> impl Strategy<Value = Vec<(RegisterOp, u64)>> {
        let call = prop_oneof![3 => Just(RegisterOp::Write), 1 => Just(RegisterOp::Read)];
        prop::collection::vec((call, prop_oneof![1..12_u64, Token::LIMIT - 4..Token::LIMIT]), 0..60)
    }

    proptest! {
        #[test]
        fn highest_token_never_decreases_and_rejections_change_nothing(calls in calls()) {
            let register = FencedRegister::new(usize::MAX);
            let (mut highest, mut value, mut taken) = (None, usize::MAX, Vec::<Token>::new());
            for (index, (call, number)) in calls.into_iter().enumerate() {
                let own = token(number);
                let answer = match call {
                    RegisterOp::Write => register.write(own, index),
                    RegisterOp::Read => register.read(own).map(|read| assert_eq!(read, value)),
                };
                let minimum = if matches!(call, RegisterOp::Write) { highest } else { taken.last().copied() };
                let stale = minimum.filter(|minimum| own < *minimum).map(|highest| StaleToken { token: own, highest });
                prop_assert_eq!(answer.err(), stale, "a write must fail exactly if a higher token was seen, and a read if one was written");
                if stale.is_none() {
                    highest = highest.max(Some(own));
                    if matches!(call, RegisterOp::Write) {
                        value = index;
                        taken.push(own);
                    }
                }
                prop_assert_eq!((register.peek(), register.highest()), (value, highest));
            }
            prop_assert!(taken.is_sorted(), "{:?}", taken);
        }

        #[test]
        fn highest_token_wins_among_concurrent_writers(numbers in prop::collection::vec(1..1000_u64, 2..40)) {
            let register = FencedRegister::new(0);
            thread::scope(|scope| {
                for part in numbers.chunks(numbers.len().div_ceil(4)) {
                    let register = &register;
                    scope.spawn(move || {
                        for number in part {
                            let before = register.highest();
                            let refusal = register.write(token(*number), *number).err();
                            assert!(refusal.is_none_or(|stale| stale.token < stale.highest), "{refusal:?}");
                            assert!(before <= register.highest(), "the highest token decreased from {before:?}");
                        }
                    });
                }
            });
            let highest = numbers.iter().max().copied().unwrap();
            prop_assert_eq!((register.peek(), register.highest()), (highest, Some(token(highest))));
        }
    }
}
